//! Adds tunnels to the graph, and pairs their ends.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::Draft;
use super::model::{Edge, EdgeKind, Node, NodeKind, State};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::tunnel;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{Encap, LinkKind};

pub(super) struct End {
    host: String,
    name: String,
    encap: Encap,
    peers: Vec<IpAddr>,
    bridge: Option<(String, LinkKind)>,
    vlan: Option<String>,
    addresses: Vec<String>,
    state: State,
}

impl End {
    fn of(record: TunnelRecord, state: State) -> Self {
        Self {
            host: record.host,
            name: record.name.to_string(),
            encap: record.encap,
            peers: record.peers,
            bridge: record
                .bridge
                .map(|name| (name.to_string(), LinkKind::Bridge)),
            vlan: record.vlan.map(|id| id.to_string()),
            addresses: record.addresses.iter().map(ToString::to_string).collect(),
            state,
        }
    }

    fn id(&self) -> String {
        format!("{}:{}/{}", NodeKind::Tunnel.word(), self.host, self.name)
    }

    fn remotes(&self) -> impl Iterator<Item = IpAddr> {
        self.encap
            .remote
            .into_iter()
            .chain(self.peers.iter().copied())
    }

    /// Whether `other` is on another host and has the same kind and key or VNI.
    fn is_like(&self, other: &Self) -> bool {
        self.host != other.host
            && self.encap.as_kept().kind == other.encap.as_kept().kind
            && self.encap.id == other.encap.id
    }

    fn about(&self) -> String {
        let Encap {
            kind,
            local,
            remote,
            id,
            ..
        } = &self.encap;
        let word = if kind.is_gre() { "key" } else { "VNI" };
        let mut words = vec![kind.word().to_owned()];
        words.extend(id.map(|id| format!("{word} {id}")));
        words.extend(local.map(|ip| format!("from {ip}")));
        words.extend(remote.map(|ip| format!("to {ip}")));
        words.extend(self.peers.iter().map(|ip| format!("to {ip}")));
        words.extend(self.addresses.iter().cloned());
        words.join(" ")
    }
}

/// All tunnel ends: this host's with their kernel state, other hosts' as recorded.
pub(super) fn ends(ctx: &Context, recorded: Vec<TunnelRecord>) -> Result<Vec<End>> {
    let mut ends = Vec::new();
    for listed in tunnel::list(ctx)? {
        let state = match &listed.found {
            Some(found) if found.link.up => State::Up,
            Some(_) => State::Down,
            None => State::Missing,
        };
        if let Some(record) = listed.record {
            ends.push(End::of(record, state));
        }
        if let Some(port) = listed.port.filter(|port| port.owned) {
            ends.push(End {
                host: ctx.host.clone(),
                name: port.name,
                encap: port.encap,
                peers: Vec::new(),
                bridge: Some((port.bridge, LinkKind::Ovs)),
                vlan: port.vlan.map(|id| id.to_string()),
                addresses: Vec::new(),
                state: if port.error.is_some() {
                    State::Down
                } else {
                    State::Up
                },
            });
        }
    }
    let others = recorded
        .into_iter()
        .filter(|record| record.host != ctx.host);
    ends.extend(others.map(|record| End::of(record, State::Recorded)));
    Ok(ends)
}

/// Adds a tunnel end, and the edge to its bridge or VLAN.
fn plug_in(draft: &mut Draft<'_>, end: &End) {
    let node = draft.thing(NodeKind::Tunnel, &end.host, &end.name, end.state);
    node.about = Some(end.about());
    if let Some((name, kind)) = &end.bridge {
        let bridge = draft.bridge(&end.host, name, *kind);
        let to = match &end.vlan {
            Some(vlan) => draft.vlan(&bridge, &end.host, vlan, None),
            None => bridge,
        };
        let mut edge = Edge::plain(EdgeKind::Port, &end.id(), &to, end.state);
        edge.vlan.clone_from(&end.vlan);
        draft.edges.push(edge);
    }
}

/// Adds the tunnels with the edges to their bridges and remote ends.
pub(super) fn draw(draft: &mut Draft<'_>, ends: &[End]) {
    ends.iter().for_each(|end| plug_in(draft, end));
    for (at, end) in ends.iter().enumerate() {
        for remote in end.remotes() {
            let is_reached = |other: &&End| leads_to(end, remote, other, ends);
            let reached: Vec<&End> = ends.iter().filter(is_reached).collect();
            // Draw each pair only once.
            let first = |other: &&End| {
                let back = other.remotes().any(|ip| leads_to(other, ip, end, ends));
                !back || ends[..at].iter().all(|before| before.id() != other.id())
            };
            for other in reached.iter().copied().filter(first) {
                let state = worse(end.state, other.state);
                draft.join(EdgeKind::Tunnel, &end.id(), &other.id(), state);
            }
            if reached.is_empty() {
                let (kind, name) = (NodeKind::Peer, remote.to_string());
                let id = format!("{}:{name}", kind.word());
                draft.put(Node {
                    about: remote.is_multicast().then(|| "multicast group".to_owned()),
                    ..Node::plain(kind, id.clone(), &name, None, State::Recorded)
                });
                draft.join(EdgeKind::Tunnel, &end.id(), &id, end.state);
            }
        }
    }
}

/// Whether packets that `end` sends to `remote` arrive at `other`: some tunnel of that host has
/// `remote` as its local address, or both ends are in the same multicast group.
fn leads_to(end: &End, remote: IpAddr, other: &End, all: &[End]) -> bool {
    if !end.is_like(other) {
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

fn worse(one: State, other: State) -> State {
    let rank = |state: &State| match state {
        State::Missing => 3,
        State::Down => 2,
        State::Recorded => 1,
        State::Up => 0,
    };
    std::cmp::max_by_key(one, other, rank)
}

/// Gives each tunnel the network of the bridge or VLAN that it is a port of.
pub(super) fn coloured(nodes: &mut BTreeMap<(NodeKind, String), Node>, edges: &[Edge]) {
    for edge in edges.iter().filter(|edge| edge.kind == EdgeKind::Port) {
        let to = edge.to.as_deref();
        let found = nodes.values().find(|node| Some(node.id.as_str()) == to);
        let network = found.and_then(|node| node.network.clone());
        if let Some(node) = nodes.get_mut(&(NodeKind::Tunnel, edge.from.clone())) {
            node.network = network;
        }
    }
}
