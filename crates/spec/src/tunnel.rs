//! What netpipe knows about each kind of tunnel: GRE, VXLAN and Geneve.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::{join_with_commas, keyword_enum};
use netpipe_base::{Error, Result};

keyword_enum! {
    TunnelKind, "a kind of tunnel", format!("the kinds are: {}", join_with_commas(Self::ALL)),
    {
        /// IP packets in GRE (RFC 2784), over IPv4 or IPv6.
        Gre = "gre",
        /// Ethernet frames in GRE, over IPv4 or IPv6.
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
    /// Returns whether the kind is a GRE variant. GRE tunnels are identified by a key instead of a
    /// VNI.
    pub fn is_gre(self) -> bool {
        matches!(self, Self::Gre | Self::Gretap | Self::Ip6gretap)
    }

    /// Returns whether the tunnel carries Ethernet frames, and so can be a bridge port.
    pub fn carries_ethernet(self) -> bool {
        self != Self::Gre
    }

    /// Checks that the tunnel can connect to more than one remote host (its peers), which requires
    /// VXLAN or a bridge.
    pub fn check_supports_peers(self, has_bridge: bool) -> Result<()> {
        if has_bridge || self == Self::Vxlan {
            return Ok(());
        }
        Err(Error::usage(format!("a {self} tunnel without a bridge has no peers"))
            .with_hint("several hosts need vxlan, or gretap or geneve with --bridge"))
    }

    pub fn default_udp_port(self) -> Option<u16> {
        match self {
            Self::Vxlan => Some(4789),
            Self::Geneve => Some(6081),
            _ => None,
        }
    }

    /// Returns the link kind's name in rtnetlink (`IFLA_INFO_KIND`).
    pub fn link_kind(self, over_ipv6: bool) -> &'static str {
        match (self, over_ipv6) {
            (Self::Gre, true) => "ip6gre",
            (Self::Gretap, true) => "ip6gretap",
            _ => self.as_str(),
        }
    }

    pub fn kernel_module(self, over_ipv6: bool) -> &'static str {
        match self {
            Self::Vxlan => "vxlan",
            Self::Geneve => "geneve",
            Self::Gre | Self::Gretap | Self::Ip6gretap => {
                if over_ipv6 {
                    "ip6_gre"
                } else {
                    "ip_gre"
                }
            }
        }
    }
}

/// The parameters of a tunnel link in the kernel, except for its underlying device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelEncapParams {
    pub kind: TunnelKind,
    /// The tunnel's source address on this host.
    pub local: Option<IpAddr>,
    /// The remote host's address, or a multicast group.
    pub remote: Option<IpAddr>,
    /// The GRE key, or the VNI of VXLAN or Geneve. `None` for GRE without a key.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub id: Option<u32>,
    /// The TTL of the outer packets. 0 copies the inner packet's TTL.
    pub ttl: u8,
    /// The type of service of the outer packets. 1 copies the inner packet's TOS.
    pub tos: u8,
    /// The UDP destination port of VXLAN or Geneve. `None` for GRE.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub port: Option<u16>,
    /// Whether the tunnel learns from received frames which remote host has each MAC.
    #[serde(default)]
    pub learning: bool,
}

impl TunnelEncapParams {
    /// Returns whether the outer packets between the hosts are IPv6.
    pub fn is_over_ipv6(&self) -> bool {
        let endpoint = self.remote.or(self.local);
        self.kind == TunnelKind::Ip6gretap || endpoint.is_some_and(|ip| ip.is_ipv6())
    }

    pub fn link_kind(&self) -> &'static str {
        self.kind.link_kind(self.is_over_ipv6())
    }

    /// Returns the largest inner packet that fits into the underlay's MTU without fragmentation.
    pub fn mtu_over_underlay(&self, underlay_mtu: u32) -> u32 {
        let keyed = self.kind.is_gre() && self.id.is_some();
        let overhead = self.kind.overhead(self.is_over_ipv6(), keyed);
        underlay_mtu.saturating_sub(overhead)
    }

    /// Returns the parameters as the kernel stores them: gretap over IPv6 becomes `ip6gretap`, and
    /// Geneve has no local address.
    #[must_use]
    pub fn to_kernel_form(&self) -> Self {
        let mut params = self.clone();
        match self.kind {
            TunnelKind::Gretap if self.is_over_ipv6() => params.kind = TunnelKind::Ip6gretap,
            TunnelKind::Geneve => params.local = None,
            _ => {}
        }
        params
    }

    /// Returns whether the kernel would treat the two tunnels as duplicates and refuse to create
    /// the second (`ip_tunnel_find` in net/ipv4/ip_tunnel.c, `vxlan_vni_in_use` in
    /// drivers/net/vxlan/vxlan_core.c, `geneve_find_dev` in drivers/net/geneve.c).
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let this = self.to_kernel_form();
        let other = other.to_kernel_form();

        let same_kind_family_and_id = this.kind == other.kind
            && this.id == other.id
            && this.is_over_ipv6() == other.is_over_ipv6();
        // A VXLAN link claims its VNI on a UDP port for all remote hosts. Geneve links can share a
        // VNI and port if their remote hosts differ, and GRE links can share a key if either end
        // differs.
        let same_port_or_endpoints = match this.kind {
            TunnelKind::Vxlan => this.port == other.port,
            TunnelKind::Geneve => this.port == other.port && this.remote == other.remote,
            _ => this.local == other.local && this.remote == other.remote,
        };
        same_kind_family_and_id && same_port_or_endpoints
    }

    /// Describes what distinguishes this tunnel from others, for messages:
    /// `VNI 10 on UDP port 4789`.
    pub fn describe_key_or_vni(&self) -> String {
        if !self.kind.is_gre() {
            return format!(
                "VNI {} on UDP port {}",
                self.id.unwrap_or_default(),
                self.port.unwrap_or_default()
            );
        }
        match self.id {
            Some(key) => format!("key {key} between these ends"),
            None => "no key between these ends".into(),
        }
    }
}
