//! Decides on the gateway of an unmanaged Docker network for which the user specifies none.
//!
//! Most LANs have their router at the subnet's first address, which Docker's default IPAM driver
//! would give to a container unless it is the gateway. So netpipe lets Docker allocate a gateway
//! wherever a router may be, and drops it at a container's start if nothing answers there.
//!
//! Docker 28 and later ask whether to allocate a gateway before the subnet is known. Docker never
//! tells the driver whether the user chose the gateway, and its API does so only before version 29.
//! Two kinds of provisional gateway result:
//! - A *placeholder* is handed out by netpipe's IPAM driver while the network is being created. It
//!   is neither reserved nor recorded.
//! - An *unconfirmed* gateway is in the network's record, and is checked when a container starts.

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
/// network. These gateways are neither reserved nor recorded.
#[derive(Default)]
pub(super) struct PlaceholderGateways {
    creation: Mutex<Option<NetworkCreation>>,
}

struct NetworkCreation {
    began: Instant,
    /// The gateways that netpipe's IPAM driver has returned since `began`.
    placeholders: Vec<IpAddr>,
}

impl PlaceholderGateways {
    /// Starts tracking a network whose creation began at `began`. `None` stops tracking.
    pub fn reset(&self, began: Option<Instant>) {
        *lock_ignoring_poison(&self.creation) =
            began.map(|began| NetworkCreation { began, placeholders: Vec::new() });
    }

    /// Returns a placeholder gateway for `subnet`, if Docker requests a gateway only to keep the
    /// first address free.
    ///
    /// `None` means that no such network is being created, so the caller has to reserve a real
    /// gateway.
    pub fn allocate_placeholder_gateway(
        &self,
        subnet: IpNetwork,
        now: Instant,
    ) -> Option<IpNetwork> {
        let mut guard = lock_ignoring_poison(&self.creation);
        let creation = guard.as_mut()?;
        if now >= creation.began + NETWORK_CREATION_TIMEOUT {
            return None;
        }

        let first_ip = first_usable_ip_of_subnet(subnet)?;
        creation.placeholders.push(first_ip);
        IpNetwork::new(first_ip, subnet.prefix()).ok()
    }

    /// Forgets the placeholder gateways if one of them is in `subnet`, which Docker has released.
    ///
    /// Docker releases a subnet when it fails to create a network. The next network may belong to
    /// another driver, and must then get a real gateway.
    pub fn clear_for_released_subnet(&self, subnet: IpNetwork) {
        lock_ignoring_poison(&self.creation)
            .take_if(|creation| creation.placeholders.iter().any(|ip| subnet.contains(*ip)));
    }

    /// Removes the placeholder gateways from the new network's `gateways`, and stops tracking.
    pub fn remove_from_gateway_list(&self, gateways: &mut Vec<IpNetwork>) {
        if let Some(creation) = lock_ignoring_poison(&self.creation).take() {
            gateways.retain(|gateway| !creation.placeholders.contains(&gateway.ip()));
        }
    }
}

/// Handles `GwAllocCheck`: tells Docker for which address families to allocate a gateway.
pub(super) fn handle_gw_alloc_check(
    placeholder_gateways: &PlaceholderGateways,
    ctx: &Context,
    options: &DockerNetworkOptions,
) -> Result<Value> {
    // The agent creates mirrors at any time, so they must leave `placeholder_gateways` alone.
    if options.is_unmanaged_mirror {
        return Ok(NeededGateways::NONE.to_response());
    }
    if is_managed_network(ctx, options)? {
        // A managed network has real gateways. `placeholder_gateways` stays unchanged, because
        // netpipe's daemon may create a managed network while a user is creating another network.
        return Ok(NeededGateways::BOTH.to_response());
    }

    let needed = find_needed_gateways(ctx, options)?;
    // If the host is not the gateway, the gateway that Docker allocates is only a placeholder. It
    // keeps containers from getting the subnet's first address.
    let uses_placeholders = options.host_is_gateway.is_none() && (needed.ipv4 || needed.ipv6);
    placeholder_gateways.reset(uses_placeholders.then(Instant::now));
    Ok(needed.to_response())
}

/// The address families for which Docker should allocate a gateway.
#[derive(Clone, Copy)]
struct NeededGateways {
    ipv4: bool,
    ipv6: bool,
}

impl NeededGateways {
    const BOTH: Self = Self { ipv4: true, ipv6: true };
    const NONE: Self = Self { ipv4: false, ipv6: false };

    fn to_response(self) -> Value {
        json!({ "SkipIPv4": !self.ipv4, "SkipIPv6": !self.ipv6 })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Family {
    V4,
    V6,
}

impl Family {
    fn of(ip: IpAddr) -> Self {
        if ip.is_ipv4() { Self::V4 } else { Self::V6 }
    }
}

fn is_managed_network(ctx: &Context, options: &DockerNetworkOptions) -> Result<bool> {
    if options.tenant.is_some() {
        return Ok(true);
    }
    let Some(link) = &options.link else {
        return Ok(false);
    };
    Ok(records::managed_network_named_by_link_arg(ctx, &link.parse()?)?.is_some())
}

/// Returns the families in which the host is the gateway, or the subnet's first address is in use.
fn find_needed_gateways(ctx: &Context, options: &DockerNetworkOptions) -> Result<NeededGateways> {
    if options.host_is_gateway.is_some() {
        return Ok(NeededGateways::BOTH);
    }
    let Some(link) = &options.link else {
        return Ok(NeededGateways::NONE);
    };

    let attach_options = &options.options;
    let mut resolved_link = network::resolve_attach_link_arg(ctx, link.parse()?)?;
    resolved_link.vlan = attach_options.vlan.or(resolved_link.vlan);
    Ok(NeededGateways {
        ipv4: is_first_subnet_ip_in_use(ctx, &resolved_link, Family::V4)?,
        ipv6: is_first_subnet_ip_in_use(ctx, &resolved_link, Family::V6)?,
    })
}

/// What the host can infer, without probing, about whether the first address of a link's subnet is
/// in use.
#[derive(PartialEq, Eq)]
enum FirstSubnetIpUsage {
    /// The address is the registered network's gateway.
    Used,
    /// The gateway has another address, or nothing suggests a router on the link.
    Free,
    /// Nothing is known, so the first address is assumed to be a router's, as is usual on the LAN
    /// behind a NIC.
    AssumedRouter,
    /// The first addresses of the host's subnets on the link, which still have to be probed.
    NeedsProbe(Vec<IpAddr>),
}

/// Infers whether a router has the first address of the link's IPv4 or IPv6 subnet, from the
/// registered network's gateway, or else from the host's addresses on the link.
fn infer_first_subnet_ip_usage(
    ctx: &Context,
    resolved_link: &ResolvedAttachLinkArg,
    family: Family,
) -> Result<FirstSubnetIpUsage> {
    let spec = match &resolved_link.network {
        Some(name) => network::find(ctx, name)?.unwrap_or_default(),
        None => NetworkSpec::default(),
    };
    if let Some(&gateway) = spec.gateways.iter().find(|ip| Family::of(**ip) == family) {
        return Ok(if is_first_ip_of_any_subnet(gateway, &spec.subnets) {
            FirstSubnetIpUsage::Used
        } else {
            FirstSubnetIpUsage::Free
        });
    }

    let mut netlink = ctx.open_host_netlink()?;
    let Some(link) = links::find(&mut netlink, &resolved_link.link.name)? else {
        return Ok(FirstSubnetIpUsage::Free);
    };
    let mut addresses = links::list_addresses(&mut netlink)?;
    // Link-local addresses say nothing about the subnet, so they are left out.
    addresses.retain(|address| {
        address.link == link.index && !address.link_scope && Family::of(address.ip.ip()) == family
    });
    let first_ips: Vec<_> =
        addresses.iter().filter_map(|address| first_usable_ip_of_subnet(address.ip)).collect();

    // Without an explicit kind, any link other than a bridge counts as a NIC.
    let is_nic = match resolved_link.link.kind {
        Some(kind) => matches!(kind, LinkKind::Macvlan | LinkKind::Ipvlan),
        None => !link.is_bridge(),
    };
    // The host's addresses on the link say nothing about the subnet of a VLAN on that link.
    let can_probe = !first_ips.is_empty() && resolved_link.vlan.is_none();
    Ok(if can_probe {
        FirstSubnetIpUsage::NeedsProbe(first_ips)
    } else if is_nic {
        FirstSubnetIpUsage::AssumedRouter
    } else {
        FirstSubnetIpUsage::Free
    })
}

fn is_first_ip_of_any_subnet(ip: IpAddr, subnets: &[IpNetwork]) -> bool {
    subnets.iter().any(|subnet| first_usable_ip_of_subnet(*subnet) == Some(ip))
}

/// Returns whether a machine on the link uses the first address of its subnet. If the host cannot
/// tell, assumes so for a NIC, but not for a bridge.
fn is_first_subnet_ip_in_use(
    ctx: &Context,
    resolved_link: &ResolvedAttachLinkArg,
    family: Family,
) -> Result<bool> {
    match infer_first_subnet_ip_usage(ctx, resolved_link, family)? {
        FirstSubnetIpUsage::Used | FirstSubnetIpUsage::AssumedRouter => Ok(true),
        FirstSubnetIpUsage::Free => Ok(false),
        FirstSubnetIpUsage::NeedsProbe(first_ips) => {
            for first_ip in first_ips {
                if is_address_in_use(ctx, &resolved_link.link.name, first_ip)? {
                    return Ok(true);
                }
            }
            Ok(false)
        }
    }
}

/// Returns whether `handle_gw_alloc_check` may have let Docker allocate this gateway without
/// evidence that a router has the address.
fn may_be_auto_assigned_gateway(
    ctx: &Context,
    network: &DockerNetworkRecord,
    gateway: IpAddr,
) -> Result<bool> {
    if !is_first_ip_of_any_subnet(gateway, &network.subnets) {
        return Ok(false);
    }

    let mut resolved_link = network::resolve_attach_link_arg(ctx, network.link_arg()?)?;
    resolved_link.vlan = network.link_config()?.vlan.or(resolved_link.vlan);
    let usage = infer_first_subnet_ip_usage(ctx, &resolved_link, Family::of(gateway))?;
    Ok(usage == FirstSubnetIpUsage::AssumedRouter)
}

/// Returns whether `ip` belongs to the host or one of its gateways, or answers a probe on `link`.
fn is_address_in_use(ctx: &Context, link: &IfName, ip: IpAddr) -> Result<bool> {
    let host_ips =
        ip_and_mac_in_use::list_host_and_gateway_ips(ctx, &mut ctx.open_host_netlink()?)?;
    Ok(host_ips.contains(&ip) || neighbour_probe::is_address_in_use(ctx, ip, link)?)
}

#[derive(PartialEq, Eq)]
enum GatewayOrigin {
    User,
    Docker,
    Unknown,
}

/// Removes the gateways that Docker allocated by itself and that do not answer a probe on `link`.
///
/// While Docker cannot be queried or the link is down, the gateways are kept, and the next
/// container's start checks again.
///
/// What happens to a gateway depends on who chose it:
/// - The user, with `--gateway`: it stays, without a probe.
/// - Docker: it stays if it answers, and is otherwise removed for good.
/// - Either of them, because Docker 29 does not tell: it is accepted once it answers. Until then it
///   is removed only from `network`, and the stored record stays unchanged.
pub(super) fn drop_unanswering_gateways_from_record(
    ctx: &Context,
    network: &mut DockerNetworkRecord,
    link: &IfName,
) -> Result<()> {
    if !network.gateways_unconfirmed {
        return Ok(());
    }

    // A probe on a link without carrier would prove nothing.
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

    let mut can_save_as_confirmed = true;
    for ip in std::mem::take(&mut network.gateways) {
        // Before version 29, Docker's API lists only the gateways that the user chose. Later
        // versions list the automatic ones too, so the origin may be unknown.
        let origin = if !docker_gateways.listed.contains(&ip) {
            GatewayOrigin::Docker
        } else if docker_gateways.may_be_auto_assigned
            && may_be_auto_assigned_gateway(ctx, network, ip)?
        {
            GatewayOrigin::Unknown
        } else {
            GatewayOrigin::User
        };

        if origin == GatewayOrigin::User || is_address_in_use(ctx, link, ip)? {
            network.gateways.push(ip);
        } else if origin == GatewayOrigin::Unknown {
            ctx.warn(format!(
                "no router replies at {ip} on `{link}`, so the container does not get that \
                 gateway; without one, Docker connects it to external networks through this host"
            ));
            can_save_as_confirmed = false;
        }
    }

    fall_back_to_registered_gateways(ctx, network)?;
    if can_save_as_confirmed {
        save_gateways_as_confirmed(ctx, network, link);
    }
    Ok(())
}

fn fall_back_to_registered_gateways(
    ctx: &Context,
    network: &mut DockerNetworkRecord,
) -> Result<()> {
    if let LinkArg::Network(name) = network.link_arg()?
        && network.gateways.is_empty()
    {
        network.gateways = network::find(ctx, &name)?.unwrap_or_default().gateways;
    }
    Ok(())
}

/// Stores the gateways, so that later containers need no probe. A failure is only a warning, so
/// that the container also starts while a shared store is unreachable.
fn save_gateways_as_confirmed(ctx: &Context, network: &mut DockerNetworkRecord, link: &IfName) {
    network.gateways_unconfirmed = false;
    if let Err(error) = records::write_network_record(ctx, network) {
        ctx.warn(format!("cannot record the gateways of `{link}`: {error}"));
    }
}

#[cfg(test)]
mod tests {
    use super::{Instant, NETWORK_CREATION_TIMEOUT, PlaceholderGateways};

    #[test]
    fn placeholder_gateways_last_only_while_their_network_is_created() {
        let [subnet, other, first] =
            ["10.0.0.0/24", "10.1.0.0/24", "10.0.0.1/24"].map(|text| text.parse().unwrap());
        let placeholder_gateways = PlaceholderGateways::default();
        let now = Instant::now();
        placeholder_gateways.reset(Some(now));

        // Placeholders are available only until the timeout.
        assert_eq!(
            placeholder_gateways
                .allocate_placeholder_gateway(subnet, now + NETWORK_CREATION_TIMEOUT),
            None
        );
        assert_eq!(placeholder_gateways.allocate_placeholder_gateway(subnet, now), Some(first));

        // Releasing another subnet changes nothing. Creating the network ends the tracking.
        placeholder_gateways.clear_for_released_subnet(other);
        let mut gateways = vec![first, other];
        placeholder_gateways.remove_from_gateway_list(&mut gateways);
        assert_eq!(gateways, [other]);
        assert_eq!(placeholder_gateways.allocate_placeholder_gateway(subnet, now), None);

        // Releasing the placeholder's own subnet ends the tracking too.
        placeholder_gateways.reset(Some(now));
        assert_eq!(placeholder_gateways.allocate_placeholder_gateway(subnet, now), Some(first));
        placeholder_gateways.clear_for_released_subnet(subnet);
        assert_eq!(placeholder_gateways.allocate_placeholder_gateway(other, now), None);
    }
}
