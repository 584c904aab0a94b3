//! Deletes the tracked connections that a change of a table or a route has made stale.
//!
//! The kernel translates a flow by its first packet, and UDP has no end, so a client would keep a backend or an exit
//! that has gone. Only the step that makes the change knows which flows those are. [`Cleanup`] carries that knowledge,
//! so that another process can finish the work if this one is killed.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use netpipe_base::{Context as _, Result};
use netpipe_plan::router::stale::{Stale, StaleFlows};
use netpipe_plan::router::{Forward, Item};
use netpipe_plan::{ExitStep, RouterStep, Step, Within};
use netpipe_resolve::router::OpenRouter;
use netpipe_sys::addr;
use netpipe_sys::conntrack::{self, Flow};
use netpipe_sys::firewall::{Element, Family, Transport};
use netpipe_sys::netlink::NetlinkSocket;

/// The flows to delete after a step. Deleting them again, or without the step, only has the kernel translate them anew.
#[derive(Debug, Serialize, Deserialize)]
pub struct Cleanup {
    /// The namespace of the router; none for the host's.
    router: Option<String>,
    flows: FlowFilter,
}

impl Cleanup {
    /// None if the step makes no flow stale.
    pub fn after(step: &Step) -> Option<Self> {
        let Step::Router(within, step) = step else {
            return None;
        };
        let router = match within {
            Within::Router(name) => Some(name.clone()),
            Within::Host => None,
        };
        let flows = FlowFilter::after(within, step)?;
        Some(Self { router, flows })
    }

    pub fn run(&self, host: &mut NetlinkSocket) -> Result<()> {
        let Some(name) = &self.router else {
            return self.flows.delete(host);
        };
        match OpenRouter::open(name)? {
            Some(OpenRouter { netns, mut netlink }) => {
                netns.run(|| self.flows.delete(&mut netlink))?
            }
            // Its flows have ended with it.
            None => Ok(()),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum FlowFilter {
    Ports(PortChange),
    Services(StaleFlows),
    /// The outbound UDP flows to a subnet that the tenant has just got.
    Rerouted(IpNetwork),
    /// As [`ExitStep::Forget`].
    Outbound(Vec<(IpAddr, Option<IpAddr>)>),
}

impl FlowFilter {
    pub(super) fn after(within: &Within, step: &RouterStep) -> Option<Self> {
        match step {
            RouterStep::WriteTable {
                table,
                before,
                translated,
            } => PortChange::between(
                before.difference(&table.elements),
                &table.elements,
                translated,
            )
            .map(Self::Ports),
            RouterStep::DelTable(_, before) => {
                PortChange::between(before, [], &[]).map(Self::Ports)
            }
            RouterStep::EditTable { edit, .. } => {
                PortChange::between(&edit.gone, &edit.new, &[]).map(Self::Ports)
            }
            RouterStep::PatchTable(_, Stale::Flows(stale)) if *stale != StaleFlows::default() => {
                Some(Self::Services(stale.clone()))
            }
            RouterStep::Add(Item::Route(route)) if *within != Within::Host => {
                // The search takes milliseconds, which a container's own route must not cost.
                let is_subnet = route.to.prefix() > 0 && route.to != route.to.ip().into();
                is_subnet.then_some(Self::Rerouted(route.to))
            }
            RouterStep::Exit(ExitStep::Forget(all)) => {
                Some(Self::Outbound(all.clone().into_iter().collect()))
            }
            _ => None,
        }
    }

    /// Deletes the flows in the namespace of this thread, which `netlink` belongs to.
    pub(super) fn delete(&self, netlink: &mut NetlinkSocket) -> Result<()> {
        let cannot = || "cannot delete stale entries of connection tracking".to_owned();
        match self {
            Self::Ports(change) => {
                let held = addr::list(netlink).or_failed(cannot)?;
                let own = BTreeSet::from_iter(held.iter().map(|held| held.ip.ip()));
                conntrack::forget(|flow| change.makes_stale(flow, &own)).or_failed(cannot)?;
            }
            Self::Services(stale) => {
                let is_stale =
                    |flow: &Flow| stale.has(flow.transport, flow.destination, flow.answerer);
                for family in stale.families() {
                    conntrack::forget_udp(family, is_stale).or_failed(cannot)?;
                    // An unanswered TCP connection stays for two minutes, and would lead each new connection from
                    // its client's port to the dead backend.
                    conntrack::forget_unanswered(family, is_stale).or_failed(cannot)?;
                }
            }
            // A new router has no flows.
            Self::Rerouted(_) if conntrack::usage().is_none_or(|it| it.entries == 0) => {}
            Self::Rerouted(subnet) => {
                let is_stale = |flow: &Flow| {
                    flow.is_source_translated && subnet.contains(flow.destination.ip())
                };
                conntrack::forget_udp(Family::of(subnet.ip()), is_stale).or_failed(cannot)?;
            }
            Self::Outbound(all) => {
                conntrack::forget_outbound(&all.iter().copied().collect()).or_failed(cannot)?;
            }
        }
        Ok(())
    }
}

/// A change of a table's published ports, or of the subnets that it masquerades.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PortChange {
    /// Each removed port with its destination.
    gone: BTreeSet<(Transport, u16, SocketAddr)>,
    new_udp: Vec<Forward>,
    translated: Vec<IpNetwork>,
}

impl PortChange {
    fn between<'e>(
        gone: impl IntoIterator<Item = &'e Element>,
        new: impl IntoIterator<Item = &'e Element>,
        translated: &[IpNetwork],
    ) -> Option<Self> {
        let mut new = Vec::from_iter(new.into_iter().filter_map(Forward::from_element));
        // A port whose tenant has only got a private address keeps its connections to the link-local one.
        let kept = BTreeSet::from_iter(new.iter().filter_map(|port| port.link_local()));
        let gone = gone.into_iter().filter_map(Forward::from_element);
        let gone = gone.filter(|port| !kept.contains(port));
        let gone = gone.flat_map(|port| port.link_local().into_iter().chain([port]));
        let gone = BTreeSet::from_iter(gone.map(|port| (port.transport, port.port, port.to)));
        new.retain(|port| port.transport == Transport::Udp);

        let is_empty = gone.is_empty() && new.is_empty() && translated.is_empty();
        (!is_empty).then(|| Self {
            gone,
            new_udp: new,
            translated: translated.to_vec(),
        })
    }

    /// Whether a flow goes through a port that is gone, or is one of UDP that a new port or `translated` should have
    /// had. `own` has the addresses of the namespace.
    fn makes_stale(&self, flow: &Flow, own: &BTreeSet<IpAddr>) -> bool {
        let to = flow.destination;
        if self
            .gone
            .contains(&(flow.transport, to.port(), flow.answerer))
        {
            return true;
        }

        let is_to_own = to.ip().is_loopback() || own.contains(&to.ip());
        let should_lead = |forward: &Forward| {
            forward.port == to.port()
                && forward.to.is_ipv6() == to.is_ipv6()
                && forward
                    .address
                    .map_or(is_to_own, |address| address == to.ip())
                && flow.answerer != forward.to
                && forward.link_local().is_none_or(|it| it.to != flow.answerer)
        };
        let is_inside = |ip: IpAddr| self.translated.iter().any(|subnet| subnet.contains(ip));
        let is_outbound =
            is_inside(flow.source.ip()) && !is_inside(flow.answerer.ip()) && !is_to_own;
        flow.transport == Transport::Udp
            && (self.new_udp.iter().any(should_lead) || is_outbound && !flow.is_source_translated)
    }
}
