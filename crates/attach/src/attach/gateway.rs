//! Finds the gateway when the user asks for a default route without naming one.
//!
//! The bridge's own address in the link's subnet becomes the gateway, because the host routes what
//! its bridge receives. Without one the command fails: a default route without a gateway would send
//! ARP requests for every destination, and nothing would answer. Point-to-point links need no
//! gateway.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_context::links;
use netpipe_host::address::neighbour_probe::is_host_in_vlan;
use netpipe_lookup::attach_point::{AttachPoint, RequestedBridge};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{NetworkName, NicSubinterfaceMode, PortVlanMode, escape_and_truncate};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route;

/// Returns the gateways that the link's default routes need in addition to those in the record.
///
/// # Errors
/// Fails if the default route needs a gateway and none is known for any IP family.
pub fn find_missing_default_route_gateways(
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
    attach_point: &AttachPoint,
) -> Result<Vec<IpAddr>> {
    if !record.default_route || !is_multi_access_link(record, attach_point) {
        return Ok(Vec::new());
    }

    let mut ips_without_gateway = record.addresses.clone();
    ips_without_gateway.retain(|ip| !has_gateway_for_family(record, *ip));
    let Some(first_ip) = ips_without_gateway.first() else {
        return Ok(Vec::new());
    };

    let mut gateways: Vec<IpAddr> = Vec::new();
    for bridge_ip in list_bridge_addresses(host, attach_point, record.vlan.as_ref())? {
        let is_new_family = !gateways.iter().any(|other| other.is_ipv4() == bridge_ip.is_ipv4());
        if is_new_family && ips_without_gateway.iter().any(|ip| ip.contains(bridge_ip)) {
            gateways.push(bridge_ip);
        }
    }

    // A gateway for one IP family is enough. With none at all, the default route would lead
    // nowhere.
    if gateways.is_empty() && record.gateways.is_empty() {
        let host_gateway = find_host_gateway_in_subnet(host, attach_point, *first_ip)?;
        return Err(no_gateway_error(record, attach_point, *first_ip, host_gateway));
    }
    Ok(gateways)
}

/// Returns whether the record has a gateway for the family of `ip`, or will get one from a lease.
fn has_gateway_for_family(record: &AttachmentRecord, ip: IpNetwork) -> bool {
    let is_leased =
        if ip.is_ipv4() { record.leasing.requests_ipv4() } else { record.leasing.requests_ipv6() };
    is_leased || record.gateways.iter().any(|gateway| gateway.is_ipv4() == ip.is_ipv4())
}

/// Returns whether the link is on a shared segment, and so needs a gateway. A point-to-point, dummy
/// or host-routed link accepts packets for any destination.
fn is_multi_access_link(record: &AttachmentRecord, attach_point: &AttachPoint) -> bool {
    match attach_point {
        AttachPoint::Bridge(_) | AttachPoint::Ovs(_) | AttachPoint::Router(_) => true,
        AttachPoint::OnNic(_) => !record.nic_mode().is_some_and(NicSubinterfaceMode::is_routed),
        AttachPoint::Nic(_, link) => {
            !matches!(link.kind.as_deref(), Some("veth" | "netkit" | "dummy"))
        }
        AttachPoint::Nothing | AttachPoint::Veth => false,
    }
}

/// Returns the host's addresses on the bridge, except link-scoped ones. Empty if the attach point
/// is not an existing bridge, or if the host is not in the port's VLAN.
fn list_bridge_addresses(
    host: &mut NetlinkSocket,
    attach_point: &AttachPoint,
    vlan: Option<&PortVlanMode>,
) -> Result<Vec<IpAddr>> {
    let link = match attach_point {
        AttachPoint::Bridge(RequestedBridge::Existing(link)) if is_host_in_vlan(vlan, link) => {
            Some(link)
        }
        AttachPoint::Ovs(bridge) if vlan.is_none() => bridge.link.as_ref(),
        _ => None,
    };
    let Some(Link { index, .. }) = link else {
        return Ok(Vec::new());
    };

    let mut addresses = links::list_addresses(host)?;
    addresses.retain(|address| address.link == *index && !address.link_scope);
    Ok(addresses.into_iter().map(|address| address.ip.ip()).collect())
}

/// Returns a gateway that the host itself uses on the attach point's link, in the subnet of `ip`.
fn find_host_gateway_in_subnet(
    host: &mut NetlinkSocket,
    attach_point: &AttachPoint,
    ip: IpNetwork,
) -> Result<Option<IpAddr>> {
    let routes =
        route::list_main_table(host).or_fail_with(|| "cannot read the host's routes".into())?;
    let link = attach_point.host_link().map(|link| link.index);
    let mut gateways =
        routes.iter().filter(|route| Some(route.link) == link).filter_map(|route| route.gateway);
    Ok(gateways.find(|gateway| ip.contains(*gateway)))
}

fn no_gateway_error(
    record: &AttachmentRecord,
    attach_point: &AttachPoint,
    ip: IpNetwork,
    host_gateway: Option<IpAddr>,
) -> Error {
    let name = escape_and_truncate(record.link.as_str());
    let error = Error::usage(if attach_point.host_link().is_some_and(Link::is_bridge) {
        format!(
            "--default-route requires a gateway, and `{name}` has no address in the subnet of \
             {ip}"
        )
    } else {
        format!("--default-route requires a gateway, and none is known for `{name}`")
    });

    match host_gateway {
        Some(gateway) => error.with_hint(format!(
            "specify the gateway; the host's own router there is --gateway {gateway}"
        )),
        None => {
            let network = record.network.as_ref().map_or("NAME", NetworkName::as_str);
            let subnet = format!("{}/{}", ip.network(), ip.prefix());
            error.with_hint(format!(
                "specify it with --gateway IP, or register it: {}",
                command!("netpipe network add", network, "--subnet", subnet, "--gateway IP")
            ))
        }
    }
}
