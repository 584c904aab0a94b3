//! Finds out whether one of the host's gateways is behind a peer that a tunnel is about to lose.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::simulate::{HostAddressOrRoute, HostNetwork, find_dropped_peer};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_plan::Step;
use netpipe_spec::IfName;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};
use netpipe_sys::segment_probe::{ProbeLinkAndVlanTag, probe_for_arp_reply};
use netpipe_sys::{fdb, neigh};

/// Returns those of the peers that `steps` drop behind which the host has a gateway, each with its tunnel link.
pub(super) fn find_gateway_peers(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    host_links: &[Link],
    network: &HostNetwork,
    steps: &[Step],
) -> Result<BTreeSet<(IfName, IpAddr)>> {
    let mut dropped_by_tunnel = BTreeMap::<IfName, Vec<IpAddr>>::new();
    for step in steps {
        if let Step::Tunnel(step) = step
            && let Some((name, peer)) = find_dropped_peer(step)
        {
            dropped_by_tunnel.entry(name).or_default().push(peer);
        }
    }

    let find_link = |name: &str| host_links.iter().find(|link| link.name == name);
    let mut gateway_peers = BTreeSet::new();
    for (name, dropped) in dropped_by_tunnel {
        let addresses = network.addresses.iter().flatten();
        for address in addresses.filter(|address| address.is_vital) {
            let paths = network.interfaces.list_paths(&address.link);
            if paths.iter().any(|path| path.passes(name.as_str()))
                && let Some(link) = find_link(&address.link)
                && let Some(tunnel) = find_link(name.as_str())
                && !are_gateways_silent(ctx, link, address)
            {
                let needed = select_needed_peers(netlink, link, address, tunnel, &dropped)
                    .or_fail_with(|| format!("cannot read the peers of `{name}`"))?;
                gateway_peers.extend(needed.into_iter().map(|peer| (name.clone(), peer)));
            }
        }
    }
    Ok(gateway_peers)
}

/// A peer that has moved or died must stay replaceable. An answer also makes the tunnel learn the gateway's MAC.
fn are_gateways_silent(ctx: &Context, link: &Link, address: &HostAddressOrRoute) -> bool {
    let outlet = ProbeLinkAndVlanTag {
        link,
        tag: None,
        protocol: link.vlan_protocol,
    };
    let mut probes = Vec::new();
    for gateway in &address.gateways {
        if let IpAddr::V4(gateway) = gateway {
            probes.push((outlet, *gateway));
        }
    }
    link.mac.is_some()
        && !probes.is_empty()
        && probe_for_arp_reply(&probes, None, &ctx.interrupt) == Some(false)
}

/// Returns the `dropped` peers that have a gateway of `address`. If its place is unknown, only the last ones count.
fn select_needed_peers(
    netlink: &mut NetlinkSocket,
    link: &Link,
    address: &HostAddressOrRoute,
    tunnel: &Link,
    dropped: &[IpAddr],
) -> KernelResult<Vec<IpAddr>> {
    if tunnel.kind.as_deref() != Some("vxlan") {
        return Ok(dropped.to_vec());
    }

    let find_mac = |gateway: &IpAddr| neigh::find_mac(netlink, link.index, *gateway);
    let macs = Vec::from_iter(address.gateways.iter().filter_map(find_mac));
    let mut learned = fdb::list_remotes_of_macs(netlink, tunnel.index)?;
    learned.retain(|(mac, _)| macs.contains(mac));
    if !learned.is_empty() {
        let peers = learned.into_iter().map(|(_, peer)| peer);
        return Ok(peers.filter(|peer| dropped.contains(peer)).collect());
    }

    let peers = fdb::list_flood_remotes(netlink, tunnel.index)?;
    let keeps_a_peer = peers.iter().any(|peer| !dropped.contains(peer));
    Ok(if keeps_a_peer { Vec::new() } else { peers })
}
