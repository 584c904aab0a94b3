//! Resolves the links of a file's attachments, which may be among the things that the file is yet to make.

use super::snapshot::HostRecordsSnapshot;
use netpipe_attach::attach::host_target;
use netpipe_base::{Error, Result};
use netpipe_host::bridge::ovs_bridge;
use netpipe_plan::router::{allocation, names};
use netpipe_spec::topology::{AttachmentItem, NetworkItem};
use netpipe_spec::{AttachRequest, IfName, LinkArg, LinkKind, LinkSpec, Topology};
use netpipe_tenants::ipam::network;

/// The kind of a bridge defined in the file.
fn declared_bridge_kind(topology: &Topology, name: &IfName) -> Option<LinkKind> {
    let mut bridges = topology.bridges.iter();
    let found = bridges.find(|bridge| bridge.name == *name)?;
    Some(if found.ovs {
        LinkKind::Ovs
    } else {
        LinkKind::Bridge
    })
}

/// The bridge or the router of a network defined in the file.
fn bridge_or_router_of_declared_network(
    host_records: &HostRecordsSnapshot<'_>,
    network: &NetworkItem,
) -> Result<LinkSpec> {
    let name = &network.name;
    let spec = &network.request.spec;
    if spec.is_managed()
        && host_records.are_networks_made
        && host_records.find_network(name).is_none()
    {
        return Err(Error::failed(format!("network `{name}` was not made")));
    }
    if let Some(known) = host_records
        .find_network(name)
        .filter(|_| host_records.are_networks_made)
    {
        let known = network::resolve_bridge_altname(host_records.ctx, known.spec.clone())?;
        if known.bridge != spec.bridge || known.vlan != spec.vlan {
            return Err(Error::failed(format!("network `{name}` was not changed")));
        }
    }
    if let Some(tenant) = spec.tenant.as_ref().filter(|_| spec.is_routed()) {
        return Ok(LinkSpec {
            kind: Some(LinkKind::Routed),
            name: names::host_uplink_ifname(allocation::choose_tenant_number(
                tenant,
                &host_records.networks,
                &host_records.numbers,
            )?),
        });
    }
    let bridge = spec.bridge.clone().ok_or_else(|| {
        Error::usage(format!("network `{name}` names no bridge"))
            .with_hint("specify the link itself, with `network` for the addresses")
    })?;
    let kind = match declared_bridge_kind(host_records.topology, &bridge) {
        Some(kind) => kind,
        None if ovs_bridge::name_refers_to_ovs(host_records.ctx, &bridge)? => LinkKind::Ovs,
        None => LinkKind::Bridge,
    };
    Ok(LinkSpec {
        kind: Some(kind),
        name: bridge,
    })
}

/// Resolves an item to a request for this host. The file's networks and bridges need not exist yet.
pub(super) fn file_item_to_attach_request(
    host_records: &HostRecordsSnapshot<'_>,
    item: &AttachmentItem,
) -> Result<AttachRequest> {
    let ctx = host_records.ctx;
    let topology = host_records.topology;
    let mut request = item.request.clone();
    let named =
        |net: &&NetworkItem| matches!(&item.link, LinkArg::Network(name) if net.name == *name);
    let (vlan, gives_default_route) = if let Some(net) = topology.networks.iter().find(named) {
        request.link = bridge_or_router_of_declared_network(host_records, net)?;
        let spec = &net.request.spec;
        (spec.vlan, spec.gives_default_route())
    } else if let LinkArg::Link(link) = &item.link {
        request.link.kind = link
            .kind
            .or_else(|| declared_bridge_kind(topology, &link.name));
        (None, false)
    } else {
        let meant = network::resolve_attach_link_arg(ctx, item.link.clone())?;
        request.link = meant.link;
        (meant.vlan, meant.gives_default_route)
    };
    request.default_route |= gives_default_route && request.metric.is_some();
    request.inherit_network_vlan(vlan)?;
    host_target::validate_and_adapt_request(&mut request)?;
    request.validated()
}
