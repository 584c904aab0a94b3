//! Traces the path from one container, host or address to another, and finds where it is blocked.
//!
//! The trace first follows the kernel's configuration: interfaces, ports, VLANs, routes and routers.
//! Then it sends probes, and counters show which rule dropped them.

mod bridged;
mod end;
mod exit;
mod far;
mod filtered;
mod lists;
mod measured;
mod named;
mod port_security;
mod published;
mod resolver;
mod routed;
mod routes;
mod service;
mod tenant;
mod tunnels;
mod walls;
mod wiring;

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::Serialize;

use crate::tunnels::compare::is_like;
use crate::tunnels::probe::Crossing;
use end::{End, Leaving};
use lists::Gates;
use netpipe_attach::check;
use netpipe_attach::inspect::drift::Drift;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Target, TargetArg};
use netpipe_sys::firewall::{Flow, Service};
use netpipe_sys::link::Link;
use wiring::Wiring;

pub use lists::Unlisted;

/// The source or destination of a trace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Spot {
    /// This host itself.
    Host,
    Target(Target),
    Address(IpAddr),
}

impl FromStr for Spot {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if let Ok(ip) = text.parse::<IpAddr>() {
            return Ok(Self::Address(ip));
        }
        match text.parse()? {
            TargetArg::HostWord | TargetArg::Exact(Target::Host) => Ok(Self::Host),
            TargetArg::Exact(target) => Ok(Self::Target(target)),
        }
    }
}

#[derive(Debug, Serialize)]
pub struct Trace {
    pub from: String,
    pub to: String,
    /// The host of the destination, if that is a container.
    pub host: Option<String>,
    pub source: Option<IpAddr>,
    pub address: IpAddr,
    pub reached: bool,
    /// The hops, in order.
    pub way: Vec<Hop>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop: Option<Stop>,
    /// The access list that has no entry for the connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access: Option<Unlisted>,
    /// Facts about access lists and NAT that the probes do not show.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The service that the destination is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<crate::service::Service>,
    /// The traces to the name's further addresses, or to the service's backends.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<Self>,
}

#[derive(Debug, Clone, Serialize)]
pub struct Hop {
    /// A container, this host or another one.
    pub at: String,
    pub link: String,
    pub detail: String,
}

/// Where and why packets stop.
#[derive(Debug, Clone, Serialize)]
pub struct Stop {
    pub at: String,
    pub why: String,
    /// The measurement that confirms it, if one was needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proof: Option<String>,
    /// A command that fixes it.
    pub hint: String,
    /// Whether the hint applies even if an end has drifted from its record.
    #[serde(skip)]
    is_apart: bool,
    /// Whether it says more than a rule's counter can: of a firewall that stops all that it does not
    /// allow, or of a tunnel's port.
    #[serde(skip)]
    is_certain: bool,
}

impl Stop {
    fn new(at: impl Into<String>, why: impl Into<String>, hint: impl Into<String>) -> Self {
        Self {
            at: at.into(),
            why: why.into(),
            proof: None,
            hint: hint.into(),
            is_apart: false,
            is_certain: false,
        }
    }

    /// A part of a router or of NAT that differs from the records.
    fn broken(at: impl Into<String>, why: impl Into<String>) -> Self {
        Self::new(at, why, "netpipe check --repair").apart()
    }

    /// Marks the cause as independent of how the ends are attached.
    fn apart(self) -> Self {
        Self {
            is_apart: true,
            ..self
        }
    }

    fn proven(self, proof: impl Into<String>) -> Self {
        Self {
            proof: Some(proof.into()),
            ..self
        }
    }
}

/// The path found so far.
struct Walk<'a> {
    ctx: &'a Context,
    wiring: &'a Wiring<'a>,
    from: &'a End,
    /// The destination, if it is on this host.
    to: Option<&'a End>,
    /// The destination's attachment, if it is on another host.
    far: Option<&'a AttachmentRecord>,
    /// Whether only the address was asked for, so that it does not matter who answers.
    is_any: bool,
    address: IpAddr,
    hops: Vec<Hop>,
    /// The packets as the host's firewall sees them, if it does.
    flow: Option<Flow>,
    /// The host's way out, if it routes the packets to another machine.
    exit: Option<Leaving>,
    /// The likely reason, should nobody answer for the next hop.
    if_unanswered: Option<Stop>,
    /// The tunnels that the path may take.
    crossings: Vec<Crossing<'a>>,
    /// The last router of a tenant on the path.
    router: Option<End>,
    /// Whether that router answers for all the source's neighbours, so that ARP tells nothing.
    is_proxied: bool,
    /// Whether the path is closed on purpose.
    is_barred: bool,
    /// Whether the access lists on the path let pings pass.
    may_ping: bool,
}

impl<'a> Walk<'a> {
    fn new(
        wiring: &'a Wiring<'a>,
        from: &'a End,
        found: &'a far::Destination,
        is_any: bool,
    ) -> Self {
        Self {
            ctx: wiring.ctx,
            wiring,
            from,
            to: found.end.as_ref(),
            far: found.far.as_ref(),
            is_any,
            address: found.address,
            hops: Vec::new(),
            flow: None,
            exit: None,
            if_unanswered: None,
            crossings: Vec::new(),
            router: None,
            is_proxied: false,
            is_barred: false,
            may_ping: true,
        }
    }

    fn into_trace(
        self,
        to: &far::Destination,
        source: Option<IpAddr>,
        stop: Option<Stop>,
    ) -> Trace {
        Trace {
            from: self.from.name.clone(),
            to: to.name.clone(),
            host: match (&to.far, &to.end) {
                (Some(far), _) => Some(far.owner.host.clone()),
                (None, end) => end.as_ref().map(|_| self.ctx.host.clone()),
            },
            source,
            address: to.address,
            reached: stop.is_none(),
            way: self.hops,
            stop,
            access: None,
            notes: Vec::new(),
            service: None,
            others: Vec::new(),
        }
    }

    /// The namespaces on the path, without the host in between.
    fn ends(&self) -> impl Iterator<Item = &End> {
        [Some(self.from), self.to, self.router.as_ref()]
            .into_iter()
            .flatten()
    }

    /// Adds the first hop.
    fn departs(&mut self, leaving: &Leaving) {
        let source = leaving.source.map(|ip| ip.to_string()).unwrap_or_default();
        self.passes(&self.from.name, &leaving.link.name, source);
    }

    fn passes(&mut self, at: &str, link: &str, detail: impl Into<String>) {
        self.hops.push(Hop {
            at: at.to_owned(),
            link: link.to_owned(),
            detail: detail.into(),
        });
    }
}

/// Traces to every address of `to`. The result is the first trace that fails, or else the first of all, with the
/// others in it. So it has `reached` only if all addresses are reached.
pub fn trace(ctx: &Context, from: &Spot, to: &Spot, port: Option<u16>) -> Result<Trace> {
    let wiring = Wiring::read(ctx)?;
    let from = far::source(&wiring, from)?;
    let tracer = Tracer {
        wiring: &wiring,
        from: &from,
        port,
    };
    let mut all = tracer.to_service(to)?;
    if all.is_empty() {
        all = tracer.to_each(to)?;
    }
    let service = all.iter().find_map(|one| one.service.clone());
    for one in &mut all {
        one.service = None;
    }
    all.sort_by_key(|one| one.reached);
    let mut all = all.into_iter();
    let first = all.next();
    let mut first = first.ok_or_else(|| Error::not_found("the destination has no address"))?;
    if let (Spot::Target(target), true) = (to, first.reached) {
        first.stop = named::unresolved(&wiring, target, &from)?;
        first.reached = first.stop.is_none();
    }
    Ok(Trace {
        service,
        others: all.collect(),
        ..first
    })
}

/// What all traces of one command have in common.
struct Tracer<'a> {
    wiring: &'a Wiring<'a>,
    from: &'a End,
    port: Option<u16>,
}

impl Tracer<'_> {
    /// The traces to a destination that is no service's name or address.
    fn to_each(&self, to: &Spot) -> Result<Vec<Trace>> {
        let Self { wiring, from, port } = *self;
        let (mut all, found) = (Vec::new(), far::destinations(wiring, to, from));
        for mut found in found.map_err(|error| service::or_foreign(wiring, from, to, error))? {
            wiring.ctx.interrupt.check()?;
            if let (Spot::Host, Some(port)) = (to, port) {
                found.address = wiring.host_at(from, found.address, port);
            }
            let outer = port.map(|port| SocketAddr::new(found.address, port));
            if let Some(outer) = outer
                && let Some(member) = wiring.find_host_behind(from, outer)?
            {
                let mut trace = self.follow(to, far::at_address(wiring, member, from)?)?;
                let note = format!("the router leads {outer} to this host's address {member}");
                trace.notes.push(note);
                all.push(trace);
                continue;
            }
            let shared = outer.map(|outer| service::at_port(wiring, from, outer));
            match shared.transpose()?.filter(|traces| !traces.is_empty()) {
                Some(traces) => all.extend(traces),
                None => all.push(self.follow(to, found)?),
            }
        }
        Ok(all)
    }

    fn follow(&self, to: &Spot, mut found: far::Destination) -> Result<Trace> {
        let Self { wiring, from, port } = *self;
        let is_host = found.end.as_ref().is_some_and(|end| end.is_host);
        let outer = port
            .filter(|_| is_host)
            .map(|port| SocketAddr::new(found.address, port));
        let published = outer.and_then(|outer| wiring.published(from, outer));
        if let Some(published) = &published {
            found.name = published.record.owner.target.to_string();
        }
        let mut walk = Walk::new(wiring, from, &found, matches!(to, Spot::Address(_)));
        let wall = walk.wall(&found.name, port);
        let wall = wall
            .or_else(|| walk.check_separation(&found.name))
            .filter(|_| published.is_none());
        let name = match to {
            Spot::Target(Target::Container(name)) if walk.to.is_none() => Some(name.as_str()),
            _ => None,
        };
        let gates = match wall {
            Some(_) => Gates::default(),
            None => walk.gates(
                published.as_ref().map(|it| (it.record, it.inner)),
                name,
                port,
            ),
        };
        let (source, stop) = match from.leave(found.address, walk.to, wiring) {
            _ if let Some(published) = &published => walk.published(published, gates.denial())?,
            _ if wall.is_some() => (None, wall),
            _ if let Some(link) = from.link_with(found.address) => {
                (Some(found.address), walk.stays(link, port)?)
            }
            Err(stop) => (None, Some(walk.unrouted(stop))),
            Ok(leaving) => (leaving.source, walk.probed(&leaving, &gates, port)?),
        };
        gates.remember_probes(wiring);
        let stop = stop.map(|stop| walk.with_namesake(walk.with_repair(stop)));
        if let Some(stop) = &stop {
            walk.end_at(stop, &found.name, gates.denial().is_some());
        }
        Ok(Trace {
            access: gates.unlisted(stop.is_none()),
            notes: gates.notes(wiring.ctx, stop.is_none()),
            ..walk.into_trace(&found, source, stop)
        })
    }
}

impl Walk<'_> {
    /// Follows the path, and tests it with the probes that its access lists permit.
    fn probed(
        &mut self,
        leaving: &Leaving,
        gates: &Gates<'_>,
        port: Option<u16>,
    ) -> Result<Option<Stop>> {
        let expected = self.walk(leaving)?;
        if let Some(stop) = self.find_loop(leaving) {
            return Ok(Some(stop));
        }
        self.may_ping = gates.pass_pings();
        let has_left = expected.as_ref().is_none_or(|it| it.at != self.from.name);
        let stop = match (expected, gates.denial(), port) {
            (Some(stop), ..) if self.is_barred => self.barred(stop, port)?,
            (_, Some(denial), _) if has_left => self.barred(denial, port)?,
            (Some(stop), ..) if !self.may_ping => self.barred(stop, port)?,
            (None, _, Some(port)) if !self.may_ping => {
                measured::listens(self, Some(leaving), port)?
            }
            (expected, ..) => measured::judge(self, leaving, expected, port)?,
        };
        if stop.is_none() && !self.has_arrived() {
            self.arrive();
        }
        Ok(stop)
    }

    /// Removes the hops that the packets do not get to. `name` is the destination's.
    fn end_at(&mut self, stop: &Stop, name: &str, is_denied: bool) {
        let router = self.hops.iter().rposition(|hop| hop.at == stop.at);
        if let Some(router) = router.filter(|_| is_denied) {
            self.hops.truncate(router + 1);
        } else if let Some(last) = self.hops.last()
            && (last.at == name || self.far.is_some_and(|far| last.at == far.owner.host))
            && stop.at != last.at
            && self.hops.len() > 1
        {
            self.hops.pop();
        }
    }

    /// Traces to one of the source's own addresses, which never leaves the namespace.
    fn stays(&mut self, link: &Link, port: Option<u16>) -> Result<Option<Stop>> {
        let (name, address) = (&self.from.name, self.address);
        self.passes(name, &link.name, address.to_string());
        // Containers may share a namespace, with each other or with the host.
        let is_elsewhere = |to: &&End| !self.is_any && !to.netns.is_same(&self.from.netns);
        let ours = self.wiring.segment(link);
        let (other, theirs) = match (self.to.filter(is_elsewhere), self.far) {
            (Some(to), _) => {
                let theirs = to.link_with(address).and_then(|it| self.wiring.segment(it));
                let theirs =
                    theirs.filter(|it| ours.as_ref().is_some_and(|ours| !ours.reaches(it)));
                (to.name.clone(), theirs.map(|theirs| theirs.to_string()))
            }
            (None, Some(far)) if !self.is_any => {
                let mut own = self.wiring.records_of(self.from);
                let is_apart = own.all(|own| own.network != far.network || !is_like(own, far));
                let theirs = format!("`{}` of host `{}`", far.link, far.owner.host);
                (far.owner.target.to_string(), is_apart.then_some(theirs))
            }
            _ => return port.map_or(Ok(None), |port| measured::listens(self, None, port)),
        };
        let (why, hint) = match ours.zip(theirs) {
            Some((ours, theirs)) => (
                format!(
                    "`{name}` and `{other}` are in separate networks, and each has {address} in its \
                     own: on {ours}, and on {theirs}"
                ),
                "nothing is broken; if they are meant to meet, attach both to one more network"
                    .into(),
            ),
            None => (
                format!("it has the address {address} of `{other}` itself"),
                format!("give one of them another address; see {name} in: netpipe ip list"),
            ),
        };
        Ok(Some(Stop::new(name, why, hint).apart()))
    }

    /// Explains a source without a route by its missing router, which has taken its link along.
    fn unrouted(&self, stop: Stop) -> Stop {
        let tenant = self.wiring.tenant_towards(self.from, self.address);
        let missing = tenant.and_then(|tenant| self.wiring.lacks_router(tenant));
        missing.unwrap_or(stop)
    }

    /// Adds that an address which nobody has here is in use in another tenant.
    fn with_namesake(&self, mut stop: Stop) -> Stop {
        if self.to.is_none() && self.far.is_none() {
            let ours = self.wiring.tenant_towards(self.from, self.address);
            stop.why
                .extend(self.namesake(|tenant| Some(tenant) != ours));
        }
        stop
    }

    /// Suggests a repair first if an end has drifted from its record.
    fn with_repair(&self, stop: Stop) -> Stop {
        let ends = [Some(self.from), self.to].into_iter().flatten();
        let differs = |end: &&End| {
            let target = end.name.parse().ok().filter(|_| !end.is_host);
            let checked = target.and_then(|target| check::show(self.ctx, &target, None).ok());
            let mut drift = checked.iter().flatten().flat_map(|one| &one.drift);
            // The rule of a bridge explains nothing but a firewall's drops.
            drift.any(|one| stop.is_certain || !matches!(one, Drift::NoRule(_)))
        };
        match ends.filter(|_| !stop.is_apart).find(differs) {
            Some(end) => Stop {
                hint: format!("netpipe check {} --repair", end.name),
                ..stop
            },
            None => stop,
        }
    }

    /// Follows the configured path, and returns the first thing that would stop every packet.
    fn walk(&mut self, leaving: &Leaving) -> Result<Option<Stop>> {
        let from = self.from;
        self.departs(leaving);
        if let Some(stop) = from
            .link_stop(&leaving.link)
            .or_else(|| self.check_source_port(leaving))
        {
            return Ok(Some(stop));
        }
        if let Some(own) = self.to_router(leaving) {
            return self.in_tenant(leaving, own);
        }
        let stop = match leaving.gateway {
            _ if from.is_host => self.starts_here(leaving)?,
            None => self.bridged(leaving, self.address)?,
            Some(gateway) => self.routed(leaving, gateway)?,
        };
        if stop.is_none() {
            self.arrive();
        }
        let stop = stop.or_else(|| self.way_back(leaving));
        let stop = stop.or_else(|| self.check_answering_port(leaving));
        Ok(stop.or_else(|| self.filter_inside(leaving, Service::Ping)))
    }

    fn has_arrived(&self) -> bool {
        let last = self.hops.last().filter(|_| self.hops.len() > 1);
        last.is_some_and(|hop| hop.detail == self.address.to_string())
    }

    fn arrive(&mut self) {
        if let Some(to) = self.to {
            let link = to.link_with(self.address).map(|link| link.name.clone());
            self.passes(
                &to.name,
                &link.unwrap_or_default(),
                self.address.to_string(),
            );
        } else if let Some(far) = self.far {
            self.passes(&far.owner.host, "", self.address.to_string());
        }
    }

    /// Checks that the destination has a route back to the source.
    fn way_back(&self, leaving: &Leaving) -> Option<Stop> {
        let (to, source) = (self.to?, leaving.source?);
        let stop = to.leave(source, Some(self.from), self.wiring).err()?;
        let why = format!("answers do not come back: {}", stop.why);
        Some(Stop { why, ..stop })
    }
}
