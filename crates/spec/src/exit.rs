//! A tenant's exit: the link or the source addresses by which all its outbound traffic leaves a host.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{IfName, invalid_value_error};
use netpipe_base::{Error, Result};

/// Enough for both families on each host of a large fabric.
const MAX_ADDRESSES: usize = 512;

const EXIT_SYNTAX_HINT: &str =
    "specify an address of the host, such as 192.0.2.11, or a link, such as wg0";

/// In JSON it is a list: one name, or the addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<String>", into = "Vec<String>")]
pub enum TenantExitSelector {
    Link(IfName),
    /// In each family, a host uses the first address that it has.
    Addresses(Vec<IpAddr>),
}

impl TenantExitSelector {
    /// Combines the values of a repeated option. Returns none if there is no value.
    pub fn merge_all(all: impl IntoIterator<Item = Self>) -> Result<Option<Self>> {
        let mut all = all.into_iter();
        let first = all.next();
        first
            .map(|first| all.try_fold(first, Self::merged_with))
            .transpose()
    }

    fn merged_with(self, other: Self) -> Result<Self> {
        match (self, other) {
            (Self::Addresses(mut all), Self::Addresses(more)) => {
                for ip in more {
                    if !all.contains(&ip) {
                        all.push(ip);
                    }
                }
                if all.len() > MAX_ADDRESSES {
                    let why = format!("an exit has at most {MAX_ADDRESSES} addresses");
                    return Err(Error::usage(why).with_hint("specify the link that has them"));
                }
                Ok(Self::Addresses(all))
            }
            (one, other) if one == other => Ok(one),
            (one, other) => Err(Error::usage(format!(
                "the exits `{one}` and `{other}` cannot be combined"
            ))
            .with_hint("specify either one link, or addresses")),
        }
    }

    fn parse_link_or_address(word: &str) -> Result<Self> {
        let refuse = |why: &str| {
            Err(invalid_value_error(
                word,
                format_args!("an exit: {why}"),
                EXIT_SYNTAX_HINT,
            ))
        };
        if let Ok(ip) = word.parse::<IpAddr>() {
            let ip = ip.to_canonical();
            let is_special = match ip {
                IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
                IpAddr::V6(ip) => ip.is_unicast_link_local(),
            };
            if is_special || ip.is_loopback() || ip.is_multicast() || ip.is_unspecified() {
                return refuse("no packet can leave a host with this source address");
            }
            return Ok(Self::Addresses(vec![ip]));
        }
        let is_numeric =
            word.contains('.') && word.bytes().all(|it| it.is_ascii_digit() || it == b'.');
        match word.parse::<IfName>() {
            _ if word.contains('/') => refuse("an address has no prefix length here"),
            Ok(name) if name.as_str() == "lo" => {
                refuse("the loopback interface does not lead to any network")
            }
            Ok(name) if !is_numeric => Ok(Self::Link(name)),
            _ => refuse("it is neither an address nor the name of a link"),
        }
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
            Self::Addresses(all) => all,
        }
    }

    /// The link's name, or each address.
    pub fn to_strings(&self) -> Vec<String> {
        let addresses = self.addresses().iter().map(ToString::to_string);
        Vec::from_iter(addresses.chain(self.link().map(ToString::to_string)))
    }
}

impl FromStr for TenantExitSelector {
    type Err = Error;

    /// Commas separate several addresses.
    fn from_str(text: &str) -> Result<Self> {
        let all = text
            .split(',')
            .map(|word| Self::parse_link_or_address(word.trim()));
        let all = all.collect::<Result<Vec<_>>>()?;
        Self::merge_all(all)?.ok_or_else(|| invalid_value_error(text, "an exit", EXIT_SYNTAX_HINT))
    }
}

impl fmt::Display for TenantExitSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_strings().join(","))
    }
}

impl TryFrom<Vec<String>> for TenantExitSelector {
    type Error = Error;

    fn try_from(words: Vec<String>) -> Result<Self> {
        words.join(",").parse()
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
        for (text, shown) in [
            ("wg0", "wg0"),
            ("eth0.10,eth0.10", "eth0.10"),
            (
                "192.0.2.11, 2001:DB8::11,::ffff:192.0.2.11",
                "192.0.2.11,2001:db8::11",
            ),
        ] {
            let exit: TenantExitSelector = text.parse().unwrap();
            assert_eq!(exit.to_string(), shown);
            let stored = serde_json::to_string(&exit).unwrap();
            assert_eq!(
                serde_json::from_str::<TenantExitSelector>(&stored).unwrap(),
                exit
            );
        }
        let bad = "|lo|wg0,|wg0,wg1|wg0,192.0.2.11|192.0.2.311|192.0.2|192.0.2.11/24|0.0.0.0|127.0.0.1|fe80::1|ff02::1|wg*";
        for text in bad.split('|') {
            assert!(text.parse::<TenantExitSelector>().is_err(), "{text}");
        }
        assert!(serde_json::from_str::<TenantExitSelector>("[]").is_err());
    }
}
