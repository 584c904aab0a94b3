//! Gives an attachment what its network serves: a tenant, a default route, and ports. Every way in drafts its
//! record here, so all give the same container.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::link::names;
use crate::multihomed::{self, BACKUP_DEFAULT_ROUTE_METRIC, INTERNAL_DEFAULT_ROUTE_METRIC};
use crate::publish;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachRequest, IfName, LinkKind, NetworkName, NetworkSpec, VlanId};
use netpipe_tenants::managed_network;

type NamedNetwork<'n> = Option<(&'n NetworkName, &'n NetworkSpec)>;

/// Whether an attachment is on the link where a served network has its gateway.
pub fn is_on_gateway_link(record: &AttachmentRecord, spec: &NetworkSpec) -> bool {
    spec.is_managed() && HostSideLink::from_record(record).has_gateway_of(spec)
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

    fn has_gateway_of(&self, spec: &NetworkSpec) -> bool {
        match &spec.bridge {
            None => self.kind == LinkKind::Routed,
            Some(bridge) => {
                self.kind.has_host_end() && self.name == bridge && self.vlan == spec.vlan
            }
        }
    }
}

/// Refuses a link that does not lead to the network's gateway, and a lease where no server can answer.
fn check_link_fits_network(
    link: &HostSideLink<'_>,
    lease: Option<LeaseKind>,
    network: NamedNetwork<'_>,
) -> Result<()> {
    let Some((name, spec)) = network.filter(|(_, spec)| spec.is_managed()) else {
        return match link.kind {
            LinkKind::Routed => Err(Error::usage("a routed link needs its network")
                .with_hint("leave --no-register out")),
            _ => Ok(()),
        };
    };
    if !link.has_gateway_of(spec) {
        return Err(Error::conflict(format!(
            "the addresses would be of network `{name}`, whose gateway is not on this link"
        ))
        .with_hint(format!(
            "attach to `net:{name}`, or specify another network with --network"
        )));
    }
    match lease.filter(|_| spec.is_routed()) {
        Some(kind) => Err(Error::usage(format!(
            "`{kind}` needs broadcasts, and network `{name}` is routed"
        ))
        .with_hint("leave the address out, or specify a fixed one")),
        None => Ok(()),
    }
}

/// Makes a record a member of its network, before it has addresses.
pub fn fill_tenant_and_router_port(
    record: &mut AttachmentRecord,
    spec: Option<&NetworkSpec>,
) -> Result<()> {
    let link = HostSideLink::from_record(record);
    let network = record.network.as_ref().zip(spec);
    check_link_fits_network(&link, record.leasing.asks.first().copied(), network)?;
    if record.kind == LinkKind::Routed {
        record.router_port = Some(names::derive_host_ifname(
            &record.owner,
            record.netns_cookie,
        )?);
    }
    record.tenant = network.and_then(|(_, spec)| spec.tenant.clone());
    Ok(())
}

/// The checks of [`fill_tenant_and_router_port`] and [`fill_routes_and_check_ports`], for a request whose target and
/// link may not exist yet.
pub fn check_request_fits_network(
    request: &AttachRequest,
    network: NamedNetwork<'_>,
) -> Result<()> {
    let kind = request.link.kind.unwrap_or(LinkKind::Bridge);
    let lease = request
        .addresses
        .iter()
        .find_map(LeaseKind::from_address_spec);
    let name = &request.link.name;
    let vlan = request.vlan;
    check_link_fits_network(&HostSideLink { kind, name, vlan }, lease, network)?;
    // A subnet stands in for the address that `auto` will choose in it.
    let chosen = network.filter(|_| request.wants_auto_address());
    let chosen = chosen
        .into_iter()
        .flat_map(|(_, spec)| spec.subnets.iter().copied());
    let addresses: Vec<_> = request
        .static_addresses()
        .map(|one| one.ip)
        .chain(chosen)
        .collect();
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

/// Refuses addresses that the router would not route, or that would take others' packets.
pub fn check_addresses_fit_network(
    record: &AttachmentRecord,
    network: NamedNetwork<'_>,
) -> Result<()> {
    let has_lease = !record.leasing.asks.is_empty();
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
    let is_in = |own: &&IpNetwork| {
        let mut subnets = spec.subnets.iter();
        subnets.any(|subnet| subnet.contains(own.ip()) && subnet.prefix() == own.prefix())
    };
    let subnets = netpipe_spec::join_with_commas(&spec.subnets);
    let why = if let Some(own) = addresses.iter().find(|own| !is_in(own)) {
        format!("{own} is not an address of network `{name}`, which has {subnets}")
    } else if let Some(own) = addresses
        .iter()
        .find(|own| spec.gateways.contains(&own.ip()))
    {
        format!("{} is the gateway of network `{name}`", own.ip())
    } else if let Some(other) = gateways.iter().find(|one| !spec.gateways.contains(one)) {
        format!("{other} is not the gateway of network `{name}`, which is routed and has no other")
    } else if addresses.is_empty() || has_lease {
        format!("network `{name}` is routed, so a container needs one of its addresses")
    } else {
        return Ok(());
    };
    Err(Error::usage(why).with_hint("leave the address and the gateway out: netpipe chooses them"))
}

/// Adds the routes and checks the ports, once the addresses are chosen. With `own_routes` it adds no
/// default route.
pub fn fill_routes_and_check_ports(
    record: &mut AttachmentRecord,
    spec: Option<&NetworkSpec>,
    own_routes: bool,
) -> Result<()> {
    if let Some(spec) = spec.filter(|_| record.default_route) {
        add_network_gateways_to_record(record, spec);
    }
    let name = record.network.clone();
    check_addresses_fit_network(record, name.as_ref().zip(spec))?;
    publish::check_ports_and_set_hairpin_flag(record, spec)?;
    // In other networks, Docker's own gateway counts.
    let is_dockers = record.is_routed_by_docker();
    let Some(spec) = spec.filter(|it| it.is_managed() || it.default_route && !is_dockers) else {
        return Ok(());
    };
    if !own_routes {
        add_network_gateways_to_record(record, spec);
    }
    if spec.internal && !record.gateways.is_empty() {
        record.metric.get_or_insert(INTERNAL_DEFAULT_ROUTE_METRIC);
    }
    let is_used = |to: IpNetwork| record.addresses.iter().any(|own| own.contains(to.ip()));
    let mut routes = managed_network::ipv6_subnet_routes_via_gateway(spec);
    routes.retain(|route| is_used(route.destination) && !record.routes.contains(route));
    record.routes.splice(..0, routes);
    if record.backend.is_some() {
        multihomed::add_reply_routes_to_record(record, spec);
    }
    Ok(())
}

/// Adds the network's gateway for each address family that has none.
fn add_network_gateways_to_record(record: &mut AttachmentRecord, spec: &NetworkSpec) {
    for own in &record.addresses {
        let mut known = record.gateways.iter();
        if !known.any(|gateway| gateway.is_ipv4() == own.is_ipv4()) {
            record.gateways.extend(spec.gateway_for(*own));
        }
    }
}

/// Whether its own network, or another one on its segment, asks for port security.
pub(super) fn requires_port_security<'n>(
    ctx: &Context,
    record: &AttachmentRecord,
    own: Option<&NetworkSpec>,
    mut all: impl Iterator<Item = &'n NetworkSpec>,
) -> bool {
    own.is_some_and(|spec| spec.port_security)
        || all.any(|spec| {
            ctx.records
                .link_names
                .is_on_port_security_network(record, spec)
        })
}

/// A record without the routes that [`fill_routes_and_check_ports`] has added, and without the port security of any
/// network.
pub fn copy_without_network_defaults<'n>(
    ctx: &Context,
    record: &AttachmentRecord,
    spec: Option<&NetworkSpec>,
    all: impl Iterator<Item = &'n NetworkSpec>,
) -> AttachmentRecord {
    let mut asked = record.clone();
    let is_default = requires_port_security(ctx, record, spec, all);
    asked.port_security.take_if(|on| *on && is_default);
    // A metric needs its gateway beside it, unless the link is named by its network.
    let is_given = |spec: &NetworkSpec| {
        spec.default_route
            && record
                .metric
                .is_none_or(|it| it == BACKUP_DEFAULT_ROUTE_METRIC)
    };
    if let Some(spec) = spec.filter(|spec| is_on_gateway_link(record, spec) || is_given(spec)) {
        let implied = [
            managed_network::ipv6_subnet_routes_via_gateway(spec),
            multihomed::build_backend_reply_routes(record, spec),
        ]
        .concat();
        asked.routes.retain(|route| {
            !implied.contains(route) && !multihomed::is_host_route_to_service_ip(route)
        });
        asked.gateways.retain(|ip| !spec.gateways.contains(ip));
        asked.metric.take_if(|metric| {
            *metric
                == if spec.internal {
                    INTERNAL_DEFAULT_ROUTE_METRIC
                } else {
                    BACKUP_DEFAULT_ROUTE_METRIC
                }
        });
    }
    asked
}
