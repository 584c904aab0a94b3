//! Finds out whether one of the host's gateways is behind a peer that a tunnel is about to lose.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::gateway_ports::gateways_fail_to_answer_probe;
use super::simulate::{HostIpConfigEntry, HostNetworkModel, parse_ovs_remote};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_plan::Step;
use netpipe_spec::IfName;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};
use netpipe_sys::ovsdb::OvsBridgeRow;
use netpipe_sys::{fdb, neigh};

/// Returns those of the peers that `steps` drop behind which the host has a gateway, each with its tunnel link.
pub(super) fn find_dropped_peers_leading_to_gateway(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    host_links: &[Link],
    network: &HostNetworkModel,
    steps: &[Step],
) -> Result<BTreeSet<(IfName, IpAddr)>> {
    let mut dropped_by_tunnel = BTreeMap::<IfName, Vec<IpAddr>>::new();
    for step in steps {
        if let Some((name, peer)) = network.find_dropped_peer(step) {
            dropped_by_tunnel.entry(name).or_default().push(peer);
        }
    }

    let find_link = |name: &str| host_links.iter().find(|link| link.name == name);
    let mut gateway_peers = BTreeSet::new();
    for (name, dropped) in dropped_by_tunnel {
        let addresses = network.addresses.iter().flatten();
        for address in addresses.filter(|address| address.is_vital) {
            let paths = network.interfaces.list_frame_paths_from_link(&address.link);
            // A peer that has moved or died must stay replaceable.
            if paths.iter().any(|path| path.passes(name.as_str()))
                && let Some(link) = find_link(&address.link)
                && !gateways_fail_to_answer_probe(link, address, &ctx.interrupt)
            {
                let needed = match find_link(name.as_str()) {
                    Some(tunnel) => select_peers_needed_to_reach_gateway(
                        netlink, link, address, tunnel, &dropped,
                    )
                    .or_fail_with(|| format!("cannot read the peers of `{name}`"))?,
                    None => dropped.clone(),
                };
                gateway_peers.extend(needed.into_iter().map(|peer| (name.clone(), peer)));
            }
        }
    }
    Ok(gateway_peers)
}

/// Returns the remote of each tunnel port.
pub(super) fn read_ovs_remotes(bridges: &[OvsBridgeRow]) -> BTreeMap<String, IpAddr> {
    let ports = bridges.iter().flat_map(|bridge| &bridge.ports);
    let interfaces = ports.flat_map(|port| &port.interfaces);
    interfaces.filter_map(|row| Some((row.name.clone(), parse_ovs_remote(&row.options)?))).collect()
}

/// Returns the `dropped` peers that have a gateway of `address`. If its place is unknown, only the last ones count.
fn select_peers_needed_to_reach_gateway(
    netlink: &mut NetlinkSocket,
    link: &Link,
    address: &HostIpConfigEntry,
    tunnel: &Link,
    dropped: &[IpAddr],
) -> KernelResult<Vec<IpAddr>> {
    if tunnel.kind.as_deref() != Some("vxlan") {
        return Ok(dropped.to_vec());
    }

    let find_mac = |gateway: &IpAddr| neigh::find_mac(netlink, link.index, *gateway);
    let macs = Vec::from_iter(address.gateways.iter().filter_map(find_mac));
    let mut learned = fdb::list_vxlan_mac_to_remote_ip_entries(netlink, tunnel.index)?;
    learned.retain(|(mac, _)| macs.contains(mac));
    if !learned.is_empty() {
        let peers = learned.into_iter().map(|(_, peer)| peer);
        return Ok(peers.filter(|peer| dropped.contains(peer)).collect());
    }

    let peers = fdb::list_flood_remotes(netlink, tunnel.index)?;
    let keeps_a_peer = peers.iter().any(|peer| !dropped.contains(peer));
    Ok(if keeps_a_peer { Vec::new() } else { peers })
}
