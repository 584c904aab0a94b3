//! Works out which link each attachment in the file of `netpipe apply` connects to.
//!
//! The file may define the attachment's network and bridge too, which then do not exist when the
//! changes are planned. So the lookup tries the file first, and falls back on the host.

use super::snapshot::HostRecordsSnapshot;
use netpipe_attach::attach::host_target;
use netpipe_base::{Error, Result};
use netpipe_host::bridge::ovs_bridge;
use netpipe_plan::router::{allocation, names};
use netpipe_spec::topology::{AttachmentItem, NetworkItem};
use netpipe_spec::{AttachRequest, IfName, LinkArg, LinkKind, LinkSpec, Topology, VlanId};
use netpipe_tenants::ipam::network;

fn declared_bridge_kind(topology: &Topology, name: &IfName) -> Option<LinkKind> {
    let bridge = topology.bridges.iter().find(|bridge| bridge.name == *name)?;
    Some(if bridge.ovs { LinkKind::Ovs } else { LinkKind::Bridge })
}

/// Fails if the file's network has not been applied because of an earlier failure: either a network
/// with a tenant or NAT has no record, or the record's bridge or VLAN differs from the file's.
fn require_network_was_applied(
    host_records: &HostRecordsSnapshot<'_>,
    network: &NetworkItem,
) -> Result<()> {
    let name = &network.name;
    let spec = &network.request.spec;
    let record = match host_records.find_network(name) {
        Some(record) => record,
        None if spec.is_managed() => {
            return Err(Error::failed(format!("network `{name}` was not created")));
        }
        None => return Ok(()),
    };

    let applied_spec = network::resolve_bridge_altname(host_records.ctx, record.spec.clone())?;
    if applied_spec.host_link() != spec.host_link() || applied_spec.vlan != spec.vlan {
        return Err(Error::failed(format!("network `{name}` was not changed")));
    }
    Ok(())
}

/// Returns the link for attachments to a network that the file defines: its bridge or card, or
/// the uplink of its tenant's router.
fn bridge_or_router_of_declared_network(
    host_records: &HostRecordsSnapshot<'_>,
    network: &NetworkItem,
) -> Result<LinkSpec> {
    let name = &network.name;
    let spec = &network.request.spec;

    if host_records.are_networks_applied {
        require_network_was_applied(host_records, network)?;
    }

    if let Some(tenant) = &spec.tenant
        && spec.is_routed()
    {
        let tenant_number = allocation::choose_tenant_number(
            tenant,
            &host_records.networks,
            &host_records.tenant_numbers,
        )?;
        return Ok(LinkSpec {
            kind: Some(LinkKind::Routed),
            name: names::host_uplink_ifname(tenant_number),
        });
    }

    if let Some(card) = &spec.parent {
        return Ok(LinkSpec { kind: Some(LinkKind::Macvlan), name: card.clone() });
    }

    let bridge = spec.bridge.clone().ok_or_else(|| {
        Error::usage(format!("network `{name}` has no bridge"))
            .with_hint("specify the link itself, with `network` for the addresses")
    })?;
    let kind = match declared_bridge_kind(host_records.topology, &bridge) {
        Some(kind) => kind,
        None if ovs_bridge::name_refers_to_ovs(host_records.ctx, &bridge)? => LinkKind::Ovs,
        None => LinkKind::Bridge,
    };
    Ok(LinkSpec { kind: Some(kind), name: bridge })
}

/// Converts a file's attachment into an attach request for this host. The file's networks and
/// bridges need not exist yet.
pub(super) fn file_item_to_attach_request(
    host_records: &HostRecordsSnapshot<'_>,
    item: &AttachmentItem,
) -> Result<AttachRequest> {
    let mut request = item.request.clone();
    let resolved = resolve_item_link(host_records, item)?;
    request.link = resolved.link;

    // If the network gives a default route, a metric in the request is meant for that route.
    if resolved.gives_default_route && request.metric.is_some() {
        request.default_route = true;
    }
    request.inherit_network_vlan(resolved.vlan)?;
    host_target::validate_host_request_and_set_ifname(&mut request)?;
    request.validated()
}

/// The link of a file's attachment, with the settings that its network implies.
struct ItemLink {
    link: LinkSpec,
    vlan: Option<VlanId>,
    gives_default_route: bool,
}

/// Resolves an attachment's LINK. The file's networks and bridges take precedence over the host's.
fn resolve_item_link(
    host_records: &HostRecordsSnapshot<'_>,
    item: &AttachmentItem,
) -> Result<ItemLink> {
    let topology = host_records.topology;

    if let LinkArg::Network(name) = &item.link
        && let Some(network) = topology.networks.iter().find(|network| network.name == *name)
    {
        let spec = &network.request.spec;
        return Ok(ItemLink {
            link: bridge_or_router_of_declared_network(host_records, network)?,
            vlan: spec.vlan,
            gives_default_route: spec.gives_default_route(),
        });
    }

    if let LinkArg::Link(link) = &item.link {
        let kind = link.kind.or_else(|| declared_bridge_kind(topology, &link.name));
        let name = item.request.link.name.clone();
        return Ok(ItemLink {
            link: LinkSpec { kind, name },
            vlan: None,
            gives_default_route: false,
        });
    }

    let resolved = network::resolve_attach_link_arg(host_records.ctx, item.link.clone())?;
    Ok(ItemLink {
        link: resolved.link,
        vlan: resolved.vlan,
        gives_default_route: resolved.gives_default_route,
    })
}
