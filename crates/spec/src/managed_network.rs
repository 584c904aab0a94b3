//! The rules for managed networks. The user may leave their subnets and gateways to netpipe, so a
//! `NetworkRequest` is a network that may still have gaps.

use std::str::FromStr;

use crate::guard::Guard;
use crate::{NetworkSpec, VlanId, is_valid_name, validated_string_type};
use netpipe_base::{Error, Result};

const MAX_SUBNETS: usize = 8;

/// An arbitrary VLAN ID that stands in for `--vlan auto` while a request is validated.
const PLACEHOLDER_VLAN: u16 = 2;

/// A request to add a network. For a managed network, netpipe chooses any subnets and gateways that
/// the request omits.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkRequest {
    pub spec: NetworkSpec,
    pub auto_vlan: bool,
    /// Whether to allocate an IPv6 subnet if the request has no IPv6 subnet.
    pub ipv6: bool,
    /// Whether to allocate an IPv4 subnet even if the request names only an IPv6 subnet.
    pub ipv4: bool,
    /// Whether an existing network keeps the options that `spec` omits, even where others are reset.
    pub is_partial: bool,
    /// The guards whose removal from an existing network the request names.
    pub removed_guards: Vec<Guard>,
    /// Whether the bridge in `spec` is a default, which the user has not named.
    pub implies_bridge: bool,
    /// Whether the tenant in `spec` is a default, which the user has not named.
    pub implies_tenant: bool,
}

impl From<NetworkSpec> for NetworkRequest {
    fn from(spec: NetworkSpec) -> Self {
        Self { spec, ..Self::default() }
    }
}

impl NetworkRequest {
    /// Checks that the request's options are consistent, ignoring values that netpipe has yet to
    /// choose.
    pub fn validated(mut self) -> Result<Self> {
        if self.ipv6 && !self.spec.is_managed() {
            return Err(Error::usage("--ipv6 applies only to a network with --tenant or --nat")
                .with_hint("specify the subnet with --subnet"));
        }

        if self.auto_vlan && self.spec.parent.is_some() {
            return Err(Error::usage("--vlan auto needs a bridge, not --parent")
                .with_hint("specify the VLAN that the card's switch has"));
        }

        // With `--vlan auto`, the ID is not chosen yet, but the checks need to see that there will
        // be a VLAN. A placeholder stands in while they run.
        let requested_vlan = self.spec.vlan;
        if self.auto_vlan {
            self.spec.vlan = VlanId::new(PLACEHOLDER_VLAN);
        }
        self.spec = self.spec.validated()?;
        self.spec.vlan = requested_vlan;

        Ok(self)
    }
}

impl NetworkSpec {
    pub fn is_managed(&self) -> bool {
        self.tenant.is_some() || self.nat
    }

    /// Returns whether this is a tenant's network without a bridge on the host, so that each
    /// container's veth pair ends in the tenant's router.
    pub fn is_routed(&self) -> bool {
        self.tenant.is_some() && self.bridge.is_none()
    }

    /// Returns whether containers can be attached to the network by its name alone. Any other
    /// network only manages addresses.
    pub fn has_link(&self) -> bool {
        self.is_managed() || self.bridge.is_some() || self.parent.is_some()
    }

    pub fn has_outbound_nat(&self) -> bool {
        self.is_managed() && !self.internal
    }

    pub fn uses_exit(&self) -> bool {
        self.exit.is_some() && self.has_outbound_nat()
    }

    /// Returns whether the network has access lists or an `--exit` for its outbound traffic. Such a
    /// network's record gets a higher version.
    pub fn has_access_lists_or_exit(&self) -> bool {
        self.has_access_lists() || self.exit.is_some()
    }

    /// Returns whether the network's containers should get a default route through its gateway.
    pub fn gives_default_route(&self) -> bool {
        self.is_managed() || self.default_route
    }

    pub(super) fn check_managed_network_options(&self) -> Result<()> {
        self.check_tenant_and_nat_options()?;
        if self.is_managed() {
            self.check_managed_subnets()?;
        }
        Ok(())
    }

    fn check_tenant_and_nat_options(&self) -> Result<()> {
        let usage_error = |message: &str, hint: &str| Err(Error::usage(message).with_hint(hint));
        let has_tenant = self.tenant.is_some();
        let has_bridge = self.bridge.is_some();
        let has_vlan = self.vlan.is_some();

        if has_tenant && self.nat {
            return usage_error(
                "--nat applies only to a network without a tenant",
                "omit it: a tenant's network has NAT unless it is --internal",
            );
        }
        if self.internal && !has_tenant {
            return usage_error(
                "--internal applies only to a tenant's network",
                "pass --tenant; any other network has no outbound access unless it has --nat",
            );
        }
        if self.exit.is_some() && !has_tenant {
            return usage_error(
                "--exit applies only to a tenant's network",
                "pass --tenant, which has NAT too",
            );
        }
        if self.layer2 && !has_tenant {
            return usage_error(
                "--layer2 applies only to a tenant's network",
                "pass --tenant; a network on a bridge has broadcasts anyway",
            );
        }
        if self.nat && (!has_bridge || has_vlan) {
            return usage_error(
                "--nat requires --bridge, without --vlan",
                "pass only --bridge, or --tenant instead of --nat",
            );
        }
        if has_tenant && has_bridge && !has_vlan {
            return usage_error(
                "a tenant's network on a bridge requires a VLAN, which isolates it",
                "pass --vlan N or --vlan auto, or omit --bridge",
            );
        }
        Ok(())
    }

    fn check_managed_subnets(&self) -> Result<()> {
        if self.subnets.len() > MAX_SUBNETS {
            return Err(Error::usage(format!(
                "a network with --tenant or --nat has at most {MAX_SUBNETS} subnets"
            )));
        }

        for subnet in &self.subnets {
            let max_prefix_length = if subnet.is_ipv4() { 30 } else { 126 };
            if subnet.prefix() > max_prefix_length {
                return Err(Error::usage(format!(
                    "subnet {subnet} has no room for a gateway and a container"
                ))
                .with_hint("specify a larger one"));
            }
        }

        for gateway in &self.gateways {
            if !self.subnets.iter().any(|subnet| subnet.contains(*gateway)) {
                return Err(Error::usage(format!(
                    "gateway `{gateway}` is outside the subnets of the network"
                ))
                .with_hint("omit --gateway: netpipe uses the subnet's first address"));
            }
        }
        Ok(())
    }
}

/// A VLAN ID, or `auto` to let netpipe choose a free ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum VlanIdChoice {
    Auto,
    #[serde(untagged)]
    Id(VlanId),
}

impl VlanIdChoice {
    pub fn id(self) -> Option<VlanId> {
        match self {
            Self::Id(id) => Some(id),
            Self::Auto => None,
        }
    }
}

impl FromStr for VlanIdChoice {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match text {
            "auto" => Ok(Self::Auto),
            _ => text.parse().map(Self::Id),
        }
    }
}

validated_string_type! {
    /// A tenant's name, which also appears in the name of the network namespace of the tenant's
    /// router.
    TenantName,
    |text| is_valid_name(text, 63, "", "._-"),
    "a tenant's name",
    "use 1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit"
}

fn is_valid_dns_name(text: &str) -> bool {
    const MAX_NAME_BYTES: usize = 253;
    const MAX_LABEL_BYTES: usize = 63;

    let first_symbols = "_";
    let later_symbols = "._-";
    is_valid_name(text, MAX_NAME_BYTES, first_symbols, later_symbols)
        && text.split('.').all(|label| (1..=MAX_LABEL_BYTES).contains(&label.len()))
}

validated_string_type! {
    /// An additional DNS name of a container, such as the name of its Compose service.
    DnsAlias,
        is_valid_dns_name,
    "a DNS name",
    "use letters, digits, '_' or '-', in parts of 1 to 63 with a '.' between them"
}
