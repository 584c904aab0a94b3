//! Decides on the gateway of a Docker network for which the user specifies none.
//!
//! Most LANs have their router at a subnet's first address. Docker's default IPAM driver gives that
//! address to a container unless it is the gateway.
//!
//! From version 28 on, Docker asks the network driver whether to allocate a gateway, before the
//! subnet is known. It never tells the driver whether the user chose the gateway. Docker's API
//! reveals that once the network exists, but only before version 29.

use std::net::IpAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use serde_json::{Value, json};

use super::options::DockerNetworkOptions;
use super::records;
use crate::builtin_driver_options::first_usable_ip_of_subnet;
use netpipe_base::{Result, lock_ignoring_poison};
use netpipe_context::{Context, links};
use netpipe_host::address::{ip_and_mac_in_use, neighbour_probe};
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_spec::{IfName, LinkArg, LinkKind, NetworkSpec};
use netpipe_tenants::ipam::network::{self, ResolvedAttachLinkArg};

/// How long after `GwAllocCheck` a request for a gateway is assumed to belong to the same network.
const NETWORK_CREATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks gateways that exist only to keep a subnet's first address free, while Docker creates the
/// network. Holds the time when the creation began, and the gateways that netpipe's IPAM driver has
/// returned since. These gateways are neither reserved nor recorded.
#[derive(Default)]
pub(super) struct PlaceholderGateways(Mutex<Option<(Instant, Vec<IpAddr>)>>);

impl PlaceholderGateways {
    /// Starts tracking a network whose creation began at `began`. `None` stops tracking.
    pub fn reset(&self, began: Option<Instant>) {
        *lock_ignoring_poison(&self.0) = began.map(|began| (began, Vec::new()));
    }

    /// Returns a placeholder gateway for `subnet`, if Docker requests a gateway only to keep the
    /// first address free.
    pub fn allocate_for_subnet(&self, subnet: IpNetwork, now: Instant) -> Option<IpNetwork> {
        let mut state = lock_ignoring_poison(&self.0);
        let (_, placeholders) = state
            .as_mut()
            .filter(|(began, _)| now < *began + NETWORK_CREATION_TIMEOUT)?;
        let first = first_usable_ip_of_subnet(subnet)?;
        placeholders.push(first);
        IpNetwork::new(first, subnet.prefix()).ok()
    }

    /// Forgets the placeholder gateways if one of them is in `subnet`, which Docker has released.
    /// Docker does that when it fails to create a network. The next network may belong to another
    /// driver, and must then get a real gateway.
    pub fn clear_for_released_subnet(&self, subnet: IpNetwork) {
        lock_ignoring_poison(&self.0)
            .take_if(|(_, placeholders)| placeholders.iter().any(|ip| subnet.contains(*ip)));
    }

    /// Removes the placeholder gateways from the new network's `gateways`, and stops tracking.
    pub fn remove_from_gateway_list(&self, gateways: &mut Vec<IpNetwork>) {
        if let Some((_, placeholders)) = lock_ignoring_poison(&self.0).take() {
            gateways.retain(|gateway| !placeholders.contains(&gateway.ip()));
        }
    }
}

/// Handles `GwAllocCheck`: tells Docker for which address families to allocate a gateway.
pub(super) fn handle_gw_alloc_check(
    placeholder_gateways: &PlaceholderGateways,
    ctx: &Context,
    options: &DockerNetworkOptions,
) -> Result<Value> {
    let is_managed = match &options.link {
        _ if options.tenant.is_some() => true,
        Some(link) => records::managed_network_named_by_link_arg(ctx, &link.parse()?)?.is_some(),
        None => false,
    };
    if is_managed {
        // Let Docker allocate both gateways, because a managed network has real ones. Leave
        // `placeholder_gateways` unchanged: the agent may create a managed network while a user is
        // creating another network.
        return Ok(json!({ "SkipIPv4": false, "SkipIPv6": false }));
    }

    let [needs_ipv4, needs_ipv6] = match (&options.host_is_gateway, &options.link) {
        (Some(_), _) => [true; 2],
        (None, None) => [false; 2],
        (None, Some(link)) => {
            let mut resolved_link = network::resolve_attach_link_arg(ctx, link.parse()?)?;
            resolved_link.vlan = options.options.vlan.or(resolved_link.vlan);
            let is_first_ip_used =
                |is_ipv4| is_first_subnet_ip_in_use(ctx, &resolved_link, is_ipv4);
            [is_first_ip_used(true)?, is_first_ip_used(false)?]
        }
    };

    // If the host is not the gateway, the gateway that Docker allocates is only a placeholder. It
    // keeps containers from getting the subnet's first address.
    let uses_placeholders = options.host_is_gateway.is_none() && (needs_ipv4 || needs_ipv6);
    placeholder_gateways.reset(uses_placeholders.then(Instant::now));
    Ok(json!({ "SkipIPv4": !needs_ipv4, "SkipIPv6": !needs_ipv6 }))
}

/// What the host can infer, without probing, about whether the first address of a link's subnet is
/// in use.
#[derive(PartialEq, Eq)]
enum FirstSubnetIpUsage {
    /// Whether the address is in use, as inferred from the network's gateway or from the link.
    IsUsed(bool),
    /// Nothing is known, so the first address is assumed to be a router's, as is usual on the LAN
    /// behind a NIC.
    Assumed,
    /// The first addresses of the host's subnets on the link, which still have to be probed.
    NeedsProbe(Vec<IpAddr>),
}

/// Infers whether a router has the first address of the link's IPv4 or IPv6 subnet, from the
/// registered network's gateway, or else from the host's addresses on the link.
fn infer_first_subnet_ip_usage(
    ctx: &Context,
    resolved_link: &ResolvedAttachLinkArg,
    is_ipv4: bool,
) -> Result<FirstSubnetIpUsage> {
    let spec = match &resolved_link.network {
        Some(name) => network::find(ctx, name)?.unwrap_or_default(),
        None => NetworkSpec::default(),
    };
    if let Some(gateway) = spec.gateways.iter().find(|ip| ip.is_ipv4() == is_ipv4) {
        let mut first_ips = spec
            .subnets
            .iter()
            .copied()
            .filter_map(first_usable_ip_of_subnet);
        return Ok(FirstSubnetIpUsage::IsUsed(
            first_ips.any(|first| first == *gateway),
        ));
    }

    // Without a registered gateway, look at the host's own subnets on the link.
    let mut host = ctx.open_host_netlink()?;
    let Some(link) = links::find(&mut host, &resolved_link.link.name)? else {
        return Ok(FirstSubnetIpUsage::IsUsed(false));
    };
    let mut addresses = links::list_addresses(&mut host)?;
    addresses.retain(|address| {
        address.link == link.index && !address.link_scope && address.ip.is_ipv4() == is_ipv4
    });
    let first_ips: Vec<_> = addresses
        .iter()
        .filter_map(|address| first_usable_ip_of_subnet(address.ip))
        .collect();

    let is_nic = match resolved_link.link.kind {
        Some(kind) => matches!(kind, LinkKind::Macvlan | LinkKind::Ipvlan),
        None => !link.is_bridge(),
    };
    let can_probe = !first_ips.is_empty() && resolved_link.vlan.is_none();
    Ok(if can_probe {
        FirstSubnetIpUsage::NeedsProbe(first_ips)
    } else if is_nic {
        FirstSubnetIpUsage::Assumed
    } else {
        FirstSubnetIpUsage::IsUsed(false)
    })
}

/// Returns whether a machine on the link uses the first address of its subnet. If the host cannot
/// tell, assumes so for a NIC, but not for a bridge.
fn is_first_subnet_ip_in_use(
    ctx: &Context,
    resolved_link: &ResolvedAttachLinkArg,
    is_ipv4: bool,
) -> Result<bool> {
    match infer_first_subnet_ip_usage(ctx, resolved_link, is_ipv4)? {
        FirstSubnetIpUsage::IsUsed(is_used) => Ok(is_used),
        FirstSubnetIpUsage::Assumed => Ok(true),
        FirstSubnetIpUsage::NeedsProbe(first_ips) => {
            for first in first_ips {
                if is_address_in_use(ctx, &resolved_link.link.name, first)? {
                    return Ok(true);
                }
            }
            Ok(false)
        }
    }
}

/// Returns whether [`handle_gw_alloc_check`] may have let Docker allocate this gateway without
/// evidence that a router has the address.
fn may_be_auto_assigned_gateway(
    ctx: &Context,
    network: &DockerNetworkRecord,
    gateway: IpAddr,
) -> Result<bool> {
    let mut first_ips = network
        .subnets
        .iter()
        .copied()
        .filter_map(first_usable_ip_of_subnet);
    if !first_ips.any(|first| first == gateway) {
        return Ok(false);
    }

    let mut resolved_link = network::resolve_attach_link_arg(ctx, network.link_arg()?)?;
    resolved_link.vlan = network.link_config()?.vlan.or(resolved_link.vlan);
    Ok(
        infer_first_subnet_ip_usage(ctx, &resolved_link, gateway.is_ipv4())?
            == FirstSubnetIpUsage::Assumed,
    )
}

/// Returns whether `ip` belongs to the host or one of its gateways, or answers a probe on `link`.
fn is_address_in_use(ctx: &Context, link: &IfName, ip: IpAddr) -> Result<bool> {
    let host_ips =
        ip_and_mac_in_use::list_host_and_gateway_ips(ctx, &mut ctx.open_host_netlink()?)?;
    Ok(host_ips.contains(&ip) || neighbour_probe::is_address_in_use(ctx, ip, link)?)
}

/// Removes the gateways that Docker allocated by itself and that do not answer a probe on `link`.
/// While Docker cannot be queried or the link is down, the gateways are kept, and the next
/// container's start checks again.
///
/// A gateway that may have been chosen by either Docker or the user is accepted once it answers a
/// probe. Until then it is removed only from `network`, and the stored record stays unchanged.
pub(super) fn drop_unanswering_gateways_from_record(
    ctx: &Context,
    network: &mut DockerNetworkRecord,
    link: &IfName,
) -> Result<()> {
    if !network.gateways_unconfirmed {
        return Ok(());
    }

    let host_link = links::find(&mut ctx.open_host_netlink()?, link)?;
    if !host_link.is_some_and(|link| link.carrier) {
        return Ok(());
    }
    let Ok(mut engine) = ctx.connect_engine() else {
        return Ok(());
    };
    let Some(docker_gateways) = engine.query_network_gateways(&network.id, &ctx.interrupt) else {
        return Ok(());
    };
    drop(engine);

    // Keep the gateways that the user chose, and those that answer a probe.
    let mut is_settled = true;
    for ip in std::mem::take(&mut network.gateways) {
        let is_listed = docker_gateways.listed.contains(&ip);
        let is_doubtful = is_listed
            && docker_gateways.may_be_auto_assigned
            && may_be_auto_assigned_gateway(ctx, network, ip)?;
        let is_chosen_by_user = is_listed && !is_doubtful;
        if is_chosen_by_user || is_address_in_use(ctx, link, ip)? {
            network.gateways.push(ip);
        } else if is_doubtful {
            ctx.warn(format!(
                "no router replies at {ip} on `{link}`, so the container does not get that \
                 gateway; without one, Docker connects it to external networks through this host"
            ));
            is_settled = false;
        }
    }

    // If no gateway remains, fall back to the gateways of the netpipe network that the link names.
    if let LinkArg::Network(name) = network.link_arg()?
        && network.gateways.is_empty()
    {
        network.gateways = network::find(ctx, &name)?.unwrap_or_default().gateways;
    }
    if !is_settled {
        return Ok(());
    }

    network.gateways_unconfirmed = false;
    // Only warn, so that the container also starts while a shared store is unreachable.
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
        let placeholder_gateways = PlaceholderGateways::default();
        let now = Instant::now();
        placeholder_gateways.reset(Some(now));

        // Placeholders are available only until the timeout.
        assert_eq!(
            placeholder_gateways.allocate_for_subnet(subnet, now + NETWORK_CREATION_TIMEOUT),
            None
        );
        assert_eq!(
            placeholder_gateways.allocate_for_subnet(subnet, now),
            Some(first)
        );

        // Releasing another subnet changes nothing. Creating the network ends the tracking.
        placeholder_gateways.clear_for_released_subnet(other);
        let mut gateways = vec![first, other];
        placeholder_gateways.remove_from_gateway_list(&mut gateways);
        assert_eq!(gateways, [other]);
        assert_eq!(placeholder_gateways.allocate_for_subnet(subnet, now), None);

        // Releasing the placeholder's own subnet ends the tracking too.
        placeholder_gateways.reset(Some(now));
        assert_eq!(
            placeholder_gateways.allocate_for_subnet(subnet, now),
            Some(first)
        );
        placeholder_gateways.clear_for_released_subnet(subnet);
        assert_eq!(placeholder_gateways.allocate_for_subnet(other, now), None);
    }
}
