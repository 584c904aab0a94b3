//! The check of `netpipe status` for a tenant's VLAN that is left to a trunk which does not carry it,
//! while the VLAN has containers on several hosts of a fabric.

use std::collections::{BTreeMap, BTreeSet};

use crate::finding::{Finding, FindingCode};
use netpipe_base::{Result, command, escape_and_truncate};
use netpipe_context::{Context, links};
use netpipe_host::loop_detection::BridgeForwardingSnapshot;
use netpipe_plan::router::names;
use netpipe_spec::NetworkName;
use netpipe_sys::link::Link;

pub fn find_vlans_without_trunk(ctx: &Context) -> Result<Vec<Finding>> {
    if ctx.local_fabric_overlay_config().is_none() {
        return Ok(Vec::new());
    }
    let mut vlans = Vec::new();
    for (name, spec) in ctx.registry()?.list_decodable_networks()? {
        if spec.tenant.is_some()
            && !spec.is_carried_by_fabric()
            && let Some((bridge, vlan)) = spec.bridge.zip(spec.vlan)
        {
            vlans.push((name, bridge, vlan));
        }
    }
    if vlans.is_empty() {
        return Ok(Vec::new());
    }

    let host_links = links::list(&mut ctx.open_host_netlink()?)?;
    let bridge_names = vlans.iter().map(|(_, bridge, _)| bridge).collect();
    let bridges = BridgeForwardingSnapshot::read_all(ctx, &host_links, &bridge_names);
    let by_name = BTreeMap::from_iter(host_links.iter().map(|link| (link.name.as_str(), link)));
    // A tunnel of Open vSwitch has no link.
    let is_alive = |link: Option<&&Link>| link.is_none_or(|link| link.up && link.carrier);

    let mut findings = Vec::new();
    for (name, bridge_name, vlan) in &vlans {
        let Some(bridge) = bridges.get(bridge_name) else {
            continue;
        };
        let router_port = names::vlan_link_ifname(name);
        let trunks =
            Vec::from_iter(bridge.uplinks().filter(|port| {
                port.name != router_port.as_str() && port.carries_vlan(Some(*vlan))
            }));
        if trunks.iter().any(|port| is_alive(by_name.get(port.name.as_str()))) {
            continue;
        }
        let Some(other_host) = find_other_host_in_network(ctx, name)? else {
            continue;
        };

        let (cause, fix) = if let Some(port) = trunks.first() {
            let cause = format!("its trunk `{}` is down", escape_and_truncate(&port.name));
            (cause, format!("see `{}`", command!("ip link show", port.name)))
        } else {
            let to_trunk = command!("netpipe vlan add", bridge_name, "PORT", vlan);
            let to_fabric = command!("netpipe network add", name, "--carried-by fabric");
            (
                format!("no port of `{bridge_name}` carries VLAN {vlan}"),
                format!("run `{to_trunk}`, or without a trunk on any host: {to_fabric}"),
            )
        };
        let detail = format!(
            "network `{name}` does not reach its containers on `{}`: {cause}",
            escape_and_truncate(&other_host)
        );
        let subject = format!("{bridge_name} VLAN {vlan}");
        findings.push(FindingCode::VlanBlocked.finding(subject, detail).with_fix(fix));
    }
    Ok(findings)
}

/// Returns another host with containers in the network, if this host has some too.
fn find_other_host_in_network(ctx: &Context, name: &NetworkName) -> Result<Option<String>> {
    let addresses = ctx.registry()?.used_addresses(Some(name))?;
    let owners = addresses.iter().filter_map(|(.., record)| record.owner_host());
    let mut hosts = BTreeSet::from_iter(owners);
    let is_used_here = hosts.remove(ctx.host.as_str());
    Ok(hosts.first().filter(|_| is_used_here).map(|host| (*host).to_owned()))
}
