//! The request of a Compose project to netpipe as its provider: a segment of network.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::ops::Deref;
use std::str::FromStr;

use ipnetwork::IpNetwork;

use crate::{
    BridgeOptions, IfName, LinkSpec, NetworkName, NetworkSpec, TunnelSpec, VlanId,
    escape_and_truncate, invalid_value_error, is_valid_name, validated_string_type,
};
use netpipe_base::{Error, Result};

/// The most addresses that one service may reserve. All of them may be exchanged in one
/// transaction, for which etcd allows 128 operations.
const MAX_RESERVED_ADDRESSES: usize = 60;

validated_string_type! {
    /// The name of a project or of a service: 1 to 64 of letters, digits, `.`, `_` and `-`, the
    /// first a letter, a digit or `_`. Compose itself allows less in a project's name
    /// (`loader.NormalizeProjectName` of compose-go) and as much in a service's.
    ComposeName, |text| is_valid_name(text, 64, "_", "._-"),
    "the name of a project or service of Compose",
    "use 1 to 64 letters, digits, '.', '_' or '-', starting with a letter or digit"
}

/// `[LABEL=]IP` or `[LABEL=]auto`: an address reserved for a project.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IpReservationSpec {
    /// Its label in the project.
    pub label: Option<String>,
    /// The address; the next free one of the network if none.
    pub ip: Option<IpAddr>,
}

impl FromStr for IpReservationSpec {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (label, rest) = match text.split_once('=') {
            Some((label, rest)) => (Some(label), rest),
            None => (None, text),
        };
        let is_label = |label: &&str| {
            is_valid_name(label, 32, "", "_-")
                && label.starts_with(|c: char| c.is_ascii_alphabetic())
        };
        if let Some(label) = label.filter(|label| !is_label(label)) {
            return Err(Error::usage(format!(
                "`{}` cannot label an address",
                escape_and_truncate(label)
            ))
            .with_hint("use 1 to 32 letters, digits, '_' or '-', starting with a letter"));
        }
        let ip = match rest {
            "auto" => None,
            _ => Some(rest.parse().map_err(|_| {
                let hint = "write IP, LABEL=IP or LABEL=auto; no prefix length";
                invalid_value_error(rest, "an address to reserve", hint)
            })?),
        };
        Ok(Self {
            label: label.map(Into::into),
            ip,
        })
    }
}

impl fmt::Display for IpReservationSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(label) = &self.label {
            write!(f, "{label}=")?;
        }
        match self.ip {
            Some(ip) => write!(f, "{ip}"),
            None => f.write_str("auto"),
        }
    }
}

/// The bridge of a segment.
#[derive(Debug, Clone)]
pub struct ProviderBridge {
    /// The bridge; its name says whose it is if it has no kind.
    pub link: LinkSpec,
    pub options: BridgeOptions,
}

impl Deref for ProviderBridge {
    type Target = BridgeOptions;

    fn deref(&self) -> &BridgeOptions {
        &self.options
    }
}

impl ProviderBridge {
    pub fn is_ovs(&self) -> bool {
        self.options.selects_ovs(&self.link)
    }
}

/// Everything that one service of a project asks for, each part well-formed by itself.
#[derive(Debug, Clone)]
pub struct DeclaredNetworkResources {
    pub bridge: Option<ProviderBridge>,
    pub network: Option<(NetworkName, NetworkSpec)>,
    /// The VLAN of the bridge that the network and the tunnel are in.
    pub vlan: Option<VlanId>,
    pub tunnel: Option<TunnelSpec>,
    /// The addresses to reserve.
    pub addresses: Vec<IpReservationSpec>,
    /// All of it as it was written, `option=value`, sorted: what tells whether it changed.
    pub asked: Vec<String>,
}

impl DeclaredNetworkResources {
    /// The same if its parts agree.
    ///
    /// # Errors
    /// A usage error that says which do not.
    pub fn validated(mut self) -> Result<Self> {
        if self.bridge.is_none() && self.network.is_none() && self.tunnel.is_none() {
            return Err(Error::usage("the service has no options")
                .with_hint("specify one of the options bridge, network and tunnel"));
        }
        if let Some(bridge) = &self.bridge {
            bridge.options.validate_for_bridge(&bridge.link)?;
        }
        if self.vlan.is_some() && self.bridge.is_none() {
            return Err(Error::usage("option `vlan` needs a bridge")
                .with_hint("specify the option `bridge` as well"));
        }
        if let Some((name, spec)) = self.network.take() {
            if spec.subnets.is_empty() {
                return Err(Error::usage(format!("network `{name}` has no subnet"))
                    .with_hint("specify the option `subnet`, such as 10.1.0.0/24"));
            }
            self.network = Some((name, spec.validated()?));
        }
        self.tunnel = self.tunnel.take().map(TunnelSpec::validated).transpose()?;
        self.check_addresses()?;
        self.asked.sort();
        Ok(self)
    }

    fn check_addresses(&self) -> Result<()> {
        if self.addresses.len() > MAX_RESERVED_ADDRESSES {
            return Err(Error::usage(format!(
                "{} addresses are more than the {MAX_RESERVED_ADDRESSES} that a service can reserve",
                self.addresses.len()
            ))
            .with_hint("exclude a range instead"));
        }
        let Some((name, spec)) = &self.network else {
            return match self.addresses.first() {
                None => Ok(()),
                Some(first) => Err(Error::usage(format!(
                    "there is no network in which to reserve `{first}`"
                ))
                .with_hint("specify the options `network` and `subnet` as well")),
            };
        };
        // The network must contain each address, and nothing may be asked for twice.
        let mut ips = BTreeSet::new();
        let mut labels = BTreeSet::new();
        for one in &self.addresses {
            let fits = |ip: &IpAddr| spec.subnets.iter().any(|subnet| subnet.contains(*ip));
            match one.ip {
                Some(ip) if !fits(&ip) => {
                    return Err(
                        Error::usage(format!("{ip} is in no subnet of network `{name}`"))
                            .with_hint("add its subnet, or specify another address"),
                    );
                }
                Some(ip) if !ips.insert(ip) => {
                    return Err(Error::usage(format!("address {ip} is given twice")));
                }
                _ => {}
            }
            // As it is in the name of a variable.
            if let Some(label) = one.label.as_deref().map(reservation_label_to_env_name)
                && !labels.insert(label.clone())
            {
                return Err(Error::usage(format!("label `{label}` is given twice"))
                    .with_hint("labels differ in more than case, '-' and '_'"));
            }
        }
        Ok(())
    }

    pub fn bridge_name(&self) -> Option<&IfName> {
        self.bridge.as_ref().map(|bridge| &bridge.link.name)
    }

    pub fn subnets(&self) -> &[IpNetwork] {
        self.network
            .as_ref()
            .map_or(&[], |(_, spec)| spec.subnets.as_slice())
    }
}

/// A label as it is in the name of an environment variable.
pub fn reservation_label_to_env_name(label: &str) -> String {
    label.to_ascii_uppercase().replace('-', "_")
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_label_is_part_of_a_variable() {
        assert_eq!(super::reservation_label_to_env_name("db-2"), "DB_2");
    }
}
