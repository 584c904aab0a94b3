//! Handles Docker's calls for a pool, which is one subnet of a Docker network with
//! `--ipam-driver netpipe`.
//!
//! A pool's addresses are kept in a registered network. A network that was registered only for
//! pools lists their tokens in its `users`, and is removed once it has neither pools nor addresses.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::str::FromStr;

use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde_json::{Value, json};

use super::options::{DHCP_ALTERNATIVE_HINT, dhcp_unsupported_error};
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _};
use netpipe_context::{Context, links};
use netpipe_registry::MAX_CAS_ATTEMPTS;
use netpipe_registry::docker::PLACEHOLDER_NETWORK_NAME;
use netpipe_registry::record::{IpExcludedForEngineNetwork, NetworkRecord};
use netpipe_spec::{
    IfName, NetworkName, NetworkSpec, VlanId, check_assignable_address, escape_and_truncate,
    subnets_overlap,
};
use netpipe_tenants::ipam::{self, address_with_subnet_prefix, network};
use netpipe_tenants::object_claims::{
    NetworkBridgeOrTunnelName, ObjectUser, release_and_delete_if_last_user,
};

/// The placeholder in the `users` of a newly registered network, until its first pool is recorded.
const NEW_NETWORK_PLACEHOLDER_USER: &str = "new";

/// One subnet of a Docker network, with the netpipe network that holds its addresses. Docker passes
/// it back as the pool ID.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DockerPool {
    pub network: NetworkName,
    pub subnet: IpNetwork,
    /// The part of the subnet from which addresses are chosen (`--ip-range`), or `None` for all of
    /// it.
    pub range: Option<IpNetwork>,
    /// A random ID that distinguishes Docker networks which share a subnet.
    pub token: String,
}

/// Formats the pool ID. The ID encodes the whole pool and Docker stores it, so netpipe needs no
/// record of the pool.
impl fmt::Display for DockerPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let range = self.range.map_or("-".into(), |range| range.to_string());
        write!(f, "{} {} {range} {}", self.network, self.subnet, self.token)
    }
}

impl FromStr for DockerPool {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let fields: Vec<&str> = text.split(' ').collect();
        let unknown_pool = || {
            Error::usage(format!(
                "`{}` is not a netpipe address pool",
                escape_and_truncate(text)
            ))
        };
        let parse_subnet = |text: &str| text.parse::<IpNetwork>().map_err(|_| unknown_pool());

        let [network, subnet_text, range, token] = fields[..] else {
            return Err(unknown_pool());
        };
        Ok(Self {
            network: network.parse()?,
            subnet: parse_subnet(subnet_text)?,
            range: (range != "-").then(|| parse_subnet(range)).transpose()?,
            token: token.to_owned(),
        })
    }
}

/// The body of `RequestPool`.
#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamPoolRequest {
    /// The value of `--subnet`, or empty.
    pool: String,
    /// The value of `--ip-range`, or empty.
    sub_pool: String,
    v6: bool,
    options: Option<BTreeMap<String, String>>,
}

/// Handles `RequestPool`: uses the network named in the options, else the network that has the
/// subnet, else a new network. `for_tenant` means that Docker is creating a tenant's network; a
/// pool that names no network then gets its network later.
pub fn handle_request_pool(
    ctx: &Context,
    request: &IpamPoolRequest,
    for_tenant: bool,
) -> Result<Value> {
    let parse_subnet = |text: &str| {
        let subnet = (!text.is_empty()).then(|| text.parse::<IpNetwork>());
        let message = || format!("`{}` is not a subnet", escape_and_truncate(text));
        subnet.transpose().or_fail_with(message)
    };

    let named_network = parse_network_option(request)?;

    let requested_subnet = parse_subnet(&request.pool)?;
    let range = parse_subnet(&request.sub_pool)?;
    let token = format!("{:08x}", RandomState::new().hash_one(()) as u32);
    let build_response = |network: NetworkName, subnet: IpNetwork| {
        let pool = DockerPool {
            network,
            subnet,
            range,
            token: token.clone(),
        };
        json!({ "PoolID": pool.to_string(), "Pool": subnet, "Data": {} })
    };

    // Answer with a placeholder network name, because the tenant's network is not known yet. If no
    // subnet was requested, answer with a wildcard subnet, which leaves the choice to netpipe.
    if for_tenant && named_network.is_none() {
        let wildcard = parse_subnet(if request.v6 { "::/0" } else { "0.0.0.0/0" })?;
        if let Some(subnet) = requested_subnet
            .filter(|requested| !requested.ip().is_unspecified())
            .or(wildcard)
        {
            return Ok(build_response(PLACEHOLDER_NETWORK_NAME.parse()?, subnet));
        }
    }

    if let Some(wildcard) = requested_subnet.filter(|requested| requested.ip().is_unspecified()) {
        // From Docker 29 on, an unspecified address requests any subnet of that size.
        let message = format!("netpipe does not choose a subnet for {wildcard}");
        return Err(Error::usage(message)
            .with_hint("specify one, such as --subnet 10.0.0.0/24 or fd00::/64"));
    }
    if requested_subnet.is_none() && !request.v6 {
        return Err(Error::usage("no subnet is given for IPv4")
            .with_hint("pass --subnet 10.0.0.0/24")
            .with_hint("the option `tenant`, which chooses a subnet, needs Docker 28 or later")
            .with_hint(DHCP_ALTERNATIVE_HINT));
    }

    // Require a subnet from the user: Docker before 27 retries forever if it rejects a subnet that
    // the driver chose.
    let subnet = requested_subnet
        .ok_or_else(|| Error::usage("no subnet is given").with_hint("pass --subnet"))?;
    for _ in 0..MAX_CAS_ATTEMPTS {
        let network = match &named_network {
            Some(name) => {
                require_subnet_in_network(ctx, name, subnet)?;
                name.clone()
            }
            None => find_or_create_network(ctx, subnet)?,
        };
        add_pool_to_network_users(ctx, &network, &token)?;

        // Retry if another host has just removed the network together with its last pool.
        if ctx.registry()?.network(&network)?.is_some() {
            return Ok(build_response(network, subnet));
        }
    }

    Err(Error::failed(format!("the network of {subnet} keeps changing")).with_hint("try again"))
}

/// Returns the network that `--ipam-opt network=NAME` names. Fails on any other option.
fn parse_network_option(request: &IpamPoolRequest) -> Result<Option<NetworkName>> {
    let mut network = None;
    for (key, value) in request.options.iter().flatten() {
        if key.starts_with("dhcp") {
            return Err(dhcp_unsupported_error(key));
        }
        if key != "network" {
            let message = format!("unknown option `{}`", escape_and_truncate(key));
            return Err(
                Error::usage(message).with_hint("the only option is --ipam-opt network=NAME")
            );
        }
        network = Some(value.parse::<NetworkName>()?);
    }
    Ok(network)
}

fn require_subnet_in_network(ctx: &Context, name: &NetworkName, subnet: IpNetwork) -> Result<()> {
    let spec = ipam::get_network_spec_or_fail(ctx, name)?;
    if spec.subnets.contains(&subnet) {
        return Ok(());
    }
    let message = format!("network `{name}` has no subnet {subnet}");
    Err(Error::usage(message).with_hint(format!("see `netpipe network show {name}`")))
}

/// Adds the pool with `token` to the network's `users`, if the network was registered on behalf of
/// an engine. In a network that a user added, `users` stays empty.
fn add_pool_to_network_users(ctx: &Context, network: &NetworkName, token: &str) -> Result<()> {
    update_network_record(ctx, network, |NetworkRecord { users, .. }| {
        if !users.is_empty() {
            users.retain(|user| {
                user != NEW_NETWORK_PLACEHOLDER_USER && user != NetworkRecord::PLACEHOLDER_USER
            });
            users.push(token.to_owned());
        }
    })
}

/// The hint for Compose 2, which does not pass `ipam.options` on to Docker.
pub(super) const COMPOSE_IPAM_OPTION_HINT: &str = "Compose 2 drops that option, so use `docker network create`, and declare the network with \
     `external: true`";

/// Returns the only non-tenant network that has `subnet`, or registers a new network. Fails if the
/// choice is ambiguous, if only a tenant's network has the subnet, or if it overlaps a non-tenant
/// network.
fn find_or_create_network(ctx: &Context, subnet: IpNetwork) -> Result<NetworkName> {
    let networks = network::list(ctx)?.into_iter();
    let (plain_networks, tenant_networks): (Vec<_>, Vec<_>) =
        networks.partition(|(_, spec)| spec.tenant.is_none());
    let has_subnet = |spec: &NetworkSpec| spec.subnets.contains(&subnet);

    let mut matching = plain_networks.iter().filter(|(_, spec)| has_subnet(spec));
    match (matching.next(), matching.next()) {
        (Some((name, _)), None) => return Ok(name.clone()),
        (Some((first, _)), Some((second, _))) => {
            let message = format!("{subnet} is in the networks `{first}` and `{second}`");
            return Err(Error::usage(message)
                .with_hint(format!("name one: --ipam-opt network={first}"))
                .with_hint(COMPOSE_IPAM_OPTION_HINT));
        }
        _ => {}
    }

    // Never pick a tenant's network implicitly: its addresses are valid only on its own links, and
    // Docker does not say which link the pool is for.
    if let Some((name, _)) = tenant_networks.iter().find(|(_, spec)| has_subnet(spec)) {
        let message = format!("{subnet} is in the network `{name}` of a tenant");
        return Err(Error::usage(message).with_hint(format!(
            "if that is intended, pass --ipam-opt network={name}; otherwise, first run: netpipe \
             network add NAME --subnet {subnet}"
        )).with_hint(COMPOSE_IPAM_OPTION_HINT));
    }

    for (name, spec) in &plain_networks {
        if let Some(other) = spec
            .subnets
            .iter()
            .find(|other| subnets_overlap(**other, subnet))
        {
            let message = format!("{subnet} overlaps {other} of the network `{name}`");
            let hint = format!("for a part of it, pass --subnet {other} --ip-range {subnet}");
            return Err(Error::conflict(message).with_hint(hint));
        }
    }

    let name = choose_network_name(ctx, subnet)?;
    let spec = NetworkSpec {
        subnets: vec![subnet],
        ..NetworkSpec::default()
    };
    network::add_on_behalf_of_engine(ctx, &name, spec, &[NEW_NETWORK_PLACEHOLDER_USER])?;

    // Another host may have registered the subnet concurrently, under the name of its own link.
    match ctx.registry()?.oldest_network_with_subnet(subnet)? {
        Some(oldest) if oldest != name => {
            network::delete(ctx, &name)?;
            Ok(oldest)
        }
        _ => Ok(name),
    }
}

impl DockerPool {
    /// Returns whether the pool belongs to a Docker network with the `tenant` option, whose name
    /// was unknown when the pool was requested.
    pub fn has_placeholder_network(&self) -> bool {
        self.network.as_str() == PLACEHOLDER_NETWORK_NAME
    }

    /// Reserves the pool's gateway address, and returns it. Without a `requested` address, uses the
    /// network's existing gateway, so that all hosts get the same address, or else the first free
    /// address.
    pub fn reserve_gateway(&self, ctx: &Context, requested: Option<IpAddr>) -> Result<IpNetwork> {
        let spec = ipam::get_network_spec_or_fail(ctx, &self.network)?;
        let mut gateways = spec.gateways.iter().copied();
        let existing = gateways.find(|ip| self.subnet.contains(*ip));
        let ip = match requested.or(existing) {
            Some(ip) => ip,
            None => self.find_first_free_address(ctx, &spec)?,
        };

        if !(spec.is_managed() && existing == Some(ip)) {
            self.exclude_address(ctx, ip, existing.is_none())?;
        }
        address_with_subnet_prefix(&spec, &self.network, ip)
    }

    fn find_first_free_address(&self, ctx: &Context, spec: &NetworkSpec) -> Result<IpAddr> {
        let used = ctx.records.with_allocated_addresses(|allocated| {
            allocated
                .used_addresses(&self.network)
                .collect::<HashSet<_>>()
        })?;
        let is_free = |ip: &IpAddr| {
            let address = IpNetwork::new(*ip, self.subnet.prefix());
            address.is_ok_and(|address| check_assignable_address(address).is_ok())
                && !used.contains(ip)
                && !is_gateway_or_excluded(spec, *ip)
        };

        let free = self.subnet.iter().find(is_free);
        free.ok_or_else(|| Error::conflict(format!("{} has no free address", self.subnet)))
    }

    /// Excludes an address from allocation for as long as the pool exists. With `is_gateway`, also
    /// makes it a gateway of the network. Fails if the address is in use.
    pub fn exclude_address(&self, ctx: &Context, ip: IpAddr, is_gateway: bool) -> Result<()> {
        let Some(before) = ctx.registry()?.network_record(&self.network)? else {
            return Ok(());
        };
        if !is_gateway_or_excluded(&before.spec, ip) {
            network::reclaim_and_check_gateway_ips(ctx, &self.network, &before.spec, &[ip])?;
        }

        let user = self.token.clone();
        let exclusion = IpExcludedForEngineNetwork { ip, user };
        update_network_record(ctx, &self.network, |record| {
            let NetworkRecord {
                spec,
                engine_exclusions,
                ..
            } = record;
            if is_gateway_or_excluded(spec, ip) {
                // Record nothing if this pool has the exclusion already, or if the network's own
                // definition excludes the address: that exclusion must remain after the pool is
                // released.
                if engine_exclusions.contains(&exclusion)
                    || !engine_exclusions.iter().any(|other| other.ip == ip)
                {
                    return;
                }
            } else if is_gateway {
                spec.gateways.push(ip);
            } else {
                spec.exclude.push(ip.into());
            }
            engine_exclusions.push(exclusion.clone());
        })
    }

    /// Removes the pool from its network's users, and lifts the address exclusions that only this
    /// pool needed. Deletes the network if the pool was its last user and no addresses remain.
    pub fn unregister(&self, ctx: &Context) -> Result<()> {
        update_network_record(ctx, &self.network, |record| {
            let spec = &mut record.spec;
            let users = &mut record.users;
            let belongs_to_pool =
                |exclusion: &mut IpExcludedForEngineNetwork| exclusion.user == self.token;
            let released: Vec<_> = record
                .engine_exclusions
                .extract_if(.., belongs_to_pool)
                .collect();
            for IpExcludedForEngineNetwork { ip, .. } in released {
                if !record.engine_exclusions.iter().any(|other| other.ip == ip) {
                    spec.gateways.retain(|gateway| *gateway != ip);
                    spec.exclude
                        .retain(|range| (range.first, range.last) != (ip, ip));
                }
            }

            // Remove this pool from the users. If it was the last, leave a placeholder user, which
            // marks the network for deletion by `remove_unused_networks`.
            let had_users = !users.is_empty();
            users.retain(|user| *user != self.token);
            if had_users && users.is_empty() {
                users.push(NetworkRecord::PLACEHOLDER_USER.into());
            }
        })?;

        remove_unused_networks(ctx)
    }
}

/// Returns whether `ip` is a gateway of the network, or in an excluded range.
pub(super) fn is_gateway_or_excluded(spec: &NetworkSpec, ip: IpAddr) -> bool {
    spec.gateways.contains(&ip) || spec.exclude.iter().any(|range| range.contains(ip))
}

/// Records `bridge` and `vlan` in each unmanaged network that has `subnet`, has no bridge yet, and
/// was registered on behalf of a container engine. Other containers on that bridge then get their
/// addresses from the same network.
pub fn set_network_bridge(
    ctx: &Context,
    subnet: IpNetwork,
    bridge: &IfName,
    vlan: Option<VlanId>,
) -> Result<()> {
    for (name, record) in ctx.registry()?.network_records()? {
        let lacks_bridge = !record.users.is_empty() && record.spec.bridge.is_none();
        if lacks_bridge && !record.spec.is_managed() && record.spec.subnets.contains(&subnet) {
            update_network_record(ctx, &name, |record| {
                record.spec.bridge = Some(bridge.clone());
                record.spec.vlan = vlan;
            })?;
        }
    }
    Ok(())
}

/// Removes the networks that were registered for Docker and have no users or addresses left.
pub fn remove_unused_networks(ctx: &Context) -> Result<()> {
    // Skip this while the store is unreachable: the local copy lacks the addresses of other hosts.
    let Some(registry) = ctx.records.up_to_date_registry()? else {
        return Ok(());
    };

    for (name, record) in registry.network_records()? {
        if record.users == [NetworkRecord::PLACEHOLDER_USER] {
            // No lock is needed, because store transactions serialize changes to a network's users.
            match release_and_delete_if_last_user(
                ctx,
                &NetworkBridgeOrTunnelName::Network(name),
                &ObjectUser::Pool(NetworkRecord::PLACEHOLDER_USER.into()),
                false,
            ) {
                Err(error) if error.kind() != ErrorKind::Conflict => return Err(error),
                _ => {}
            }
        }
    }
    Ok(())
}

/// Changes a network's record, retrying if another host changes it concurrently. Does nothing if
/// the network does not exist.
fn update_network_record(
    ctx: &Context,
    name: &NetworkName,
    change: impl Fn(&mut NetworkRecord),
) -> Result<()> {
    let registry = ctx.registry()?;
    let read = || registry.network_record(name);

    let mut current = read()?;
    for attempts_left in (0..MAX_CAS_ATTEMPTS).rev() {
        let Some(before) = current else { return Ok(()) };
        let mut after = before.clone();
        change(&mut after);
        if after == before {
            return Ok(());
        }

        let result = registry.update_network(name, &before, &after);
        current = read()?;
        // Retry only if the update failed because the record has changed.
        if result.is_ok() || attempts_left == 0 || current.as_ref() == Some(&before) {
            return result;
        }
    }
    Ok(())
}

/// Names a new network after the host's link in `subnet` if that name is free, or else after the
/// subnet itself.
fn choose_network_name(ctx: &Context, subnet: IpNetwork) -> Result<NetworkName> {
    let mut host = ctx.open_host_netlink()?;
    let addresses = links::list_non_tenant_addresses(&mut host)?;
    let host_address = addresses
        .iter()
        .find(|address| subnet.contains(address.ip.ip()));
    if let Some(host_address) = host_address {
        let links = links::list(&mut host)?;
        let link = links.iter().find(|link| link.index == host_address.link);
        if let Some(Ok(name)) = link.map(|link| link.name.parse())
            && ctx.registry()?.network(&name)?.is_none()
        {
            return Ok(name);
        }
    }

    let text = subnet.to_string().replace([':', '/'], "-");
    format!("docker-{text}").parse()
}
