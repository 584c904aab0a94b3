//! The ports in access lists.

use std::fmt;
use std::str::FromStr;

use crate::{PortProtocol, invalid_value_error, parse_digits_only_number};
use netpipe_base::{Error, Result};

/// An inclusive range of ports, such as `80`, `53/udp` or `8000-8099`. The default protocol is TCP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortRange {
    pub first: u16,
    pub last: u16,
    pub protocol: PortProtocol,
}

impl PortRange {
    pub fn single(protocol: PortProtocol, port: u16) -> Self {
        Self { first: port, last: port, protocol }
    }

    pub fn contains(self, protocol: PortProtocol, port: u16) -> bool {
        self.protocol == protocol && (self.first..=self.last).contains(&port)
    }

    /// Returns whether `word` seems intended as a port or port range rather than as a name or an
    /// address.
    pub(super) fn looks_like_ports(word: &str) -> bool {
        let numbers = word.split('/').next().unwrap_or(word);
        numbers.starts_with(|c: char| c.is_ascii_digit())
            && numbers.chars().all(|c| c == '-' || c.is_ascii_digit())
    }
}

impl FromStr for PortRange {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let try_parse = || {
            let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
            let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
            let ports = Self {
                first: parse_digits_only_number(first)?,
                last: parse_digits_only_number(last)?,
                protocol: protocol.parse().ok()?,
            };
            (1..=ports.last).contains(&ports.first).then_some(ports)
        };

        let hint = "write a number from 1 to 65535, such as 443, 53/udp or 8000-8099";
        try_parse().ok_or_else(|| invalid_value_error(text, "a port", hint))
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.first)?;
        if self.last != self.first {
            write!(f, "-{}", self.last)?;
        }
        match self.protocol {
            PortProtocol::Tcp => Ok(()),
            PortProtocol::Udp => f.write_str("/udp"),
        }
    }
}
