//! A list of the managed networks, with lookups by name, tenant and address.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_plan::router::names;
use netpipe_spec::{IfName, NetworkName, NetworkSpec, TenantName};
use netpipe_tenants::lookup;
use netpipe_tenants::managed_network::ManagedNetworks;

pub(super) struct ObservedManagedNetwork {
    pub name: NetworkName,
    pub spec: NetworkSpec,
    /// The number of the network's tenant, or `None` for a network without a tenant.
    pub tenant_number: Option<u16>,
}

#[derive(Default)]
pub(super) struct ObservedManagedNetworks(pub Vec<ObservedManagedNetwork>);

impl ObservedManagedNetworks {
    pub fn read(ctx: &Context) -> Result<Self> {
        let ManagedNetworks { networks, tenants, .. } = lookup::read_managed_networks(ctx)?;
        let managed = networks.into_iter().map(|(name, spec)| ObservedManagedNetwork {
            tenant_number: spec.tenant.as_ref().and_then(|tenant| tenants.get(tenant)).copied(),
            name,
            spec,
        });
        Ok(Self(managed.collect()))
    }

    pub fn find_by_name(&self, name: &NetworkName) -> Option<&ObservedManagedNetwork> {
        self.0.iter().find(|network| network.name == *name)
    }

    pub fn tenants(&self) -> BTreeSet<&TenantName> {
        self.0.iter().filter_map(|network| network.spec.tenant.as_ref()).collect()
    }

    pub fn networks_of_tenant(&self, tenant: &TenantName) -> Vec<&ObservedManagedNetwork> {
        self.0.iter().filter(|network| network.spec.tenant.as_ref() == Some(tenant)).collect()
    }

    pub fn find_by_address(
        &self,
        tenant: &TenantName,
        ip: IpAddr,
    ) -> Option<&ObservedManagedNetwork> {
        self.networks_of_tenant(tenant).into_iter().find(|network| network.contains_ip(ip))
    }

    /// Returns the host-side name of the tenant's uplink, or `None` if all of its networks are
    /// internal.
    pub fn tenant_uplink_name(&self, tenant: &TenantName) -> Option<IfName> {
        self.networks_of_tenant(tenant).into_iter().find_map(ObservedManagedNetwork::uplink_name)
    }
}

impl ObservedManagedNetwork {
    pub fn contains_ip(&self, ip: IpAddr) -> bool {
        self.spec.subnets.iter().any(|subnet| subnet.contains(ip))
    }

    /// Returns the host-side name of the router's uplink, or `None` if the network is internal or
    /// has no tenant.
    pub fn uplink_name(&self) -> Option<IfName> {
        if !self.spec.has_outbound_nat() {
            return None;
        }
        self.tenant_number.map(names::host_uplink_ifname)
    }
}
