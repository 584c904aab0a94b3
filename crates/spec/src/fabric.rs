//! The kinds of tunnel that can join the hosts of a fabric, and the form of its keys and digests.
//!
//! Packets always travel in VXLAN, which the *transport* may wrap in GRE or WireGuard. Over IPv4
//! with an MTU of 1500, containers are left with 1450, 1422 or 1390 bytes.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use sha2::{Digest as _, Sha256};

use crate::{TunnelKind, invalid_value_error, join_with_commas, keyword_enum, serde_as_text};
use netpipe_base::{Error, Result};

/// The UDP port that WireGuard uses by convention.
const WIREGUARD_DEFAULT_PORT: u16 = 51820;

keyword_enum! {
    FabricTransport, "a transport", format!("the transports are: {}", join_with_commas(Self::ALL)),
    {
        /// VXLAN between the hosts' addresses.
        Vxlan = "vxlan",
        /// VXLAN inside a GRE tunnel.
        Gre = "gre",
        /// VXLAN inside a tunnel of the kernel's WireGuard.
        Wireguard = "wireguard",
    }
}

impl FabricTransport {
    pub fn unencrypted_traffic_warning(self, hosts: &[IpAddr]) -> Option<String> {
        if self == Self::Wireguard {
            return None;
        }

        let public_ip = hosts.iter().find(|ip| is_public_ip(**ip))?;
        Some(format!(
            "the traffic between the hosts is not encrypted, and {public_ip} is a public address"
        ))
    }

    /// Returns the transport's default UDP port, or `None` for GRE, which has no port.
    pub fn default_udp_port(self) -> Option<u16> {
        match self {
            Self::Vxlan => TunnelKind::Vxlan.default_udp_port(),
            Self::Gre => None,
            Self::Wireguard => Some(WIREGUARD_DEFAULT_PORT),
        }
    }
}

/// Returns whether an address may be routed on the internet. Loopback addresses, the private and
/// special ranges of RFC 1918, 2544, 3927 and 6598, and IPv6 addresses outside 2000::/3 are not.
pub fn is_public_ip(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => {
            let is_carrier_nat = matches!(ip.octets(), [100, 64..128, ..]);
            let is_benchmarking = matches!(ip.octets(), [198, 18..20, ..]);
            !(is_carrier_nat
                || is_benchmarking
                || ip.is_private()
                || ip.is_loopback()
                || ip.is_link_local())
        }
        // The global unicast range is 2000::/3.
        IpAddr::V6(ip) => matches!(ip.segments(), [0x2000..0x4000, ..]),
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
        f.write_str(&hex::encode(self.0))
    }
}

impl FromStr for HexBytes32 {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut bytes = [0; 32];
        hex::decode_to_slice(text, &mut bytes)
            .map_err(|_| invalid_value_error(text, "a key", "it has 64 hexadecimal digits"))?;
        Ok(Self(bytes))
    }
}

serde_as_text!(HexBytes32);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_round_trips_through_hex() {
        let key = HexBytes32::sha256(b"");
        assert!(key.to_string().starts_with("e3b0c442"));
        assert_eq!(key.to_string().parse::<HexBytes32>().unwrap(), key);
        for invalid in ["", "e3", &"+1".repeat(32), &"é".repeat(32)] {
            assert!(invalid.parse::<HexBytes32>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn only_clear_text_at_a_public_address_is_exposed() {
        use super::FabricTransport::{Gre, Vxlan, Wireguard};
        for ip in
            ["10.0.0.1", "172.31.0.1", "100.100.0.1", "198.19.0.1", "fd00::1", "::ffff:192.168.0.1"]
        {
            assert_eq!(Vxlan.unencrypted_traffic_warning(&[ip.parse().unwrap()]), None, "{ip}");
        }

        for ip in ["203.0.113.1", "172.32.0.1", "100.128.0.1", "2001:db8::1"] {
            let hosts = ["10.0.0.1", ip].map(|text| text.parse().unwrap());
            assert!(Gre.unencrypted_traffic_warning(&hosts).unwrap().contains(ip));
            assert_eq!(Wireguard.unencrypted_traffic_warning(&hosts), None);
        }
    }
}
