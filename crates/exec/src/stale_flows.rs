//! Deletes the tracked connections that a change of a table or a route has made stale.
//!
//! The kernel translates a flow by its first packet, and UDP has no end, so a client would keep a backend or an exit
//! that has gone. Only the step that makes the change knows which flows those are. [`ConntrackCleanup`] carries that
//! knowledge, so that another process can finish the work if this one is killed.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use netpipe_base::{Result, ResultExt as _};
use netpipe_lookup::router::RouterNetnsHandle;
use netpipe_plan::router::stale::{StaleFlowsAndSetElements, StaleServiceFlows};
use netpipe_plan::router::{NetnsConfigObject, PortForward};
use netpipe_plan::{HostOrRouterNetns, RouterStep, Step, TenantExitRoutingStep};
use netpipe_sys::addr;
use netpipe_sys::conntrack::{self, ConntrackFlow};
use netpipe_sys::firewall::{IpFamily, L4Protocol, SetElement};
use netpipe_sys::netlink::NetlinkSocket;

/// The flows to delete after a step. Deleting them again, or without the step, only has the kernel translate them anew.
#[derive(Debug, Serialize, Deserialize)]
pub struct ConntrackCleanup {
    /// The namespace of the router; none for the host's.
    router: Option<String>,
    flows: StaleFlowFilter,
}

impl ConntrackCleanup {
    /// None if the step makes no flow stale.
    pub fn for_step(step: &Step) -> Option<Self> {
        let Step::Router(within, step) = step else {
            return None;
        };
        let router = match within {
            HostOrRouterNetns::Router(name) => Some(name.clone()),
            HostOrRouterNetns::Host => None,
        };
        let flows = StaleFlowFilter::for_step(within, step)?;
        Some(Self { router, flows })
    }

    pub fn delete_flows(&self, host: &mut NetlinkSocket) -> Result<()> {
        let Some(name) = &self.router else {
            return self.flows.delete_matching_flows(host);
        };
        match RouterNetnsHandle::open(name)? {
            Some(RouterNetnsHandle { netns, mut netlink }) => {
                netns.run_inside(|| self.flows.delete_matching_flows(&mut netlink))?
            }
            // Its flows have ended with it.
            None => Ok(()),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum StaleFlowFilter {
    Ports(PublishedPortChange),
    Services(StaleServiceFlows),
    /// The outbound UDP flows to a subnet that the tenant has just got.
    Rerouted(IpNetwork),
    /// As [`TenantExitRoutingStep::Forget`].
    Outbound(Vec<(IpAddr, Option<IpAddr>)>),
}

impl StaleFlowFilter {
    pub(super) fn for_step(netns: &HostOrRouterNetns, step: &RouterStep) -> Option<Self> {
        match step {
            RouterStep::WriteTable {
                table,
                before,
                translated,
            } => PublishedPortChange::from_element_changes(
                before.difference(&table.elements),
                &table.elements,
                translated,
            )
            .map(Self::Ports),
            RouterStep::DelTable(_, before) => {
                PublishedPortChange::from_element_changes(before, [], &[]).map(Self::Ports)
            }
            RouterStep::EditTable { edit, .. } => {
                PublishedPortChange::from_element_changes(&edit.gone, &edit.new, &[])
                    .map(Self::Ports)
            }
            RouterStep::PatchTable(_, StaleFlowsAndSetElements::Flows(stale))
                if *stale != StaleServiceFlows::default() =>
            {
                Some(Self::Services(stale.clone()))
            }
            RouterStep::Add(NetnsConfigObject::Route(route))
                if *netns != HostOrRouterNetns::Host =>
            {
                // The search takes milliseconds, which a container's own route must not cost.
                let is_subnet = route.to.prefix() > 0 && route.to != route.to.ip().into();
                is_subnet.then_some(Self::Rerouted(route.to))
            }
            RouterStep::Exit(TenantExitRoutingStep::Forget(all)) => {
                Some(Self::Outbound(all.clone().into_iter().collect()))
            }
            _ => None,
        }
    }

    /// Deletes the flows in the namespace of this thread, which `netlink` belongs to.
    pub(super) fn delete_matching_flows(&self, netlink: &mut NetlinkSocket) -> Result<()> {
        let cannot = || "cannot delete stale entries of connection tracking".to_owned();
        match self {
            Self::Ports(change) => {
                let held = addr::list(netlink).or_fail_with(cannot)?;
                let own = BTreeSet::from_iter(held.iter().map(|held| held.ip.ip()));
                conntrack::delete_matching_tcp_udp_flows(|flow| change.is_flow_stale(flow, &own))
                    .or_fail_with(cannot)?;
            }
            Self::Services(stale) => {
                let is_stale = |flow: &ConntrackFlow| {
                    stale.contains_flow(flow.transport, flow.destination, flow.answerer)
                };
                for family in stale.affected_ip_families() {
                    conntrack::delete_matching_udp_flows(family, is_stale).or_fail_with(cannot)?;
                    // An unanswered TCP connection stays for two minutes, and would lead each new connection from
                    // its client's port to the dead backend.
                    conntrack::delete_unreplied_tcp_flows(family, is_stale).or_fail_with(cannot)?;
                }
            }
            // A new router has no flows.
            Self::Rerouted(_) if conntrack::read_table_usage().is_none_or(|it| it.entries == 0) => {
            }
            Self::Rerouted(subnet) => {
                let is_stale = |flow: &ConntrackFlow| {
                    flow.is_source_translated && subnet.contains(flow.destination.ip())
                };
                conntrack::delete_matching_udp_flows(IpFamily::from_ip(subnet.ip()), is_stale)
                    .or_fail_with(cannot)?;
            }
            Self::Outbound(all) => {
                conntrack::delete_flows_with_stale_snat(&all.iter().copied().collect())
                    .or_fail_with(cannot)?;
            }
        }
        Ok(())
    }
}

/// A change of a table's published ports, or of the subnets that it masquerades.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PublishedPortChange {
    /// Each removed port with its destination.
    gone: BTreeSet<(L4Protocol, u16, SocketAddr)>,
    new_udp: Vec<PortForward>,
    translated: Vec<IpNetwork>,
}

impl PublishedPortChange {
    fn from_element_changes<'e>(
        gone: impl IntoIterator<Item = &'e SetElement>,
        new: impl IntoIterator<Item = &'e SetElement>,
        translated: &[IpNetwork],
    ) -> Option<Self> {
        let mut new = Vec::from_iter(new.into_iter().filter_map(PortForward::from_element));
        // A port whose tenant has only got a private address keeps its connections to the link-local one.
        let kept = BTreeSet::from_iter(new.iter().filter_map(|port| port.with_link_local_target()));
        let gone = gone.into_iter().filter_map(PortForward::from_element);
        let gone = gone.filter(|port| !kept.contains(port));
        let gone = gone.flat_map(|port| port.with_link_local_target().into_iter().chain([port]));
        let gone = BTreeSet::from_iter(gone.map(|port| (port.transport, port.port, port.to)));
        new.retain(|port| port.transport == L4Protocol::Udp);

        let is_empty = gone.is_empty() && new.is_empty() && translated.is_empty();
        (!is_empty).then(|| Self {
            gone,
            new_udp: new,
            translated: translated.to_vec(),
        })
    }

    /// Whether a flow goes through a port that is gone, or is one of UDP that a new port or `translated` should have
    /// had. `own` has the addresses of the namespace.
    fn is_flow_stale(&self, flow: &ConntrackFlow, own: &BTreeSet<IpAddr>) -> bool {
        let to = flow.destination;
        if self
            .gone
            .contains(&(flow.transport, to.port(), flow.answerer))
        {
            return true;
        }

        let is_to_own = to.ip().is_loopback() || own.contains(&to.ip());
        let should_lead = |forward: &PortForward| {
            forward.port == to.port()
                && forward.to.is_ipv6() == to.is_ipv6()
                && forward
                    .address
                    .map_or(is_to_own, |address| address == to.ip())
                && flow.answerer != forward.to
                && forward
                    .with_link_local_target()
                    .is_none_or(|it| it.to != flow.answerer)
        };
        let is_inside = |ip: IpAddr| self.translated.iter().any(|subnet| subnet.contains(ip));
        let is_outbound =
            is_inside(flow.source.ip()) && !is_inside(flow.answerer.ip()) && !is_to_own;
        flow.transport == L4Protocol::Udp
            && (self.new_udp.iter().any(should_lead) || is_outbound && !flow.is_source_translated)
    }
}
