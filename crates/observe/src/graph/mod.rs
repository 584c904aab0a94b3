//! Builds the graph that `netpipe graph` draws: hosts, bridges, VLANs, NICs, tunnels, routers and
//! containers.
//!
//! The graph comes from the records of all hosts, and on this host the kernel tells each link's
//! state. Many records mention the same node, so the `ensure_` methods add a node only if it is
//! new, and most of them return its ID.

mod fabric;
pub mod model;
mod routers;
mod services;
mod tunnels;

use std::collections::{BTreeMap, HashMap, HashSet};

use crate::host_list;
use crate::list::{self, KernelLinkState};
use crate::managed_network::ObservedManagedNetworks;
use crate::service::AllServicesStatus;
use model::{EdgeKind, GraphEdge, GraphElementState, GraphNode, NetworkGraph, NodeKind};
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_host::bridge;
use netpipe_plan::router::names;
use netpipe_registry::port::NicPortRecord;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{LinkKind, PortVlanMode};

/// A graph under construction. Nodes are unique by kind and ID.
struct GraphBuilder<'a> {
    local_host: &'a str,
    nodes: BTreeMap<(NodeKind, String), GraphNode>,
    edges: Vec<GraphEdge>,
    /// The state of each link in this host's namespace, by name.
    link_states: HashMap<String, GraphElementState>,
    bridges: HashSet<String>,
    managed_networks: &'a ObservedManagedNetworks,
    services: &'a AllServicesStatus,
}

pub fn build_network_graph(ctx: &Context) -> Result<NetworkGraph> {
    let all_records = ctx.registry()?.read_all_hosts_records()?;
    for unreadable_record in &all_records.unreadable {
        ctx.warn(unreadable_record.clone());
    }

    let managed_networks = ObservedManagedNetworks::read(ctx)?;
    let services = AllServicesStatus::read(ctx)?;
    let mut builder = GraphBuilder::new(ctx, &managed_networks, &services)?;
    let bridges = bridge::list(ctx)?;
    // netpipe's own bridges are drawn even if nothing is attached to them. Other bridges appear
    // when a record refers to them.
    for bridge in bridges.iter().filter(|bridge| bridge.is_owned_by_netpipe()) {
        builder.ensure_bridge_node(&ctx.host, &bridge.link.name, LinkKind::Bridge);
    }

    builder.add_local_attachments(ctx)?;
    builder.add_remote_attachments(&all_records.attachments.records);
    for unreadable_record in all_records.attachments.unreadable {
        // `add_local_attachments` has already warned about this host's unreadable records.
        let is_local = unreadable_record.owner.as_ref().is_some_and(|owner| owner.host == ctx.host);
        if !is_local {
            ctx.warn(unreadable_record.to_string());
        }
    }

    routers::add_routers_and_uplinks(ctx, &mut builder);
    for service in &services.all {
        builder.add_service_nodes(service);
    }
    for port in &all_records.ports {
        builder.add_bridge_port_edge(port);
    }
    let tunnel_ends = tunnels::list_ends_of_all_hosts(ctx, all_records.tunnels)?;
    tunnels::add_tunnel_nodes_and_edges(&mut builder, &tunnel_ends);
    fabric::probe_hosts_and_add_to_graph(ctx, &mut builder)?;

    // The addresses come last, because only now is it known which bridges are in the graph.
    for bridge in &bridges {
        builder.set_local_bridge_addresses(bridge);
    }

    // With a store that several hosts share, some of them may have stopped updating their records.
    if ctx.records.is_shared() {
        mark_hosts_without_agent(ctx, &mut builder)?;
    }
    Ok(builder.into_graph())
}

fn host_node_id(host: &str) -> String {
    format!("host:{host}")
}

/// Returns the ID of a node that lies on a host: `KIND:HOST/NAME`.
fn node_id(kind: NodeKind, host: &str, name: &str) -> String {
    format!("{}:{host}/{name}", kind.as_str())
}

fn name_in_node_id(id: &str) -> &str {
    id.rsplit('/').next().unwrap_or_default()
}

/// Labels each host without a running agent, because its records may be out of date.
fn mark_hosts_without_agent(ctx: &Context, builder: &mut GraphBuilder<'_>) -> Result<()> {
    for (name, agent) in host_list::list_with_agents(ctx)? {
        if agent.is_none()
            && let Some(node) = builder.node_mut(NodeKind::Host, &host_node_id(&name))
        {
            node.about = Some("no agent".into());
        }
    }
    Ok(())
}

fn kernel_to_graph_state(kernel: KernelLinkState) -> GraphElementState {
    match kernel {
        KernelLinkState::Up => GraphElementState::Up,
        KernelLinkState::Down | KernelLinkState::Unplugged => GraphElementState::Down,
        KernelLinkState::Missing => GraphElementState::Missing,
        KernelLinkState::Unknown => GraphElementState::Recorded,
    }
}

impl<'a> GraphBuilder<'a> {
    fn new(
        ctx: &'a Context,
        managed_networks: &'a ObservedManagedNetworks,
        services: &'a AllServicesStatus,
    ) -> Result<Self> {
        let mut bridges = HashSet::new();
        let mut link_states = HashMap::new();
        for link in links::list(&mut ctx.open_host_netlink()?)? {
            if link.is_bridge() {
                bridges.insert(link.name.clone());
            }

            // A link to a tenant's router also counts as down if it has no carrier, because netpipe
            // manages both of its ends. For any other link, only the administrative state counts.
            let is_router_link =
                link.alias.as_deref().and_then(names::parse_router_owner_mark).is_some();
            let is_up = link.up && (link.running || !is_router_link);
            let state = if is_up { GraphElementState::Up } else { GraphElementState::Down };
            link_states.insert(link.name, state);
        }

        Ok(Self {
            local_host: &ctx.host,
            nodes: BTreeMap::new(),
            edges: Vec::new(),
            link_states,
            bridges,
            managed_networks,
            services,
        })
    }

    fn add_local_attachments(&mut self, ctx: &Context) -> Result<()> {
        let any_target = None;
        for listed in list::local_attachments(ctx, any_target)? {
            // A veth pair between two containers is one edge, which is missing if either end is.
            let is_peer_missing = matches!(listed.peer, Some((_, KernelLinkState::Missing)));
            let kernel_state =
                if is_peer_missing { KernelLinkState::Missing } else { listed.kernel };
            self.add_attachment_edge(&listed.record, kernel_to_graph_state(kernel_state));
        }
        Ok(())
    }

    fn add_remote_attachments(&mut self, records: &[AttachmentRecord]) {
        for record in records {
            if record.owner.host != self.local_host {
                self.add_attachment_edge(record, GraphElementState::Recorded);
            }
        }
    }

    fn set_local_bridge_addresses(&mut self, bridge: &bridge::LinuxBridge) {
        let id = node_id(NodeKind::Bridge, self.local_host, &bridge.link.name);
        if let Some(node) = self.node_mut(NodeKind::Bridge, &id) {
            let addresses = bridge.addresses.iter().filter(|address| !address.link_scope);
            node.addresses = addresses.map(|address| address.ip.to_string()).collect();
        }
    }

    fn insert_node_if_absent(&mut self, node: GraphNode) -> &mut GraphNode {
        let key = (node.kind, node.id.clone());
        self.nodes.entry(key).or_insert(node)
    }

    /// Returns the node `KIND:HOST/NAME`, adding it and its host if they are missing. `state`
    /// applies only to a new node.
    fn ensure_node_on_host(
        &mut self,
        kind: NodeKind,
        host: &str,
        name: &str,
        state: GraphElementState,
    ) -> &mut GraphNode {
        self.ensure_host_node(host);
        let id = node_id(kind, host, name);
        self.insert_node_if_absent(GraphNode::new(kind, id, name, Some(host), state))
    }

    fn ensure_host_node(&mut self, host: &str) {
        let is_local = host == self.local_host;
        let state = if is_local { GraphElementState::Up } else { GraphElementState::Recorded };
        let id = host_node_id(host);
        self.insert_node_if_absent(GraphNode::new(NodeKind::Host, id, host, Some(host), state));
    }

    fn node_mut(&mut self, kind: NodeKind, id: &str) -> Option<&mut GraphNode> {
        self.nodes.get_mut(&(kind, id.to_owned()))
    }

    fn ensure_bridge_node(&mut self, host: &str, name: &str, kind: LinkKind) -> String {
        let state = if host != self.local_host {
            GraphElementState::Recorded
        } else if kind == LinkKind::Ovs {
            // An Open vSwitch bridge may have no kernel link (with the userspace datapath), so
            // assume that it is up.
            GraphElementState::Up
        } else {
            self.link_state(name)
        };
        let node = self.ensure_node_on_host(NodeKind::Bridge, host, name, state);
        if kind == LinkKind::Ovs {
            node.about = Some("Open vSwitch".into());
        }
        node.id.clone()
    }

    fn link_state(&self, name: &str) -> GraphElementState {
        self.link_states.get(name).copied().unwrap_or(GraphElementState::Missing)
    }

    fn ensure_nic_node(&mut self, host: &str, name: &str) -> String {
        let state = if host == self.local_host {
            self.link_state(name)
        } else {
            GraphElementState::Recorded
        };
        self.ensure_node_on_host(NodeKind::Nic, host, name, state).id.clone()
    }

    /// Adds the edge from a NIC to the bridge that it is a port of. The edge has the NIC's state.
    fn add_bridge_port_edge(&mut self, record: &NicPortRecord) {
        let host = record.host.as_str();
        let nic = self.ensure_nic_node(host, record.nic.as_str());
        let bridge = self.ensure_bridge_node(host, record.bridge.as_str(), LinkKind::Bridge);
        let state = self.nodes[&(NodeKind::Nic, nic.clone())].state;
        self.add_edge(EdgeKind::Port, &nic, &bridge, state);
    }

    fn add_edge(&mut self, kind: EdgeKind, from: &str, to: &str, state: GraphElementState) {
        self.edges.push(GraphEdge::new(kind, from, to, state));
    }

    fn ensure_node_of_nic_in_container(
        &mut self,
        host: &str,
        name: &str,
        state: GraphElementState,
    ) -> String {
        let node = self.ensure_node_on_host(NodeKind::Nic, host, name, state);
        node.about = Some("moved in".to_owned());
        node.id.clone()
    }

    /// Adds the node of an attachment's target, and returns its ID. A target on this host counts as
    /// up until `mark_missing_containers` has looked at its edges.
    fn ensure_container_node(&mut self, record: &AttachmentRecord) -> String {
        let host = &record.owner.host;
        let target = record.owner.target.to_string();
        let state = if *host == *self.local_host {
            GraphElementState::Up
        } else {
            GraphElementState::Recorded
        };
        let node = self.ensure_node_on_host(NodeKind::Container, host, &target, state);
        node.id.clone()
    }

    /// Adds the node of a VLAN on the bridge or NIC with `parent_id`, and returns the VLAN node's
    /// ID. The VLAN has the state of its parent.
    fn ensure_vlan_node(
        &mut self,
        parent_id: &str,
        host: &str,
        vlan: &str,
        network: Option<&str>,
    ) -> String {
        let parent_node = self.nodes.values().find(|node| node.id == parent_id);
        let state = parent_node.map_or_default(|node| node.state);

        // The ID includes the parent's name to be unique, but the displayed name is only the VLAN.
        let name_for_id = format!("{}/{vlan}", name_in_node_id(parent_id));
        let node = self.ensure_node_on_host(NodeKind::Vlan, host, &name_for_id, state);
        node.name = vlan.to_owned();
        node.parent = Some(parent_id.to_owned());
        node.state = state;
        if node.network.is_none() {
            node.network = network.map(str::to_owned);
        }
        node.id.clone()
    }

    /// Returns the ID of the node that an attachment leads to, such as its bridge or NIC. Returns
    /// `None` if there is no such node.
    fn ensure_node_of_attach_point(
        &mut self,
        record: &AttachmentRecord,
        state: GraphElementState,
    ) -> Option<String> {
        let host = record.owner.host.as_str();
        let link = record.link.as_str();

        match record.kind {
            // A dummy link is connected to nothing, and `add_attachment_edge` handles the other end
            // of a veth pair.
            LinkKind::Dummy | LinkKind::Veth => None,
            LinkKind::Bridge | LinkKind::Ovs => {
                Some(self.ensure_bridge_node(host, link, record.kind))
            }
            LinkKind::Routed => {
                let managed_networks = self.managed_networks;
                let network = managed_networks.find_by_name(record.network.as_ref()?)?;
                self.ensure_network_node(host, network, GraphElementState::Recorded)
            }
            // The NIC itself is in the container, so the host's list of links cannot give its
            // state.
            LinkKind::Phys => Some(self.ensure_node_of_nic_in_container(host, link, state)),
            // The remaining kinds, such as macvlan, are stacked on a NIC.
            _ => Some(self.ensure_nic_node(host, link)),
        }
    }

    fn add_attachment_edge(&mut self, record: &AttachmentRecord, state: GraphElementState) {
        let network = record.network.as_ref().map(|name| name.as_str());
        let container_id = self.ensure_container_node(record);
        let to = self.ensure_vlan_or_parent_node(record, state);

        let to_strings = |addresses: &[ipnetwork::IpNetwork]| {
            addresses.iter().map(ToString::to_string).collect()
        };
        let leased = record.leasing.addresses();
        let addresses: Vec<_> = record.addresses.iter().chain(leased).copied().collect();
        let mut edge = GraphEdge {
            // Unlike other edges, that of an attachment may lead nowhere. This field overrides the
            // empty ID that is passed to `GraphEdge::new` below.
            to,
            link: Some(record.kind.as_str()),
            ifname: Some(record.owner.ifname.to_string()),
            addresses: to_strings(&addresses),
            vlan: record.vlan.as_ref().map(ToString::to_string),
            network: network.map(str::to_owned),
            shape: record.shape.as_ref().map(ToString::to_string),
            publish: record.publish.iter().map(ToString::to_string).collect(),
            services: record.services().map(|service| service.name.to_string()).collect(),
            backend: self.services.backend_state(&record.owner).map(|state| state.as_str()),
            ..GraphEdge::new(EdgeKind::Attachment, &container_id, "", state)
        };

        // `attachment_seen_from_veth_peer` returns the record as seen from the other end of a veth pair, or `None` for
        // any other kind of link.
        if let Some(peer) = record.attachment_seen_from_veth_peer() {
            edge.kind = EdgeKind::VethPair;
            edge.to = Some(self.ensure_container_node(&peer));
            edge.peer_ifname = Some(peer.owner.ifname.to_string());
            edge.peer_addresses = to_strings(&peer.addresses);
        }
        self.edges.push(edge);
    }

    /// Returns the node ID of an attachment's access VLAN or, without one, of the bridge, NIC or
    /// network that it leads to.
    fn ensure_vlan_or_parent_node(
        &mut self,
        record: &AttachmentRecord,
        state: GraphElementState,
    ) -> Option<String> {
        let parent_id = self.ensure_node_of_attach_point(record, state)?;
        // A trunk port carries several VLANs, and so is drawn to the bridge itself.
        let Some(PortVlanMode::Access(vlan)) = &record.vlan else {
            return Some(parent_id);
        };
        let network = record.network.as_ref().map(|name| name.as_str());
        Some(self.ensure_vlan_node(&parent_id, &record.owner.host, &vlan.to_string(), network))
    }

    /// Gives each node without a network, such as a bridge without VLANs, the network of its
    /// attachments if they are all in the same network.
    fn set_node_networks_from_attachments(&mut self) {
        let mut networks_by_parent: HashMap<&str, HashSet<&str>> = HashMap::new();
        for edge in &self.edges {
            if edge.kind == EdgeKind::Attachment
                && let Some(to) = &edge.to
                && let Some(network) = &edge.network
            {
                networks_by_parent.entry(to).or_default().insert(network);
            }
        }

        for node in self.nodes.values_mut() {
            if node.network.is_none()
                && let Some(networks) = networks_by_parent.get(node.id.as_str())
                && networks.len() == 1
            {
                node.network = networks.iter().next().map(|network| (*network).to_owned());
            }
        }
    }

    /// Derives the nodes' networks and the containers' states from the edges, and returns the graph
    /// in a stable order.
    fn into_graph(mut self) -> NetworkGraph {
        self.set_node_networks_from_attachments();
        self.mark_missing_containers();
        tunnels::set_tunnel_node_networks(&mut self.nodes, &self.edges);
        self.edges.sort_by(|a, b| {
            (a.kind, &a.from, &a.ifname, &a.to).cmp(&(b.kind, &b.from, &b.ifname, &b.to))
        });
        NetworkGraph { nodes: self.nodes.into_values().collect(), edges: self.edges }
    }

    fn mark_missing_containers(&mut self) {
        for node in self.nodes.values_mut().filter(|node| node.kind == NodeKind::Container) {
            // A container's edges start at it, except for a veth pair, which may end at it.
            let mut edges = self.edges.iter().filter(|edge| {
                let is_peer_end =
                    edge.kind == EdgeKind::VethPair && edge.to.as_ref() == Some(&node.id);
                edge.from == node.id || is_peer_end
            });
            if edges.all(|edge| edge.state == GraphElementState::Missing) {
                node.state = GraphElementState::Missing;
            }
        }
    }
}
