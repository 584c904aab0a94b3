//! The checks of `netpipe status` for two bridge settings that break VLANs.
//!
//! With multicast snooping, a querier in one VLAN can stop IPv6 in the others. Connection tracking
//! by br_netfilter reassembles fragments, and a trunk then loses datagrams above the MTU, so
//! netpipe exempts its VLANs with a notrack table.

use crate::finding::{Finding, FindingCode};
use netpipe_base::{Result, command};
use netpipe_context::Context;
use netpipe_lookup::vlan_bridges::{self, VlanBridgeNotrackSnapshot, VlanFilteringBridge};
use netpipe_plan::link_kind::bridge::{has_risky_mcast_snooping, is_created_by_netpipe};
use netpipe_sys::firewall::{self, IpFamily};

const REPAIR_HINT: &str = "netpipe check --repair";

pub fn check_vlan_snooping_and_fragment_loss(ctx: &Context) -> Result<Vec<Finding>> {
    let snapshot = VlanBridgeNotrackSnapshot::read(&mut ctx.open_host_netlink()?)?;
    let mut findings = Vec::new();
    for bridge in &snapshot.bridges {
        findings.extend(check_multicast_snooping(bridge));
        findings.extend(check_trunk_fragment_loss(bridge, &snapshot)?);
    }
    Ok(findings)
}

fn check_multicast_snooping(bridge: &VlanFilteringBridge) -> Option<Finding> {
    if !has_risky_mcast_snooping(&bridge.link) {
        return None;
    }

    let name = &bridge.link.name;
    let detail = format!(
        "`{name}` has multicast snooping on, so a querier in one VLAN can break IPv6 in the others"
    );
    // A repair changes the setting on netpipe's own bridges. On another tool's bridge, the user has
    // to do so.
    let fix = if is_created_by_netpipe(&bridge.link) {
        REPAIR_HINT.into()
    } else {
        command!("ip link set", name, "type bridge mcast_snooping 0").to_string()
    };
    Some(FindingCode::MulticastSnooping.finding(name, detail).with_fix(fix))
}

/// Returns a finding for the first IP family in which the bridge's trunks lose fragmented datagrams.
fn check_trunk_fragment_loss(
    bridge: &VlanFilteringBridge,
    snapshot: &VlanBridgeNotrackSnapshot,
) -> Result<Option<Finding>> {
    if !bridge.has_trunk {
        return Ok(None);
    }

    let name = &bridge.link.name;
    for (family, program) in [(IpFamily::V4, "iptables"), (IpFamily::V6, "ip6tables")] {
        // `nf_call` is the bridge's own switch for br_netfilter, beside the global sysctl.
        if firewall::is_bridge_netfilter_on(family, bridge.link.nf_call)?
            && let Some(tracking_cause) = TrackingCause::find(bridge, family, snapshot)
        {
            let cause = tracking_cause.describe();
            let detail = format!(
                "the trunks of `{name}` lose datagrams above the MTU: br_netfilter tracks its \
                 VLANs, because {cause}"
            );
            let fix = tracking_cause.format_fix(name, program);
            return Ok(Some(FindingCode::VlanTracked.finding(name, detail).with_fix(fix)));
        }
    }
    Ok(None)
}

/// Why a bridge's VLANs are not exempt from connection tracking. In the messages, "them" means the
/// VLANs.
#[derive(Clone, Copy)]
enum TrackingCause {
    TaggedFramesFiltered,
    FirewallNeedsTracking,
    KernelLacksNotrack,
    NotrackTableMissing,
}

impl TrackingCause {
    /// Returns `None` if the VLANs are exempt in `family`.
    fn find(
        bridge: &VlanFilteringBridge,
        family: IpFamily,
        snapshot: &VlanBridgeNotrackSnapshot,
    ) -> Option<Self> {
        if vlan_bridges::is_br_netfilter_on_for_vlans() {
            Some(Self::TaggedFramesFiltered)
        } else if bridge.tracked.contains(&family) {
            Some(Self::FirewallNeedsTracking)
        } else if snapshot.table.is_some() {
            None
        } else if vlan_bridges::is_bridge_notrack_supported() {
            Some(Self::NotrackTableMissing)
        } else {
            Some(Self::KernelLacksNotrack)
        }
    }

    fn describe(self) -> &'static str {
        match self {
            Self::TaggedFramesFiltered => "it is set to filter tagged frames",
            Self::FirewallNeedsTracking => {
                "a table of the firewall has stateful rules or allowed ports for them, and does \
                 not accept them first"
            }
            Self::KernelLacksNotrack => "the kernel lacks CONFIG_NF_TABLES_BRIDGE or CONFIG_NFT_CT",
            Self::NotrackTableMissing => "netpipe's table for them is missing",
        }
    }

    /// Returns the fix for the bridge `name`. `program` is `iptables` or `ip6tables`.
    fn format_fix(self, name: &str, program: &str) -> String {
        let command = match self {
            Self::NotrackTableMissing => return REPAIR_HINT.into(),
            Self::TaggedFramesFiltered => {
                "sysctl -w net.bridge.bridge-nf-filter-vlan-tagged=0".into()
            }
            Self::FirewallNeedsTracking => {
                command!(program, "-I FORWARD -i", name, "-o", name, "-j ACCEPT").into()
            }
            Self::KernelLacksNotrack => {
                command!("sysctl -w", format!("net.bridge.bridge-nf-call-{program}=0")).to_string()
            }
        };
        format!(
            "if the host need not filter bridged frames, exempt them permanently, as in: \
             {command} && {REPAIR_HINT}"
        )
    }
}
