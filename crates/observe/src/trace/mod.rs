//! Traces the path from one container, host or address to another, and finds where it is blocked.
//!
//! The trace first follows the kernel's configuration: interfaces, ports, VLANs, routes and routers.
//! Then it sends probes, and counters show which rule dropped them.

mod access_lists;
mod bridged;
mod dns_client;
mod endpoint;
mod endpoint_lookup;
mod firewall_check;
mod host_routing;
mod host_topology;
mod isolation;
mod name_lookup;
mod port_security;
mod probing;
mod published_port;
mod route_lookup;
mod service;
mod tenant_exit;
mod tenant_router;
mod tunnels;

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::Serialize;

use crate::tunnels::compare::attachments_likely_share_network;
use crate::tunnels::probe::TunnelProber;
use access_lists::AccessListsOnPath;
use endpoint::{EgressRoute, TraceEndpointNetns};
use host_topology::HostTopology;
use netpipe_attach::check;
use netpipe_attach::inspect::drift::Drift;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Target, TargetArg};
use netpipe_sys::firewall::{FlowProtocol, SimulatedFlow};
use netpipe_sys::link::Link;

pub use access_lists::MissingAccessEntry;

/// The source or destination of a trace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TraceEndpointArg {
    /// This host itself.
    Host,
    Target(Target),
    Address(IpAddr),
}

impl FromStr for TraceEndpointArg {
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
pub struct TraceResult {
    pub from: String,
    pub to: String,
    /// The host of the destination, if that is a container.
    pub host: Option<String>,
    pub source: Option<IpAddr>,
    pub address: IpAddr,
    pub reached: bool,
    /// The hops, in order.
    pub way: Vec<TraceHop>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop: Option<Blockage>,
    /// The access list that has no entry for the connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access: Option<MissingAccessEntry>,
    /// Facts about access lists and NAT that the probes do not show.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The service that the destination is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<crate::service::ServiceView>,
    /// The traces to the name's further addresses, or to the service's backends.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<Self>,
}

#[derive(Debug, Clone, Serialize)]
pub struct TraceHop {
    /// A container, this host or another one.
    pub at: String,
    pub link: String,
    pub detail: String,
}

/// Where and why packets stop.
#[derive(Debug, Clone, Serialize)]
pub struct Blockage {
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

impl Blockage {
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
    fn with_repair_hint(at: impl Into<String>, why: impl Into<String>) -> Self {
        Self::new(at, why, "netpipe check --repair").without_drift_repair_hint()
    }

    /// Marks the cause as independent of how the ends are attached.
    fn without_drift_repair_hint(self) -> Self {
        Self {
            is_apart: true,
            ..self
        }
    }

    fn with_proof(self, proof: impl Into<String>) -> Self {
        Self {
            proof: Some(proof.into()),
            ..self
        }
    }
}

/// The path found so far.
struct PathWalker<'a> {
    ctx: &'a Context,
    wiring: &'a HostTopology<'a>,
    from: &'a TraceEndpointNetns,
    /// The destination, if it is on this host.
    to: Option<&'a TraceEndpointNetns>,
    /// The destination's attachment, if it is on another host.
    far: Option<&'a AttachmentRecord>,
    /// Whether only the address was asked for, so that it does not matter who answers.
    is_any: bool,
    address: IpAddr,
    hops: Vec<TraceHop>,
    /// The packets as the host's firewall sees them, if it does.
    flow: Option<SimulatedFlow>,
    /// The host's way out, if it routes the packets to another machine.
    exit: Option<EgressRoute>,
    /// The likely reason, should nobody answer for the next hop.
    if_unanswered: Option<Blockage>,
    /// The tunnels that the path may take.
    crossings: Vec<TunnelProber<'a>>,
    /// The last router of a tenant on the path.
    router: Option<TraceEndpointNetns>,
    /// Whether that router answers for all the source's neighbours, so that ARP tells nothing.
    is_proxied: bool,
    /// Whether the path is closed on purpose.
    is_barred: bool,
    /// Whether the access lists on the path let pings pass.
    may_ping: bool,
}

impl<'a> PathWalker<'a> {
    fn new(
        topology: &'a HostTopology<'a>,
        from: &'a TraceEndpointNetns,
        found: &'a endpoint_lookup::TraceDestination,
        is_any: bool,
    ) -> Self {
        Self {
            ctx: topology.ctx,
            wiring: topology,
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
        to: &endpoint_lookup::TraceDestination,
        source: Option<IpAddr>,
        stop: Option<Blockage>,
    ) -> TraceResult {
        TraceResult {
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
    fn namespaces_on_path(&self) -> impl Iterator<Item = &TraceEndpointNetns> {
        [Some(self.from), self.to, self.router.as_ref()]
            .into_iter()
            .flatten()
    }

    /// Adds the first hop.
    fn add_first_hop(&mut self, egress: &EgressRoute) {
        let source = egress.source.map(|ip| ip.to_string()).unwrap_or_default();
        self.add_hop(&self.from.name, &egress.link.name, source);
    }

    fn add_hop(&mut self, at: &str, link: &str, detail: impl Into<String>) {
        self.hops.push(TraceHop {
            at: at.to_owned(),
            link: link.to_owned(),
            detail: detail.into(),
        });
    }
}

/// Traces to every address of `to`. The result is the first trace that fails, or else the first of all, with the
/// others in it. So it has `reached` only if all addresses are reached.
pub fn trace_and_probe_path(
    ctx: &Context,
    from: &TraceEndpointArg,
    to: &TraceEndpointArg,
    port: Option<u16>,
) -> Result<TraceResult> {
    let wiring = HostTopology::read(ctx)?;
    let from = endpoint_lookup::resolve_and_open_source_netns(&wiring, from)?;
    let tracer = Tracer {
        wiring: &wiring,
        from: &from,
        port,
    };
    let mut all = tracer.trace_service(to)?;
    if all.is_empty() {
        all = tracer.trace_each_address(to)?;
    }
    let service = all.iter().find_map(|one| one.service.clone());
    for one in &mut all {
        one.service = None;
    }
    all.sort_by_key(|one| one.reached);
    let mut all = all.into_iter();
    let first = all.next();
    let mut first = first.ok_or_else(|| Error::not_found("the destination has no address"))?;
    if let (TraceEndpointArg::Target(target), true) = (to, first.reached) {
        first.stop = name_lookup::check_source_can_resolve(&wiring, target, &from)?;
        first.reached = first.stop.is_none();
    }
    Ok(TraceResult {
        service,
        others: all.collect(),
        ..first
    })
}

/// What all traces of one command have in common.
struct Tracer<'a> {
    wiring: &'a HostTopology<'a>,
    from: &'a TraceEndpointNetns,
    port: Option<u16>,
}

impl Tracer<'_> {
    /// The traces to a destination that is no service's name or address.
    fn trace_each_address(&self, to: &TraceEndpointArg) -> Result<Vec<TraceResult>> {
        let Self { wiring, from, port } = *self;
        let mut all = Vec::new();
        let found = endpoint_lookup::resolve_destinations(wiring, to, from);
        for mut found in
            found.map_err(|error| service::add_other_tenant_hint(wiring, from, to, error))?
        {
            wiring.ctx.interrupt.fail_if_interrupted()?;
            if let (TraceEndpointArg::Host, Some(port)) = (to, port) {
                found.address = wiring.host_address_for_port(from, found.address, port);
            }
            let outer = port.map(|port| SocketAddr::new(found.address, port));
            if let Some(outer) = outer
                && let Some(member) = wiring.find_host_behind_gateway(from, outer)?
            {
                let mut trace = self.trace_destination(
                    to,
                    endpoint_lookup::destination_for_address(wiring, member, from)?,
                )?;
                let note = format!("the router leads {outer} to this host's address {member}");
                trace.notes.push(note);
                all.push(trace);
                continue;
            }
            let shared =
                outer.map(|outer| service::trace_published_service_port(wiring, from, outer));
            match shared.transpose()?.filter(|traces| !traces.is_empty()) {
                Some(traces) => all.extend(traces),
                None => all.push(self.trace_destination(to, found)?),
            }
        }
        Ok(all)
    }

    fn trace_destination(
        &self,
        to: &TraceEndpointArg,
        mut found: endpoint_lookup::TraceDestination,
    ) -> Result<TraceResult> {
        let Self { wiring, from, port } = *self;
        let is_host = found.end.as_ref().is_some_and(|end| end.is_host);
        let outer = port
            .filter(|_| is_host)
            .map(|port| SocketAddr::new(found.address, port));
        let published = outer.and_then(|outer| wiring.find_published_port(from, outer));
        if let Some(published) = &published {
            found.name = published.record.owner.target.to_string();
        }
        let mut walk = PathWalker::new(
            wiring,
            from,
            &found,
            matches!(to, TraceEndpointArg::Address(_)),
        );
        let wall = walk.check_tenant_isolation(&found.name, port);
        let wall = wall
            .or_else(|| walk.check_separate_networks(&found.name))
            .filter(|_| published.is_none());
        let name = match to {
            TraceEndpointArg::Target(Target::Container(name)) if walk.to.is_none() => {
                Some(name.as_str())
            }
            _ => None,
        };
        let gates = match wall {
            Some(_) => AccessListsOnPath::default(),
            None => walk.find_access_lists_on_path(
                published.as_ref().map(|it| (it.record, it.inner)),
                name,
                port,
            ),
        };
        let (source, stop) = match from.look_up_route(found.address, walk.to, wiring) {
            _ if let Some(published) = &published => {
                walk.trace_published_port(published, gates.first_denial())?
            }
            _ if wall.is_some() => (None, wall),
            _ if let Some(link) = from.link_by_address(found.address) => {
                (Some(found.address), walk.trace_to_own_address(link, port)?)
            }
            Err(stop) => (None, Some(walk.blame_missing_router(stop))),
            Ok(leaving) => (leaving.source, walk.walk_and_probe(&leaving, &gates, port)?),
        };
        gates.append_to_probe_log(wiring);
        let stop = stop
            .map(|stop| walk.with_other_tenant_explanation(walk.suggest_repair_if_drifted(stop)));
        if let Some(stop) = &stop {
            walk.truncate_hops_at_blockage(stop, &found.name, gates.first_denial().is_some());
        }
        Ok(TraceResult {
            access: gates.find_missing_entry(stop.is_none()),
            notes: gates.explanatory_notes(wiring.ctx, stop.is_none()),
            ..walk.into_trace(&found, source, stop)
        })
    }
}

impl PathWalker<'_> {
    /// Follows the path, and tests it with the probes that its access lists permit.
    fn walk_and_probe(
        &mut self,
        egress: &EgressRoute,
        gates: &AccessListsOnPath<'_>,
        port: Option<u16>,
    ) -> Result<Option<Blockage>> {
        let expected = self.walk_configured_path(egress)?;
        if let Some(stop) = self.probe_for_bridge_loop(egress) {
            return Ok(Some(stop));
        }
        self.may_ping = gates.allow_pings();
        let has_left = expected.as_ref().is_none_or(|it| it.at != self.from.name);
        let stop = match (expected, gates.first_denial(), port) {
            (Some(stop), ..) if self.is_barred => self.probe_intended_blockage(stop, port)?,
            (_, Some(denial), _) if has_left => self.probe_intended_blockage(denial, port)?,
            (Some(stop), ..) if !self.may_ping => self.probe_intended_blockage(stop, port)?,
            (None, _, Some(port)) if !self.may_ping => {
                probing::probe_tcp_port_for_blockage(self, Some(egress), port)?
            }
            (expected, ..) => probing::probe_path_and_explain_loss(self, egress, expected, port)?,
        };
        if stop.is_none() && !self.has_destination_hop() {
            self.add_destination_hop();
        }
        Ok(stop)
    }

    /// Removes the hops that the packets do not get to. `name` is the destination's.
    fn truncate_hops_at_blockage(&mut self, stop: &Blockage, name: &str, is_denied: bool) {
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
    fn trace_to_own_address(&mut self, link: &Link, port: Option<u16>) -> Result<Option<Blockage>> {
        let name = &self.from.name;
        let address = self.address;
        self.add_hop(name, &link.name, address.to_string());
        // Containers may share a namespace, with each other or with the host.
        let is_elsewhere =
            |to: &&TraceEndpointNetns| !self.is_any && !to.netns.is_same(&self.from.netns);
        let ours = self.wiring.find_segment(link);
        let (other, theirs) = match (self.to.filter(is_elsewhere), self.far) {
            (Some(to), _) => {
                let theirs = to
                    .link_by_address(address)
                    .and_then(|it| self.wiring.find_segment(it));
                let theirs =
                    theirs.filter(|it| ours.as_ref().is_some_and(|ours| !ours.can_reach(it)));
                (to.name.clone(), theirs.map(|theirs| theirs.to_string()))
            }
            (None, Some(far)) if !self.is_any => {
                let mut own = self.wiring.attachments_of(self.from);
                let is_apart = own.all(|own| {
                    own.network != far.network || !attachments_likely_share_network(own, far)
                });
                let theirs = format!("`{}` of host `{}`", far.link, far.owner.host);
                (far.owner.target.to_string(), is_apart.then_some(theirs))
            }
            _ => {
                return port.map_or(Ok(None), |port| {
                    probing::probe_tcp_port_for_blockage(self, None, port)
                });
            }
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
        Ok(Some(
            Blockage::new(name, why, hint).without_drift_repair_hint(),
        ))
    }

    /// Explains a source without a route by its missing router, which has taken its link along.
    fn blame_missing_router(&self, stop: Blockage) -> Blockage {
        let tenant = self.wiring.tenant_on_route_to(self.from, self.address);
        let missing = tenant.and_then(|tenant| self.wiring.check_router_exists(tenant));
        missing.unwrap_or(stop)
    }

    /// Adds that an address which nobody has here is in use in another tenant.
    fn with_other_tenant_explanation(&self, mut stop: Blockage) -> Blockage {
        if self.to.is_none() && self.far.is_none() {
            let ours = self.wiring.tenant_on_route_to(self.from, self.address);
            stop.why
                .extend(self.describe_address_owner(|tenant| Some(tenant) != ours));
        }
        stop
    }

    /// Suggests a repair first if an end has drifted from its record.
    fn suggest_repair_if_drifted(&self, stop: Blockage) -> Blockage {
        let ends = [Some(self.from), self.to].into_iter().flatten();
        let differs = |end: &&TraceEndpointNetns| {
            let target = end.name.parse().ok().filter(|_| !end.is_host);
            let checked = target.and_then(|target| {
                check::list_attachments_with_drift(self.ctx, &target, None).ok()
            });
            let mut drift = checked.iter().flatten().flat_map(|one| &one.drift);
            // The rule of a bridge explains nothing but a firewall's drops.
            drift.any(|one| stop.is_certain || !matches!(one, Drift::NoRule(_)))
        };
        match ends.filter(|_| !stop.is_apart).find(differs) {
            Some(end) => Blockage {
                hint: format!("netpipe check {} --repair", end.name),
                ..stop
            },
            None => stop,
        }
    }

    /// Follows the configured path, and returns the first thing that would stop every packet.
    fn walk_configured_path(&mut self, egress: &EgressRoute) -> Result<Option<Blockage>> {
        let from = self.from;
        self.add_first_hop(egress);
        if let Some(stop) = from
            .check_link_usable(&egress.link)
            .or_else(|| self.check_source_port_security(egress))
        {
            return Ok(Some(stop));
        }
        if let Some(own) = self.source_attachment_via_router(egress) {
            return self.walk_through_router(egress, own);
        }
        let stop = match egress.gateway {
            _ if from.is_host => self.walk_from_host(egress)?,
            None => self.walk_across_bridge(egress, self.address)?,
            Some(gateway) => self.walk_via_gateway(egress, gateway)?,
        };
        if stop.is_none() {
            self.add_destination_hop();
        }
        let stop = stop.or_else(|| self.check_return_route(egress));
        let stop = stop.or_else(|| self.check_reply_port_security(egress));
        Ok(stop.or_else(|| self.check_destination_firewall(egress, FlowProtocol::Ping)))
    }

    fn has_destination_hop(&self) -> bool {
        let last = self.hops.last().filter(|_| self.hops.len() > 1);
        last.is_some_and(|hop| hop.detail == self.address.to_string())
    }

    fn add_destination_hop(&mut self) {
        if let Some(to) = self.to {
            let link = to
                .link_by_address(self.address)
                .map(|link| link.name.clone());
            self.add_hop(
                &to.name,
                &link.unwrap_or_default(),
                self.address.to_string(),
            );
        } else if let Some(far) = self.far {
            self.add_hop(&far.owner.host, "", self.address.to_string());
        }
    }

    /// Checks that the destination has a route back to the source.
    fn check_return_route(&self, egress: &EgressRoute) -> Option<Blockage> {
        let to = self.to?;
        let source = egress.source?;
        let stop = to
            .look_up_route(source, Some(self.from), self.wiring)
            .err()?;
        let why = format!("answers do not come back: {}", stop.why);
        Some(Blockage { why, ..stop })
    }
}
