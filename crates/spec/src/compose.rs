//! Describes what a Compose service asks for when it names netpipe as its *provider*. Such a
//! service has no container: Compose runs netpipe instead, and passes on the service's options.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::ops::Deref;
use std::str::FromStr;

use ipnetwork::IpNetwork;

use crate::{
    BridgeOptions, IfName, LinkSpec, NetworkName, NetworkRequest, NetworkSpec, TunnelSpec, VlanId,
    escape_and_truncate, invalid_value_error, is_valid_name, validated_string_type,
};
use netpipe_base::{Error, Result};

/// The maximum number of addresses that one service may reserve. An update may release and reserve
/// this many addresses in a single transaction, and etcd allows 128 operations.
const MAX_RESERVED_ADDRESSES: usize = 60;

const MAX_LABEL_BYTES: usize = 32;

validated_string_type! {
    /// A Compose project or service name: 1 to 64 letters, digits, `.`, `_` and `-`, starting with
    /// a letter, a digit or `_`. Compose allows the same characters in service names, and fewer in
    /// project names (`loader.NormalizeProjectName` of compose-go).
    ComposeName, |text| is_valid_name(text, 64, "_", "._-"),
    "the name of a project or service of Compose",
    "use 1 to 64 letters, digits, '.', '_' or '-', starting with a letter or digit"
}

/// The resources that one Compose provider service declares. Each field is well-formed, but only
/// `validated` checks the fields against each other.
#[derive(Debug, Clone)]
pub struct DeclaredNetworkResources {
    pub bridge: Option<ProviderBridge>,
    pub network: Option<(NetworkName, NetworkSpec)>,
    /// Whether the network's bridge is a default, which the service has not named.
    pub implies_bridge: bool,
    /// Whether the network's tenant is a default, which the service has not named.
    pub implies_tenant: bool,
    /// The VLAN of the bridge that the network and the tunnel are in.
    pub vlan: Option<VlanId>,
    pub tunnel: Option<TunnelSpec>,
    pub addresses: Vec<IpReservationSpec>,
    /// The service's options as written, as sorted `option=value` strings. Comparing these strings
    /// shows whether the declaration changed.
    pub raw_options: Vec<String>,
}

impl DeclaredNetworkResources {
    /// Checks that the resources are consistent with each other, and returns them in normalised
    /// form.
    pub fn validated(mut self) -> Result<Self> {
        if self.bridge.is_none() && self.network.is_none() && self.tunnel.is_none() {
            return Err(Error::usage("the service has no options")
                .with_hint("specify one of the options bridge, network and tunnel"));
        }

        if let Some(bridge) = &self.bridge {
            bridge.options.validate_for_bridge(&bridge.link)?;
        }
        let parent = self.network.as_ref().and_then(|(_, spec)| spec.parent.as_ref());
        let has_tenant = self.network.iter().any(|(_, spec)| spec.tenant.is_some());
        let has_link = parent.is_some() || (has_tenant && self.tunnel.is_none());
        if self.vlan.is_some() && self.bridge.is_none() && !has_link {
            return Err(Error::usage("option `vlan` needs a bridge")
                .with_hint("specify the option `bridge` as well"));
        }

        if let Some((name, spec)) = self.network.take() {
            if spec.subnets.is_empty() && !has_tenant {
                return Err(Error::usage(format!("network `{name}` has no subnet"))
                    .with_hint("specify the option `subnet`, such as 10.1.0.0/24"));
            }
            self.network = Some((name, spec.validated()?));
        }

        self.tunnel = self.tunnel.take().map(TunnelSpec::validated).transpose()?;
        self.check_addresses()?;
        self.raw_options.sort();
        Ok(self)
    }

    fn check_addresses(&self) -> Result<()> {
        if self.addresses.len() > MAX_RESERVED_ADDRESSES {
            return Err(Error::usage(format!(
                "{} addresses are more than the {MAX_RESERVED_ADDRESSES} that a service can \
                 reserve",
                self.addresses.len()
            ))
            .with_hint("exclude a range instead"));
        }

        let Some(first) = self.addresses.first() else {
            return Ok(());
        };
        let Some((name, spec)) = &self.network else {
            return Err(Error::usage(format!("there is no network in which to reserve `{first}`"))
                .with_hint("specify the options `network` and `subnet` as well"));
        };

        let mut seen_ips = BTreeSet::new();
        let mut seen_labels = BTreeSet::new();
        for reservation in &self.addresses {
            if let Some(ip) = reservation.ip {
                check_in_subnets(ip, name, spec)?;
                if !seen_ips.insert(ip) {
                    return Err(Error::usage(format!("address {ip} is given twice")));
                }
            }

            if let Some(label) = &reservation.label {
                // Labels end up in the names of environment variables, where `db-2` and `DB_2`
                // would collide, so they are compared in that form.
                let label = reservation_label_to_env_name(label);
                if !seen_labels.insert(label.clone()) {
                    return Err(Error::usage(format!("label `{label}` is given twice"))
                        .with_hint("labels differ in more than case, '-' and '_'"));
                }
            }
        }
        Ok(())
    }

    /// Replaces the network's defaults with what the `recorded` network has.
    pub fn keep_bridge_and_tenant_of(&mut self, recorded: &NetworkSpec) {
        let Some((_, spec)) = &mut self.network else {
            return;
        };
        let mut request = NetworkRequest {
            implies_bridge: self.implies_bridge,
            implies_tenant: self.implies_tenant,
            ..spec.clone().into()
        };
        request.keep_bridge_and_tenant_of(recorded);
        *spec = request.spec;
        // Without a tenant, nothing else supplies the subnet that the service may have left open.
        if self.implies_tenant && spec.tenant.is_none() {
            *spec = spec.with_omitted_options_from_recorded(recorded);
        }
    }

    pub fn bridge_name(&self) -> Option<&IfName> {
        self.bridge.as_ref().map(|bridge| &bridge.link.name)
    }

    pub fn subnets(&self) -> &[IpNetwork] {
        self.network.as_ref().map_or(&[], |(_, spec)| spec.subnets.as_slice())
    }
}

fn check_in_subnets(ip: IpAddr, name: &NetworkName, spec: &NetworkSpec) -> Result<()> {
    if spec.subnets.iter().any(|subnet| subnet.contains(ip)) {
        return Ok(());
    }
    Err(Error::usage(format!("{ip} is outside the subnets of network `{name}`"))
        .with_hint("add its subnet, or specify another address"))
}

/// Converts a reservation label into the form used in environment variable names: `db-2` becomes
/// `DB_2`.
pub fn reservation_label_to_env_name(label: &str) -> String {
    label.to_ascii_uppercase().replace('-', "_")
}

/// `[LABEL=]IP` or `[LABEL=]auto`: an address reserved for a project.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IpReservationSpec {
    pub label: Option<String>,
    /// The address to reserve. `None` means `auto`: the network's next free address.
    pub ip: Option<IpAddr>,
}

impl FromStr for IpReservationSpec {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (label, ip_text) = match text.split_once('=') {
            Some((label, ip_text)) => (Some(label), ip_text),
            None => (None, text),
        };

        if let Some(label) = label
            && !is_valid_reservation_label(label)
        {
            return Err(Error::usage(format!(
                "`{}` cannot label an address",
                escape_and_truncate(label)
            ))
            .with_hint("use 1 to 32 letters, digits, '_' or '-', starting with a letter"));
        }

        let ip = match ip_text {
            "auto" => None,
            _ => Some(ip_text.parse().map_err(|_| {
                let hint = "write IP, LABEL=IP or LABEL=auto; no prefix length";
                invalid_value_error(ip_text, "an address to reserve", hint)
            })?),
        };

        Ok(Self { label: label.map(Into::into), ip })
    }
}

fn is_valid_reservation_label(label: &str) -> bool {
    let first_symbols = "";
    let later_symbols = "_-";
    is_valid_name(label, MAX_LABEL_BYTES, first_symbols, later_symbols)
        && label.starts_with(|c: char| c.is_ascii_alphabetic())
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

#[derive(Debug, Clone)]
pub struct ProviderBridge {
    /// The bridge's name and kind. Without a kind, the option `ovs` or a name that starts with
    /// `ovs` selects Open vSwitch.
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

#[cfg(test)]
mod tests {
    #[test]
    fn a_label_converts_to_an_environment_variable_name() {
        assert_eq!(super::reservation_label_to_env_name("db-2"), "DB_2");
    }
}
