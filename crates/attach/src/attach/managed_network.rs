//! Gives a new interface what its network prescribes: the tenant, the default route, and the right
//! to publish ports.
//!
//! The command line and all engines draft their records through this module, so they configure a
//! container identically. `fill_tenant_and_router_port` runs before the addresses are chosen, and
//! `fill_routes_and_check_ports` after.
//!
//! An unmanaged network's gateway is used if the network or the request asks for a default route.
//! On a managed network with a bridge, the link must be on that bridge and in the network's VLAN,
//! where the gateway is. A routed network has no broadcasts and no other gateway, so DHCP and
//! addresses from outside the network are refused.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::link::names;
use crate::multihomed::{self, BACKUP_DEFAULT_ROUTE_METRIC, INTERNAL_DEFAULT_ROUTE_METRIC};
use crate::publish;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::guard::Guard;
use netpipe_spec::{AttachRequest, IfName, LinkKind, NetworkName, NetworkSpec, VlanId};
use netpipe_tenants::ipam::own_router;
use netpipe_tenants::managed_network;

/// `None` if the attachment has no registered network.
type NamedNetwork<'n> = Option<(&'n NetworkName, &'n NetworkSpec)>;

/// Checks that the record's link fits its network, and fills in the tenant and the router port.
/// Runs before addresses are chosen.
pub fn fill_tenant_and_router_port(
    record: &mut AttachmentRecord,
    spec: Option<&NetworkSpec>,
) -> Result<()> {
    let link = HostSideLink::from_record(record);
    let network = record.network.as_ref().zip(spec);
    reject_link_or_dhcp_unfit_for_network(
        &link,
        record.leasing.requested_kinds.first().copied(),
        network,
    )?;

    // The router's end of a routed link is named like the host's end of a veth pair on a bridge.
    if record.kind == LinkKind::Routed {
        record.router_port = Some(names::derive_host_ifname(&record.owner, record.netns_cookie)?);
    }
    record.tenant = network.and_then(|(_, spec)| spec.tenant.clone());
    Ok(())
}

/// Whether an attachment gets a default route through its network's gateway even if the request has
/// no `--default-route`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetworkDefaultRouteMode {
    Add,
    /// No default route is added, because the container engine sets all routes itself or the target
    /// is the host.
    Omit,
}

/// Adds the network's routes to the record and checks its published ports. Runs after addresses are
/// chosen.
pub fn fill_routes_and_check_ports(
    record: &mut AttachmentRecord,
    spec: Option<&NetworkSpec>,
    mode: NetworkDefaultRouteMode,
) -> Result<()> {
    // With `--default-route`, the gateways are added whatever the `mode`, and are checked too.
    if record.default_route
        && let Some(spec) = spec
    {
        add_network_gateways_to_record(record, spec);
    }
    check_addresses_fit_network(record, record.network.as_ref().zip(spec))?;
    publish::check_ports_and_set_hairpin_flag(record, spec)?;
    if let Some(spec) = spec {
        own_router::reject_secured_router(record, spec)?;
    }

    if let Some(spec) = spec
        && network_provides_routes(record, spec)
    {
        add_network_routes(record, spec, mode);
    }
    Ok(())
}

/// Returns whether the record gets routes from its network even without `--default-route`.
fn network_provides_routes(record: &AttachmentRecord, spec: &NetworkSpec) -> bool {
    // On an unmanaged network that Docker routes, Docker's gateway provides the default route.
    spec.is_managed() || (spec.default_route && !record.are_default_routes_managed_by_docker())
}

fn add_network_routes(
    record: &mut AttachmentRecord,
    spec: &NetworkSpec,
    mode: NetworkDefaultRouteMode,
) {
    if mode == NetworkDefaultRouteMode::Add {
        add_network_gateways_to_record(record, spec);
    }
    // An internal network has no outbound access, so its default route gets a metric that lets
    // another interface's route win.
    if spec.internal && !record.gateways.is_empty() {
        record.metric.get_or_insert(INTERNAL_DEFAULT_ROUTE_METRIC);
    }

    // Put the routes to the IPv6 subnets in which the link has an address before the user's routes.
    let has_address_in = |destination: IpNetwork| {
        record.addresses.iter().any(|address| address.contains(destination.ip()))
    };
    let mut routes = managed_network::ipv6_subnet_routes_via_gateway(spec);
    routes.retain(|route| has_address_in(route.destination) && !record.routes.contains(route));
    record.routes.splice(..0, routes);

    if record.backend.is_some() {
        multihomed::add_reply_routes_to_record(record, spec);
    }
}

pub fn is_on_gateway_link(record: &AttachmentRecord, spec: &NetworkSpec) -> bool {
    spec.is_managed() && HostSideLink::from_record(record).carries_gateway_of_network(spec)
}

/// The link on the host that an attachment is plugged into.
struct HostSideLink<'a> {
    kind: LinkKind,
    name: &'a IfName,
    vlan: Option<VlanId>,
}

impl<'a> HostSideLink<'a> {
    fn from_record(record: &'a AttachmentRecord) -> Self {
        let kind = record.kind;
        let name = &record.link;
        let vlan = record.access_vlan();
        Self { kind, name, vlan }
    }

    /// Returns whether the network's gateway is on this link: the network's bridge and VLAN, or any
    /// routed link if the network has no bridge.
    fn carries_gateway_of_network(&self, spec: &NetworkSpec) -> bool {
        match &spec.bridge {
            None => self.kind == LinkKind::Routed,
            Some(bridge) => {
                self.kind.is_kind_with_veth_end_on_host()
                    && self.name == bridge
                    && self.vlan == spec.vlan
            }
        }
    }
}

fn reject_link_or_dhcp_unfit_for_network(
    link: &HostSideLink<'_>,
    lease: Option<LeaseKind>,
    network: NamedNetwork<'_>,
) -> Result<()> {
    // Without a managed network there is no gateway to reach. Any link will do, except a routed
    // one, which needs a router.
    let Some((name, spec)) = network.filter(|(_, spec)| spec.is_managed()) else {
        return match link.kind {
            LinkKind::Routed => Err(Error::usage("a routed link requires a network")
                .with_hint("leave --no-register out")),
            _ => Ok(()),
        };
    };

    if !link.carries_gateway_of_network(spec) {
        return Err(Error::conflict(format!(
            "the addresses belong to network `{name}`, whose gateway is not on this link"
        ))
        .with_hint(format!("attach to `net:{name}`, or specify another network with --network")));
    }

    if let Some(kind) = lease
        && spec.is_routed()
    {
        return Err(Error::usage(format!(
            "`{kind}` needs broadcasts, and network `{name}` is routed"
        ))
        .with_hint("omit the address, or specify a fixed one"));
    }
    Ok(())
}

/// Runs the checks of [`fill_tenant_and_router_port`] and [`fill_routes_and_check_ports`] on a
/// request whose target and link may not exist yet.
pub fn check_request_fits_network(
    request: &AttachRequest,
    network: NamedNetwork<'_>,
) -> Result<()> {
    // The link may not exist yet, so one of unstated kind is assumed to be a bridge.
    let kind = request.link.kind.unwrap_or(LinkKind::Bridge);
    let lease = request.addresses.iter().find_map(LeaseKind::from_address_spec);
    let name = &request.link.name;
    let vlan = request.vlan;
    reject_link_or_dhcp_unfit_for_network(&HostSideLink { kind, name, vlan }, lease, network)?;

    let mut addresses: Vec<_> = request.static_addresses().map(|address| address.ip).collect();
    // For `auto`, check each subnet in place of the address that will be allocated from it.
    if request.wants_auto_address()
        && let Some((_, spec)) = network
    {
        addresses.extend(&spec.subnets);
    }
    check_routed_network_ips_and_gateway(
        &addresses,
        &request.all_gateways(),
        lease.is_some(),
        network,
    )?;

    publish::check_network_can_publish_ports(
        &request.publish,
        &addresses,
        network.map(|(_, spec)| spec),
    )
}

/// Checks that a record fits its network, if that is a routed one.
///
/// The record needs an address. All of its addresses must be in the network's subnets and differ
/// from its gateways, and it may have no other gateway and no lease.
pub fn check_addresses_fit_network(
    record: &AttachmentRecord,
    network: NamedNetwork<'_>,
) -> Result<()> {
    let has_lease = !record.leasing.requested_kinds.is_empty();
    check_routed_network_ips_and_gateway(&record.addresses, &record.gateways, has_lease, network)
}

fn check_routed_network_ips_and_gateway(
    addresses: &[IpNetwork],
    gateways: &[IpAddr],
    has_lease: bool,
    network: NamedNetwork<'_>,
) -> Result<()> {
    let Some((name, spec)) = network.filter(|(_, spec)| spec.is_routed()) else {
        return Ok(());
    };

    // An address must match a subnet in its prefix length too.
    let is_in_network = |address: &IpNetwork| {
        spec.subnets
            .iter()
            .any(|subnet| subnet.contains(address.ip()) && subnet.prefix() == address.prefix())
    };
    let outside_address = addresses.iter().find(|address| !is_in_network(address));
    let gateway_as_address = addresses.iter().find(|address| spec.gateways.contains(&address.ip()));
    let foreign_gateway = gateways.iter().find(|gateway| !spec.gateways.contains(gateway));

    let subnets = netpipe_spec::join_with_commas(&spec.subnets);
    let message = if let Some(address) = outside_address {
        format!("{address} is not an address of network `{name}`, which has {subnets}")
    } else if let Some(address) = gateway_as_address {
        format!("{} is the gateway of network `{name}`", address.ip())
    } else if let Some(foreign_gateway) = foreign_gateway {
        format!(
            "{foreign_gateway} is not the gateway of network `{name}`, which is routed and has \
             no other"
        )
    } else if addresses.is_empty() || has_lease {
        format!("network `{name}` is routed, so a container needs one of its addresses")
    } else {
        return Ok(());
    };

    Err(Error::usage(message).with_hint("omit the address and the gateway: netpipe chooses them"))
}

/// For each address whose IP family has no gateway in the record yet, adds the network's gateway
/// for that address, if there is one.
fn add_network_gateways_to_record(record: &mut AttachmentRecord, spec: &NetworkSpec) {
    for address in &record.addresses {
        let mut gateways = record.gateways.iter();
        if !gateways.any(|gateway| gateway.is_ipv4() == address.is_ipv4()) {
            record.gateways.extend(spec.default_gateway_for(*address));
        }
    }
}

/// Returns whether the attachment's network, or another network on its segment, requires port
/// security.
pub(super) fn requires_port_security<'n>(
    ctx: &Context,
    record: &AttachmentRecord,
    network: Option<&NetworkSpec>,
    mut all_networks: impl Iterator<Item = &'n NetworkSpec>,
) -> bool {
    network.is_some_and(|spec| spec.port_security)
        || all_networks.any(|spec| ctx.records.link_names.is_on_port_security_network(record, spec))
}

/// Returns whether the attachment has port security that is not merely its network's default.
pub(super) fn has_own_port_security(record: &AttachmentRecord, network_requires_it: bool) -> bool {
    let is_own = match &record.inherited {
        Some(inherited) if inherited.own_port_security => true,
        Some(inherited) if inherited.settings.port_security => false,
        _ => !network_requires_it || record.guard_setters.get(Guard::PortSecurity).is_some(),
    };
    record.has_port_security() && is_own
}

/// Returns a copy of the record without the routes that `fill_routes_and_check_ports` added, and
/// without port security that only a network requires.
///
/// What remains can be compared with a request, which does not mention those settings either.
pub fn copy_without_network_defaults<'n>(
    ctx: &Context,
    record: &AttachmentRecord,
    spec: Option<&NetworkSpec>,
    all_networks: impl Iterator<Item = &'n NetworkSpec>,
) -> AttachmentRecord {
    let is_required = requires_port_security(ctx, record, spec, all_networks);
    let is_security_inherited = is_required && !has_own_port_security(record, is_required);
    strip_network_defaults(record, spec, is_security_inherited)
}

pub(super) fn strip_network_defaults(
    record: &AttachmentRecord,
    spec: Option<&NetworkSpec>,
    is_security_inherited: bool,
) -> AttachmentRecord {
    let mut stripped = record.clone();
    // An explicit opt-out, `Some(false)`, is the user's choice, and stays.
    if is_security_inherited && stripped.port_security == Some(true) {
        stripped.port_security = None;
    }

    if let Some(spec) = spec
        && has_gateway_from_network(record, spec)
    {
        let mut network_routes = managed_network::ipv6_subnet_routes_via_gateway(spec);
        network_routes.extend(multihomed::build_backend_reply_routes(record, spec));
        stripped.routes.retain(|route| {
            !network_routes.contains(route) && !multihomed::is_host_route_to_service_ip(route)
        });
        remove_network_default_route(&mut stripped, spec);
    }
    stripped
}

/// Returns whether the record's gateway counts as the network's rather than as the user's choice.
fn has_gateway_from_network(record: &AttachmentRecord, spec: &NetworkSpec) -> bool {
    if is_on_gateway_link(record, spec) {
        return true;
    }

    // A metric needs a gateway, so a user who chose a metric has chosen the gateway too.
    let has_user_metric = record.metric.is_some_and(|metric| metric != BACKUP_DEFAULT_ROUTE_METRIC);
    spec.default_route && !has_user_metric
}

fn remove_network_default_route(record: &mut AttachmentRecord, spec: &NetworkSpec) {
    record
        .gateways
        .retain(|ip| !spec.is_ip_gateway_for_container_addresses(*ip, &record.addresses));
    // Remove the metric only if it is the one that netpipe itself gives on this kind of network.
    // Any other metric is the user's, and stays.
    let implied_metric =
        if spec.internal { INTERNAL_DEFAULT_ROUTE_METRIC } else { BACKUP_DEFAULT_ROUTE_METRIC };
    if record.metric == Some(implied_metric) {
        record.metric = None;
    }
}
