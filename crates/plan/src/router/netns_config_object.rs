//! Describes the configuration of a network namespace as a set of small, comparable pieces: one
//! address, one route, one sysctl.
//!
//! A router is kept up to date by comparing the desired set with the actual one, so creating,
//! changing and repairing it are the same operation.

use std::fmt;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use netpipe_spec::{IfName, Mac};
use netpipe_sys::route::static_route::StaticRoute;

/// One piece of a network namespace's configuration. The variants are ordered so that each depends
/// only on earlier ones.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum NetnsConfigObject {
    Setting {
        /// The link that the sysctl belongs to. `None` for a sysctl of the whole namespace.
        link: Option<IfName>,
        key: String,
        value: &'static str,
    },
    /// A bridge in a router, with the gateway MAC that is the same on all hosts.
    Bridge(IfName),
    /// Multicast snooping is off on this bridge.
    NoSnooping(IfName),
    /// The first link is a port of the second, a bridge.
    Master(IfName, IfName),
    Mtu(IfName, u32),
    Up(IfName),
    Address(IfName, IpNetwork),
    /// A forwarding entry: the VXLAN link sends frames for the MAC to the remote address.
    Fdb(IfName, Mac, IpAddr),
    Neighbour(IfName, IpAddr, Mac),
    Route(StaticRoute<IfName>),
    /// A route for packets with this fwmark, in the table of the same number, together with the
    /// rule that selects that table.
    MarkedRoute(u32, StaticRoute<IfName>),
}

/// The key under which the kernel keeps only one object, so that a new object with the same key
/// replaces the old one.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NetnsConfigObjectKey {
    Mtu(IfName),
    Fdb(IfName, Mac),
    Neighbour(IfName, IpAddr),
    Route(IpNetwork),
    MarkedRoute(u32, IpNetwork),
}

impl NetnsConfigObject {
    /// The MAC of the forwarding entries for frames that are flooded to all hosts.
    pub const FLOOD_MAC: Mac = Mac([0; 6]);

    /// Returns the key under which this object replaces another, or `None` if such objects coexist.
    pub fn replacement_key(&self) -> Option<NetnsConfigObjectKey> {
        match self {
            // A MAC leads to one remote host, except the flood MAC, which has an entry for every
            // host.
            Self::Fdb(link, mac, _) if *mac != Self::FLOOD_MAC => {
                Some(NetnsConfigObjectKey::Fdb(link.clone(), *mac))
            }
            Self::Neighbour(link, ip, _) => {
                Some(NetnsConfigObjectKey::Neighbour(link.clone(), *ip))
            }
            Self::Mtu(link, _) => Some(NetnsConfigObjectKey::Mtu(link.clone())),
            Self::Route(route) => Some(NetnsConfigObjectKey::Route(route.to)),
            Self::MarkedRoute(mark, route) => {
                Some(NetnsConfigObjectKey::MarkedRoute(*mark, route.to))
            }
            _ => None,
        }
    }

    pub fn is_global_sysctl(&self) -> bool {
        matches!(self, Self::Setting { link: None, .. })
    }

    /// Returns whether a kernel may lack this sysctl, because it has no IPv6, br_netfilter or
    /// connection tracking, or is too old.
    pub fn is_optional_sysctl(key: &str) -> bool {
        matches!(key.split('/').nth(1), Some("ipv6" | "bridge" | "netfilter"))
    }

    pub fn new_global_sysctl(key: &str, value: &'static str) -> Self {
        let link = None;
        let key = format!("net/{key}");
        Self::Setting { link, key, value }
    }

    /// Creates a per-link sysctl in a directory such as `ipv4/conf`.
    pub fn new_link_sysctl(
        directory: &str,
        link: &IfName,
        name: &str,
        value: &'static str,
    ) -> Self {
        let key = format!("net/{directory}/{link}/{name}");
        let link = Some(link.clone());
        Self::Setting { link, key, value }
    }

    /// Returns the link that this object belongs to, and is deleted with.
    pub fn link_name(&self) -> Option<&IfName> {
        match self {
            Self::Setting { link, .. } => link.as_ref(),
            Self::Bridge(link)
            | Self::NoSnooping(link)
            | Self::Master(link, _)
            | Self::Mtu(link, _)
            | Self::Up(link)
            | Self::Address(link, _)
            | Self::Fdb(link, ..)
            | Self::Neighbour(link, ..) => Some(link),
            Self::Route(route) | Self::MarkedRoute(_, route) => route.link.as_ref(),
        }
    }

    pub fn format_missing_message(&self) -> String {
        match self {
            Self::Setting { key, value, .. } => format!("the sysctl `{key}` is not {value}"),
            Self::NoSnooping(link) => format!("`{link}` has multicast snooping on"),
            Self::Up(link) => format!("`{link}` is down"),
            Self::Mtu(link, mtu) => format!("the MTU of `{link}` is not {mtu}"),
            other => format!("{other} is missing"),
        }
    }
}

impl fmt::Display for NetnsConfigObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Setting { key, value, .. } => write!(f, "the sysctl `{key}={value}`"),
            Self::NoSnooping(link) => write!(f, "the multicast snooping of `{link}`"),
            Self::Up(link) => write!(f, "the state of `{link}`"),
            Self::Mtu(link, mtu) => write!(f, "MTU {mtu} of `{link}`"),
            Self::Address(link, ip) => write!(f, "address {ip} of `{link}`"),
            Self::Bridge(link) => write!(f, "bridge `{link}`"),
            Self::Master(link, bridge) => write!(f, "port `{link}` of `{bridge}`"),
            Self::Fdb(link, mac, to) => write!(f, "the entry of `{link}` for {mac} at {to}"),
            Self::Neighbour(link, ip, _) => write!(f, "neighbour {ip} of `{link}`"),
            Self::Route(route) => write!(f, "route `{route}`"),
            Self::MarkedRoute(mark, route) => write!(f, "route `{route}` for the mark {mark:#x}"),
        }
    }
}
