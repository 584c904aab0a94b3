//! The transports of a fabric, and the keys and digests in its records.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use sha2::{Digest as _, Sha256};

use crate::{TunnelKind, invalid_value_error, join_with_commas, keyword_enum, serde_as_text};
use netpipe_base::{Error, Result};

keyword_enum! {
    /// How the packets of tenants get from host to host.
    FabricTransport, "a transport", format!("the transports are: {}", join_with_commas(Self::ALL)),
    {
        /// VXLAN between the hosts' addresses.
        Vxlan = "vxlan",
        /// The same inside GRE.
        Gre = "gre",
        /// The same inside the kernel's WireGuard.
        Wireguard = "wireguard",
    }
}

/// Whether an address is routed on the internet, as opposed to those of RFC 1918, 2544, 3927, 4193 and 6598.
pub fn is_public_ip(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => {
            let is_shared = matches!(ip.octets(), [100, 64..128, ..] | [198, 18..20, ..]);
            !(is_shared || ip.is_private() || ip.is_loopback() || ip.is_link_local())
        }
        IpAddr::V6(ip) => ip.segments()[0] >> 13 == 1,
    }
}

impl FabricTransport {
    /// A warning if the traffic between hosts at these addresses could be read or forged on the internet.
    pub fn unencrypted_traffic_warning(self, hosts: &[IpAddr]) -> Option<String> {
        let public = hosts
            .iter()
            .find(|ip| self != Self::Wireguard && is_public_ip(**ip))?;
        Some(format!(
            "the traffic between the hosts is not encrypted, and {public} is a public address"
        ))
    }

    /// Its UDP port, unless another is chosen; none for GRE.
    pub fn default_udp_port(self) -> Option<u16> {
        match self {
            Self::Vxlan => TunnelKind::Vxlan.default_udp_port(),
            Self::Gre => None,
            Self::Wireguard => Some(51820),
        }
    }

    /// The bytes that the link which carries VXLAN adds to a packet.
    pub fn outer_tunnel_overhead(self, over_ipv6: bool) -> u32 {
        match self {
            Self::Vxlan => 0,
            Self::Gre => TunnelKind::Gre.overhead(over_ipv6, true),
            // IP, UDP, and a header and a tag of 16 bytes each.
            Self::Wireguard => (if over_ipv6 { 40 } else { 20 }) + 8 + 32,
        }
    }

    /// The bytes that a container's packet grows by. Inside a carrier, VXLAN is always over IPv4.
    pub fn total_overhead(self, over_ipv6: bool) -> u32 {
        let vxlan = TunnelKind::Vxlan.overhead(over_ipv6 && self == Self::Vxlan, false);
        vxlan + self.outer_tunnel_overhead(over_ipv6)
    }
}

/// A key, a secret or a SHA-256 digest, written as 64 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HexBytes32(pub [u8; 32]);

impl HexBytes32 {
    pub fn sha256(bytes: &[u8]) -> Self {
        Self(Sha256::digest(bytes).into())
    }
}

impl fmt::Display for HexBytes32 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for HexBytes32 {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let digits: Option<Vec<u32>> = text.chars().map(|c| c.to_digit(16)).collect();
        let digits = digits.filter(|all| all.len() == 64);
        let digits = digits
            .ok_or_else(|| invalid_value_error(text, "a key", "it has 64 hexadecimal digits"))?;
        let byte = |nth: usize| (digits[2 * nth] << 4 | digits[2 * nth + 1]) as u8;
        Ok(Self(std::array::from_fn(byte)))
    }
}

serde_as_text!(HexBytes32);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_transport_leaves_its_mtu() {
        let left = |ipv6| FabricTransport::ALL.map(|one| 1500 - one.total_overhead(ipv6));
        assert_eq!(left(false), [1450, 1422, 1390]);
        assert_eq!(left(true), [1430, 1402, 1370]);
    }

    #[test]
    fn a_key_takes_back_what_it_prints() {
        let key = HexBytes32::sha256(b"");
        assert!(key.to_string().starts_with("e3b0c442"));
        assert_eq!(key.to_string().parse::<HexBytes32>().unwrap(), key);
        for wrong in ["", "e3", &"+1".repeat(32), &"é".repeat(32)] {
            assert!(wrong.parse::<HexBytes32>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn only_clear_text_at_a_public_address_is_exposed() {
        use super::FabricTransport::{Gre, Vxlan, Wireguard};
        for ip in [
            "10.0.0.1",
            "172.31.0.1",
            "100.100.0.1",
            "198.19.0.1",
            "fd00::1",
            "::ffff:192.168.0.1",
        ] {
            assert_eq!(
                Vxlan.unencrypted_traffic_warning(&[ip.parse().unwrap()]),
                None,
                "{ip}"
            );
        }
        for ip in ["203.0.113.1", "172.32.0.1", "100.128.0.1", "2001:db8::1"] {
            let hosts = ["10.0.0.1", ip].map(|it| it.parse().unwrap());
            assert!(
                Gre.unencrypted_traffic_warning(&hosts)
                    .unwrap()
                    .contains(ip)
            );
            assert_eq!(Wireguard.unencrypted_traffic_warning(&hosts), None);
        }
    }
}
