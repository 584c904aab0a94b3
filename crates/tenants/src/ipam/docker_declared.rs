//! Creates and removes the tenant networks that users *declare* in the options of
//! `docker network create`. Such a network goes with the last Docker network that uses it.
//!
//! The network's `users` name the records of those Docker networks. A user counts only while its
//! record exists, so removing a host only needs to delete the host's records.

use ipnetwork::IpNetwork;

use super::{network, network_records};
use crate::object_usage::ownership::SharedObjectName;
use crate::object_usage::query::ObjectUsageReader;
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::Context;
use netpipe_host::setup;
use netpipe_registry::MAX_CAS_ATTEMPTS;
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::{
    AccessLists, NetworkName, NetworkRequest, NetworkSpec, TenantExitSelector, join_with_commas,
    subnets_overlap,
};

/// Creates the netpipe network that a Docker network's options declare, or checks that the existing
/// network matches, and returns its spec.
///
/// Records the Docker network as a user, unless the network was created outside Docker. If the
/// options declare nothing, the network must already exist.
///
/// # Errors
/// Returns a conflict if the existing network differs from the declaration.
pub fn create_or_join_network(
    ctx: &Context,
    name: &NetworkName,
    docker: &DockerNetworkRecord,
) -> Result<NetworkSpec> {
    let Some(declaration) = &docker.declaration else {
        return super::get_network_spec_or_fail(ctx, name);
    };

    let request = declaration.to_network_request(docker.internal);
    let user = docker.id_in_network_user_list();
    let registry = ctx.registry()?;
    for _ in 0..MAX_CAS_ATTEMPTS {
        let before = registry.network_record(name)?;
        let write_result = match &before {
            None => {
                let request = with_dockers_ipv6_subnet(ctx, &request, &declaration.pools)?;
                network::register_network_for_container_engine(ctx, name, request, &[&user])
                    .map(drop)
            }
            Some(before) => {
                require_network_matches_request(name, &before.spec, &request)?;
                // Compare the lists and the exit only until this declaration has been applied once.
                // After that, the user may have changed them with `netpipe network add`.
                if !declaration.has_had_lists {
                    reject_mismatched_access_lists(name, &before.spec, &declaration.lists)?;
                    reject_mismatched_exit(name, &before.spec, declaration.exit.as_ref())?;
                }

                // This loop succeeds only here, once the user needs no recording. After a write,
                // the next iteration gets here.
                let must_record_user =
                    before.is_declared_by_docker() && !before.users.contains(&user);
                if !must_record_user {
                    return Ok(before.spec.clone());
                }
                registry.update_network(
                    name,
                    before,
                    &with_user_added_and_dead_ones_pruned(ctx, before, &user),
                )
            }
        };

        // If the record has changed, assume that the failed write has lost a race against another
        // process, and try again.
        if let Err(error) = write_result
            && registry.network_record(name)? == before
        {
            return Err(error);
        }
    }
    Err(Error::failed("other processes keep changing the networks").with_hint("try again"))
}

/// Gives a new network the IPv6 subnet that Docker has chosen, unless another network has it, so that
/// `docker inspect` is right. Unlike in IPv4, a container cannot keep Docker's address as a second one.
fn with_dockers_ipv6_subnet(
    ctx: &Context,
    request: &NetworkRequest,
    docker_pools: &[IpNetwork],
) -> Result<NetworkRequest> {
    let mut request = request.clone();
    if let Some(&pool) = docker_pools.iter().find(|pool| pool.is_ipv6())
        && !request.spec.subnets.iter().any(IpNetwork::is_ipv6)
    {
        let networks = ctx.registry()?.list_decodable_networks()?;
        let mut used_subnets = networks.iter().flat_map(|(_, spec)| &spec.subnets);
        if !used_subnets.any(|used| subnets_overlap(*used, pool)) {
            request.spec.subnets.push(pool);
        }
    }
    Ok(request)
}

/// Returns `record` with `user` added, and without the users that are known to be gone.
fn with_user_added_and_dead_ones_pruned(
    ctx: &Context,
    record: &NetworkRecord,
    user: &str,
) -> NetworkRecord {
    let mut record = record.clone();
    record.users.retain(|other| does_network_referrer_still_exist(ctx, other).unwrap_or(true));
    record.users.push(user.to_owned());
    record
}

fn require_network_matches_request(
    name: &NetworkName,
    existing: &NetworkSpec,
    request: &NetworkRequest,
) -> Result<()> {
    let requested = &request.spec;
    if existing.tenant != requested.tenant {
        return Err(network::owned_by_other_tenant_error(name, existing));
    }

    let has_ipv6 = existing.subnets.iter().any(IpNetwork::is_ipv6);
    let missing_subnet = requested.subnets.iter().find(|subnet| !existing.subnets.contains(subnet));
    let missing_gateway =
        requested.gateways.iter().find(|gateway| !existing.gateways.contains(gateway));

    let mismatch = if existing.internal != requested.internal {
        let not = if existing.internal { "" } else { "not " };
        format!("is {not}internal")
    } else if request.ipv6 && !has_ipv6 {
        format!(
            "has no IPv6, which `{}` adds once the project is down",
            command!("netpipe network add", name, "--ipv6")
        )
    } else if let Some(other) = missing_subnet {
        format!("has the subnet {}, not {other}", join_with_commas(&existing.subnets))
    } else if let Some(other) = missing_gateway {
        format!("has the gateway {}, not {other}", join_with_commas(&existing.gateways))
    } else {
        return Ok(());
    };

    Err(Error::conflict(format!("network `{name}` exists and {mismatch}")).with_hint(format!(
        "create Docker's network as `{}` describes it, or with another name; to change it, \
             first run `docker compose down` on all hosts, and detach all else that `netpipe \
             list` shows in it, such as the host",
        command!("netpipe network show", name)
    )))
}

/// Fails if the declared default access lists differ from the existing network's. Adopting them
/// would change the lists for the containers of all hosts.
fn reject_mismatched_access_lists(
    name: &NetworkName,
    existing: &NetworkSpec,
    requested: &AccessLists,
) -> Result<()> {
    let current = existing.default_access_lists();
    let differences =
        current.describe_differences(&requested.clone().with_defaults(current.clone()));
    if differences.is_empty() {
        return Ok(());
    }

    let mismatch = differences.join("; ");
    let options = requested.to_shell_options().join(" ");
    Err(Error::conflict(format!("network `{name}` exists, and {mismatch}")).with_hint(format!(
        "change its lists on all hosts: {} {options}",
        command!("netpipe network add", name)
    )))
}

fn reject_mismatched_exit(
    name: &NetworkName,
    existing: &NetworkSpec,
    requested: Option<&TenantExitSelector>,
) -> Result<()> {
    let Some(requested) = requested.filter(|requested| existing.exit.as_ref() != Some(*requested))
    else {
        return Ok(());
    };
    let current =
        existing.exit.as_ref().map_or("no exit".into(), |exit| format!("the exit `{exit}`"));
    Err(Error::conflict(format!("network `{name}` exists, and its tenant has {current}"))
        .with_hint(format!(
            "change it on all hosts: {}",
            command!("netpipe network add", name, "--exit", requested)
        )))
}

/// Returns whether a network's user still exists. A user that is not a Docker network always counts
/// as existing, because such users remove themselves from the list.
fn does_network_referrer_still_exist(ctx: &Context, user: &str) -> Result<bool> {
    match DockerNetworkRecord::user_id_to_docker_network_key(user) {
        Some(key) => Ok(ctx.records.kv()?.get(&key)?.is_some()),
        None => Ok(true),
    }
}

fn is_network_still_referenced(ctx: &Context, record: &NetworkRecord) -> Result<bool> {
    for user in &record.users {
        if does_network_referrer_still_exist(ctx, user)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the unused networks among those that go with their last user.
///
/// These are the networks that Docker has declared, and the `inherited` ones, whose creator no
/// longer needs them. An unused network has no users left, and no addresses except those of
/// services.
pub fn find_unused_auto_removable_networks(
    ctx: &Context,
) -> Result<Vec<(NetworkName, NetworkRecord)>> {
    let registry = ctx.registry()?;
    let mut unused = Vec::new();
    let mut usage_reader = ObjectUsageReader::new(ctx);
    for (name, record) in registry.list_networks_with_decode_errors()? {
        let Ok(record) = record else {
            continue;
        };
        let is_removable = record.is_declared_by_docker() || record.sharing.inherited;
        // Check the listed users first: finding one avoids reading the records of all hosts.
        if !is_removable || is_network_still_referenced(ctx, &record)? {
            continue;
        }

        let used_addresses = registry.used_addresses(Some(&name))?;
        let has_only_service_addresses = used_addresses
            .iter()
            .all(|(.., address_record)| address_record.service_name().is_some());
        if !has_only_service_addresses {
            continue;
        }

        let usage = usage_reader.read_usage(&SharedObjectName::Network(name.clone()))?;
        if usage.users().is_empty() {
            unused.push((name, record));
        }
    }
    Ok(unused)
}

/// Removes the networks that [`find_unused_auto_removable_networks`] returns. Each host deletes its Docker
/// network's record before this call. So if two hosts remove their Docker networks at once, at
/// least one host finds the network unused.
pub fn remove_unused_networks(ctx: &Context) -> Result<()> {
    // Remove nothing while offline or just after a restore: neither the local copy nor a restored
    // store has the records of all hosts.
    if ctx.records.up_to_date_registry()?.is_none()
        || ctx.records.is_awaiting_hosts_after_restore()?
    {
        return Ok(());
    }

    for network in find_unused_auto_removable_networks(ctx)? {
        match network_records::delete_if_unchanged(ctx, network) {
            Ok(()) => setup::sync_cdi_and_podman_networks_or_warn(ctx),
            // A conflict means that the network has come into use again since it was found, so it
            // stays.
            Err(error) if error.kind() == ErrorKind::Conflict => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{NetworkRequest, NetworkSpec, require_network_matches_request};

    #[test]
    fn a_mismatch_with_the_existing_network_is_described() {
        let spec = |value: Value| serde_json::from_value::<NetworkSpec>(value).unwrap();
        let existing =
            json!({ "tenant": "acme", "subnets": ["10.1.0.0/24"], "gateways": ["10.1.0.1"] });
        // Each case has the requested spec, whether IPv6 is requested, and how the error ends. An
        // empty ending means that the request is accepted.
        for (requested, ipv6, cause) in [
            (existing.clone(), false, ""),
            (json!({ "tenant": "acme" }), false, ""),
            (json!({ "tenant": "emca" }), false, "belongs to tenant `acme`"),
            (json!({ "tenant": "acme" }), true, "--ipv6` adds once the project is down"),
            (json!({ "tenant": "acme", "internal": true }), false, "is not internal"),
            (json!({ "tenant": "acme", "subnets": ["10.2.0.0/24"] }), false, "not 10.2.0.0/24"),
            (json!({ "tenant": "acme", "gateways": ["10.1.0.9"] }), false, "not 10.1.0.9"),
        ] {
            let request = NetworkRequest { ipv6, ..spec(requested).into() };
            let result = require_network_matches_request(
                &"shop".parse().unwrap(),
                &spec(existing.clone()),
                &request,
            );

            let message = result.err().map_or_default(|error| error.to_string());
            assert!(
                message.ends_with(cause) && message.is_empty() == cause.is_empty(),
                "{message}"
            );
        }
    }
}
