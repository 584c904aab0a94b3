//! Finds the gateway for a default route that names none: the bridge's own address, since the host
//! routes what its bridge receives. An on-link default route would make the target send ARP for
//! every destination, which nobody answers.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::links;
use netpipe_host::address::neighbour_probe::is_host_in_vlan;
use netpipe_lookup::attach_point::{AttachPoint, ExistingOrMissingBridge};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{NicSubinterfaceMode, PortVlanMode, escape_and_truncate};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route;

/// The gateways that a link needs beyond the known ones.
///
/// # Errors
/// The link needs a router and there is none.
pub fn find_for_default_route(
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
    attach_point: &AttachPoint,
) -> Result<Vec<IpAddr>> {
    if !record.default_route || !is_multi_access_link(record, attach_point) {
        return Ok(Vec::new());
    }
    let is_given = |ip: &&IpNetwork| {
        if ip.is_ipv4() {
            record.leasing.requests_ipv4()
        } else {
            record.leasing.requests_ipv6()
        }
    };
    let is_known = |ip: &&IpNetwork| {
        let mut known = record.gateways.iter();
        known.any(|gateway| gateway.is_ipv4() == ip.is_ipv4())
    };
    let open = record.addresses.iter();
    let open = open.filter(|ip| !is_given(ip) && !is_known(ip));
    let open: Vec<IpNetwork> = open.copied().collect();
    let Some(first) = open.first() else {
        return Ok(Vec::new());
    };
    let mut found: Vec<IpAddr> = Vec::new();
    for own in list_bridge_addresses(host, attach_point, record.vlan.as_ref())? {
        let is_new = !found.iter().any(|other| other.is_ipv4() == own.is_ipv4());
        if is_new && open.iter().any(|ip| ip.contains(own)) {
            found.push(own);
        }
    }
    if found.is_empty() && record.gateways.is_empty() {
        Err(no_gateway_error(host, record, attach_point, *first)?)
    } else {
        Ok(found)
    }
}

/// Whether the link is a shared segment. A point-to-point, dummy or host-routed link accepts
/// packets for any destination.
fn is_multi_access_link(record: &AttachmentRecord, attach_point: &AttachPoint) -> bool {
    match attach_point {
        AttachPoint::Bridge(_) | AttachPoint::Ovs(_) | AttachPoint::Router(_) => true,
        AttachPoint::OnNic(_) => !record
            .nic_mode()
            .is_some_and(NicSubinterfaceMode::is_routed),
        // A moved virtual link is a veth pair or a tunnel.
        AttachPoint::Nic(_, link) => link.kind.is_none(),
        AttachPoint::Nothing | AttachPoint::Veth => false,
    }
}

fn list_bridge_addresses(
    host: &mut NetlinkSocket,
    attach_point: &AttachPoint,
    vlan: Option<&PortVlanMode>,
) -> Result<Vec<IpAddr>> {
    let link = match attach_point {
        AttachPoint::Bridge(ExistingOrMissingBridge::Existing(link))
            if is_host_in_vlan(vlan, link) =>
        {
            Some(link)
        }
        AttachPoint::Ovs(bridge) if vlan.is_none() => bridge.link.as_ref(),
        _ => None,
    };
    let Some(Link { index, .. }) = link else {
        return Ok(Vec::new());
    };
    let mut held = links::list_addresses(host)?;
    held.retain(|held| held.link == *index && !held.link_scope);
    Ok(held.into_iter().map(|held| held.ip.ip()).collect())
}

/// The error for a missing gateway, which suggests the host's own router on that link if it fits.
fn no_gateway_error(
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
    attach_point: &AttachPoint,
    ip: IpNetwork,
) -> Result<Error> {
    let name = escape_and_truncate(record.link.as_str());
    let refused = Error::usage(if attach_point.host_link().is_some_and(Link::is_bridge) {
        format!(
            "--default-route needs a gateway, and `{name}` has no address in the subnet of {ip}"
        )
    } else {
        format!("--default-route needs a gateway, and none is known for `{name}`")
    });
    let routes =
        route::list_main_table(host).or_fail_with(|| "cannot read the host's routes".into())?;
    let link = attach_point.host_link().map(|link| link.index);
    let mut near = routes.iter().filter(|route| Some(route.link) == link);
    let near = near.find_map(|route| route.gateway.filter(|gateway| ip.contains(*gateway)));
    Ok(match near {
        Some(gateway) => refused.with_hint(format!(
            "specify the gateway; the host's own router there is --gateway {gateway}"
        )),
        None => {
            refused.with_hint("specify it with --gateway IP, or register it: netpipe network add")
        }
    })
}
