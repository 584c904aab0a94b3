//! The connections that leave a host, in a drawing: tunnels, ways out, and NICs that are bridge ports.

use super::host::{BETWEEN, Draft, HEAD, PAD, titles};
use super::picture::{Block, Line, Look, Rect};
use super::text::Face;
use super::{edges, wished};
use crate::observe::graph::model::{Edge, EdgeKind, Node, NodeKind};

impl<'g> Draft<'g> {
    /// Tunnels and NICs that are ports, each near what it is a port of; gives where they end
    /// on the right and below.
    pub(super) fn ports(&mut self, host: &'g str, edge: i32) -> (i32, i32) {
        let is_port = |node: &&Node| {
            node.kind == NodeKind::Tunnel || !self.plugs.contains_key(node.id.as_str())
        };
        let tunnels = self.graph.of_host(host, NodeKind::Tunnel);
        let nodes = tunnels
            .chain(self.graph.of_host(host, NodeKind::Nic))
            .chain(self.graph.of_host(host, NodeKind::Uplink))
            .filter(is_port);
        let port_of =
            |node: &Node| edges(self.graph, EdgeKind::Port).find(|edge| edge.from == node.id);
        let mut ports: Vec<(i32, &'g Node)> = nodes
            .map(|node| {
                let edge = port_of(node);
                let plug = edge.and_then(|edge| self.plugs.get(edge.to.as_deref()?));
                let y = plug.map_or(i32::MAX / 2, |plug| self.level(plug, edge));
                (y, node)
            })
            .collect();
        if ports.is_empty() {
            return (edge, 0);
        }
        ports.sort_by(|one, other| wished((one.0, one.1), (other.0, other.1)));
        let width = ports.iter().map(|(_, node)| {
            let about = Face::Small.width(&brief(node));
            about.max(Face::Name.width(&node.name)) + 22
        });
        let width = width.max().unwrap_or(0).clamp(84, 200);
        let left = edge + if edge > PAD { 44 } else { 0 };
        let mut y = HEAD;
        for (wish, node) in ports {
            let wish = if wish > i32::MAX / 4 { y } else { wish - 20 };
            let place = Rect::new(left, y.max(wish), width, 40);
            self.port(node, place);
            y = place.bottom() + BETWEEN;
        }
        (left + width, y - BETWEEN)
    }

    /// Where the line to a port leaves: of a whole bridge or a router at its head, else in the middle.
    fn level(&self, plug: &Rect, edge: Option<&Edge>) -> i32 {
        let to = edge
            .and_then(|edge| edge.to.as_deref())
            .and_then(|id| self.graph.node(id));
        match to {
            Some(node) if node.kind == NodeKind::Bridge && plug.h > 90 => plug.y + 20,
            Some(node) if node.kind == NodeKind::Router => plug.y + 20,
            _ => plug.middle(),
        }
    }

    fn port(&mut self, node: &'g Node, place: Rect) {
        let colour = self.colour(node.network.as_deref());
        for edge in edges(self.graph, EdgeKind::Port).filter(|edge| edge.from == node.id) {
            let Some(&plug) = edge.to.as_deref().and_then(|to| self.plugs.get(to)) else {
                continue;
            };
            let from = (plug.right(), self.level(&plug, Some(edge)));
            self.picture.lines.push(Line {
                from,
                to: (place.x, place.middle()),
                swing: (18, -18),
                thick: false,
                colour: colour.clone(),
                state: edge.state,
                title: format!("{} is a port", node.name),
            });
        }
        self.doors
            .insert(node.id.clone(), (place.right(), place.middle()));
        let kind = node.kind.label();
        let about = node.about.as_deref().unwrap_or(kind);
        self.picture.blocks.push(Block {
            look: Look::Port,
            place,
            colour,
            state: node.state,
            title: format!("{kind} {}\n{about}\n{}", node.name, node.state.word()),
            labels: titles(place, 9, place.w - 16, &node.name, &brief(node)),
        });
    }
}

fn brief(node: &Node) -> String {
    let about = node.about.as_deref().unwrap_or_else(|| node.kind.label());
    let end = [" from ", " to "]
        .iter()
        .filter_map(|word| about.find(word))
        .min();
    about[..end.unwrap_or(about.len())].to_owned()
}
