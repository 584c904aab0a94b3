//! Finds bridge settings that break VLANs: multicast snooping, and connection tracking by
//! br_netfilter.

use crate::finding::{Finding, FindingCode};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_lookup::vlan_bridges::{self, VlanBridgeNotrackSnapshot, VlanFilteringBridge};
use netpipe_plan::link_kind::bridge::{has_risky_mcast_snooping, is_created_by_netpipe};
use netpipe_sys::firewall::{self, IpFamily};

const REPAIR_HINT: &str = "netpipe check --repair";

pub fn check_vlan_snooping_and_fragment_loss(ctx: &Context) -> Result<Vec<Finding>> {
    let tracking = VlanBridgeNotrackSnapshot::read(&mut ctx.open_host_netlink()?)?;
    let mut findings = Vec::new();
    for bridge in &tracking.bridges {
        let name = &bridge.link.name;
        if has_risky_mcast_snooping(&bridge.link) {
            let detail = format!(
                "`{name}` has multicast snooping on, so a querier in one VLAN can break IPv6 in \
                 the others"
            );
            let fix = if is_created_by_netpipe(&bridge.link) {
                REPAIR_HINT.into()
            } else {
                format!("ip link set {name} type bridge mcast_snooping 0")
            };
            findings.push(
                FindingCode::MulticastSnooping
                    .finding(name, detail)
                    .with_fix(fix),
            );
        }

        if let Some((cause, fix)) = explain_trunk_fragment_loss(bridge, tracking.table.is_some())? {
            let detail = format!(
                "the trunks of `{name}` lose datagrams above the MTU: br_netfilter tracks its \
                 VLANs, because {cause}"
            );
            findings.push(FindingCode::VlanTracked.finding(name, detail).with_fix(fix));
        }
    }
    Ok(findings)
}

/// Returns the cause and a fix if the bridge's trunks lose fragmented datagrams. `has_table` says
/// whether netpipe's nftables table that exempts VLANs from connection tracking exists.
fn explain_trunk_fragment_loss(
    bridge: &VlanFilteringBridge,
    has_table: bool,
) -> Result<Option<(&'static str, String)>> {
    let name = &bridge.link.name;
    for (family, program) in [(IpFamily::V4, "iptables"), (IpFamily::V6, "ip6tables")] {
        if !bridge.has_trunk || !firewall::is_bridge_netfilter_on(family, bridge.link.nf_call)? {
            continue;
        }

        let (cause, command) = if vlan_bridges::is_br_netfilter_on_for_vlans() {
            (
                "it is set to filter tagged frames",
                "sysctl -w net.bridge.bridge-nf-filter-vlan-tagged=0".into(),
            )
        } else if bridge.tracked.contains(&family) {
            (
                "a table of the firewall has stateful rules or allowed ports for them, and does \
                 not accept them first",
                format!("{program} -I FORWARD -i {name} -o {name} -j ACCEPT"),
            )
        } else if !has_table && !vlan_bridges::is_bridge_notrack_supported() {
            (
                "the kernel lacks CONFIG_NF_TABLES_BRIDGE or CONFIG_NFT_CT",
                format!("sysctl -w net.bridge.bridge-nf-call-{program}=0"),
            )
        } else if !has_table {
            return Ok(Some((
                "netpipe's table for them is missing",
                REPAIR_HINT.into(),
            )));
        } else {
            continue;
        };

        let fix = format!(
            "if the host need not filter bridged frames, exempt them permanently, as in: \
             {command} && {REPAIR_HINT}"
        );
        return Ok(Some((cause, fix)));
    }
    Ok(None)
}
