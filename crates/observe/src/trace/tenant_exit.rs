//! Traces the path from a tenant's uplink to its exit.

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

    pub(super) fn walk_through_exit(
        &mut self,
        outbound: &ResolvedExit,
    ) -> Result<Option<Blockage>> {
        let ip = self.address;
        let topology = self.topology;
        let host = self.ctx.host.as_str();
        let fault = ExitFault::detect(outbound).map(|fault| {
            Blockage::new(host, fault.message, fault.hint).without_drift_repair_hint()
        });
        let Ok(route) = &outbound.egress_path else {
            return Ok(fault.map(|blockage| Blockage {
                is_certain: true,
                ..blockage
            }));
        };

        let link = match &route.required_link {
            Some(bound) => bound.link.to_string(),
            None => match topology.host.look_up_route(ip, self.to, topology) {
                Ok(egress) => egress.link.name,
                Err(blockage) => return Ok(Some(blockage.without_drift_repair_hint())),
            },
        };

        let uplink = outbound.uplink_name();
        let tenant = &outbound.tenant;
        let detail = format!(
            "routed from {uplink} to {link}, NAT to {}, the exit of {tenant}",
            route.source
        );
        self.add_hop(host, &link, detail);

        let blockage = self.check_host_firewall(SimulatedFlow::new_routed(
            uplink.as_str(),
            outbound.address,
            &link,
            ip,
        ))?;
        Ok(blockage.or(fault))
    }
}
