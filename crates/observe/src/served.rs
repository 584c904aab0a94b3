//! The networks whose gateway netpipe is: those of tenants, and those with NAT.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_plan::router::names;
use netpipe_spec::{IfName, NetworkName, NetworkSpec, TenantName};
use netpipe_tenants::lookup;
use netpipe_tenants::served::Networks;

pub(super) struct Network {
    pub name: NetworkName,
    pub spec: NetworkSpec,
    /// The number of its tenant.
    pub router: Option<u16>,
}

#[derive(Default)]
pub(super) struct Served(pub Vec<Network>);

impl Served {
    pub fn read(ctx: &Context) -> Result<Self> {
        let Networks {
            networks, tenants, ..
        } = lookup::networks(ctx)?;
        let served = networks.into_iter().map(|(name, spec)| Network {
            router: spec.tenant.as_ref().and_then(|it| tenants.get(it)).copied(),
            name,
            spec,
        });
        Ok(Self(served.collect()))
    }

    pub fn named(&self, name: &NetworkName) -> Option<&Network> {
        self.0.iter().find(|one| one.name == *name)
    }

    pub fn tenants(&self) -> BTreeSet<&TenantName> {
        let all = self.0.iter();
        all.filter_map(|one| one.spec.tenant.as_ref()).collect()
    }

    pub fn of(&self, tenant: &TenantName) -> Vec<&Network> {
        let all = self.0.iter();
        all.filter(|one| one.spec.tenant.as_ref() == Some(tenant))
            .collect()
    }

    /// The tenant's network that has this address in a subnet.
    pub fn with(&self, tenant: &TenantName, ip: IpAddr) -> Option<&Network> {
        self.of(tenant).into_iter().find(|one| one.contains(ip))
    }

    /// The host's end of the tenant's way out, if a network has one.
    pub fn uplink(&self, tenant: &TenantName) -> Option<IfName> {
        self.of(tenant).into_iter().find_map(Network::uplink)
    }
}

impl Network {
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.spec.subnets.iter().any(|subnet| subnet.contains(ip))
    }

    /// The host's end of its router's uplink, unless it is internal.
    pub fn uplink(&self) -> Option<IfName> {
        let number = self.router.filter(|_| self.spec.has_way_out());
        number.map(names::uplink)
    }
}
