//! The numbers that options such as `--mtu`, `--vni` and `--ttl` take, each with its valid range.
//!
//! The kernel gives one TTL and one TOS the meaning "copy it from the inner packet". Users have to
//! write that value as `inherit`, so that `--ttl 0` cannot select it by accident.

use std::net::Ipv4Addr;
use std::str::FromStr;

use serde::{Serialize, Serializer};

use crate::{bounded_number_type, invalid_value_error, parse_digits_only_number};
use netpipe_base::{Error, Result};

bounded_number_type! {
    /// The 24-bit virtual network identifier of a VXLAN or Geneve tunnel (RFC 7348, RFC 8926).
    Vni(u32), 1..=0x00ff_ffff, "a VNI", "it is a number from 1 to 16777215"
}
bounded_number_type! {
    /// The key of a GRE tunnel, 32 bits (RFC 2890).
    TunnelKey(u32), 0..=u32::MAX, "a key", "it is a number from 0 to 4294967295", parse_tunnel_key
}

/// Parses a key as ip-link(8) takes it: decimal, hexadecimal, or dotted, which is how it prints one.
fn parse_tunnel_key(text: &str) -> Option<u32> {
    if let Some(digits) = text.strip_prefix("0x") {
        let is_hex = digits.bytes().all(|byte| byte.is_ascii_hexdigit());
        return u32::from_str_radix(digits, 16).ok().filter(|_| is_hex);
    }
    parse_digits_only_number(text).or_else(|| text.parse().ok().map(Ipv4Addr::to_bits))
}
bounded_number_type! {
    UdpPort(u16), 1..=u16::MAX, "a UDP port", "it is a number from 1 to 65535"
}
bounded_number_type! {
    /// The largest size of a packet on a link, in bytes: 68 (RFC 791) to 65535.
    Mtu(u32), 68..=65535, "an MTU", "it is a number of bytes from 68 to 65535, usually 1500"
}

/// The minimum MTU for IPv6, in bytes (RFC 8200 section 5). On a link with a smaller MTU, the
/// kernel disables IPv6 and removes the link's IPv6 sysctls (`addrconf_notify` in
/// net/ipv6/addrconf.c).
pub const IPV6_MIN_MTU: u32 = 1280;

/// The TTL of a tunnel's outer packets: 1 to 255. The value 0, written `inherit`, copies the inner
/// packet's TTL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TunnelTtl(pub u8);

impl TunnelTtl {
    pub const DEFAULT: Self = Self(64);
    /// The value with which the kernel copies the inner packet's TTL.
    const INHERIT: u8 = 0;
}

impl FromStr for TunnelTtl {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let hint = "it is a number from 1 to 255, or `inherit`";
        parse_byte_or_inherit(text, Self::INHERIT)
            .map(Self)
            .ok_or_else(|| invalid_value_error(text, "a TTL", hint))
    }
}

impl Serialize for TunnelTtl {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Self::INHERIT => out.serialize_str("inherit"),
            number => out.serialize_u8(number),
        }
    }
}

/// The type of service of a tunnel's outer packets. The value 1, written `inherit`, copies the
/// inner packet's TOS. It cannot be written as a number. That loses nothing, because the two lowest
/// bits belong to ECN and not to the TOS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TunnelTos(pub u8);

impl TunnelTos {
    pub const DEFAULT: Self = Self(0);
    /// The value with which the kernel copies the inner packet's TOS.
    const INHERIT: u8 = 1;
}

impl FromStr for TunnelTos {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let hint = "it is a number from 0 to 255 (0x10 for low delay), or `inherit`";
        parse_byte_or_inherit(text, Self::INHERIT)
            .map(Self)
            .ok_or_else(|| invalid_value_error(text, "a type of service", hint))
    }
}

impl Serialize for TunnelTos {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Self::INHERIT => out.serialize_str("inherit"),
            number => out.serialize_u8(number),
        }
    }
}

/// Parses a byte in decimal, or in hexadecimal after `0x`. The keyword `inherit` yields
/// `inherit_value`, which may not be written as a number.
fn parse_byte_or_inherit(text: &str, inherit_value: u8) -> Option<u8> {
    if text == "inherit" {
        return Some(inherit_value);
    }

    let (digits, radix) = match text.strip_prefix("0x") {
        Some(digits) => (digits, 16),
        None => (text, 10),
    };
    // Check the digits first, because `from_str_radix` would accept a leading `+`.
    if !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }

    u8::from_str_radix(digits, radix).ok().filter(|number| *number != inherit_value)
}
