//! Parses the `--exit` option, which says how a tenant's outbound traffic leaves a host.
//!
//! The option can be repeated, and its values are merged. The result is either one link or a list
//! of source addresses, which may belong to several hosts.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{IfName, invalid_value_error};
use netpipe_base::{Error, Result};

/// The maximum number of source addresses that can be listed for a tenant's outbound traffic. This
/// allows an IPv4 and an IPv6 address for each of 256 hosts.
const MAX_ADDRESSES: usize = 512;

const EXIT_SYNTAX_HINT: &str =
    "specify an address of the host, such as 192.0.2.11, or a link, such as wg0";

/// Selects how a tenant's outbound traffic leaves a host. In JSON this is a list that holds either
/// one link name or the addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<String>", into = "Vec<String>")]
pub enum TenantExitSelector {
    /// The host's link through which the traffic leaves.
    Link(IfName),
    /// Candidate source addresses. For each address family, a host uses the first listed address
    /// that is assigned to that host.
    Addresses(Vec<IpAddr>),
}

impl FromStr for TenantExitSelector {
    type Err = Error;

    /// Parses a link name, or a comma-separated list of addresses.
    fn from_str(text: &str) -> Result<Self> {
        let exits = text
            .split(',')
            .map(|item| Self::parse_link_or_address(item.trim()))
            .collect::<Result<Vec<_>>>()?;
        Self::merge_all_exit_selectors(exits)?
            .ok_or_else(|| invalid_value_error(text, "an exit", EXIT_SYNTAX_HINT))
    }
}

impl TenantExitSelector {
    pub fn merge_all_exit_selectors(exits: impl IntoIterator<Item = Self>) -> Result<Option<Self>> {
        let mut exits = exits.into_iter();
        let Some(first) = exits.next() else {
            return Ok(None);
        };
        exits.try_fold(first, Self::merged_with).map(Some)
    }

    /// Combines two address lists without duplicates. Fails if a link is combined with anything but
    /// the same link.
    fn merged_with(self, other: Self) -> Result<Self> {
        match (self, other) {
            (Self::Addresses(mut addresses), Self::Addresses(new_addresses)) => {
                for ip in new_addresses {
                    if !addresses.contains(&ip) {
                        addresses.push(ip);
                    }
                }

                if addresses.len() > MAX_ADDRESSES {
                    let message = format!("an exit has at most {MAX_ADDRESSES} addresses");
                    return Err(Error::usage(message).with_hint("specify the link that has them"));
                }
                Ok(Self::Addresses(addresses))
            }
            (exit, other) if exit == other => Ok(exit),
            (exit, other) => {
                Err(Error::usage(format!("the exits `{exit}` and `{other}` cannot be combined"))
                    .with_hint("specify either one link, or addresses"))
            }
        }
    }

    fn parse_link_or_address(text: &str) -> Result<Self> {
        let invalid = |reason: &str| {
            Err(invalid_value_error(text, format_args!("an exit: {reason}"), EXIT_SYNTAX_HINT))
        };

        if let Ok(ip) = text.parse::<IpAddr>() {
            // An IPv4-mapped address such as `::ffff:192.0.2.11` counts as the IPv4 address that it
            // wraps.
            let ip = ip.to_canonical();
            if !is_usable_source_address(ip) {
                return invalid("no packet can leave a host with this source address");
            }
            return Ok(Self::Addresses(vec![ip]));
        }

        if text.contains('/') {
            return invalid("an address has no prefix length here");
        }

        // Text such as `192.0.2.311` is a valid interface name, but was meant as an address.
        let is_numeric =
            text.contains('.') && text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        let name = match text.parse::<IfName>() {
            Ok(name) if !is_numeric => name,
            _ => return invalid("it is neither an address nor the name of a link"),
        };

        if name.as_str() == "lo" {
            return invalid("the loopback interface does not lead to any network");
        }
        Ok(Self::Link(name))
    }

    pub fn link(&self) -> Option<&IfName> {
        match self {
            Self::Link(name) => Some(name),
            Self::Addresses(_) => None,
        }
    }

    pub fn addresses(&self) -> &[IpAddr] {
        match self {
            Self::Link(_) => &[],
            Self::Addresses(addresses) => addresses,
        }
    }

    pub fn to_strings(&self) -> Vec<String> {
        match self {
            Self::Link(name) => vec![name.to_string()],
            Self::Addresses(addresses) => addresses.iter().map(ToString::to_string).collect(),
        }
    }
}

/// Returns whether packets with the source address `ip` can be routed off the host's links.
fn is_usable_source_address(ip: IpAddr) -> bool {
    let is_link_scoped = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_link_scoped || ip.is_loopback() || ip.is_multicast() || ip.is_unspecified())
}

impl fmt::Display for TenantExitSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_strings().join(","))
    }
}

impl TryFrom<Vec<String>> for TenantExitSelector {
    type Error = Error;

    fn try_from(items: Vec<String>) -> Result<Self> {
        items.join(",").parse()
    }
}

impl From<TenantExitSelector> for Vec<String> {
    fn from(exit: TenantExitSelector) -> Self {
        exit.to_strings()
    }
}

#[cfg(test)]
mod tests {
    use super::TenantExitSelector;

    #[test]
    fn an_exit_is_one_link_or_addresses() {
        for (text, canonical) in [
            ("wg0", "wg0"),
            ("eth0.10,eth0.10", "eth0.10"),
            ("192.0.2.11, 2001:DB8::11,::ffff:192.0.2.11", "192.0.2.11,2001:db8::11"),
        ] {
            let exit: TenantExitSelector = text.parse().unwrap();
            assert_eq!(exit.to_string(), canonical);

            let json = serde_json::to_string(&exit).unwrap();
            assert_eq!(serde_json::from_str::<TenantExitSelector>(&json).unwrap(), exit);
        }

        // `|` separates the inputs, and the first input is the empty string.
        let invalid_inputs = "|lo|wg0,|wg0,wg1|wg0,192.0.2.11|192.0.2.311|192.0.2|192.0.2.11/24|0.0.0.0|127.0.0.1|fe80::1|ff02::1|wg*";
        for text in invalid_inputs.split('|') {
            assert!(text.parse::<TenantExitSelector>().is_err(), "{text}");
        }
        assert!(serde_json::from_str::<TenantExitSelector>("[]").is_err());
    }
}
