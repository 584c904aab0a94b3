//! The gateway of a Docker network for which the user names none.
//!
//! Docker's own allocator hands out the first address of a subnet, where most LANs have their router,
//! unless it has made that address the gateway. From version 28 on it asks the driver whether to do
//! so, before it knows the subnet, and does not tell it whether a gateway is the user's. Its API does,
//! once the network exists, but only before version 29.

use std::net::IpAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use serde_json::{Value, json};

use super::options::DockerNetworkOptions;
use super::records;
use crate::builtin_driver_options::first_usable_ip_of_subnet;
use netpipe_base::{Error, Result, lock_ignoring_poison};
use netpipe_context::{Context, links};
use netpipe_host::address::{ip_and_mac_in_use, neighbour_probe};
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_spec::{IfName, LinkArg, LinkKind};
use netpipe_tenants::ipam::network::{self, ResolvedAttachLinkArg};

/// The time in which Docker goes on from its question to the creation of that network.
const NETWORK_CREATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Set while Docker creates a network whose gateway only keeps the first address free: when that began,
/// and the gateways that netpipe's allocator has answered since. They are neither reserved nor recorded.
#[derive(Default)]
pub(super) struct PlaceholderGateways(Mutex<Option<(Instant, Vec<IpAddr>)>>);

impl PlaceholderGateways {
    /// Begins a new network at this time, or ends the current one.
    pub fn reset(&self, began: Option<Instant>) {
        *lock_ignoring_poison(&self.0) = began.map(|began| (began, Vec::new()));
    }

    /// The gateway to answer with, if Docker asks for one only to keep the first address free.
    pub fn allocate_for_subnet(&self, subnet: IpNetwork, now: Instant) -> Option<IpNetwork> {
        let mut state = lock_ignoring_poison(&self.0);
        let (_, answered) = state
            .as_mut()
            .filter(|(began, _)| now < *began + NETWORK_CREATION_TIMEOUT)?;
        let first = first_usable_ip_of_subnet(subnet)?;
        answered.push(first);
        IpNetwork::new(first, subnet.prefix()).ok()
    }

    /// Docker releases the pools of a network that it fails to create. The next network, which may be
    /// another driver's, needs a real gateway.
    pub fn clear_for_released_subnet(&self, subnet: IpNetwork) {
        lock_ignoring_poison(&self.0)
            .take_if(|(_, answered)| answered.iter().any(|ip| subnet.contains(*ip)));
    }

    /// Removes the answered gateways from those of the new network.
    pub fn remove_from_gateway_list(&self, gateways: &mut Vec<IpNetwork>) {
        if let Some((_, answered)) = lock_ignoring_poison(&self.0).take() {
            gateways.retain(|gateway| !answered.contains(&gateway.ip()));
        }
    }
}

/// `GwAllocCheck`: tells Docker for which families to allocate a gateway.
pub(super) fn handle_gw_alloc_check(
    spared: &PlaceholderGateways,
    ctx: &Context,
    wanted: &DockerNetworkOptions,
) -> Result<Value> {
    let is_served = |link: &str| {
        Ok::<_, Error>(records::managed_network_named_by_link_arg(ctx, &link.parse()?)?.is_some())
    };
    if wanted.tenant.is_some() || wanted.link.as_deref().map_or(Ok(false), is_served)? {
        // It has gateways. The agent creates such networks at any time, so nothing is noted for them.
        return Ok(json!({ "SkipIPv4": false, "SkipIPv6": false }));
    }
    let [v4, v6] = match (&wanted.on_host, &wanted.link) {
        (Some(_), _) => [true; 2],
        (None, None) => [false; 2],
        (None, Some(link)) => {
            let mut meant = network::resolve_attach_link_arg(ctx, link.parse()?)?;
            meant.vlan = wanted.options.vlan.or(meant.vlan);
            let has_first = |v4| is_first_subnet_ip_in_use(ctx, &meant, v4);
            [has_first(true)?, has_first(false)?]
        }
    };
    spared.reset((wanted.on_host.is_none() && (v4 || v6)).then(Instant::now));
    Ok(json!({ "SkipIPv4": !v4, "SkipIPv6": !v6 }))
}

/// What the host knows about the first address of a link's subnet, without a probe.
#[derive(PartialEq, Eq)]
enum FirstSubnetIpUsage {
    IsUsed(bool),
    /// Nothing is known, so a router is assumed, as in the usual LAN behind a NIC.
    Assumed,
    /// The first addresses of the host's subnets on the link.
    OneOf(Vec<IpAddr>),
}

fn infer_first_subnet_ip_usage(
    ctx: &Context,
    meant: &ResolvedAttachLinkArg,
    v4: bool,
) -> Result<FirstSubnetIpUsage> {
    let registered = meant.network.as_ref().map(|name| network::find(ctx, name));
    let spec = registered.transpose()?.flatten().unwrap_or_default();
    if let Some(gateway) = spec.gateways.iter().find(|ip| ip.is_ipv4() == v4) {
        let mut firsts = spec
            .subnets
            .iter()
            .copied()
            .filter_map(first_usable_ip_of_subnet);
        return Ok(FirstSubnetIpUsage::IsUsed(
            firsts.any(|first| first == *gateway),
        ));
    }
    let mut host = ctx.open_host_netlink()?;
    let Some(link) = links::find(&mut host, &meant.link.name)? else {
        return Ok(FirstSubnetIpUsage::IsUsed(false));
    };
    let mut held = links::list_addresses(&mut host)?;
    held.retain(|held| held.link == link.index && !held.link_scope && held.ip.is_ipv4() == v4);
    let firsts: Vec<_> = held
        .iter()
        .filter_map(|held| first_usable_ip_of_subnet(held.ip))
        .collect();
    let is_nic = match meant.link.kind {
        Some(kind) => matches!(kind, LinkKind::Macvlan | LinkKind::Ipvlan),
        None => !link.is_bridge(),
    };
    Ok(match (firsts.is_empty() || meant.vlan.is_some(), is_nic) {
        (false, _) => FirstSubnetIpUsage::OneOf(firsts),
        (true, true) => FirstSubnetIpUsage::Assumed,
        (true, false) => FirstSubnetIpUsage::IsUsed(false),
    })
}

/// Whether something on a link has the first address of its subnet, as far as the host can tell.
fn is_first_subnet_ip_in_use(
    ctx: &Context,
    meant: &ResolvedAttachLinkArg,
    v4: bool,
) -> Result<bool> {
    match infer_first_subnet_ip_usage(ctx, meant, v4)? {
        FirstSubnetIpUsage::IsUsed(is_used) => Ok(is_used),
        FirstSubnetIpUsage::Assumed => Ok(true),
        FirstSubnetIpUsage::OneOf(firsts) => {
            for first in firsts {
                if is_address_in_use(ctx, &meant.link.name, first)? {
                    return Ok(true);
                }
            }
            Ok(false)
        }
    }
}

/// Whether [`handle_gw_alloc_check`] has let Docker make up this gateway without knowing that a machine has it.
fn may_be_auto_assigned_gateway(
    ctx: &Context,
    network: &DockerNetworkRecord,
    gateway: IpAddr,
) -> Result<bool> {
    let mut firsts = network
        .subnets
        .iter()
        .copied()
        .filter_map(first_usable_ip_of_subnet);
    if !firsts.any(|first| first == gateway) {
        return Ok(false);
    }
    let mut meant = network::resolve_attach_link_arg(ctx, network.link_arg()?)?;
    meant.vlan = network.link_config()?.vlan.or(meant.vlan);
    Ok(infer_first_subnet_ip_usage(ctx, &meant, gateway.is_ipv4())? == FirstSubnetIpUsage::Assumed)
}

fn is_address_in_use(ctx: &Context, link: &IfName, ip: IpAddr) -> Result<bool> {
    let own = ip_and_mac_in_use::list_host_and_gateway_ips(ctx, &mut ctx.open_host_netlink()?)?;
    Ok(own.contains(&ip) || neighbour_probe::is_address_in_use(ctx, ip, link)?)
}

/// Removes from a network the gateways that Docker has made up and that no machine on `link` has. While
/// Docker or the link cannot be asked, they count, and the next container asks again.
///
/// A gateway that may be either Docker's or the user's counts from the first time that it answers.
pub(super) fn drop_unanswering_gateways_from_record(
    ctx: &Context,
    network: &mut DockerNetworkRecord,
    link: &IfName,
) -> Result<()> {
    if !network.unsure {
        return Ok(());
    }
    let found = links::find(&mut ctx.open_host_netlink()?, link)?;
    let engine = ctx.connect_engine().ok();
    let engine = engine.filter(|_| found.is_some_and(|link| link.carrier));
    let Some(given) =
        engine.and_then(|mut engine| engine.query_network_gateways(&network.id, &ctx.interrupt))
    else {
        return Ok(());
    };
    let mut is_settled = true;
    for ip in std::mem::take(&mut network.gateways) {
        let is_listed = given.listed.contains(&ip);
        let is_doubtful =
            is_listed && given.may_be_made_up && may_be_auto_assigned_gateway(ctx, network, ip)?;
        if is_listed && !is_doubtful || is_address_in_use(ctx, link, ip)? {
            network.gateways.push(ip);
        } else if is_doubtful {
            ctx.warn(format!(
                "no router answers at {ip} on `{link}`, so the container does not get that \
                 gateway; without one, Docker connects it to external networks through this host"
            ));
            is_settled = false;
        }
    }
    if let (true, LinkArg::Network(name)) = (network.gateways.is_empty(), network.link_arg()?) {
        network.gateways = network::find(ctx, &name)?.unwrap_or_default().gateways;
    }
    if !is_settled {
        return Ok(());
    }
    network.unsure = false;
    // The container starts also while a shared store is unreachable.
    if let Err(error) = records::write_network_record(ctx, network) {
        ctx.warn(format!("cannot record the gateways of `{link}`: {error}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Instant, NETWORK_CREATION_TIMEOUT, PlaceholderGateways};

    #[test]
    fn a_gateway_is_spared_for_one_network_only() {
        let [subnet, other, first] =
            ["10.0.0.0/24", "10.1.0.0/24", "10.0.0.1/24"].map(|text| text.parse().unwrap());
        let spared = PlaceholderGateways::default();
        let now = Instant::now();
        spared.reset(Some(now));
        assert_eq!(
            spared.allocate_for_subnet(subnet, now + NETWORK_CREATION_TIMEOUT),
            None
        );
        assert_eq!(spared.allocate_for_subnet(subnet, now), Some(first));
        spared.clear_for_released_subnet(other);
        let mut gateways = vec![first, other];
        spared.remove_from_gateway_list(&mut gateways);
        assert_eq!(gateways, [other]);
        assert_eq!(spared.allocate_for_subnet(subnet, now), None);

        spared.reset(Some(now));
        assert_eq!(spared.allocate_for_subnet(subnet, now), Some(first));
        spared.clear_for_released_subnet(subnet);
        assert_eq!(spared.allocate_for_subnet(other, now), None);
    }
}
