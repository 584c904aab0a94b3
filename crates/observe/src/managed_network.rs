//! The networks whose gateway netpipe is: those of tenants, and those with NAT.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_plan::router::names;
use netpipe_spec::{IfName, NetworkName, NetworkSpec, TenantName};
use netpipe_tenants::lookup;
use netpipe_tenants::managed_network::ManagedNetworks;

pub(super) struct TenantOrNatNetwork {
    pub name: NetworkName,
    pub spec: NetworkSpec,
    /// The number of its tenant.
    pub router: Option<u16>,
}

#[derive(Default)]
pub(super) struct TenantAndNatNetworkList(pub Vec<TenantOrNatNetwork>);

impl TenantAndNatNetworkList {
    pub fn read(ctx: &Context) -> Result<Self> {
        let ManagedNetworks {
            networks, tenants, ..
        } = lookup::read_managed_networks(ctx)?;
        let served = networks.into_iter().map(|(name, spec)| TenantOrNatNetwork {
            router: spec.tenant.as_ref().and_then(|it| tenants.get(it)).copied(),
            name,
            spec,
        });
        Ok(Self(served.collect()))
    }

    pub fn find_by_name(&self, name: &NetworkName) -> Option<&TenantOrNatNetwork> {
        self.0.iter().find(|one| one.name == *name)
    }

    pub fn tenants(&self) -> BTreeSet<&TenantName> {
        let all = self.0.iter();
        all.filter_map(|one| one.spec.tenant.as_ref()).collect()
    }

    pub fn networks_of_tenant(&self, tenant: &TenantName) -> Vec<&TenantOrNatNetwork> {
        let all = self.0.iter();
        all.filter(|one| one.spec.tenant.as_ref() == Some(tenant))
            .collect()
    }

    /// The tenant's network that has this address in a subnet.
    pub fn find_by_address(&self, tenant: &TenantName, ip: IpAddr) -> Option<&TenantOrNatNetwork> {
        self.networks_of_tenant(tenant)
            .into_iter()
            .find(|one| one.contains_ip(ip))
    }

    /// The host's end of the tenant's way out, if a network has one.
    pub fn tenant_uplink_name(&self, tenant: &TenantName) -> Option<IfName> {
        self.networks_of_tenant(tenant)
            .into_iter()
            .find_map(TenantOrNatNetwork::uplink_name)
    }
}

impl TenantOrNatNetwork {
    pub fn contains_ip(&self, ip: IpAddr) -> bool {
        self.spec.subnets.iter().any(|subnet| subnet.contains(ip))
    }

    /// The host's end of its router's uplink, unless it is internal.
    pub fn uplink_name(&self) -> Option<IfName> {
        let number = self.router.filter(|_| self.spec.has_outbound_nat());
        number.map(names::host_uplink_ifname)
    }
}
