//! Makes existing connections notice that a published port, a service or a route has changed.
//!
//! The kernel decides a flow's NAT on its first packet, and a UDP flow never closes, so its packets
//! would keep going to the old address. Only the step that makes the change knows which conntrack
//! entries to delete, and `StaleFlowFilter` derives them from it. `ConntrackCleanup` stores that,
//! so that another process can finish the cleanup if this process is killed.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use netpipe_base::{Result, ResultExt as _};
use netpipe_lookup::router::RouterNetnsHandle;
use netpipe_plan::router::stale::{StaleRouterFirewallState, StaleServiceFlows};
use netpipe_plan::router::{NetnsConfigObject, PortForward};
use netpipe_plan::{RouterStep, RouterStepNetns, Step, TenantExitRoutingStep};
use netpipe_sys::addr;
use netpipe_sys::conntrack::{self, ConntrackFlow};
use netpipe_sys::firewall::{IpFamily, L4Protocol, SetElement};
use netpipe_sys::netlink::NetlinkSocket;

/// The conntrack flows to delete after a step. It is harmless to delete them twice, or without
/// running the step: the kernel just applies NAT to them again.
#[derive(Debug, Serialize, Deserialize)]
pub struct ConntrackCleanup {
    /// The name of the router's network namespace, or `None` for the host's namespace.
    router: Option<String>,
    flows: StaleFlowFilter,
}

impl ConntrackCleanup {
    /// Returns the cleanup that `step` needs, or `None` if the step makes no flow stale.
    pub fn for_step(step: &Step) -> Option<Self> {
        let Step::Router(location, step) = step else {
            return None;
        };
        let router = match location {
            RouterStepNetns::Router(name) => Some(name.clone()),
            RouterStepNetns::Host => None,
        };
        let flows = StaleFlowFilter::for_step(location, step)?;
        Some(Self { router, flows })
    }

    /// Deletes the flows in their namespace. `host` is a netlink socket in the host's namespace.
    pub fn delete_flows(&self, host: &mut NetlinkSocket) -> Result<()> {
        let Some(name) = &self.router else {
            return self.flows.delete_matching_flows(host);
        };
        match RouterNetnsHandle::open(name)? {
            Some(RouterNetnsHandle { netns, mut netlink }) => {
                netns.run_inside(|| self.flows.delete_matching_flows(&mut netlink))?
            }
            // The router no longer exists, and its flows were deleted with it.
            None => Ok(()),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum StaleFlowFilter {
    /// The flows of published ports or masqueraded subnets that have changed.
    Ports(PublishedPortChange),
    /// The UDP flows and unanswered TCP flows to services whose backends have changed.
    Services(StaleServiceFlows),
    /// The outbound UDP flows to a subnet that was just added to the tenant.
    Rerouted(IpNetwork),
    /// The outbound flows with a stale source translation, as for
    /// [`TenantExitRoutingStep::DeleteConnections`].
    Outbound(Vec<(IpAddr, Option<IpAddr>)>),
}

impl StaleFlowFilter {
    /// Returns the filter for a step that runs in `netns`, or `None` if the step makes no flow
    /// stale.
    pub(super) fn for_step(netns: &RouterStepNetns, step: &RouterStep) -> Option<Self> {
        match step {
            // Published ports are elements of nftables maps. `before` has the table's elements
            // before the step, and `translated` the newly masqueraded subnets.
            RouterStep::WriteTable { table, before, translated } => {
                PublishedPortChange::from_nft_set_element_changes(
                    before.difference(&table.elements),
                    &table.elements,
                    translated,
                )
                .map(Self::Ports)
            }
            RouterStep::DelTable(_, before) => {
                let nothing_added = [];
                let no_new_subnets = &[];
                PublishedPortChange::from_nft_set_element_changes(
                    before,
                    nothing_added,
                    no_new_subnets,
                )
                .map(Self::Ports)
            }
            RouterStep::EditTable { edit, .. } => {
                let no_new_subnets = &[];
                PublishedPortChange::from_nft_set_element_changes(
                    &edit.removed,
                    &edit.added,
                    no_new_subnets,
                )
                .map(Self::Ports)
            }
            // A patch of the services names its stale flows itself. The default value means that
            // there are none.
            RouterStep::PatchTable(_, StaleRouterFirewallState::Flows(stale))
                if *stale != StaleServiceFlows::default() =>
            {
                Some(Self::Services(stale.clone()))
            }
            // A route that a router gains may be that of a new subnet of the tenant.
            RouterStep::Add(NetnsConfigObject::Route(route)) if *netns != RouterStepNetns::Host => {
                // Skip routes to a single address and default routes: searching the flows takes
                // milliseconds, too much for each container's route.
                let is_default_route = route.to.prefix() == 0;
                let is_single_address = route.to == IpNetwork::from(route.to.ip());
                (!is_default_route && !is_single_address).then_some(Self::Rerouted(route.to))
            }
            RouterStep::Exit(TenantExitRoutingStep::DeleteConnections(sources)) => {
                Some(Self::Outbound(sources.clone().into_iter().collect()))
            }
            _ => None,
        }
    }

    /// Deletes the matching flows in this thread's network namespace, which `netlink` must belong
    /// to.
    pub(super) fn delete_matching_flows(&self, netlink: &mut NetlinkSocket) -> Result<()> {
        let error_message = || "cannot delete stale conntrack entries".to_owned();
        match self {
            Self::Ports(change) => {
                let addresses = addr::list(netlink).or_fail_with(error_message)?;
                let local_ips =
                    BTreeSet::from_iter(addresses.iter().map(|address| address.ip.ip()));
                conntrack::delete_matching_tcp_udp_flows(|flow| {
                    change.is_flow_stale(flow, &local_ips)
                })
                .or_fail_with(error_message)?;
            }
            Self::Services(stale) => {
                let is_stale = |flow: &ConntrackFlow| {
                    stale.includes_conntrack_flow(
                        flow.transport,
                        flow.destination,
                        flow.reply_source,
                    )
                };
                for family in stale.affected_ip_families() {
                    conntrack::delete_matching_udp_flows(family, is_stale)
                        .or_fail_with(error_message)?;
                    // An unanswered TCP connection stays in conntrack for two minutes, and would
                    // send each new connection from the same client port to the dead backend.
                    conntrack::delete_unreplied_tcp_flows(family, is_stale)
                        .or_fail_with(error_message)?;
                }
            }
            // Skip the search if the conntrack table is empty, as in a new router.
            Self::Rerouted(_)
                if conntrack::read_table_usage().is_none_or(|usage| usage.entries == 0) => {}
            Self::Rerouted(subnet) => {
                // Until now the subnet was outside the tenant, so flows to it left with a
                // translated source. They must now be routed directly.
                let is_stale = |flow: &ConntrackFlow| {
                    flow.is_source_translated && subnet.contains(flow.destination.ip())
                };
                conntrack::delete_matching_udp_flows(IpFamily::from_ip(subnet.ip()), is_stale)
                    .or_fail_with(error_message)?;
            }
            Self::Outbound(sources) => {
                conntrack::delete_flows_with_stale_snat(&sources.iter().copied().collect())
                    .or_fail_with(error_message)?;
            }
        }
        Ok(())
    }
}

/// A change of a table's published ports, or of the subnets that it masquerades.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PublishedPortChange {
    /// Each removed port: protocol, host port, and the destination that it was forwarded to.
    #[serde(rename = "gone")]
    removed_ports: BTreeSet<(L4Protocol, u16, SocketAddr)>,
    /// The newly published UDP ports.
    new_udp: Vec<PortForward>,
    /// The subnets that are newly masqueraded.
    translated: Vec<IpNetwork>,
}

impl PublishedPortChange {
    /// Builds the change from the set elements that a step removes and adds. Returns `None` if no
    /// flow can become stale.
    fn from_nft_set_element_changes<'e>(
        removed: impl IntoIterator<Item = &'e SetElement>,
        added: impl IntoIterator<Item = &'e SetElement>,
        translated: &[IpNetwork],
    ) -> Option<Self> {
        let added_ports = Vec::from_iter(added.into_iter().filter_map(PortForward::from_element));
        let removed_ports = list_removed_port_forwards(removed, &added_ports);
        let mut new_udp = added_ports;
        new_udp.retain(|port| port.transport == L4Protocol::Udp);

        if removed_ports.is_empty() && new_udp.is_empty() && translated.is_empty() {
            return None;
        }
        Some(Self { removed_ports, new_udp, translated: translated.to_vec() })
    }

    /// Returns whether a flow uses a removed port, or is a UDP flow that a new port or a newly
    /// masqueraded subnet should have translated. `local_ips` are the namespace's own addresses.
    fn is_flow_stale(&self, flow: &ConntrackFlow, local_ips: &BTreeSet<IpAddr>) -> bool {
        if self.flow_uses_unpublished_port(flow) {
            return true;
        }
        // For a new port or new masquerading, only UDP flows are deleted: a TCP client opens a new
        // connection, which is translated afresh.
        if flow.transport != L4Protocol::Udp {
            return false;
        }

        let destination_ip = flow.destination.ip();
        let is_to_local = destination_ip.is_loopback() || local_ips.contains(&destination_ip);
        if self
            .new_udp
            .iter()
            .any(|forward| is_udp_flow_missing_new_port_forward(flow, forward, is_to_local))
        {
            return true;
        }
        !is_to_local && self.is_flow_missing_new_masquerade(flow)
    }

    fn flow_uses_unpublished_port(&self, flow: &ConntrackFlow) -> bool {
        let host_port = flow.destination.port();
        let forwarded_to = flow.reply_source;
        self.removed_ports.contains(&(flow.transport, host_port, forwarded_to))
    }

    /// Returns whether the flow leaves a newly masqueraded subnet with its original source.
    fn is_flow_missing_new_masquerade(&self, flow: &ConntrackFlow) -> bool {
        let is_masqueraded = |ip: IpAddr| self.translated.iter().any(|subnet| subnet.contains(ip));
        let leaves_subnets =
            is_masqueraded(flow.source.ip()) && !is_masqueraded(flow.reply_source.ip());
        leaves_subnets && !flow.is_source_translated
    }
}

/// Returns the protocol, host port and destination of each forward that ends with the `removed`
/// elements.
///
/// A port may have been forwarded to the tenant's link-local address before the tenant got a private
/// one. That redirection keeps the port's connections, so they end only when the port is removed.
fn list_removed_port_forwards<'e>(
    removed: impl IntoIterator<Item = &'e SetElement>,
    added: &[PortForward],
) -> BTreeSet<(L4Protocol, u16, SocketAddr)> {
    // Compute the form that each added port would have with the link-local target. If a removed
    // port has that form, it was only redirected, and keeps its connections.
    let only_redirected =
        BTreeSet::from_iter(added.iter().filter_map(|port| port.with_link_local_target()));

    let mut ended = BTreeSet::new();
    for port in removed.into_iter().filter_map(PortForward::from_element) {
        if only_redirected.contains(&port) {
            continue;
        }
        // A port that really ends may still have connections from the time of its link-local
        // target.
        if let Some(link_local) = port.with_link_local_target() {
            ended.insert((link_local.transport, link_local.port, link_local.to));
        }
        ended.insert((port.transport, port.port, port.to));
    }
    ended
}

/// Returns whether a UDP flow goes to the new port `forward`, but was not forwarded to that port's
/// destination. `is_to_local` says that the flow goes to one of the namespace's own addresses.
fn is_udp_flow_missing_new_port_forward(
    flow: &ConntrackFlow,
    forward: &PortForward,
    is_to_local: bool,
) -> bool {
    let destination = flow.destination;
    let matches_port =
        forward.port == destination.port() && forward.to.is_ipv6() == destination.is_ipv6();
    // A port that is published without an address applies to all of the namespace's own addresses.
    let matches_address = match forward.address {
        Some(address) => address == destination.ip(),
        None => is_to_local,
    };

    // A flow that still goes to the link-local target counts as forwarded too.
    let link_local = forward.with_link_local_target();
    let is_forwarded = flow.reply_source == forward.to
        || link_local.is_some_and(|link_local| link_local.to == flow.reply_source);
    matches_port && matches_address && !is_forwarded
}
