//! The mode of a link, of whichever kind that has modes.

use std::fmt;
use std::str::FromStr;

use super::{IpoibMode, NicMode, refused, serde_as_text};
use crate::error::{Error, Result};

/// A mode: the names of the kinds' modes are all different.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkMode {
    /// The mode of a link on a NIC.
    Nic(NicMode),
    /// The mode of a child of an InfiniBand NIC.
    Ipoib(IpoibMode),
}

impl LinkMode {
    /// That of a link on a NIC, if it is one.
    pub fn of_nic(self) -> Option<NicMode> {
        match self {
            Self::Nic(mode) => Some(mode),
            Self::Ipoib(_) => None,
        }
    }

    /// That of a child of an InfiniBand NIC, if it is one.
    pub fn of_ipoib(self) -> Option<IpoibMode> {
        match self {
            Self::Ipoib(mode) => Some(mode),
            Self::Nic(_) => None,
        }
    }
}

impl FromStr for LinkMode {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let nic = text.parse().map(Self::Nic);
        nic.or_else(|_| text.parse().map(Self::Ipoib)).map_err(|_| {
            let hint = "those of macvlan are bridge, private, vepa, passthru, source; those of \
                        ipvlan l2, l3, l3s; those of ipoib datagram, connected";
            refused(text, "a mode", hint)
        })
    }
}

impl fmt::Display for LinkMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nic(mode) => mode.fmt(f),
            Self::Ipoib(mode) => mode.fmt(f),
        }
    }
}

serde_as_text!(LinkMode);
