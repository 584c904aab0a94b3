//! The elements of the sets whose differences are applied.

use std::fmt;

use ipnetwork::IpNetwork;

use crate::spec::IfName;
use crate::sys::static_route::StaticRoute;

/// One fact about a network namespace. In this order, each can be made after those before it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Item {
    Setting {
        /// The link that it belongs to; none for one of the whole namespace.
        link: Option<IfName>,
        key: String,
        value: &'static str,
    },
    Up(IfName),
    Address(IfName, IpNetwork),
    Route(StaticRoute<IfName>),
}

impl Item {
    pub(super) fn global(key: &str, value: &'static str) -> Self {
        let (link, key) = (None, format!("net/{key}"));
        Self::Setting { link, key, value }
    }

    /// A setting of a link, in a directory such as `ipv4/conf`.
    pub fn of_link(directory: &str, link: &IfName, name: &str, value: &'static str) -> Self {
        let (key, link) = (format!("net/{directory}/{link}/{name}"), Some(link.clone()));
        Self::Setting { link, key, value }
    }

    /// The link with which it goes.
    pub fn link(&self) -> Option<&IfName> {
        match self {
            Self::Setting { link, .. } => link.as_ref(),
            Self::Up(link) | Self::Address(link, _) => Some(link),
            Self::Route(route) => route.link.as_ref(),
        }
    }

    /// Says that a namespace lacks it.
    pub fn missing(&self) -> String {
        match self {
            Self::Setting { key, value, .. } => format!("the sysctl `{key}` is not {value}"),
            Self::Up(link) => format!("`{link}` is down"),
            other => format!("{other} is missing"),
        }
    }
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Setting { key, value, .. } => write!(f, "the sysctl `{key}={value}`"),
            Self::Up(link) => write!(f, "the state of `{link}`"),
            Self::Address(link, ip) => write!(f, "address {ip} of `{link}`"),
            Self::Route(route) => write!(f, "route `{route}`"),
        }
    }
}
