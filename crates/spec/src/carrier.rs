//! Says who carries a VLAN between hosts. Exactly one party may, because a second path is a loop.

use crate::{NetworkSpec, keyword_enum};
use netpipe_base::{Error, Result};

keyword_enum! {
    CarriedBy, "a carrier", "use `fabric`, or `trunk` for your own switch or tunnel",
    {
        /// The fabric, through the tenant's routers.
        Fabric = "fabric",
        /// The user's switch or tunnel.
        Trunk = "trunk",
    }
}

impl NetworkSpec {
    /// Returns whether this is a tenant's VLAN or `--layer2` segment that a fabric carries between
    /// its hosts, or would carry if there were a fabric.
    pub fn is_carried_by_fabric(&self) -> bool {
        self.tenant.is_some()
            && self.carried_by.map_or(self.layer2, |carrier| carrier == CarriedBy::Fabric)
    }

    pub fn is_tenant_vlan(&self) -> bool {
        self.tenant.is_some() && self.vlan.is_some()
    }

    /// Gives each meaning one spelling, so that equal networks compare equal: in a tenant's VLAN,
    /// `--layer2` is the fabric, and any other VLAN is the trunk's without saying so.
    #[must_use]
    pub fn with_normalised_fabric_or_trunk_option(mut self) -> Self {
        let names_trunk = self.carried_by == Some(CarriedBy::Trunk);
        if self.is_tenant_vlan() && self.layer2 && !names_trunk {
            self.layer2 = false;
            self.carried_by = Some(CarriedBy::Fabric);
        } else if self.vlan.is_some() && self.tenant.is_none() && names_trunk {
            self.carried_by = None;
        }
        self
    }

    /// Checks a normalised carrier.
    pub(super) fn check_fabric_or_trunk_option(&self) -> Result<()> {
        let (message, hint) = match self.carried_by {
            None => return Ok(()),
            Some(_) if self.vlan.is_none() => {
                ("--carried-by applies only to a VLAN", "pass --vlan N, or omit --carried-by")
            }
            Some(_) if self.tenant.is_none() => (
                "a fabric carries only a tenant's VLAN",
                "pass --tenant NAME, or omit --carried-by",
            ),
            Some(_) if self.layer2 => (
                "--layer2 lets the fabric carry the VLAN, which contradicts --carried-by trunk",
                "omit one of them",
            ),
            Some(_) => return Ok(()),
        };
        Err(Error::usage(message).with_hint(hint))
    }
}
