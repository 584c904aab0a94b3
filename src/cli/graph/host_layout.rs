//! The drawing of one host: containers in a column, beside them their parents (bridges and NICs with their VLANs,
//! routers with their networks), and at the inner edge tunnels, outbound access, services and NICs that are bridge
//! ports. It is drawn with that edge on the right, and mirrored if the edge is on the left.

use std::collections::HashMap;

use super::colour::NetworkPalette;
use super::container_box::{
    ContainerBox, ROW_HEIGHT_PX, build_container_box_text_labels, build_container_boxes,
    edge_ifname_and_addresses,
};
use super::shapes::{
    ConnectorLine, Diagram, DiagramBox, DiagramBoxKind, Rect, TextLabel, new_text_label,
};
use super::text_metrics::{FontStyle, compare_natural_order};
use super::{compare_by_y_then_name, edges_of_kind, format_node_title};
use netpipe_observe::graph::model::{
    EdgeKind, GraphEdge, GraphElementState, GraphNode, NetworkGraph, NodeKind,
};

const PADDING_PX: i32 = 16;
const HEADER_HEIGHT_PX: i32 = 38;
const BOX_GAP_PX: i32 = 9;
const PARENT_GAP_PX: i32 = 20;
const COLUMN_GAP_PX: i32 = 72;
const MIN_SEGMENT_HEIGHT_PX: i32 = 46;

pub struct HostDrawing {
    pub picture: Diagram,
    pub doors: HashMap<String, (i32, i32)>,
}

struct HostDrawingBuilder<'g> {
    graph: &'g NetworkGraph,
    palette: &'g NetworkPalette<'g>,
    picture: Diagram,
    /// The inner edge of a container's row, by container and interface.
    sockets: HashMap<(&'g str, String), (i32, i32)>,
    /// The outer edge of what interfaces lead to: left, right and middle.
    plugs: HashMap<&'g str, Rect>,
    doors: HashMap<String, (i32, i32)>,
}

pub fn draw_host<'g>(
    graph: &'g NetworkGraph,
    palette: &'g NetworkPalette<'g>,
    name: &'g str,
) -> HostDrawing {
    let mut draft = HostDrawingBuilder {
        graph,
        palette,
        picture: Diagram::default(),
        sockets: HashMap::new(),
        plugs: HashMap::new(),
        doors: HashMap::new(),
    };
    let cards = build_container_boxes(graph, name);
    let parents = collect_bridges_routers_and_nics(graph, name);
    let own = edges_of_kind(graph, EdgeKind::Wire)
        .filter(|edge| cards.iter().any(|card| card.node.id == edge.from))
        .count();
    let margin = 22 + 10 * i32::try_from(own.min(6)).unwrap_or(6);
    let left = PADDING_PX + if own > 0 { margin } else { 0 };
    let wide = cards.iter().map(ContainerBox::width).max().unwrap_or(0);
    let alone = cards.is_empty() || parents.is_empty();
    let lane = left + wide + if alone { 0 } else { COLUMN_GAP_PX };
    let across = parents
        .iter()
        .map(parent_device_box_width)
        .max()
        .unwrap_or(0);
    let bottom = draft.draw_parents_and_containers(&cards, &parents, (left, wide), (lane, across));
    let edge = lane + across;
    let (ports_end, ports_bottom) = draft.draw_port_column(name, edge);
    draft.draw_attachment_lines(&cards, left);
    draft.draw_router_vlan_links();
    let titled = FontStyle::Name.text_width(name) + 2 * PADDING_PX + 60;
    let height = bottom.max(ports_bottom).max(HEADER_HEIGHT_PX + 20) + PADDING_PX;
    draft.draw_host_frame(name, (ports_end + PADDING_PX).max(titled).max(200), height);
    // A door is in the host's wall, so that no line crosses what is inside.
    for door in draft.doors.values_mut() {
        door.0 = door.0.max(ports_end);
    }
    HostDrawing {
        picture: draft.picture,
        doors: draft.doors,
    }
}

/// Turns a drawing round: what was on the left is on the right. Text keeps its distance from
/// the left of its box.
pub fn mirror_horizontally(host: &mut HostDrawing) {
    let width = host.picture.width;
    for block in &mut host.picture.blocks {
        let before = block.place.x;
        block.place.x = width - block.place.right();
        for label in &mut block.labels {
            label.x += block.place.x - before;
        }
    }
    for line in &mut host.picture.lines {
        line.from.0 = width - line.from.0;
        line.to.0 = width - line.to.0;
        line.swing = (-line.swing.0, -line.swing.1);
    }
    for door in host.doors.values_mut() {
        door.0 = width - door.0;
    }
}

/// Where a line from that height meets what it leads to.
fn left_edge_anchor(plug: &Rect, y: i32) -> (i32, i32) {
    let low = plug.y + 8;
    let high = plug.bottom() - 8;
    (plug.x, y.clamp(low, high.max(low)))
}

/// The labels of a box with a name and, below it, what has that name.
fn build_box_name_and_subtitle_labels(
    area: Rect,
    indent: i32,
    most: i32,
    name: &str,
    about: &str,
) -> Vec<TextLabel> {
    let x = area.x + indent;
    let text = |y: i32, face: FontStyle, text: &str, faint| {
        new_text_label(
            x,
            area.y + y,
            face,
            face.truncate_to_width(text, most),
            faint,
        )
    };
    vec![
        text(17, FontStyle::Name, name, false),
        text(31, FontStyle::Small, about, true),
    ]
}

impl<'g> HostDrawingBuilder<'g> {
    /// Containers beside what they are on; gives where it ends below.
    fn draw_parents_and_containers(
        &mut self,
        cards: &[ContainerBox<'g>],
        parents: &[ParentDeviceBox<'g>],
        (left, wide): (i32, i32),
        (lane, across): (i32, i32),
    ) -> i32 {
        let mut y = HEADER_HEIGHT_PX;
        for parent in parents {
            let top = y;
            let at = self.picture.blocks.len();
            y += 38;
            for part in &parent.parts {
                let on = cards
                    .iter()
                    .filter(|card| card.on == Some(part.id.as_str()));
                let end = self.draw_container_column(on, (left, wide), y);
                let place = Rect::new(
                    lane + 7,
                    y,
                    across - 14,
                    (end - y).max(MIN_SEGMENT_HEIGHT_PX),
                );
                self.draw_segment_box(parent, part, place);
                y = place.bottom() + BOX_GAP_PX;
            }
            let place = Rect {
                x: lane,
                y: top,
                w: across,
                h: (y - top - if parent.parts.is_empty() { 0 } else { 2 }).max(44),
            };
            let block = self.lay_out_parent_box(parent.node, place);
            // Behind its parts.
            self.picture.blocks.insert(at, block);
            y = place.bottom() + PARENT_GAP_PX;
        }
        let parts = || parents.iter().flat_map(|parent| &parent.parts);
        let is_drawn = |on: &str| parts().any(|part| part.id == on);
        let alone = cards.iter().filter(|card| !card.on.is_some_and(is_drawn));
        let end = self.draw_container_column(alone, (left, wide), y);
        if end > y { end } else { y - PARENT_GAP_PX }
    }

    /// Containers, one below the other; gives where they end.
    fn draw_container_column<'c>(
        &mut self,
        cards: impl Iterator<Item = &'c ContainerBox<'g>>,
        (left, wide): (i32, i32),
        top: i32,
    ) -> i32
    where
        'g: 'c,
    {
        let mut y = top;
        for card in cards {
            let place = Rect::new(left, y, wide, card.height());
            self.draw_container_box(card, place);
            y = place.bottom() + BOX_GAP_PX;
        }
        if y > top { y - BOX_GAP_PX } else { top }
    }

    fn draw_attachment_lines(&mut self, cards: &[ContainerBox<'g>], left: i32) {
        let mut wires = 0;
        for (_, edge, far) in cards.iter().flat_map(|card| &card.starts) {
            let Some(to) = edge.to.as_deref().filter(|_| !far) else {
                continue;
            };
            let socket = |id: &'g str, name: &Option<String>| {
                let row = (id, name.clone().unwrap_or_default());
                self.sockets.get(&row).copied()
            };
            let (Some(from), Some(plug)) = (socket(&edge.from, &edge.ifname), self.plugs.get(to))
            else {
                continue;
            };
            let card = self.plugs.get(edge.from.as_str());
            let card = card.copied().unwrap_or_default();
            let (from, to, swing) = match edge.kind {
                EdgeKind::Wire => {
                    let Some(to) = socket(to, &edge.peer_ifname) else {
                        continue;
                    };
                    wires += 1;
                    let out = -(20 + 10 * wires).min(left - 8) * 4 / 3;
                    (from, to, (out, out))
                }
                _ => (
                    (card.right(), from.1),
                    left_edge_anchor(plug, from.1),
                    (30, -30),
                ),
            };
            self.draw_edge_line(edge, from, to, swing);
        }
    }

    fn draw_edge_line(
        &mut self,
        edge: &GraphEdge,
        from: (i32, i32),
        to: (i32, i32),
        swing: (i32, i32),
    ) {
        self.picture.lines.push(ConnectorLine {
            from,
            to,
            swing,
            thick: false,
            colour: self.palette.colour_for(edge.network.as_deref()),
            state: edge.state,
            title: format_edge_tooltip(edge, false),
        });
    }

    /// Arcs from the networks of routers to their VLANs, on the side without containers.
    fn draw_router_vlan_links(&mut self) {
        for edge in edges_of_kind(self.graph, EdgeKind::Leg) {
            let side = |id: &str| self.plugs.get(id).map(|it| (it.right(), it.center_y()));
            let (Some(from), Some(to)) = (side(&edge.from), edge.to.as_deref().and_then(side))
            else {
                continue;
            };
            self.draw_edge_line(edge, from, to, (28, 28));
        }
    }

    fn draw_host_frame(&mut self, name: &str, width: i32, height: i32) {
        let mut host = self.graph.nodes_on_host(name, NodeKind::Host);
        let node = host.next();
        let state = node.map(|node| node.state).unwrap_or_default();
        let text = FontStyle::Name.truncate_to_width(name, width - 2 * PADDING_PX - 50);
        let note = match state {
            GraphElementState::Up => "this host",
            GraphElementState::Down => "down",
            _ => node.and_then(|it| it.about.as_deref()).unwrap_or("host"),
        };
        let x = PADDING_PX + FontStyle::Name.text_width(&text) + 8;
        let block = DiagramBox {
            look: DiagramBoxKind::Host,
            place: Rect::new(0, 0, width, height),
            colour: self.palette.colour_for(None),
            state,
            title: format!("host {name}"),
            labels: vec![
                new_text_label(PADDING_PX, 23, FontStyle::Name, text, false),
                new_text_label(x, 23, FontStyle::Small, note.into(), true),
            ],
        };
        (self.picture.width, self.picture.height) = (width, height);
        self.picture.blocks.insert(0, block);
    }

    fn draw_segment_box(&mut self, parent: &ParentDeviceBox<'g>, part: &'g GraphNode, area: Rect) {
        let (first, second) = format_vlan_or_network_labels(parent, part);
        let two = i32::from(!second.is_empty());
        let x = area.x + 10;
        let y = area.center_y() + 4 - 7 * two;
        let text = FontStyle::Plain.truncate_to_width(&first, area.w - 16);
        let mut labels = vec![new_text_label(x, y, FontStyle::Plain, text, false)];
        if !second.is_empty() {
            let second = FontStyle::Small.truncate_to_width(&second, area.w - 16);
            labels.push(new_text_label(x, y + 14, FontStyle::Small, second, false));
        }
        self.plugs.insert(&part.id, area);
        let title = match part.kind {
            NodeKind::Vlan => format!("VLAN {} of {}\n{second}", part.name, parent.node.name),
            NodeKind::Network => format!("network {first} of {}\n{second}", parent.node.name),
            _ => format!("{} of {}", first, parent.node.name),
        };
        self.picture.blocks.push(DiagramBox {
            look: DiagramBoxKind::Segment,
            place: area,
            colour: self.palette.colour_for(part.network.as_deref()),
            state: part.state,
            title,
            labels,
        });
    }

    fn lay_out_parent_box(&mut self, node: &'g GraphNode, area: Rect) -> DiagramBox {
        self.plugs.entry(&node.id).or_insert(area);
        let addresses: String = node.addresses.iter().map(|ip| ip.clone() + "\n").collect();
        DiagramBox {
            look: DiagramBoxKind::Parent,
            place: area,
            colour: self.palette.colour_for(None),
            state: node.state,
            title: format!(
                "{} {}\n{}{}",
                node_kind_label(node),
                node.name,
                addresses,
                node.state.as_str()
            ),
            labels: build_box_name_and_subtitle_labels(
                area,
                10,
                area.w - 20,
                &node.name,
                &format_kind_and_first_address(node),
            ),
        }
    }

    /// Tunnels and NICs that are ports, each near what it is a port of; gives where they end
    /// on the right and below.
    fn draw_port_column(&mut self, host: &'g str, edge: i32) -> (i32, i32) {
        let is_port = |node: &&GraphNode| {
            node.kind == NodeKind::Tunnel || !self.plugs.contains_key(node.id.as_str())
        };
        let tunnels = self.graph.nodes_on_host(host, NodeKind::Tunnel);
        let nodes = tunnels
            .chain(self.graph.nodes_on_host(host, NodeKind::Nic))
            .chain(self.graph.nodes_on_host(host, NodeKind::Uplink))
            .chain(self.graph.nodes_on_host(host, NodeKind::Service))
            .filter(is_port);
        let port_of = |node: &GraphNode| {
            edges_of_kind(self.graph, EdgeKind::Port).find(|edge| edge.from == node.id)
        };
        let mut ports: Vec<(i32, &'g GraphNode)> = nodes
            .map(|node| {
                let edge = port_of(node);
                let plug = edge.and_then(|edge| self.plugs.get(edge.to.as_deref()?));
                let y = plug.map_or(i32::MAX / 2, |plug| self.port_line_start_y(plug, edge));
                (y, node)
            })
            .collect();
        if ports.is_empty() {
            return (edge, 0);
        }
        ports.sort_by(compare_by_y_then_name);
        let width = ports.iter().map(|(_, node)| {
            let about = FontStyle::Small.text_width(&format_port_address_and_kind(node));
            about.max(FontStyle::Name.text_width(&format_node_title(node))) + 22
        });
        let width = width.max().unwrap_or(0).clamp(84, 200);
        let left = edge + if edge > PADDING_PX { 44 } else { 0 };
        let mut y = HEADER_HEIGHT_PX;
        for (wish, node) in ports {
            let wish = if wish > i32::MAX / 4 { y } else { wish - 20 };
            let place = Rect::new(left, y.max(wish), width, 40);
            self.draw_port_box(node, place);
            y = place.bottom() + BOX_GAP_PX;
        }
        (left + width, y - BOX_GAP_PX)
    }

    /// Where the line to a port leaves: of a whole bridge or a router at its head, else in the middle.
    fn port_line_start_y(&self, plug: &Rect, edge: Option<&GraphEdge>) -> i32 {
        let to = edge
            .and_then(|edge| edge.to.as_deref())
            .and_then(|id| self.graph.find_node(id));
        match to {
            Some(node) if node.kind == NodeKind::Bridge && plug.h > 90 => plug.y + 20,
            Some(node) if node.kind == NodeKind::Router => plug.y + 20,
            _ => plug.center_y(),
        }
    }

    fn draw_port_box(&mut self, node: &'g GraphNode, area: Rect) {
        let colour = self.palette.colour_for(node.network.as_deref());
        for edge in edges_of_kind(self.graph, EdgeKind::Port).filter(|edge| edge.from == node.id) {
            let Some(&plug) = edge.to.as_deref().and_then(|to| self.plugs.get(to)) else {
                continue;
            };
            let from = (plug.right(), self.port_line_start_y(&plug, Some(edge)));
            self.picture.lines.push(ConnectorLine {
                from,
                to: (area.x, area.center_y()),
                swing: (18, -18),
                thick: false,
                colour: colour.clone(),
                state: edge.state,
                title: match node.kind {
                    NodeKind::Service => {
                        format!("{} has its address here", format_node_title(node))
                    }
                    _ => format!("{} is a port", node.name),
                },
            });
        }
        self.doors
            .insert(node.id.clone(), (area.right(), area.center_y()));
        let kind = node.kind.label();
        let about = node.about.as_deref().unwrap_or(kind);
        self.picture.blocks.push(DiagramBox {
            look: DiagramBoxKind::Port,
            place: area,
            colour,
            state: node.state,
            title: format!("{kind} {}\n{about}\n{}", node.name, node.state.as_str()),
            labels: build_box_name_and_subtitle_labels(
                area,
                9,
                area.w - 16,
                &format_node_title(node),
                &format_port_address_and_kind(node),
            ),
        });
    }

    fn draw_container_box(&mut self, card: &ContainerBox<'g>, area: Rect) {
        let mut title = vec![card.node.name.clone()];
        let mut networks = Vec::new();
        for (row, edge, far) in &card.starts {
            let y = area.y + 29 + ROW_HEIGHT_PX * i32::try_from(*row).unwrap_or(0);
            let (name, _) = edge_ifname_and_addresses(edge, *far);
            let socket = (card.node.id.as_str(), name.unwrap_or_default().to_owned());
            self.sockets.insert(socket, (area.x, y));
            title.push(format_edge_tooltip(edge, *far));
            networks.push(edge.network.as_deref());
        }
        networks.dedup();
        let network = match networks[..] {
            [network] => network,
            _ => None,
        };
        self.plugs.insert(&card.node.id, area);
        self.picture.blocks.push(DiagramBox {
            look: DiagramBoxKind::Container,
            place: area,
            colour: self.palette.colour_for(network),
            state: card.node.state,
            title: title.join("\n"),
            labels: build_container_box_text_labels(card, area),
        });
    }
}

/// A bridge or NIC that something is on, with its parts: itself first, if anything is on it
/// without a VLAN, then its VLANs. The parts of a router are its networks.
struct ParentDeviceBox<'g> {
    node: &'g GraphNode,
    parts: Vec<&'g GraphNode>,
}

fn collect_bridges_routers_and_nics<'g>(
    graph: &'g NetworkGraph,
    host: &'g str,
) -> Vec<ParentDeviceBox<'g>> {
    let used = |id: &str| {
        edges_of_kind(graph, EdgeKind::Attachment).any(|edge| edge.to.as_deref() == Some(id))
    };
    let mut parents = Vec::new();
    for kind in [NodeKind::Bridge, NodeKind::Router, NodeKind::Nic] {
        let inner = match kind {
            NodeKind::Router => NodeKind::Network,
            _ => NodeKind::Vlan,
        };
        for node in graph.nodes_on_host(host, kind) {
            let vlans = graph.nodes_on_host(host, inner);
            let mut vlans: Vec<&GraphNode> = vlans
                .filter(|vlan| vlan.parent.as_ref() == Some(&node.id))
                .collect();
            vlans.sort_by(|one, other| compare_natural_order(&one.name, &other.name));
            let mut parts: Vec<&GraphNode> = Vec::new();
            parts.extend(used(&node.id).then_some(node));
            parts.extend(vlans);
            // A NIC that is only a port has its place among those.
            if kind == NodeKind::Bridge || !parts.is_empty() {
                parents.push(ParentDeviceBox { node, parts });
            }
        }
    }
    parents
}

/// The text in a part: the VLAN, and the network if its name adds information.
fn format_vlan_or_network_labels(
    parent: &ParentDeviceBox<'_>,
    part: &GraphNode,
) -> (String, String) {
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

fn parent_device_box_width(parent: &ParentDeviceBox<'_>) -> i32 {
    let about = FontStyle::Small.text_width(&format_kind_and_first_address(parent.node));
    let own = FontStyle::Name.text_width(&parent.node.name).max(about) + 24;
    let parts = parent.parts.iter().map(|part| {
        let (first, second) = format_vlan_or_network_labels(parent, part);
        FontStyle::Plain
            .text_width(&first)
            .max(FontStyle::Small.text_width(&second))
            + 34
    });
    parts.chain([own]).max().unwrap_or(0).clamp(112, 200)
}

fn node_kind_label(node: &GraphNode) -> &str {
    node.about.as_deref().unwrap_or_else(|| node.kind.label())
}

/// The line below a parent's name.
fn format_kind_and_first_address(node: &GraphNode) -> String {
    match node.addresses.first() {
        Some(first) => format!("{} {first}", node_kind_label(node)),
        None => node_kind_label(node).into(),
    }
}

fn format_port_address_and_kind(node: &GraphNode) -> String {
    let about = node_kind_label(node);
    if let Some(first) = node.addresses.first() {
        return format!("{first}, {about}");
    }
    let end = [" from ", " to "]
        .iter()
        .filter_map(|word| about.find(word))
        .min();
    about[..end.unwrap_or(about.len())].to_owned()
}

fn format_edge_tooltip(edge: &GraphEdge, far: bool) -> String {
    let (name, addresses) = edge_ifname_and_addresses(edge, far);
    let mut words = vec![name.unwrap_or_default().to_owned()];
    words.extend(addresses.iter().cloned());
    words.extend(edge.vlan.as_ref().map(|vlan| format!("VLAN {vlan}")));
    let network = edge.network.as_ref();
    words.extend(network.map(|network| format!("network {network}")));
    words.extend(edge.publish.iter().map(|port| format!("port {port}")));
    words.extend(edge.shape.clone().filter(|_| !far));
    words.extend(edge.format_backend_state());
    words.push(edge.state.as_str().to_owned());
    words.join(" · ")
}
