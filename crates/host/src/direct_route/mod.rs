//! Direct routes to the containers of other hosts on the LAN. Each host has its own subnet, and a
//! route to every other host's.

mod facts;
pub mod forwarding;

use std::collections::BTreeMap;
use std::net::IpAddr;

use facts::Facts;
use forwarding::ForwardedRoute;
use ipnetwork::IpNetwork;

use crate::lent::Lent;
use crate::lifecycle::{self, Resource, install};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::messages::{commands, planned, while_doing};
use netpipe_context::undo::run_or_undo;
use netpipe_exec::{Executor, Leftover};
use netpipe_plan::{LanStep, Step};
use netpipe_registry::keys;
use netpipe_registry::lifecycle::Lifecycle;
use netpipe_registry::port::DirectRouteRecord;
use netpipe_spec::IfName;
use netpipe_sys::firewall::{self, RouteRule, Subnet};
use netpipe_sys::lock::Lock;
use netpipe_sys::netlink::NetlinkSocket;

#[derive(Debug, Clone)]
pub struct Request {
    pub subnet: IpNetwork,
    pub via: IpAddr,
    pub metric: Option<u32>,
    pub dev: Option<IfName>,
    pub firewall: bool,
}

/// Adds a route with the sysctls and firewall rules for forwarding. Returns whether any of it was
/// missing.
pub fn add(ctx: &Context, request: &Request) -> Result<(bool, DirectRouteRecord)> {
    let doing = doing(request);
    let (made, record) = add_inner(ctx, request).map_err(|error| error.while_doing(&doing))?;
    if record.firewall {
        crate::firewall::warn(ctx, |survey| {
            survey.route(record.dev.as_str(), record.subnet)
        });
    }
    crate::firewall::warn_of_routes_to_nat(ctx);
    Ok((made, record))
}

fn doing(request: &Request) -> String {
    format!("cannot route {} via `{}`", request.subnet, request.via)
}

fn add_inner(ctx: &Context, request: &Request) -> Result<(bool, DirectRouteRecord)> {
    let _lock = ctx.lock_routes()?;
    let mut netlink = ctx.host_netlink()?;
    if let Some(known) = of(ctx, request.subnet)?
        && let Some(known) = lifecycle::recover(ctx, &mut netlink, &known)?.remaining()
    {
        same(request, &known)?;
        let steps = make(&known, &Facts::read(ctx, &mut netlink)?)?;
        run_or_undo(ctx, &mut netlink, &steps)?;
        return Ok((!steps.is_empty(), known));
    }
    let earlier = of(ctx, request.subnet)?;
    anew(ctx, &mut netlink, request, earlier.as_ref()).map(|active| (true, active))
}

/// Adds an unrecorded route, or recreates one from an earlier boot.
fn anew(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    request: &Request,
    earlier: Option<&DirectRouteRecord>,
) -> Result<DirectRouteRecord> {
    let facts = Facts::read(ctx, netlink)?;
    let mut record = facts::record(ctx, request, &facts)?;
    record.lifecycle.restoring = earlier.is_some();
    let steps = make(&record, &facts)?;
    install(ctx, netlink, earlier, &record, &steps)
}

fn same(request: &Request, known: &DirectRouteRecord) -> Result<()> {
    let other_dev = request.dev.as_ref().is_some_and(|dev| *dev != known.dev);
    if known.via == request.via && known.metric == request.metric && !other_dev {
        return Ok(());
    }
    Err(Error::conflict(format!(
        "there is a direct route to it via `{}` dev `{}`",
        known.via, known.dev
    ))
    .hint(format!(
        "remove it first: netpipe direct-route del {}",
        known.subnet
    )))
}

pub fn preview(ctx: &Context, request: &Request) -> Result<Vec<String>> {
    planned(&doing(request), || {
        let facts = Facts::read(ctx, &mut ctx.host_netlink()?)?;
        match of(ctx, request.subnet)? {
            Some(known) if lifecycle::is_active_now(ctx, &known)? => {
                same(request, &known)?;
                make(&known, &facts)
            }
            _ => make(&facts::record(ctx, request, &facts)?, &facts),
        }
    })
}

/// The steps that create the missing parts of a record. Sysctls and rules come before the route, so
/// that no packet is dropped.
fn make(record: &DirectRouteRecord, facts: &Facts) -> Result<Vec<Step>> {
    let dev = facts.dev_of(record)?;
    let mut steps = facts
        .forwarding(record.subnet)
        .turn_on(ForwardedRoute::new(dev.as_str(), &record.saved));
    if record.firewall {
        let missing = firewall::missing_for_route(Subnet::new(record.subnet)?)?;
        let step = (!missing.is_empty()).then_some(LanStep::AddRules(missing));
        steps.extend(step.map(Step::Lan));
    }
    if facts.leaves_by(record).is_empty() {
        let route = record.route();
        steps.push(Step::Lan(LanStep::AddRoute { dev, route }));
    }
    Ok(steps)
}

/// Lets a link that netpipe has just made forward for the routes. A failure is only a warning, since
/// the link works, and the route's repair does the same.
pub fn admit(ctx: &Context, link: &IfName) {
    let admit = || -> Result<()> {
        if readable(ctx)?.is_empty() {
            return Ok(());
        }
        let _lock = ctx.lock_routes()?;
        let mut netlink = ctx.host_netlink()?;
        let facts = Facts::read(ctx, &mut netlink)?;
        for record in readable(ctx)? {
            let route = ForwardedRoute::new(record.dev.as_str(), &record.saved);
            let step = facts
                .forwarding(record.subnet)
                .turn_on_at(route, link.as_str());
            if lifecycle::is_active_now(ctx, &record)? {
                run_or_undo(ctx, &mut netlink, step.as_slice())?;
            }
        }
        Ok(())
    };
    if let Err(error) = admit() {
        ctx.warn(format!(
            "`{link}` may not forward for the direct routes: {error}; run: netpipe check --repair"
        ));
    }
}

/// The steps that remove what is left of a record.
fn unmake(ctx: &Context, record: &DirectRouteRecord, facts: &Facts) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    if !record.adopted {
        for dev in facts.leaves_by(record) {
            let route = record.route();
            steps.push(Step::Lan(LanStep::DelRoute { dev, route }));
        }
    }
    let rules: Vec<RouteRule> = firewall::owned_for_routes(Some(Subnet::new(record.subnet)?))?;
    if !rules.is_empty() {
        steps.push(Step::Lan(LanStep::DelRules(rules)));
    }
    let is_other = |other: &DirectRouteRecord| {
        let same_family = other.subnet.is_ipv4() == record.subnet.is_ipv4();
        // A route from an earlier boot needs no forwarding yet; its repair reads the sysctls again.
        let of_now = other.lifecycle.is_beside(&record.lifecycle);
        other.subnet != record.subnet && same_family && of_now
    };
    let uplink = |record: &DirectRouteRecord| {
        let dev = facts.dev_of(record);
        dev.unwrap_or_else(|_| record.dev.clone()).to_string()
    };
    let others = records(ctx)?.into_iter().filter(is_other);
    let others: Vec<_> = others.map(|other| (uplink(&other), other.saved)).collect();
    let others = others.iter();
    let others = Vec::from_iter(others.map(|(dev, saved)| ForwardedRoute::new(dev, saved)));
    let forwarding = facts.forwarding(record.subnet);
    let off_at = |dev: &str| forwarding.turn_off(ForwardedRoute::new(dev, &record.saved), &others);
    let mut off = off_at(&uplink(record));
    // The route may have moved since it was added.
    let first = off_at(record.dev.as_str());
    off.retain(|step| !first.contains(step));
    let lent = Lent::read(ctx)?.unwrap_or_default();
    let is_nats = |step: &Step| {
        matches!(step, Step::SetSysctl { setting, .. } if lent.switches.contains_key(&setting.key))
            || (record.subnet.is_ipv6() && !lent.ipv6.is_empty())
    };
    steps.extend(first.into_iter().chain(off).filter(|step| !is_nats(step)));
    Ok(steps)
}

/// Removes a route with its rules and sysctls, and returns whether it existed. Once the record is
/// marked as leaving, signals are ignored.
///
/// # Errors
/// A step failed. Repeating the command continues the removal.
pub fn del(ctx: &Context, subnet: IpNetwork) -> Result<bool> {
    while_doing(&format!("cannot remove the route to {subnet}"), || {
        let _lock = ctx.lock_routes()?;
        let Some(record) = of(ctx, subnet)? else {
            return Ok(false);
        };
        ctx.interrupt.check()?;
        lifecycle::remove(ctx, &mut ctx.host_netlink()?, &record).map(|()| true)
    })
}

pub fn preview_del(ctx: &Context, subnet: IpNetwork) -> Result<Vec<String>> {
    let Some(record) = of(ctx, subnet)? else {
        return Ok(Vec::new());
    };
    let steps = unmake(ctx, &record, &Facts::read(ctx, &mut ctx.host_netlink()?)?)?;
    Ok(commands(&steps, ""))
}

fn of(ctx: &Context, subnet: IpNetwork) -> Result<Option<DirectRouteRecord>> {
    ctx.registry()?
        .single(&keys::direct_route(&ctx.host, subnet))
}

impl Resource for DirectRouteRecord {
    const REMOVED: &'static str = "removed";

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
        format!("direct route {}", self.subnet)
    }

    fn lock(&self, ctx: &Context) -> Result<Vec<Lock>> {
        Ok(vec![ctx.lock_routes()?])
    }

    fn make(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>> {
        make(self, &Facts::read(ctx, netlink)?)
    }

    fn unmake(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>> {
        unmake(ctx, self, &Facts::read(ctx, netlink)?)
    }

    fn clean_up(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Leftover {
        match self.unmake(ctx, netlink) {
            Ok(rest) => Executor::new(netlink, None, &ctx.interrupt).run_all(&rest),
            Err(_) => Leftover::new(),
        }
    }

    fn repair(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<()> {
        if self.lifecycle.boot_id != ctx.boot_id()? {
            let request = Request {
                subnet: self.subnet,
                via: self.via,
                metric: self.metric,
                dev: self.pinned.then(|| self.dev.clone()),
                firewall: self.firewall,
            };
            return anew(ctx, netlink, &request, Some(self)).map(drop);
        }
        let steps = self.make(ctx, netlink)?;
        run_or_undo(ctx, netlink, &steps)
    }
}

fn all(ctx: &Context) -> Result<Vec<Result<DirectRouteRecord>>> {
    ctx.registry()?.singles(&keys::direct_routes(&ctx.host))
}

/// The forwarding switches of single links that the routes need, each with whether they found it off.
pub fn switches(ctx: &Context) -> Result<BTreeMap<String, bool>> {
    let (routes, mut all) = (readable(ctx)?, BTreeMap::new());
    if routes.is_empty() {
        return Ok(all);
    }
    let facts = Facts::read(ctx, &mut ctx.host_netlink()?)?;
    for route in routes {
        let dev = facts.dev_of(&route).unwrap_or_else(|_| route.dev.clone());
        all.extend(
            facts
                .forwarding(route.subnet)
                .switches(ForwardedRoute::new(dev.as_str(), &route.saved)),
        );
    }
    Ok(all)
}

pub fn readable(ctx: &Context) -> Result<Vec<DirectRouteRecord>> {
    Ok(all(ctx)?.into_iter().flatten().collect())
}

pub fn records(ctx: &Context) -> Result<Vec<DirectRouteRecord>> {
    all(ctx)?.into_iter().collect()
}
