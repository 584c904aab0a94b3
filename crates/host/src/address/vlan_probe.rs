//! Asks the machines of a VLAN whether one has an address that a tenant's router is to take.
//!
//! Unlike a container's probe, this one also passes tunnels and the fabric: a clash would cut off
//! the whole VLAN, and the machine may be behind a port of any host.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::probe_segment::list_ovs_ports_in_vlan;
use crate::loop_detection::BridgeForwardingSnapshot;
use crate::ovs_port_owner::OvsPortOwner;
use netpipe_base::Result;
use netpipe_context::address_probes::ProbeSegment;
use netpipe_context::{Context, links};
use netpipe_spec::{IfName, Mac, VlanId};
use netpipe_sys::segment_probe::ProbeEgress;
use netpipe_sys::{arp_probe, process};

/// Returns the MAC that replies for `ip`. Nobody is asked if only containers are in the VLAN of this
/// host's bridge, or if there is no such bridge.
pub fn find_machine_with_address(
    ctx: &Context,
    bridge: &IfName,
    vlan: VlanId,
    ip: IpAddr,
) -> Result<Option<Mac>> {
    let Some(link) = links::find(&mut ctx.open_host_netlink()?, bridge)? else {
        return Ok(None);
    };
    let protocol = link.vlan_protocol;
    let segment = ProbeSegment { link, vlan: Some((vlan, protocol)) };
    let key = (segment.id(), ip);
    if let Some(answer) = ctx.probes.answers.borrow().get(&key) {
        return Ok(*answer);
    }

    let link = &segment.link;
    let vlan = Some(vlan);
    let live_bridge;
    let mut egresses = Vec::new();
    if link.is_bridge() && link.vlan_filtering {
        let containers = ctx.registry()?.attachments_on_link(bridge)?;
        let container_ports: BTreeSet<&str> = containers
            .iter()
            .filter_map(|record| Some(record.host_ifname.as_ref()?.as_str()))
            .collect();
        live_bridge = BridgeForwardingSnapshot::read(ctx, &link.name).unwrap_or_default();
        for port in &live_bridge.ports {
            let egress = live_bridge.choose_link_and_tag_for_probe(port, vlan);
            let is_container = container_ports.contains(egress.link.name.as_str());
            if port.may_forward() && port.carries_vlan(vlan) && !is_container {
                egresses.push(egress);
            }
        }
    } else if !link.is_bridge() && link.up {
        // Open vSwitch floods what its own interface sends.
        let ports = list_ovs_ports_in_vlan(ctx, link, vlan)?.unwrap_or_default();
        let mut owners = ports.iter().map(OvsPortOwner::from_port);
        if owners.any(|owner| !matches!(owner, OvsPortOwner::Attachment(..))) {
            egresses.push(ProbeEgress { link, tag: vlan, protocol });
        }
    }
    if egresses.is_empty() {
        return Ok(None);
    }

    let timeout = arp_probe::PROBE_TIMEOUT;
    let replies = arp_probe::probe_addresses_in_vlan(timeout, &egresses, &[ip], &ctx.interrupt)
        .map_err(|error| error.with_prefix(&format!("cannot check whether {ip} is in use")))?;
    let answer = replies.macs.first().copied();
    process::close_sockets_in_background(replies.used_sockets);
    ctx.probes.answers.borrow_mut().insert(key, answer);
    Ok(answer)
}
