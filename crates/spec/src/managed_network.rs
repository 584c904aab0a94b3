//! Served networks: those of tenants and those with NAT, whose gateway netpipe provides.

use std::str::FromStr;

use crate::{NetworkSpec, VlanId, is_valid_name, validated_string_type};
use netpipe_base::{Error, Result};

/// The most subnets of a served network.
const MAX_SUBNETS: usize = 8;

/// A VLAN's number, or `auto` for a free one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum VlanIdOrAuto {
    Auto,
    #[serde(untagged)]
    Id(VlanId),
}

impl VlanIdOrAuto {
    pub fn id(self) -> Option<VlanId> {
        match self {
            Self::Id(id) => Some(id),
            Self::Auto => None,
        }
    }
}

impl FromStr for VlanIdOrAuto {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match text {
            "auto" => Ok(Self::Auto),
            _ => text.parse().map(Self::Id),
        }
    }
}

/// A network as it is asked for. A served one may leave its subnets and gateways to netpipe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkRequest {
    pub spec: NetworkSpec,
    pub auto_vlan: bool,
    /// Whether it gets a subnet of IPv6 if it names none.
    pub ipv6: bool,
    /// Whether it gets a subnet of IPv4 even if it names one of IPv6.
    pub ipv4: bool,
}

impl From<NetworkSpec> for NetworkRequest {
    fn from(spec: NetworkSpec) -> Self {
        Self {
            spec,
            ..Self::default()
        }
    }
}

impl NetworkRequest {
    /// Checks that the parts agree, as far as they are given.
    pub fn validated(mut self) -> Result<Self> {
        if self.ipv6 && !self.spec.is_managed() {
            return Err(
                Error::usage("--ipv6 is for a network with --tenant or --nat")
                    .with_hint("specify the subnet with --subnet"),
            );
        }
        let given = self.spec.vlan;
        if self.auto_vlan {
            // Any VLAN can stand in for the one that will be chosen.
            self.spec.vlan = VlanId::new(2);
        }
        self.spec = self.spec.validated()?;
        self.spec.vlan = given;
        Ok(self)
    }
}

impl NetworkSpec {
    /// Whether netpipe provides its gateway.
    pub fn is_managed(&self) -> bool {
        self.tenant.is_some() || self.nat
    }

    /// Whether each container has a link of its own to the tenant's router.
    pub fn is_routed(&self) -> bool {
        self.tenant.is_some() && self.bridge.is_none()
    }

    /// Whether netpipe translates its containers' addresses for the outside.
    pub fn has_outbound_nat(&self) -> bool {
        self.is_managed() && !self.internal
    }

    /// Whether its containers' outbound traffic takes the tenant's exit.
    pub fn uses_exit(&self) -> bool {
        self.exit.is_some() && self.has_outbound_nat()
    }

    /// Whether it has access lists or an exit, which release 0.2.0 would ignore.
    pub fn has_access_lists_or_exit(&self) -> bool {
        self.has_access_lists() || self.exit.is_some()
    }

    pub fn gives_default_route(&self) -> bool {
        self.is_managed() || self.default_route
    }

    pub(super) fn check_managed_options(&self) -> Result<()> {
        let refuse = |why: &str, hint: &str| Err(Error::usage(why).with_hint(hint));
        let tenant = self.tenant.is_some();
        let bridge = self.bridge.is_some();
        let vlan = self.vlan.is_some();
        if tenant && self.nat {
            return refuse(
                "--nat is for a network without a tenant",
                "leave it out: a tenant's network has NAT unless it is --internal",
            );
        }
        if self.internal && !tenant {
            return refuse(
                "--internal is for a tenant's network",
                "pass --tenant; any other network has no outbound access unless it has --nat",
            );
        }
        if self.exit.is_some() && !tenant {
            return refuse(
                "--exit is for a tenant's network",
                "pass --tenant, which has NAT too",
            );
        }
        if self.layer2 && !tenant {
            return refuse(
                "--layer2 is for a tenant's network",
                "pass --tenant; a network on a bridge has broadcasts anyway",
            );
        }
        if self.nat && (!bridge || vlan) {
            return refuse(
                "--nat needs a bridge without a VLAN, which gets the gateway",
                "pass only --bridge, or --tenant instead of --nat",
            );
        }
        if tenant && bridge && !vlan {
            return refuse(
                "a tenant's network on a bridge needs a VLAN, which keeps others out",
                "pass --vlan N or --vlan auto, or leave --bridge out",
            );
        }
        if !self.is_managed() {
            return Ok(());
        }
        if self.subnets.len() > MAX_SUBNETS {
            return Err(Error::usage(format!(
                "a network with --tenant or --nat has at most {MAX_SUBNETS} subnets"
            )));
        }
        for subnet in &self.subnets {
            if subnet.prefix() > if subnet.is_ipv4() { 30 } else { 126 } {
                return Err(Error::usage(format!(
                    "subnet {subnet} has no room for a gateway and a container"
                ))
                .with_hint("specify a larger one"));
            }
        }
        let is_outside = |ip: &&_| !self.subnets.iter().any(|subnet| subnet.contains(**ip));
        match self.gateways.iter().find(is_outside) {
            Some(gateway) => Err(Error::usage(format!(
                "gateway `{gateway}` is in no subnet of the network"
            ))
            .with_hint("leave --gateway out: netpipe uses the subnet's first address")),
            None => Ok(()),
        }
    }
}

validated_string_type! {
    /// The name of a tenant. It is part of the name of its router's network namespace.
    TenantName,
    |text| is_valid_name(text, 63, "", "._-"),
    "a tenant's name",
    "use 1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit"
}

validated_string_type! {
    /// A further DNS name of a container, such as that of its Compose service.
    DnsAlias,
    |text| {
        is_valid_name(text, 253, "_", "._-") && text.split('.').all(|label| (1..=63).contains(&label.len()))
    },
    "a DNS name",
    "use letters, digits, '_' or '-', in parts of 1 to 63 with a '.' between them"
}
