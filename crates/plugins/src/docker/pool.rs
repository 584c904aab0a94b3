//! Handles Docker's calls for a *pool*, one subnet of a Docker network with `--ipam-driver netpipe`.
//! Each pool maps to a registered network, so that Docker networks on several hosts can share one
//! set of addresses.
//!
//! A network that netpipe has registered for a pool should go away again, whereas one that the user
//! has added must stay. The list `users` in the network's record tells them apart:
//! - Empty: the network was not registered for a pool, and is never removed here.
//! - `NEW_NETWORK_PLACEHOLDER_USER`: the network has just been registered, and its first pool is
//!   about to be recorded.
//! - The random *token* of each pool: the network is in use.
//! - `NetworkRecord::PLACEHOLDER_USER`: the last pool was released. `remove_unused_networks`
//!   deletes the network once it has no addresses.
//!
//! A tenant's network may reuse other networks' subnets, so a subnet alone never selects one.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::str::FromStr;

use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde_json::{Value, json};

use super::options::{DHCP_ALTERNATIVE_HINT, dhcp_unsupported_error};
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _, command};
use netpipe_containers::networks::UNMANAGED_MIRROR_OPTION;
use netpipe_context::{Context, links};
use netpipe_registry::MAX_CAS_ATTEMPTS;
use netpipe_registry::docker::PLACEHOLDER_NETWORK_NAME;
use netpipe_registry::record::{IpExcludedForEngineNetwork, NetworkRecord};
use netpipe_spec::{
    IfName, NetworkName, NetworkSpec, VlanId, check_assignable_address, escape_and_truncate,
    subnets_overlap,
};
use netpipe_tenants::ipam::{self, ip_with_prefix_len_of_its_subnet, network};
use netpipe_tenants::object_claims::{
    ObjectUser, SharedObjectName, release_and_delete_if_last_user,
};

/// The placeholder in the `users` of a newly registered network, until its first pool is recorded.
const NEW_NETWORK_PLACEHOLDER_USER: &str = "new";

/// The key in a pool's data with which an IPAM driver names the gateway.
const POOL_GATEWAY_KEY: &str = "com.docker.network.gateway";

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
        // An ID looks like `lan 10.0.0.0/24 - 1a2b3c4d`, where `-` stands for no range.
        let range = self.range.map_or("-".into(), |range| range.to_string());
        write!(f, "{} {} {range} {}", self.network, self.subnet, self.token)
    }
}

impl FromStr for DockerPool {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let fields: Vec<&str> = text.split(' ').collect();
        let unknown_pool = || {
            Error::usage(format!("`{}` is not a netpipe address pool", escape_and_truncate(text)))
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

impl IpamPoolRequest {
    pub fn has_subnet(&self) -> bool {
        !self.pool.is_empty()
    }

    fn is_for_unmanaged_mirror(&self) -> bool {
        let options = self.options.as_ref();
        options.is_some_and(|options| options.contains_key(UNMANAGED_MIRROR_OPTION))
    }
}

/// Handles `RequestPool`: uses the network named in the options, else the network that has the
/// subnet, else a new network.
///
/// `is_creating_tenant_network` means that Docker is creating a tenant's network. A pool without
/// `--ipam-opt network=NAME` then gets a placeholder name, because the tenant's network is not
/// known yet.
pub fn handle_request_pool(
    ctx: &Context,
    request: &IpamPoolRequest,
    is_creating_tenant_network: bool,
) -> Result<Value> {
    let named_network = parse_network_option(request)?;
    let requested_subnet = parse_optional_subnet(&request.pool)?;
    let range = parse_optional_subnet(&request.sub_pool)?;
    let token = new_pool_token();

    let pool = if is_creating_tenant_network && named_network.is_none() {
        DockerPool {
            network: PLACEHOLDER_NETWORK_NAME.parse()?,
            subnet: subnet_or_wildcard(request, requested_subnet)?,
            range,
            token,
        }
    } else {
        let subnet = require_explicit_subnet(request, requested_subnet)?;
        let network = register_pool(ctx, named_network.as_ref(), subnet, &token)?;
        DockerPool { network, subnet, range, token }
    };

    let mut response = json!({ "PoolID": pool.to_string(), "Pool": pool.subnet, "Data": {} });
    // Docker before 28 requests a gateway unless the pool has one, and that would become the
    // network's. The subnet's own address is no container's, and `Join` names the real gateway.
    if request.is_for_unmanaged_mirror() {
        response["Data"][POOL_GATEWAY_KEY] = json!(pool.subnet);
    }
    Ok(response)
}

fn parse_subnet(text: &str) -> Result<IpNetwork> {
    text.parse::<IpNetwork>()
        .or_fail_with(|| format!("`{}` is not a subnet", escape_and_truncate(text)))
}

fn parse_optional_subnet(text: &str) -> Result<Option<IpNetwork>> {
    if text.is_empty() {
        return Ok(None);
    }
    parse_subnet(text).map(Some)
}

fn new_pool_token() -> String {
    // Each `RandomState` has its own random keys, so the hash of any value is a random number.
    format!("{:08x}", RandomState::new().hash_one(()) as u32)
}

/// Returns the subnet that the user specified, or else a wildcard that leaves the choice to netpipe.
fn subnet_or_wildcard(
    request: &IpamPoolRequest,
    requested_subnet: Option<IpNetwork>,
) -> Result<IpNetwork> {
    match requested_subnet {
        Some(subnet) if !subnet.ip().is_unspecified() => Ok(subnet),
        _ => parse_subnet(if request.v6 { "::/0" } else { "0.0.0.0/0" }),
    }
}

/// Returns the subnet that the user specified, and fails if there is none.
///
/// netpipe does not choose one itself, because Docker before 27 retries forever if it rejects a
/// subnet that the driver chose.
fn require_explicit_subnet(
    request: &IpamPoolRequest,
    requested_subnet: Option<IpNetwork>,
) -> Result<IpNetwork> {
    match requested_subnet {
        // From Docker 29 on, an unspecified address requests any subnet of that size.
        Some(wildcard) if wildcard.ip().is_unspecified() => {
            let message = format!("netpipe does not choose a subnet for {wildcard}");
            Err(Error::usage(message)
                .with_hint("specify one, such as --subnet 10.0.0.0/24 or fd00::/64"))
        }
        Some(subnet) => Ok(subnet),
        None if request.v6 => Err(Error::usage("no subnet is given").with_hint("pass --subnet")),
        None => Err(Error::usage("no subnet is given for IPv4")
            .with_hint("pass --subnet 10.0.0.0/24")
            .with_hint("netpipe chooses a subnet only for a tenant, and from Docker 28 on")
            .with_hint(DHCP_ALTERNATIVE_HINT)),
    }
}

fn register_pool(
    ctx: &Context,
    named_network: Option<&NetworkName>,
    subnet: IpNetwork,
    token: &str,
) -> Result<NetworkName> {
    for _ in 0..MAX_CAS_ATTEMPTS {
        let network = match named_network {
            Some(name) => {
                require_subnet_in_network(ctx, name, subnet)?;
                name.clone()
            }
            None => find_or_create_network(ctx, subnet)?,
        };
        add_pool_to_network_users(ctx, &network, token)?;

        // Retry if another host has just removed the network together with its last pool.
        if ctx.registry()?.network(&network)?.is_some() {
            return Ok(network);
        }
    }

    Err(Error::failed(format!("the network of {subnet} keeps changing")).with_hint("try again"))
}

fn parse_network_option(request: &IpamPoolRequest) -> Result<Option<NetworkName>> {
    let mut network = None;
    for (key, value) in request.options.iter().flatten() {
        if key.starts_with("dhcp") {
            return Err(dhcp_unsupported_error(key));
        }
        if key == UNMANAGED_MIRROR_OPTION {
            continue;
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
    Err(Error::usage(message)
        .with_hint(format!("see `{}`", command!("netpipe network show", name))))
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

/// Returns the only network outside tenants that has `subnet`, or registers a new network.
///
/// Fails if the choice is ambiguous, if only a tenant's network has the subnet, or if the subnet
/// overlaps a network outside tenants.
fn find_or_create_network(ctx: &Context, subnet: IpNetwork) -> Result<NetworkName> {
    let networks = network::list(ctx)?.into_iter();
    let (plain_networks, tenant_networks): (Vec<_>, Vec<_>) =
        networks.partition(|(_, spec)| spec.tenant.is_none());
    if let Some(name) = find_only_network_with_subnet(&plain_networks, subnet)? {
        return Ok(name);
    }
    reject_subnet_of_tenant(&tenant_networks, subnet)?;
    reject_subnet_overlapping_networks(&plain_networks, subnet)?;
    create_network_for_subnet(ctx, subnet)
}

fn find_only_network_with_subnet(
    networks: &[(NetworkName, NetworkSpec)],
    subnet: IpNetwork,
) -> Result<Option<NetworkName>> {
    let mut matching = networks.iter().filter(|(_, spec)| spec.subnets.contains(&subnet));
    let Some((first, _)) = matching.next() else {
        return Ok(None);
    };
    if let Some((second, _)) = matching.next() {
        let message = format!("{subnet} is in the networks `{first}` and `{second}`");
        return Err(Error::usage(message)
            .with_hint(format!("name one: {}", command!("--ipam-opt").joined("network=", &first)))
            .with_hint(COMPOSE_IPAM_OPTION_HINT));
    }
    Ok(Some(first.clone()))
}

/// Fails if a tenant's network has `subnet`. Such a network is never picked implicitly: its
/// addresses are valid only on its own links, and Docker does not say which link the pool is for.
fn reject_subnet_of_tenant(
    tenant_networks: &[(NetworkName, NetworkSpec)],
    subnet: IpNetwork,
) -> Result<()> {
    let Some((name, _)) = tenant_networks.iter().find(|(_, spec)| spec.subnets.contains(&subnet))
    else {
        return Ok(());
    };

    let message = format!("{subnet} is in the network `{name}` of a tenant");
    let hint = format!(
        "if that is intended, pass {}; otherwise, first run: {}",
        command!("--ipam-opt").joined("network=", &name),
        command!("netpipe network add NAME --subnet", subnet)
    );
    Err(Error::usage(message).with_hint(hint).with_hint(COMPOSE_IPAM_OPTION_HINT))
}

fn reject_subnet_overlapping_networks(
    networks: &[(NetworkName, NetworkSpec)],
    subnet: IpNetwork,
) -> Result<()> {
    for (name, spec) in networks {
        if let Some(other) = spec.subnets.iter().find(|other| subnets_overlap(**other, subnet)) {
            let message = format!("{subnet} overlaps {other} of the network `{name}`");
            let hint = format!("for a part of it, pass --subnet {other} --ip-range {subnet}");
            return Err(Error::conflict(message).with_hint(hint));
        }
    }
    Ok(())
}

/// Registers a network for `subnet`. Returns its name, or that of an older network that another
/// host has just registered for the same subnet.
fn create_network_for_subnet(ctx: &Context, subnet: IpNetwork) -> Result<NetworkName> {
    let name = choose_network_name(ctx, subnet)?;
    let spec = NetworkSpec { subnets: vec![subnet], ..NetworkSpec::default() };
    network::register_network_for_container_engine(
        ctx,
        &name,
        spec,
        &[NEW_NETWORK_PLACEHOLDER_USER],
    )?;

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

    /// Reserves the pool's gateway address, and returns it.
    ///
    /// Without a `requested` address, this is the network's existing gateway, so that all hosts get
    /// the same address, or else the first free address.
    pub fn reserve_gateway(&self, ctx: &Context, requested: Option<IpAddr>) -> Result<IpNetwork> {
        let spec = ipam::get_network_spec_or_fail(ctx, &self.network)?;
        let mut gateways = spec.gateways.iter().copied();
        let existing_gateway = gateways.find(|ip| self.subnet.contains(*ip));
        let ip = match requested.or(existing_gateway) {
            Some(ip) => ip,
            None => self.find_first_free_address(ctx, &spec)?,
        };

        // If netpipe itself provides the network's gateway, that address is reserved already.
        let is_managed_gateway = spec.is_managed() && existing_gateway == Some(ip);
        if !is_managed_gateway {
            // A subnet has one gateway, so a second one is only excluded from allocation.
            let becomes_gateway = existing_gateway.is_none();
            self.exclude_address(ctx, ip, becomes_gateway)?;
        }
        ip_with_prefix_len_of_its_subnet(&spec, &self.network, ip)
    }

    /// Returns the subnet's lowest address that an interface may have, and that is not in use, a
    /// gateway or excluded.
    fn find_first_free_address(&self, ctx: &Context, spec: &NetworkSpec) -> Result<IpAddr> {
        let used = ctx.records.read_used_ips_via_callback(|allocated| {
            allocated.used_addresses(&self.network).collect::<HashSet<_>>()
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
        let Some(current_record) = ctx.registry()?.network_record(&self.network)? else {
            return Ok(());
        };
        // A new exclusion must not take an address that is in use.
        if !is_gateway_or_excluded(&current_record.spec, ip) {
            network::reclaim_and_check_gateway_ips(
                ctx,
                &self.network,
                &current_record.spec,
                &[ip],
            )?;
        }

        // `engine_exclusions` notes which pool has asked for each exclusion, so that `unregister`
        // can lift it.
        let user = self.token.clone();
        let exclusion = IpExcludedForEngineNetwork { ip, user };
        update_network_record(ctx, &self.network, |record| {
            let NetworkRecord { spec, engine_exclusions, .. } = record;
            if !is_gateway_or_excluded(spec, ip) {
                if is_gateway {
                    spec.gateways.push(ip);
                } else {
                    spec.exclude.push(ip.into());
                }
                engine_exclusions.push(exclusion.clone());
                return;
            }

            // The address is excluded already. If another pool has excluded it, record this pool's
            // exclusion too, so that the exclusion lasts until both are released. If the network's
            // own definition excludes it, that must remain after the pool is released.
            let is_excluded_for_pool = engine_exclusions.iter().any(|other| other.ip == ip);
            if is_excluded_for_pool && !engine_exclusions.contains(&exclusion) {
                engine_exclusions.push(exclusion.clone());
            }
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
            let released: Vec<_> =
                record.engine_exclusions.extract_if(.., belongs_to_pool).collect();
            for IpExcludedForEngineNetwork { ip, .. } in released {
                // Another pool may have excluded the same address, and still needs the exclusion.
                if !record.engine_exclusions.iter().any(|other| other.ip == ip) {
                    spec.gateways.retain(|gateway| *gateway != ip);
                    spec.exclude.retain(|range| (range.first, range.last) != (ip, ip));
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

pub(super) fn is_gateway_or_excluded(spec: &NetworkSpec, ip: IpAddr) -> bool {
    spec.gateways.contains(&ip) || spec.exclude.iter().any(|range| range.contains(ip))
}

/// Records `bridge` and `vlan` in the networks that were registered for a container engine's
/// `subnet`, and have no bridge yet.
///
/// Other containers on that bridge then get their addresses from the same network. A managed
/// network, whose gateway netpipe provides, is left alone.
pub fn record_bridge_in_networks_of_subnet(
    ctx: &Context,
    subnet: IpNetwork,
    bridge: &IfName,
    vlan: Option<VlanId>,
) -> Result<()> {
    for (name, record) in ctx.registry()?.network_records()? {
        let is_engine_network_without_bridge =
            !record.users.is_empty() && record.spec.bridge.is_none();
        if is_engine_network_without_bridge
            && !record.spec.is_managed()
            && record.spec.subnets.contains(&subnet)
        {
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
            let object = SharedObjectName::Network(name);
            let user = ObjectUser::Pool(NetworkRecord::PLACEHOLDER_USER.into());
            let is_creator = false;
            // A conflict means that the network is still in use, so it stays for now.
            if let Err(error) = release_and_delete_if_last_user(ctx, &object, &user, is_creator)
                && error.kind() != ErrorKind::Conflict
            {
                return Err(error);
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
    let mut netlink = ctx.open_host_netlink()?;
    let addresses = links::list_non_tenant_addresses(&mut netlink)?;
    let host_address = addresses.iter().find(|address| subnet.contains(address.ip.ip()));
    if let Some(host_address) = host_address {
        let links = links::list(&mut netlink)?;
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
