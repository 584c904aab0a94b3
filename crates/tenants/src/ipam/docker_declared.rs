//! Tenants' networks that Docker networks have asked for. Such a network is removed with the last of them.
//!
//! Its `users` name the records of those Docker networks. A user counts for as long as its record exists, so
//! removing a host's records is all that a host's removal has to do.

use super::{network, network_records};
use crate::object_usage::ownership::NetworkBridgeOrTunnelName;
use crate::object_usage::query::ObjectUsageReader;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_host::setup;
use netpipe_registry::MAX_CAS_ATTEMPTS;
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::{
    AccessLists, NetworkName, NetworkRequest, NetworkSpec, TenantExitSelector, join_with_commas,
};

/// Creates the network that a Docker network asks for, or joins the existing one.
///
/// # Errors
/// A conflict if the existing network differs from the request.
pub fn create_or_join_network(
    ctx: &Context,
    name: &NetworkName,
    docker: &DockerNetworkRecord,
) -> Result<NetworkSpec> {
    let Some(declaration) = &docker.declaration else {
        return super::get_network_spec_or_fail(ctx, name);
    };
    let request = declaration.to_network_request(docker.internal);
    let user = docker.network_user_id();
    let registry = ctx.registry()?;
    for _ in 0..MAX_CAS_ATTEMPTS {
        let before = registry.network_record(name)?;
        let written = match &before {
            None => {
                network::add_on_behalf_of_engine(ctx, name, request.clone(), &[&user]).map(drop)
            }
            Some(before) => {
                require_network_matches_request(name, &before.spec, &request)?;
                if !declaration.has_had_lists {
                    reject_mismatched_access_lists(name, &before.spec, &declaration.lists)?;
                    reject_mismatched_exit(name, &before.spec, declaration.exit.as_ref())?;
                }
                if !before.is_declared_by_docker() || before.users.contains(&user) {
                    return Ok(before.spec.clone());
                }
                let mut after = before.clone();
                after
                    .users
                    .retain(|other| network_user_exists(ctx, other).unwrap_or(true));
                after.users.push(user.clone());
                registry.update_network(name, before, &after)
            }
        };
        // If the record has changed, another host was faster.
        if written.is_err() && registry.network_record(name)? == before {
            written?;
        }
    }
    Err(Error::failed("other processes keep changing the networks").with_hint("try again"))
}

/// Refuses a request that the existing network does not fulfil.
fn require_network_matches_request(
    name: &NetworkName,
    known: &NetworkSpec,
    request: &NetworkRequest,
) -> Result<()> {
    let wanted = &request.spec;
    let has_ipv6 = known.subnets.iter().any(ipnetwork::IpNetwork::is_ipv6);
    let why = if known.tenant != wanted.tenant {
        return Err(network::owned_by_other_tenant_error(name, known));
    } else if known.internal != wanted.internal {
        let not = if known.internal { "" } else { "not " };
        format!("is {not}internal")
    } else if request.ipv6 && !has_ipv6 {
        format!(
            "has no IPv6, which `netpipe network add {name} --ipv6` adds once the project is down"
        )
    } else if let Some(other) = wanted.subnets.iter().find(|it| !known.subnets.contains(it)) {
        format!(
            "has the subnet {}, not {other}",
            join_with_commas(&known.subnets)
        )
    } else if let Some(other) = wanted
        .gateways
        .iter()
        .find(|it| !known.gateways.contains(it))
    {
        format!(
            "has the gateway {}, not {other}",
            join_with_commas(&known.gateways)
        )
    } else {
        return Ok(());
    };
    Err(Error::conflict(format!("network `{name}` exists and {why}")).with_hint(format!(
        "create Docker's network as `netpipe network show {name}` describes it, or with another name; to change it, first run `docker compose down` on all hosts, and detach all else that `netpipe list` shows in it, such as the host"
    )))
}

/// Refuses default lists that the existing network lacks. Taking them would change them for the containers of all hosts.
fn reject_mismatched_access_lists(
    name: &NetworkName,
    known: &NetworkSpec,
    asked: &AccessLists,
) -> Result<()> {
    let has = known.default_access_lists();
    let differences = has.describe_differences(&asked.clone().with_defaults(has.clone()));
    if differences.is_empty() {
        return Ok(());
    }
    let why = differences.join("; ");
    let options = asked.to_shell_options().join(" ");
    Err(
        Error::conflict(format!("network `{name}` exists, and {why}")).with_hint(format!(
            "change its lists on all hosts: netpipe network add {name} {options}"
        )),
    )
}

/// The same for an exit.
fn reject_mismatched_exit(
    name: &NetworkName,
    known: &NetworkSpec,
    asked: Option<&TenantExitSelector>,
) -> Result<()> {
    let Some(asked) = asked.filter(|asked| known.exit.as_ref() != Some(*asked)) else {
        return Ok(());
    };
    let has = known
        .exit
        .as_ref()
        .map_or("no exit".into(), |exit| format!("the exit `{exit}`"));
    Err(
        Error::conflict(format!("network `{name}` exists, and its tenant has {has}")).with_hint(
            format!("change it on all hosts: netpipe network add {name} --exit {asked}"),
        ),
    )
}

/// Whether a user still needs its network. Users of other kinds remove themselves.
fn network_user_exists(ctx: &Context, user: &str) -> Result<bool> {
    match DockerNetworkRecord::user_id_to_key(user) {
        Some(key) => Ok(ctx.records.kv()?.get(&key)?.is_some()),
        None => Ok(true),
    }
}

/// The networks that have neither a user nor an address left, but for those of services.
pub fn find_unused_networks(ctx: &Context) -> Result<Vec<(NetworkName, NetworkRecord)>> {
    let registry = ctx.registry()?;
    let mut unused = Vec::new();
    let mut query = ObjectUsageReader::new(ctx);
    'networks: for (name, record) in registry.network_record_results()? {
        let Some(record) = record
            .ok()
            .filter(|record| record.is_declared_by_docker() || record.sharing.inherited)
        else {
            continue;
        };
        // A listed user saves reading the records of all hosts.
        for user in &record.users {
            if network_user_exists(ctx, user)? {
                continue 'networks;
            }
        }
        let taken = registry.used_addresses(Some(&name))?;
        if taken.iter().all(|(.., held)| held.service_name().is_some())
            && query
                .read_usage(&NetworkBridgeOrTunnelName::Network(name.clone()))?
                .users()
                .is_empty()
        {
            unused.push((name, record));
        }
    }
    Ok(unused)
}

/// Removes the [`find_unused_networks`] networks. Of two hosts that remove their Docker networks at once, at least one
/// sees that both are gone, because each deletes its record first.
pub fn remove_unused_networks(ctx: &Context) -> Result<()> {
    // Neither the local copy nor a store that was just restored has the records of all hosts.
    if ctx.records.up_to_date_registry()?.is_none()
        || ctx.records.is_awaiting_hosts_after_restore()?
    {
        return Ok(());
    }
    for network in find_unused_networks(ctx)? {
        match network_records::delete_if_unchanged(ctx, network) {
            Ok(()) => setup::sync_cdi_and_podman_networks_or_warn(ctx),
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
    fn a_disagreement_is_named() {
        let spec = |value: Value| serde_json::from_value::<NetworkSpec>(value).unwrap();
        let known =
            json!({ "tenant": "acme", "subnets": ["10.1.0.0/24"], "gateways": ["10.1.0.1"] });
        for (wanted, ipv6, cause) in [
            (known.clone(), false, ""),
            (json!({ "tenant": "acme" }), false, ""),
            (
                json!({ "tenant": "emca" }),
                false,
                "belongs to tenant `acme`",
            ),
            (
                json!({ "tenant": "acme" }),
                true,
                "--ipv6` adds once the project is down",
            ),
            (
                json!({ "tenant": "acme", "internal": true }),
                false,
                "is not internal",
            ),
            (
                json!({ "tenant": "acme", "subnets": ["10.2.0.0/24"] }),
                false,
                "not 10.2.0.0/24",
            ),
            (
                json!({ "tenant": "acme", "gateways": ["10.1.0.9"] }),
                false,
                "not 10.1.0.9",
            ),
        ] {
            let request = NetworkRequest {
                ipv6,
                ..spec(wanted).into()
            };
            let found = require_network_matches_request(
                &"shop".parse().unwrap(),
                &spec(known.clone()),
                &request,
            );
            let found = found
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default();
            assert!(
                found.ends_with(cause) && found.is_empty() == cause.is_empty(),
                "{found}"
            );
        }
    }
}
