//! Traces the path from a tenant's uplink to its exit.

use super::{Stop, Walk};
use netpipe_base::Result;
use netpipe_spec::TenantName;
use netpipe_sys::firewall::Flow;
use netpipe_tenants::exit::faults::Fault;
use netpipe_tenants::exit::wanted::Outbound;
use netpipe_tenants::{exit, lookup};

impl Walk<'_> {
    /// The way of the destination's family, if the tenant has an exit.
    pub(super) fn exit_of(&self, tenant: &TenantName) -> Result<Option<Outbound>> {
        let mut all = exit::compare::outbound(self.ctx, &lookup::networks(self.ctx)?)?.into_iter();
        Ok(all.find(|it| it.tenant == *tenant && it.address.is_ipv6() == self.address.is_ipv6()))
    }

    pub(super) fn by_exit(&mut self, outbound: &Outbound) -> Result<Option<Stop>> {
        let (ip, wiring, here) = (self.address, self.wiring, self.ctx.host.as_str());
        let fault = Fault::of(outbound).map(|it| Stop::new(here, it.what, it.hint).apart());
        let Ok(way) = &outbound.way else {
            let is_certain = true;
            return Ok(fault.map(|stop| Stop { is_certain, ..stop }));
        };
        let link = match &way.bound {
            Some(bound) => bound.link.to_string(),
            None => match wiring.host.leave(ip, self.to, wiring) {
                Ok(on) => on.link.name,
                Err(stop) => return Ok(Some(stop.apart())),
            },
        };
        let (uplink, tenant) = (outbound.uplink(), &outbound.tenant);
        let detail = format!(
            "routed from {uplink} to {link}, NAT to {}, the exit of {tenant}",
            way.source
        );
        self.passes(here, &link, detail);
        let stop = self.filter(Flow::routed(uplink.as_str(), outbound.address, &link, ip))?;
        Ok(stop.or(fault))
    }
}
