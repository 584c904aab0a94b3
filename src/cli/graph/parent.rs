//! The parents of containers in a drawing: bridges and NICs, with their VLANs in them, and routers
//! with their networks.

use super::edges;
use super::host::{Draft, label, titles};
use super::picture::{Block, Look, Rect};
use super::text::{Face, natural};
use crate::observe::graph::model::{EdgeKind, Graph, Node, NodeKind};

/// A bridge or NIC that something is on, with its parts: itself first, if anything is on it
/// without a VLAN, then its VLANs. The parts of a router are its networks.
pub(super) struct Parent<'g> {
    pub(super) node: &'g Node,
    pub(super) parts: Vec<&'g Node>,
}

pub(super) fn parents<'g>(graph: &'g Graph, host: &'g str) -> Vec<Parent<'g>> {
    let used =
        |id: &str| edges(graph, EdgeKind::Attachment).any(|edge| edge.to.as_deref() == Some(id));
    let mut parents = Vec::new();
    for kind in [NodeKind::Bridge, NodeKind::Router, NodeKind::Nic] {
        let inner = match kind {
            NodeKind::Router => NodeKind::Network,
            _ => NodeKind::Vlan,
        };
        for node in graph.of_host(host, kind) {
            let vlans = graph.of_host(host, inner);
            let mut vlans: Vec<&Node> = vlans
                .filter(|vlan| vlan.parent.as_ref() == Some(&node.id))
                .collect();
            vlans.sort_by(|one, other| natural(&one.name, &other.name));
            let mut parts: Vec<&Node> = Vec::new();
            parts.extend(used(&node.id).then_some(node));
            parts.extend(vlans);
            // A NIC that is only a port has its place among those.
            if kind == NodeKind::Bridge || !parts.is_empty() {
                parents.push(Parent { node, parts });
            }
        }
    }
    parents
}

/// The text in a part: the VLAN, and the network if its name adds information.
fn part_texts(parent: &Parent<'_>, part: &Node) -> (String, String) {
    if part.kind == NodeKind::Network {
        return (part.name.clone(), part.about.clone().unwrap_or_default());
    }
    let has_vlans = parent.parts.iter().any(|part| part.kind == NodeKind::Vlan);
    let first = match part.kind {
        NodeKind::Vlan => format!("VLAN {}", part.name),
        _ if has_vlans => "untagged".into(),
        _ => "no VLANs".into(),
    };
    let network = part.network.clone();
    let network = network.filter(|network| *network != parent.node.name);
    (first, network.unwrap_or_default())
}

pub(super) fn parent_width(parent: &Parent<'_>) -> i32 {
    let about = Face::Small.width(&about(parent.node));
    let own = Face::Name.width(&parent.node.name).max(about) + 24;
    let parts = parent.parts.iter().map(|part| {
        let (first, second) = part_texts(parent, part);
        Face::Plain.width(&first).max(Face::Small.width(&second)) + 34
    });
    parts.chain([own]).max().unwrap_or(0).clamp(112, 200)
}

fn kind_of(node: &Node) -> &str {
    node.about.as_deref().unwrap_or_else(|| node.kind.label())
}

/// The line below a parent's name.
fn about(node: &Node) -> String {
    match node.addresses.first() {
        Some(first) => format!("{} {first}", kind_of(node)),
        None => kind_of(node).into(),
    }
}

impl<'g> Draft<'g> {
    pub(super) fn segment(&mut self, parent: &Parent<'g>, part: &'g Node, place: Rect) {
        let (first, second) = part_texts(parent, part);
        let two = i32::from(!second.is_empty());
        let x = place.x + 10;
        let y = place.middle() + 4 - 7 * two;
        let text = Face::Plain.cut(&first, place.w - 16);
        let mut labels = vec![label(x, y, Face::Plain, text, false)];
        if !second.is_empty() {
            let second = Face::Small.cut(&second, place.w - 16);
            labels.push(label(x, y + 14, Face::Small, second, false));
        }
        self.plugs.insert(&part.id, place);
        let title = match part.kind {
            NodeKind::Vlan => format!("VLAN {} of {}\n{second}", part.name, parent.node.name),
            NodeKind::Network => format!("network {first} of {}\n{second}", parent.node.name),
            _ => format!("{} of {}", first, parent.node.name),
        };
        self.picture.blocks.push(Block {
            look: Look::Segment,
            place,
            colour: self.colour(part.network.as_deref()),
            state: part.state,
            title,
            labels,
        });
    }

    pub(super) fn parent(&mut self, node: &'g Node, place: Rect) -> Block {
        self.plugs.entry(&node.id).or_insert(place);
        let addresses: String = node.addresses.iter().map(|ip| ip.clone() + "\n").collect();
        Block {
            look: Look::Parent,
            place,
            colour: self.colour(None),
            state: node.state,
            title: format!(
                "{} {}\n{}{}",
                kind_of(node),
                node.name,
                addresses,
                node.state.word()
            ),
            labels: titles(place, 10, place.w - 20, &node.name, &about(node)),
        }
    }
}
