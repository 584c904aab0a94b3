//! The check of `netpipe status` that network managers, such as NetworkManager or systemd-networkd,
//! leave netpipe's links alone.
//!
//! A network manager that still has a configuration for a NIC may take it out of its bridge, and a
//! file that matches every link can do the same to netpipe's own links.

use crate::finding::{Finding, FindingCode};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::bridge::port;
use netpipe_lookup::network_manager::{self, NetworkManagerAdvice};
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;

const CHECK_NAME: &str = "network manager";

pub fn find_network_manager_conflicts(ctx: &Context) -> Result<Vec<Finding>> {
    let to_finding = |advice: NetworkManagerAdvice| Finding {
        fix: (!advice.commands.is_empty()).then(|| advice.commands.join("\n")),
        ..FindingCode::HostSetup.finding(CHECK_NAME, advice.problem)
    };
    Ok(collect_advice_to_unmanage_links(ctx)?.into_iter().map(to_finding).collect())
}

fn collect_advice_to_unmanage_links(ctx: &Context) -> Result<Vec<NetworkManagerAdvice>> {
    let registry = ctx.registry()?;
    let mut advice = Vec::new();
    let mut bridges_with_moved_addresses = Vec::new();
    let ports = registry.list_records(&keys::host_nic_ports_prefix(&ctx.host))?;
    for record in ports.into_iter().flatten() {
        advice.extend(port::build_network_manager_advice(ctx, &record)?);
        if record.moved.is_some() {
            bridges_with_moved_addresses.push(record.bridge);
        }
    }

    // Check the configured ports of the bridges that have not taken over a NIC's addresses.
    let bridges =
        registry.list_records::<BridgeRecord>(&keys::one_host_bridges_prefix(&ctx.host))?;
    let mut bridges: Vec<_> = bridges.into_iter().flatten().collect();
    bridges.retain(|bridge| {
        bridge.has_bridge_config_or_topology()
            && !bridges_with_moved_addresses.contains(&bridge.name)
    });
    for bridge in &bridges {
        for nic in bridge.config.iter().flat_map(|created| &created.ports) {
            advice.extend(port::build_unmanage_advice_by_nic_name(ctx, &bridge.name, nic));
        }
    }

    // Check whether a catch-all configuration file matches netpipe's own links.
    let tunnels = registry.tunnels()?;
    let mut link_patterns =
        vec![network_manager::VETH_LINK_PATTERN, network_manager::SHIM_LINK_PATTERN];
    link_patterns.extend(bridges.iter().map(|bridge| (bridge.name.as_str(), "bridge")));
    link_patterns.extend(
        tunnels
            .iter()
            .filter(|tunnel| !tunnel.ovs)
            .map(|tunnel| (tunnel.name.as_str(), tunnel.encap.link_kind())),
    );
    advice.extend(network_manager::advice_for_catch_all_network_file(&link_patterns));
    Ok(advice)
}
