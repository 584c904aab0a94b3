//! Tunnels between hosts: their kinds, and what each costs a packet.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::{join_with_commas, keyword_enum};
use netpipe_base::{Error, Result};

keyword_enum! {
    /// How packets get from host to host.
    TunnelKind, "a kind of tunnel", format!("the kinds are: {}", join_with_commas(Self::ALL)),
    {
        /// IP packets in GRE (RFC 2784), over either family.
        Gre = "gre",
        /// Ethernet frames in GRE, over either family.
        Gretap = "gretap",
        /// Ethernet frames in GRE over IPv6.
        Ip6gretap = "ip6gretap",
        /// Ethernet frames in UDP (RFC 7348).
        Vxlan = "vxlan",
        /// Ethernet frames in UDP (RFC 8926).
        Geneve = "geneve",
    }
}

impl TunnelKind {
    /// Whether it is one of GRE, told apart by a key.
    pub fn is_gre(self) -> bool {
        matches!(self, Self::Gre | Self::Gretap | Self::Ip6gretap)
    }

    /// Whether it carries Ethernet frames, so that it can be a bridge's port.
    pub fn carries_ethernet(self) -> bool {
        self != Self::Gre
    }

    /// Refuses a tunnel that cannot lead to several hosts.
    pub fn check_supports_peers(self, has_bridge: bool) -> Result<()> {
        if has_bridge || self == Self::Vxlan {
            return Ok(());
        }
        Err(
            Error::usage(format!("a {self} tunnel without a bridge has no peers"))
                .with_hint("several hosts need vxlan, or gretap or geneve with --bridge"),
        )
    }

    /// The UDP port that the standard gives it.
    pub fn default_udp_port(self) -> Option<u16> {
        match self {
            Self::Vxlan => Some(4789),
            Self::Geneve => Some(6081),
            _ => None,
        }
    }

    /// The kind of link as rtnetlink spells it (IFLA_INFO_KIND).
    pub fn link_kind(self, over_ipv6: bool) -> &'static str {
        match (self, over_ipv6) {
            (Self::Gre, true) => "ip6gre",
            (Self::Gretap, true) => "ip6gretap",
            _ => self.as_str(),
        }
    }

    /// The kernel module it is in.
    pub fn kernel_module(self, over_ipv6: bool) -> &'static str {
        match self {
            Self::Vxlan => "vxlan",
            Self::Geneve => "geneve",
            _ if over_ipv6 => "ip6_gre",
            _ => "ip_gre",
        }
    }

    /// The overhead of each packet, in bytes: the outer IP header of 20 or 40, GRE's 4 and 4 more
    /// with a key (RFC 2890), or UDP's and VXLAN's or Geneve's 8 each; and the 14 of the inner
    /// Ethernet header, which the MTU of a link does not count.
    pub fn overhead(self, over_ipv6: bool, keyed: bool) -> u32 {
        let outer = if over_ipv6 { 40 } else { 20 };
        let own = match self {
            Self::Vxlan | Self::Geneve => 8 + 8,
            _ if keyed => 4 + 4,
            _ => 4,
        };
        outer + own + if self.carries_ethernet() { 14 } else { 0 }
    }
}

/// The parameters of a tunnel in the kernel, without the device below it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelEncapParams {
    pub kind: TunnelKind,
    /// This host's end.
    pub local: Option<IpAddr>,
    /// The other end, or a multicast group.
    pub remote: Option<IpAddr>,
    /// The key or VNI.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub id: Option<u32>,
    /// The outer packets' TTL; 0 for that of the inner one.
    pub ttl: u8,
    /// The outer packets' type of service; 1 for that of the inner one.
    pub tos: u8,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub port: Option<u16>,
    /// Whether it learns from frames which host has a MAC.
    #[serde(default)]
    pub learning: bool,
}

impl TunnelEncapParams {
    /// Whether the packets between the hosts are IPv6.
    pub fn is_over_ipv6(&self) -> bool {
        let end = self.remote.or(self.local);
        self.kind == TunnelKind::Ip6gretap || end.is_some_and(|ip| ip.is_ipv6())
    }

    /// The kind of link as rtnetlink spells it.
    pub fn link_kind(&self) -> &'static str {
        self.kind.link_kind(self.is_over_ipv6())
    }

    /// The largest packet that gets over an underlay of that MTU in one piece.
    pub fn mtu_over_underlay(&self, underlay: u32) -> u32 {
        let keyed = self.kind.is_gre() && self.id.is_some();
        let overhead = self.kind.overhead(self.is_over_ipv6(), keyed);
        underlay.saturating_sub(overhead)
    }

    /// The same as the kernel keeps it: gretap over IPv6 has a name of its own there, and
    /// Geneve has no end here.
    #[must_use]
    pub fn to_kernel_form(&self) -> Self {
        let mut kept = self.clone();
        match self.kind {
            TunnelKind::Gretap if self.is_over_ipv6() => kept.kind = TunnelKind::Ip6gretap,
            TunnelKind::Geneve => kept.local = None,
            _ => {}
        }
        kept
    }

    /// Whether the kernel would take the two for one tunnel and refuse the second
    /// (`ip_tunnel_find` in net/ipv4/ip_tunnel.c, `vxlan_vni_in_use` in
    /// drivers/net/vxlan/vxlan_core.c, `geneve_find_dev` in drivers/net/geneve.c).
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let one = self.to_kernel_form();
        let other = other.to_kernel_form();
        let same = one.kind == other.kind
            && one.id == other.id
            && one.is_over_ipv6() == other.is_over_ipv6();
        same && match one.kind {
            TunnelKind::Vxlan => one.port == other.port,
            TunnelKind::Geneve => one.port == other.port && one.remote == other.remote,
            _ => one.local == other.local && one.remote == other.remote,
        }
    }

    /// The identity of a tunnel among others, in words: `VNI 10 on UDP port 4789`.
    pub fn describe_key_or_vni(&self) -> String {
        match (self.kind.is_gre(), self.id) {
            (true, Some(key)) => format!("key {key} between these ends"),
            (true, None) => "no key between these ends".into(),
            (false, id) => format!(
                "VNI {} on UDP port {}",
                id.unwrap_or_default(),
                self.port.unwrap_or_default()
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::TunnelKind;

    #[test]
    fn overheads_are_those_of_the_standards() {
        for (kind, ipv6, keyed, bytes) in [
            (TunnelKind::Gre, false, false, 24),
            (TunnelKind::Gre, false, true, 28),
            (TunnelKind::Gre, true, true, 48),
            (TunnelKind::Gretap, false, false, 38),
            (TunnelKind::Gretap, true, true, 62),
            (TunnelKind::Ip6gretap, true, false, 58),
            (TunnelKind::Vxlan, false, false, 50),
            (TunnelKind::Vxlan, true, false, 70),
            (TunnelKind::Geneve, true, false, 70),
        ] {
            assert_eq!(kind.overhead(ipv6, keyed), bytes, "{kind} {ipv6} {keyed}");
        }
    }
}
