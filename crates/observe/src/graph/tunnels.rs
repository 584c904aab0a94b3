//! Adds tunnels to the graph, and pairs their ends.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::GraphBuilder;
use super::model::{EdgeKind, GraphEdge, GraphElementState, GraphNode, NodeKind};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::tunnel;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{LinkKind, PortVlanMode, TunnelEncapParams};

pub(super) struct GraphTunnelEnd {
    host: String,
    name: String,
    encap: TunnelEncapParams,
    peers: Vec<IpAddr>,
    bridge: Option<(String, LinkKind)>,
    vlan: Option<String>,
    addresses: Vec<String>,
    state: GraphElementState,
}

impl GraphTunnelEnd {
    fn from_record(record: TunnelRecord, state: GraphElementState) -> Self {
        let kind = if record.ovs {
            LinkKind::Ovs
        } else {
            LinkKind::Bridge
        };
        let trunk = record
            .port_vlans()
            .and_then(|all| Some(PortVlanMode::Trunk(all.as_trunk()?)));
        Self {
            host: record.host,
            name: record.name.to_string(),
            encap: record.encap,
            peers: record.peers,
            bridge: record.bridge.map(|name| (name.to_string(), kind)),
            vlan: record
                .vlan
                .map(PortVlanMode::Access)
                .or(trunk)
                .map(|it| it.to_string()),
            addresses: record.addresses.iter().map(ToString::to_string).collect(),
            state,
        }
    }

    fn node_id(&self) -> String {
        format!("{}:{}/{}", NodeKind::Tunnel.as_str(), self.host, self.name)
    }

    fn remote_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.encap
            .remote
            .into_iter()
            .chain(self.peers.iter().copied())
    }

    /// Whether `other` is on another host and has the same kind and key or VNI.
    fn can_pair_with(&self, other: &Self) -> bool {
        self.host != other.host
            && self.encap.to_kernel_form().kind == other.encap.to_kernel_form().kind
            && self.encap.id == other.encap.id
    }

    fn description(&self) -> String {
        let TunnelEncapParams {
            kind,
            local,
            remote,
            id,
            ..
        } = &self.encap;
        let word = if kind.is_gre() { "key" } else { "VNI" };
        let mut words = vec![kind.as_str().to_owned()];
        words.extend(id.map(|id| format!("{word} {id}")));
        words.extend(local.map(|ip| format!("from {ip}")));
        words.extend(remote.map(|ip| format!("to {ip}")));
        words.extend(self.peers.iter().map(|ip| format!("to {ip}")));
        words.extend(self.addresses.iter().cloned());
        words.join(" ")
    }
}

/// All tunnel ends: this host's with their kernel state, other hosts' as recorded.
pub(super) fn list_ends_of_all_hosts(
    ctx: &Context,
    recorded: Vec<TunnelRecord>,
) -> Result<Vec<GraphTunnelEnd>> {
    let mut ends = Vec::new();
    let own = tunnel::list_recorded_and_unrecorded_ovs(ctx)?;
    for listed in tunnel::list_recorded_and_foreign(ctx)? {
        let of_port = listed.port.as_ref().map(|port| port.error.is_none());
        let state = match listed.found.as_ref().map(|found| found.link.up).or(of_port) {
            Some(true) => GraphElementState::Up,
            Some(false) => GraphElementState::Down,
            None => GraphElementState::Missing,
        };
        let record = own.iter().find(|one| one.name.as_str() == listed.name());
        ends.extend(record.map(|record| GraphTunnelEnd::from_record(record.clone(), state)));
    }
    let others = recorded
        .into_iter()
        .filter(|record| record.host != ctx.host);
    ends.extend(
        others.map(|record| GraphTunnelEnd::from_record(record, GraphElementState::Recorded)),
    );
    Ok(ends)
}

/// Adds a tunnel end, and the edge to its bridge or VLAN.
fn add_end_to_graph(draft: &mut GraphBuilder<'_>, end: &GraphTunnelEnd) {
    let node = draft.ensure_node_on_host(NodeKind::Tunnel, &end.host, &end.name, end.state);
    node.about = Some(end.description());
    if let Some((name, kind)) = &end.bridge {
        let bridge = draft.ensure_bridge_node(&end.host, name, *kind);
        let to = match &end.vlan {
            Some(vlan) => draft.ensure_vlan_node(&bridge, &end.host, vlan, None),
            None => bridge,
        };
        let mut edge = GraphEdge::new(EdgeKind::Port, &end.node_id(), &to, end.state);
        edge.vlan.clone_from(&end.vlan);
        draft.edges.push(edge);
    }
}

/// Adds the tunnels with the edges to their bridges and remote ends.
pub(super) fn add_tunnel_nodes_and_edges(draft: &mut GraphBuilder<'_>, ends: &[GraphTunnelEnd]) {
    ends.iter().for_each(|end| add_end_to_graph(draft, end));
    for (at, end) in ends.iter().enumerate() {
        for remote in end.remote_addresses() {
            let is_reached = |other: &&GraphTunnelEnd| tunnel_reaches_end(end, remote, other, ends);
            let reached: Vec<&GraphTunnelEnd> = ends.iter().filter(is_reached).collect();
            // Draw each pair only once.
            let first = |other: &&GraphTunnelEnd| {
                let back = other
                    .remote_addresses()
                    .any(|ip| tunnel_reaches_end(other, ip, end, ends));
                !back
                    || ends[..at]
                        .iter()
                        .all(|before| before.node_id() != other.node_id())
            };
            for other in reached.iter().copied().filter(first) {
                let state = worse_state(end.state, other.state);
                draft.add_edge(EdgeKind::Tunnel, &end.node_id(), &other.node_id(), state);
            }
            if reached.is_empty() {
                let kind = NodeKind::Peer;
                let name = remote.to_string();
                let id = format!("{}:{name}", kind.as_str());
                draft.insert_node_if_absent(GraphNode {
                    about: remote.is_multicast().then(|| "multicast group".to_owned()),
                    ..GraphNode::new(kind, id.clone(), &name, None, GraphElementState::Recorded)
                });
                draft.add_edge(EdgeKind::Tunnel, &end.node_id(), &id, end.state);
            }
        }
    }
}

/// Whether packets that `end` sends to `remote` arrive at `other`: some tunnel of that host has
/// `remote` as its local address, or both ends are in the same multicast group.
fn tunnel_reaches_end(
    end: &GraphTunnelEnd,
    remote: IpAddr,
    other: &GraphTunnelEnd,
    all: &[GraphTunnelEnd],
) -> bool {
    if !end.can_pair_with(other) {
        return false;
    }
    if remote.is_multicast() {
        return other.encap.remote == Some(remote);
    }
    match other.encap.local {
        Some(local) => local == remote,
        None => all
            .iter()
            .any(|one| one.host == other.host && one.encap.local == Some(remote)),
    }
}

fn worse_state(one: GraphElementState, other: GraphElementState) -> GraphElementState {
    let rank = |state: &GraphElementState| match state {
        GraphElementState::Missing => 3,
        GraphElementState::Down => 2,
        GraphElementState::Recorded => 1,
        GraphElementState::Up => 0,
    };
    std::cmp::max_by_key(one, other, rank)
}

/// Gives each tunnel the network of the bridge or VLAN that it is a port of.
pub(super) fn set_tunnel_node_networks(
    nodes: &mut BTreeMap<(NodeKind, String), GraphNode>,
    edges: &[GraphEdge],
) {
    for edge in edges.iter().filter(|edge| edge.kind == EdgeKind::Port) {
        let to = edge.to.as_deref();
        let found = nodes.values().find(|node| Some(node.id.as_str()) == to);
        let network = found.and_then(|node| node.network.clone());
        if let Some(node) = nodes.get_mut(&(NodeKind::Tunnel, edge.from.clone())) {
            node.network = network;
        }
    }
}
