//! Adds tunnels to the graph of `netpipe graph`, and works out which of their ends belong together.
//!
//! Each host records only its own end of a tunnel. If no recorded tunnel matches an end, its edge
//! leads to a peer node that just shows the address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::GraphBuilder;
use super::model::{EdgeKind, GraphEdge, GraphElementState, GraphNode, NodeKind};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::tunnel;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{LinkKind, PortVlanMode, TunnelEncapParams};

/// One host's end of a tunnel.
pub(super) struct GraphTunnelEnd {
    host: String,
    name: String,
    encap: TunnelEncapParams,
    /// The remote addresses in addition to `encap.remote`.
    peers: Vec<IpAddr>,
    /// The name and kind of the bridge that the tunnel is a port of.
    bridge: Option<(String, LinkKind)>,
    vlan: Option<String>,
    addresses: Vec<String>,
    state: GraphElementState,
}

impl GraphTunnelEnd {
    fn from_record(record: TunnelRecord, state: GraphElementState) -> Self {
        let kind = if record.ovs { LinkKind::Ovs } else { LinkKind::Bridge };
        let trunk =
            record.port_vlans().and_then(|vlans| Some(PortVlanMode::Trunk(vlans.as_trunk()?)));
        Self {
            host: record.host,
            name: record.name.to_string(),
            encap: record.encap,
            peers: record.peers,
            bridge: record.bridge.map(|name| (name.to_string(), kind)),
            vlan: record.vlan.map(PortVlanMode::Access).or(trunk).map(|mode| mode.to_string()),
            addresses: record.addresses.iter().map(ToString::to_string).collect(),
            state,
        }
    }

    fn node_id(&self) -> String {
        format!("{}:{}/{}", NodeKind::Tunnel.as_str(), self.host, self.name)
    }

    fn remote_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.encap.remote.into_iter().chain(self.peers.iter().copied())
    }

    fn is_same_tunnel_kind_and_id_elsewhere(&self, other: &Self) -> bool {
        self.host != other.host
            && self.encap.to_kernel_form().kind == other.encap.to_kernel_form().kind
            && self.encap.id == other.encap.id
    }

    fn description(&self) -> String {
        let TunnelEncapParams { kind, local, remote, id, .. } = &self.encap;
        let id_label = if kind.is_gre() { "key" } else { "VNI" };
        let mut parts = vec![kind.as_str().to_owned()];
        if let Some(id) = id {
            parts.push(format!("{id_label} {id}"));
        }
        if let Some(ip) = local {
            parts.push(format!("from {ip}"));
        }
        if let Some(ip) = remote {
            parts.push(format!("to {ip}"));
        }
        parts.extend(self.peers.iter().map(|ip| format!("to {ip}")));
        parts.extend(self.addresses.iter().cloned());
        parts.join(" ")
    }
}

/// Lists the tunnel ends of all hosts. This host's ends have their kernel state; other hosts' ends
/// are `Recorded`.
pub(super) fn list_ends_of_all_hosts(
    ctx: &Context,
    recorded: Vec<TunnelRecord>,
) -> Result<Vec<GraphTunnelEnd>> {
    let mut ends = Vec::new();
    let local_records = tunnel::list_recorded_and_unrecorded_ovs(ctx)?;
    for entry in tunnel::list_recorded_and_foreign(ctx)? {
        let kernel_link_is_up = entry.kernel_tunnel.as_ref().map(|tunnel| tunnel.link.up);
        let ovs_port_is_up = entry.ovs_port.as_ref().map(|port| port.error.is_none());
        let state = match kernel_link_is_up.or(ovs_port_is_up) {
            Some(true) => GraphElementState::Up,
            Some(false) => GraphElementState::Down,
            None => GraphElementState::Missing,
        };
        let record = local_records.iter().find(|record| record.name.as_str() == entry.name());
        // A tunnel that is not among netpipe's own, such as one that another tool has created, is
        // not drawn.
        if let Some(record) = record {
            ends.push(GraphTunnelEnd::from_record(record.clone(), state));
        }
    }

    let remote_records = recorded.into_iter().filter(|record| record.host != ctx.host);
    ends.extend(
        remote_records
            .map(|record| GraphTunnelEnd::from_record(record, GraphElementState::Recorded)),
    );
    Ok(ends)
}

fn add_end_to_graph(builder: &mut GraphBuilder<'_>, end: &GraphTunnelEnd) {
    let node = builder.ensure_node_on_host(NodeKind::Tunnel, &end.host, &end.name, end.state);
    node.about = Some(end.description());
    if let Some((name, kind)) = &end.bridge {
        let bridge = builder.ensure_bridge_node(&end.host, name, *kind);
        let to = match &end.vlan {
            Some(vlan) => builder.ensure_vlan_node(&bridge, &end.host, vlan, None),
            None => bridge,
        };
        let mut edge = GraphEdge::new(EdgeKind::Port, &end.node_id(), &to, end.state);
        edge.vlan.clone_from(&end.vlan);
        builder.edges.push(edge);
    }
}

pub(super) fn add_tunnel_nodes_and_edges(builder: &mut GraphBuilder<'_>, ends: &[GraphTunnelEnd]) {
    for end in ends {
        add_end_to_graph(builder, end);
    }

    for (index, end) in ends.iter().enumerate() {
        for remote in end.remote_addresses() {
            let reached: Vec<&GraphTunnelEnd> = ends
                .iter()
                .filter(|other| does_remote_ip_lead_to_tunnel_end(end, remote, other, ends))
                .collect();
            if reached.is_empty() {
                add_edge_to_unrecorded_remote_ip(builder, end, remote);
            }

            for other in reached {
                // If two tunnel ends point at each other, draw only one edge, from the end that is
                // listed first.
                let points_back = other
                    .remote_addresses()
                    .any(|ip| does_remote_ip_lead_to_tunnel_end(other, ip, end, ends));
                let comes_earlier =
                    ends[..index].iter().any(|earlier| earlier.node_id() == other.node_id());
                if points_back && comes_earlier {
                    continue;
                }

                let state = worse_state(end.state, other.state);
                builder.add_edge(EdgeKind::Tunnel, &end.node_id(), &other.node_id(), state);
            }
        }
    }
}

/// Connects a tunnel to a remote address at which no recorded tunnel ends.
fn add_edge_to_unrecorded_remote_ip(
    builder: &mut GraphBuilder<'_>,
    end: &GraphTunnelEnd,
    remote: IpAddr,
) {
    let kind = NodeKind::Peer;
    let name = remote.to_string();
    let id = format!("{}:{name}", kind.as_str());

    builder.insert_node_if_absent(GraphNode {
        about: remote.is_multicast().then(|| "multicast group".to_owned()),
        ..GraphNode::new(kind, id.clone(), &name, None, GraphElementState::Recorded)
    });
    builder.add_edge(EdgeKind::Tunnel, &end.node_id(), &id, end.state);
}

/// Returns whether packets that `end` sends to `remote` arrive at `other`. If `other` has no local
/// address, that of any tunnel on its host counts.
fn does_remote_ip_lead_to_tunnel_end(
    end: &GraphTunnelEnd,
    remote: IpAddr,
    other: &GraphTunnelEnd,
    ends: &[GraphTunnelEnd],
) -> bool {
    if !end.is_same_tunnel_kind_and_id_elsewhere(other) {
        return false;
    }
    if remote.is_multicast() {
        return other.encap.remote == Some(remote);
    }
    match other.encap.local {
        Some(local) => local == remote,
        None => ends
            .iter()
            .any(|candidate| candidate.host == other.host && candidate.encap.local == Some(remote)),
    }
}

fn worse_state(a: GraphElementState, b: GraphElementState) -> GraphElementState {
    let rank = |state: &GraphElementState| match state {
        GraphElementState::Missing => 3,
        GraphElementState::Down => 2,
        GraphElementState::Recorded => 1,
        GraphElementState::Up => 0,
    };
    std::cmp::max_by_key(a, b, rank)
}

pub(super) fn set_tunnel_node_networks(
    nodes: &mut BTreeMap<(NodeKind, String), GraphNode>,
    edges: &[GraphEdge],
) {
    // The fabric carries many networks, so each of its edges has its own.
    let is_tunnel_port = |edge: &&GraphEdge| edge.kind == EdgeKind::Port && edge.network.is_none();
    for edge in edges.iter().filter(is_tunnel_port) {
        let to = edge.to.as_deref();
        let parent = nodes.values().find(|node| Some(node.id.as_str()) == to);
        let network = parent.and_then(|node| node.network.clone());
        if let Some(node) = nodes.get_mut(&(NodeKind::Tunnel, edge.from.clone())) {
            node.network = network;
        }
    }
}
