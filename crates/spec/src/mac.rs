//! Parses and prints MAC addresses, and derives stable addresses from text.
//!
//! `--mac U:web` hashes the string as the script `pipework` does, so a container keeps its MAC when
//! its owner switches tools.

use std::fmt;
use std::str::FromStr;

use md5::{Digest, Md5};

use crate::{invalid_value_error, serde_as_text};
use netpipe_base::{Error, Result};

const MAC_HEX_DIGITS: usize = 12;

/// The bit of the first byte that marks a multicast address (IEEE 802).
const GROUP_BIT: u8 = 0x01;

/// The maximum length of the string after `U:`.
const MAX_SEED_BYTES: usize = 4096;

/// A unicast Ethernet address, six bytes (IEEE 802).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mac(pub [u8; 6]);

impl Mac {
    /// Derives a locally administered unicast address from `seed` alone.
    ///
    /// The first byte is `02`: bit 1 (locally administered) set, bit 0 (group) clear.
    pub fn from_seed(seed: &[u8]) -> Self {
        let digest = Md5::digest(seed);
        Self([0x02, digest[0], digest[1], digest[2], digest[3], digest[4]])
    }

    /// Derives the MAC of a bridge port from `seed`.
    ///
    /// A bridge without a fixed MAC adopts the lowest MAC of its ports
    /// (`br_stp_recalculate_bridge_id` in `net/bridge/br_stp_if.c`), so a new port could change the
    /// bridge's address. The result therefore starts with `fe:ff`, which is higher than any MAC
    /// that a vendor assigns. libvirt uses a high prefix too.
    pub fn from_seed_for_bridge_port(seed: &[u8]) -> Self {
        let digest = Md5::digest(seed);
        Self([0xfe, 0xff, digest[0], digest[1], digest[2], digest[3]])
    }

    pub fn is_in_bridge_port_mac_range(self) -> bool {
        self.0.starts_with(&[0xfe, 0xff])
    }

    /// Derives the MAC for pipework's `U:string`: `02` followed by the first ten hex digits of
    /// `echo $string | md5sum` (the MACADDR case of the pipework script). Like the shell and
    /// `echo`, this collapses whitespace and appends a newline before hashing.
    pub fn derive_pipework_mac_from_string(text: &str) -> Self {
        let words: Vec<_> = text.split_ascii_whitespace().collect();
        Self::from_seed(format!("{}\n", words.join(" ")).as_bytes())
    }
}

/// Parses a MAC in any common notation: bytes separated by colons or dashes, pairs of bytes
/// separated by dots, or 12 digits without separators.
fn parse_octets(text: &str) -> std::result::Result<[u8; 6], &'static str> {
    let separator = text.chars().find(|c| ":-.".contains(*c));
    let (groups, digits_per_group): (Vec<&str>, usize) = match separator {
        Some('.') => (text.split('.').collect(), 4),
        Some(separator) => (text.split(separator).collect(), 2),
        None => (vec![text], MAC_HEX_DIGITS),
    };

    let expected_digits = groups.len() * digits_per_group;
    if expected_digits > MAC_HEX_DIGITS {
        return Err("it has more than six bytes");
    }

    let malformed = "it takes six bytes of two hex digits";
    let is_hex = |group: &&str| {
        group.len() == digits_per_group && group.bytes().all(|digit| digit.is_ascii_hexdigit())
    };
    if expected_digits < MAC_HEX_DIGITS || !groups.iter().all(is_hex) {
        return Err(malformed);
    }

    // Twelve digits fill the low six bytes of the number.
    let number = u64::from_str_radix(&groups.concat(), 16).map_err(|_| malformed)?;
    let [_, _, bytes @ ..] = number.to_be_bytes();
    Ok(bytes)
}

impl FromStr for Mac {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let invalid = |reason: &str| {
            let hint = "write six hex bytes such as 02:42:ac:11:00:02, or `U:some-string`";
            invalid_value_error(text, format_args!("a MAC address: {reason}"), hint)
        };

        let bytes = parse_octets(text).map_err(invalid)?;
        if bytes[0] & GROUP_BIT != 0 {
            return Err(invalid("the group bit is set, so it is a multicast address"));
        }
        if bytes == [0; 6] {
            return Err(invalid("it is all zeros"));
        }
        Ok(Self(bytes))
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl fmt::Debug for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

serde_as_text!(Mac);

/// A MAC address argument: either a literal address, or `U:string`, which is hashed into a stable
/// address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MacArg(pub Mac);

impl FromStr for MacArg {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match text.strip_prefix("U:") {
            Some("") => Err(Error::usage("`U:` needs a string after the colon")
                .with_hint("as in `--mac U:web`, which gives the same address each time")),
            Some(seed) if seed.len() > MAX_SEED_BYTES => {
                Err(Error::usage("the string after `U:` is longer than 4096 bytes"))
            }
            Some(seed) => Ok(Self(Mac::derive_pipework_mac_from_string(seed))),
            None => text.parse().map(Self),
        }
    }
}

impl fmt::Display for MacArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

serde_as_text!(MacArg);

#[cfg(test)]
mod tests {
    use super::{Mac, MacArg};

    #[test]
    fn colon_dash_dot_and_bare_notations_are_parsed() {
        let mac: Mac = "02:a1:00:00:00:07".parse().unwrap();
        for text in ["02:A1:00:00:00:07", "02-A1-00-00-00-07", "02a1.0000.0007", "02A100000007"] {
            assert_eq!(text.parse::<Mac>().unwrap(), mac, "{text}");
        }

        for bad in [
            "02:a1-00:00:00:07",
            "02a1.0000.00.07",
            "02a1:0000:0007",
            "02.a1.00.00.00.07",
            "02a10000000",
            "0x02a1000007",
        ] {
            assert!(bad.parse::<Mac>().is_err(), "{bad} was accepted");
        }
    }

    #[test]
    fn unique_strings_give_pipeworks_addresses() {
        // echo hello | md5sum = b1946ac92492d2347c6235b4d2611184
        let MacArg(mac) = "U:hello".parse().unwrap();
        assert_eq!(mac.to_string(), "02:b1:94:6a:c9:24");
    }
}
