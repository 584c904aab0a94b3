//! The options for attaching a container to an InfiniBand NIC, with IP over InfiniBand (RFC 4391).
//!
//! `--pkey` selects a *partition*, InfiniBand's counterpart of a VLAN, by the key's low 15 bits.
//! The parser sets the top bit, so `1` and `0x8001` are the same key.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{invalid_value_error, keyword_enum, parse_digits_only_number, serde_as_text};
use netpipe_base::{Error, Result};

/// The partition key bit that indicates full membership. The kernel's IPoIB sets this bit in an
/// interface's key, so that the interface joins the right broadcast group
/// (drivers/infiniband/ulp/ipoib/ipoib_main.c).
const PKEY_FULL_MEMBER_BIT: u16 = 0x8000;

/// An InfiniBand partition key, always with the full-membership bit set, as the kernel expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pkey(u16);

impl Pkey {
    pub fn number(self) -> u16 {
        self.0
    }
}

impl FromStr for Pkey {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let names_a_partition = |number: u16| (number & !PKEY_FULL_MEMBER_BIT) != 0;
        match parse_hex_or_decimal(text) {
            Some(number) if names_a_partition(number) => Ok(Self(number | PKEY_FULL_MEMBER_BIT)),
            _ => {
                let hint = "it is a number from 1 to 0x7fff, with or without the bit 0x8000 of full \
                                    membership, such as 0x8001";
                Err(invalid_value_error(text, "a partition key", hint))
            }
        }
    }
}

fn parse_hex_or_decimal(text: &str) -> Option<u16> {
    let Some(hex) = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")) else {
        return parse_digits_only_number(text);
    };
    if !hex.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    u16::from_str_radix(hex, 16).ok()
}

impl fmt::Display for Pkey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#06x}", self.0)
    }
}

serde_as_text!(Pkey);

keyword_enum! {
    /// The transport mode of an IPoIB child interface: `IPOIB_MODE_DATAGRAM` or
    /// `IPOIB_MODE_CONNECTED` in linux/if_link.h.
    IpoibMode, "a mode of IPoIB", "the modes are: datagram, connected",
    {
        /// Sends each packet as one datagram, which allows MTUs up to 4092 (RFC 4391).
        Datagram = "datagram",
        /// Keeps a connection to each neighbour, which allows MTUs up to 65520 (RFC 4755).
        Connected = "connected",
    }
}

impl IpoibMode {
    /// Returns the mode's `IPOIB_MODE_*` value.
    pub fn kernel_value(self) -> u16 {
        match self {
            Self::Datagram => 0,
            Self::Connected => 1,
        }
    }
}

/// The options of an IPoIB child interface. An option that is `None` is inherited from the parent
/// NIC.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpoibOptions {
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub pkey: Option<Pkey>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub mode: Option<IpoibMode>,
}

impl IpoibOptions {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Formats the options as arguments of `ip link add`.
impl fmt::Display for IpoibOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("type ipoib")?;
        if let Some(pkey) = self.pkey {
            write!(f, " pkey {pkey}")?;
        }
        match self.mode {
            Some(mode) => write!(f, " mode {mode}"),
            None => Ok(()),
        }
    }
}
