//! Compares, repairs and prunes a port.

use super::{Request, facts, make, managers, return_steps, steps};
use crate::bridge::recorded_vlans::settle_ports;
use crate::lifecycle::{self, Resource};
use netpipe_base::{Error, Result};
use netpipe_context::undo::run_or_undo;
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_plan::Step;
use netpipe_plan::port::{Facts, extended, join};
use netpipe_registry::lifecycle::{Lifecycle, Phase};
use netpipe_registry::port::PortRecord;
use netpipe_spec::IfName;
use netpipe_sys::lock::Lock;
use netpipe_sys::netlink::NetlinkSocket;

/// Restores the port, and moves to the bridge what the NIC has got since.
fn rejoin(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &PortRecord,
    facts: &Facts,
) -> Result<()> {
    let next = extended(record, facts);
    if let Some(next) = &next {
        ctx.registry()?.swap(record, next)?;
    }
    let record = next.as_ref().unwrap_or(record);
    match join(record, facts, None).is_empty() {
        true => Ok(()),
        false => run_or_undo(ctx, netlink, &steps(record, facts, None)),
    }
}

impl Resource for PortRecord {
    const REMOVED: &'static str = "given back";

    fn lifecycle(&self) -> Lifecycle {
        self.lifecycle.clone()
    }

    fn with_lifecycle(&self, lifecycle: Lifecycle) -> Self {
        Self {
            lifecycle,
            ..self.clone()
        }
    }

    fn name(&self) -> String {
        format!("port {} of {}", self.nic, self.bridge)
    }

    fn lock(&self, ctx: &Context) -> Result<Vec<Lock>> {
        ctx.lock_port(&self.bridge, &self.nic)
    }

    fn finish(&self, ctx: &Context, executor: &mut Executor<'_>, is_new: bool) -> Result<()> {
        settle_ports(ctx, executor, &self.bridge, is_new)
    }

    fn make(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>> {
        let facts = facts::read(ctx, netlink, &self.bridge, &self.nic)?;
        if managers::is_stranded(self, &facts) {
            return match facts.is_port() {
                true => Ok(return_steps(self, &facts, true)),
                false => Err(managers::waiting(self, "the network manager")),
            };
        }
        let next = extended(self, &facts).filter(|_| self.lifecycle.is_active());
        Ok(join(next.as_ref().unwrap_or(self), &facts, None))
    }

    fn unmake(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>> {
        let facts = facts::read(ctx, netlink, &self.bridge, &self.nic)?;
        // Rolling back an unfinished add keeps the NIC in the bridge if it was a port before.
        let out = !self.was_port || self.lifecycle.phase() == Phase::Leaving;
        Ok(return_steps(self, &facts, out))
    }

    fn repair(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<()> {
        if self.lifecycle.boot_id != ctx.boot_id()? {
            let request = Request {
                bridge: self.bridge.clone(),
                nic: self.nic.clone(),
                take: self.moved.is_some(),
                confirm: None,
                firewall: false,
            };
            return make(ctx, netlink, &request, Some(self), true).map(drop);
        }
        if let Some(name) = self.missing_links(netlink)?.first() {
            return Err(Error::failed(format!("`{name}` no longer exists"))
                .hint("`netpipe gc` restores what it can"));
        }
        let facts = facts::read(ctx, netlink, &self.bridge, &self.nic)?;
        if managers::is_stranded(self, &facts) {
            return match facts.is_port() {
                true => run_or_undo(ctx, netlink, &return_steps(self, &facts, true)),
                false => Err(managers::waiting(self, "the network manager")),
            };
        }
        rejoin(ctx, netlink, self, &facts)
    }

    fn missing_links(&self, netlink: &mut NetlinkSocket) -> Result<Vec<IfName>> {
        let mut missing = Vec::new();
        for name in [&self.bridge, &self.nic] {
            if links::find(netlink, name)?.is_none() {
                missing.push(name.clone());
            }
        }
        Ok(missing)
    }

    fn abandoned(
        &self,
        ctx: &Context,
        netlink: &mut NetlinkSocket,
    ) -> Result<Option<&'static str>> {
        lifecycle::refuse_elsewhere(ctx, self)?;
        if self.lifecycle.boot_id != ctx.boot_id()? {
            return Ok(None);
        }
        let missing = self.missing_links(netlink)?;
        Ok(match missing.first() {
            None => None,
            Some(name) if *name == self.bridge => Some("returned, the bridge no longer exists"),
            // The NIC may have been renamed or may return, so the bridge keeps its addresses until
            // the user removes the port.
            Some(_) if self.moved.is_some() => None,
            Some(_) => Some("released, the interface no longer exists"),
        })
    }
}
