//! Adds tunnels to the graph, and pairs their ends.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::Draft;
use super::model::{Edge, EdgeKind, Node, NodeKind, State};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::tunnel;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{Encap, LinkKind, PortVlan};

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
        let kind = if record.ovs {
            LinkKind::Ovs
        } else {
            LinkKind::Bridge
        };
        let trunk = record
            .port_vlans()
            .and_then(|all| Some(PortVlan::Trunk(all.as_trunk()?)));
        Self {
            host: record.host,
            name: record.name.to_string(),
            encap: record.encap,
            peers: record.peers,
            bridge: record.bridge.map(|name| (name.to_string(), kind)),
            vlan: record
                .vlan
                .map(PortVlan::Access)
                .or(trunk)
                .map(|it| it.to_string()),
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
    let own = tunnel::records(ctx)?;
    for listed in tunnel::list(ctx)? {
        let of_port = listed.port.as_ref().map(|port| port.error.is_none());
        let state = match listed.found.as_ref().map(|found| found.link.up).or(of_port) {
            Some(true) => State::Up,
            Some(false) => State::Down,
            None => State::Missing,
        };
        let record = own.iter().find(|one| one.name.as_str() == listed.name());
        ends.extend(record.map(|record| End::of(record.clone(), state)));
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
