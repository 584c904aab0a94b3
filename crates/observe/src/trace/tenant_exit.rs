//! Traces the path from a tenant's uplink to its exit.

use super::{Blockage, PathWalker};
use netpipe_base::Result;
use netpipe_spec::TenantName;
use netpipe_sys::firewall::SimulatedFlow;
use netpipe_tenants::exit::desired::ResolvedExit;
use netpipe_tenants::exit::diagnose::ExitFault;
use netpipe_tenants::{exit, lookup};

impl PathWalker<'_> {
    /// The way of the destination's family, if the tenant has an exit.
    pub(super) fn find_tenant_exit(&self, tenant: &TenantName) -> Result<Option<ResolvedExit>> {
        let mut all = exit::compare::read_and_resolve_exits(
            self.ctx,
            &lookup::read_managed_networks(self.ctx)?,
        )?
        .into_iter();
        Ok(all.find(|it| it.tenant == *tenant && it.address.is_ipv6() == self.address.is_ipv6()))
    }

    pub(super) fn walk_through_exit(
        &mut self,
        outbound: &ResolvedExit,
    ) -> Result<Option<Blockage>> {
        let ip = self.address;
        let wiring = self.wiring;
        let here = self.ctx.host.as_str();
        let fault = ExitFault::detect(outbound)
            .map(|it| Blockage::new(here, it.what, it.hint).without_drift_repair_hint());
        let Ok(way) = &outbound.way else {
            let is_certain = true;
            return Ok(fault.map(|stop| Blockage { is_certain, ..stop }));
        };
        let link = match &way.bound {
            Some(bound) => bound.link.to_string(),
            None => match wiring.host.look_up_route(ip, self.to, wiring) {
                Ok(on) => on.link.name,
                Err(stop) => return Ok(Some(stop.without_drift_repair_hint())),
            },
        };
        let uplink = outbound.uplink_name();
        let tenant = &outbound.tenant;
        let detail = format!(
            "routed from {uplink} to {link}, NAT to {}, the exit of {tenant}",
            way.source
        );
        self.add_hop(here, &link, detail);
        let stop = self.check_host_firewall(SimulatedFlow::new_routed(
            uplink.as_str(),
            outbound.address,
            &link,
            ip,
        ))?;
        Ok(stop.or(fault))
    }
}
