//! The part of `netpipe trace` that follows a tenant's outbound traffic through the tenant's exit.

use super::{Blockage, PathWalker};
use netpipe_base::Result;
use netpipe_spec::TenantName;
use netpipe_sys::firewall::SimulatedFlow;
use netpipe_tenants::exit::desired::ResolvedExit;
use netpipe_tenants::exit::diagnose::ExitFault;
use netpipe_tenants::{exit, lookup};

impl PathWalker<'_> {
    /// Returns the tenant's exit for the destination's IP family, if the tenant has one.
    pub(super) fn find_tenant_exit(&self, tenant: &TenantName) -> Result<Option<ResolvedExit>> {
        let mut exits = exit::compare::read_and_resolve_exits(
            self.ctx,
            &lookup::read_managed_networks(self.ctx)?,
        )?
        .into_iter();
        Ok(exits.find(|exit| {
            exit.tenant == *tenant && exit.address.is_ipv6() == self.address.is_ipv6()
        }))
    }

    /// Follows the path from the tenant's router through the host and out by the tenant's exit.
    pub(super) fn walk_through_exit(
        &mut self,
        tenant_exit: &ResolvedExit,
    ) -> Result<Option<Blockage>> {
        let destination = self.address;
        let topology = self.topology;
        let host = self.ctx.host.as_str();
        // If the exit has no usable path at all, its fault is certainly why the packets are lost.
        let fault = ExitFault::detect(tenant_exit)
            .map(|fault| Blockage::new(host, fault.message, fault.hint).with_hint_marked_final());
        let Ok(exit_path) = &tenant_exit.egress_path else {
            return Ok(fault.map(|blockage| Blockage { is_certain: true, ..blockage }));
        };

        let outgoing_link = match &exit_path.required_link {
            Some(required) => required.link.to_string(),
            None => match topology.host.look_up_route(destination, self.to, topology) {
                Ok(host_route) => host_route.link.name,
                Err(blockage) => return Ok(Some(blockage.with_hint_marked_final())),
            },
        };

        let uplink = tenant_exit.uplink_name();
        let tenant = &tenant_exit.tenant;
        let detail = format!(
            "routed from {uplink} to {outgoing_link}, NAT to {}, the exit of {tenant}",
            exit_path.source
        );
        self.add_hop(host, &outgoing_link, detail);

        let blockage = self.find_host_firewall_ping_blockage(SimulatedFlow::new_routed(
            uplink.as_str(),
            tenant_exit.address,
            &outgoing_link,
            destination,
        ))?;
        Ok(blockage.or(fault))
    }
}
