//! Applies [`choose_mtus`] to the record of a tunnel from `tunnel add`.

use super::{LinkNeedingMtu, MtuLimits, TunnelMtuLimit, choose_mtus};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::TunnelKind;

/// The maximum MTU of a link (`ETH_MAX_MTU` in linux/if_ether.h).
const ETH_MAX_MTU: u32 = 65535;

/// Returns the largest MTU at which the tunnel's packets pass a path unfragmented. Always reserves
/// room for a VLAN tag on Open vSwitch, where any tunnel may carry tags.
pub fn max_unfragmented_mtu(record: &TunnelRecord, path_mtu: u32) -> u32 {
    let has_tags = record.ovs || !record.vlans.added.tagged.is_empty();
    let overhead = record.encap.overhead(has_tags);
    path_mtu.saturating_sub(overhead).min(ETH_MAX_MTU)
}

/// Returns whether the tunnel is Ethernet in GRE over IPv6, which the kernel never fragments
/// (`ip6_tnl_xmit` in net/ipv6/ip6_tunnel.c).
pub fn is_unfragmentable_ip6gretap(record: &TunnelRecord) -> bool {
    record.encap.to_kernel_form().kind == TunnelKind::Ip6gretap
}

pub fn tunnel_record_to_mtu_limit(tunnel: &TunnelRecord) -> TunnelMtuLimit {
    TunnelMtuLimit {
        mtu: tunnel.mtu,
        vlan: tunnel.vlan,
        // See `vxlan_change_mtu` in drivers/net/vxlan/vxlan_core.c.
        is_rigid: tunnel.encap.kind == TunnelKind::Vxlan
            && tunnel.bound_underlay_device().is_some(),
    }
}

/// Returns the largest packet that the tunnel is meant to carry over a path with the MTU `path_mtu`.
pub fn choose_tunnel_mtu(
    limits: &MtuLimits,
    record: &TunnelRecord,
    path_mtu: u32,
    requested: Option<u32>,
) -> u32 {
    let subject = LinkNeedingMtu::Tunnel {
        limit: TunnelMtuLimit {
            mtu: max_unfragmented_mtu(record, path_mtu),
            ..tunnel_record_to_mtu_limit(record)
        },
        can_fragment: !is_unfragmentable_ip6gretap(record),
    };
    choose_mtus(limits, subject, requested).link
}

/// Gives the tunnel's link an MTU that does not resize its Linux bridge, unless the link is rigid.
pub fn set_tunnel_port_mtu_in_record(limits: &MtuLimits, record: &mut TunnelRecord) {
    if !tunnel_record_to_mtu_limit(record).is_rigid {
        set_tunnel_port_mtu_ignoring_bound_dev(limits, record);
    }
}

/// Like [`set_tunnel_port_mtu_in_record`], but frees a VXLAN link from its `--dev` if it has to be wider than that
/// allows.
pub fn set_tunnel_port_mtu_ignoring_bound_dev(limits: &MtuLimits, record: &mut TunnelRecord) {
    if record.ovs {
        return;
    }
    let subject = LinkNeedingMtu::Tunnel {
        limit: TunnelMtuLimit { is_rigid: false, ..tunnel_record_to_mtu_limit(record) },
        can_fragment: true,
    };
    let port_mtu = choose_mtus(limits, subject, Some(record.mtu)).port;
    record.least_port_mtu = (port_mtu > record.mtu).then_some(port_mtu);
    // The host and the machines behind the bridge's cards send frames of the port's size. VXLAN and
    // Geneve answer those with ICMP (`skb_tunnel_check_pmtu`), but GRE would drop them silently.
    if record.least_port_mtu.is_some() && record.encap.kind.is_gre() && !record.encap.is_over_ipv6()
    {
        record.fragments = true;
    }
}
