//! Lays out the drawing of one host in three columns: containers, parent devices, and ports.
//!
//! A parent device is a bridge, a NIC or a tenant's router. A segment is a box inside a parent
//! device: a VLAN, a router's network, or the device's untagged traffic. A port is a tunnel, an
//! uplink, a service, or a NIC without segments.
//!
//! The ports are at the inner edge, which faces the other hosts. That edge is on the right; hosts
//! in the right-hand column of the image are mirrored afterwards.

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
const MIN_HOST_WIDTH_PX: i32 = 200;

const PARENT_HEADER_HEIGHT_PX: i32 = 38;
const MIN_PARENT_HEIGHT_PX: i32 = 44;
/// The horizontal margin between a device's box and the boxes inside it, such as a bridge's VLANs.
const SEGMENT_INSET_PX: i32 = 7;

const PORT_HEIGHT_PX: i32 = 40;
const MIN_PORT_WIDTH_PX: i32 = 84;
const MAX_PORT_WIDTH_PX: i32 = 200;
const PORT_COLUMN_GAP_PX: i32 = 44;
/// The preferred y coordinate of a tunnel, uplink, service or NIC that connects to no other box.
/// The large value sorts such a node last in its column.
const NO_PREFERRED_Y: i32 = i32::MAX / 2;

/// The horizontal extent of a column of boxes.
#[derive(Clone, Copy)]
struct Column {
    x: i32,
    width: i32,
}

impl Column {
    fn right(self) -> i32 {
        self.x + self.width
    }
}

pub struct HostDrawing {
    pub diagram: Diagram,
    /// The point at which a tunnel's line meets the host's drawing, keyed by the node ID of the
    /// port.
    pub tunnel_anchors: HashMap<String, (i32, i32)>,
}

struct HostDrawingBuilder<'g> {
    graph: &'g NetworkGraph,
    palette: &'g NetworkPalette<'g>,
    diagram: Diagram,
    /// The point on a container box's left edge beside each interface's row, by container ID and
    /// interface name.
    interface_anchors: HashMap<(&'g str, String), (i32, i32)>,
    /// The rectangle of each box that lines can lead to, by node ID.
    node_areas: HashMap<&'g str, Rect>,
    tunnel_anchors: HashMap<String, (i32, i32)>,
}

/// Draws the host called `name`, with its top left corner at the origin.
pub fn draw_host<'g>(
    graph: &'g NetworkGraph,
    palette: &'g NetworkPalette<'g>,
    name: &'g str,
) -> HostDrawing {
    let mut builder = HostDrawingBuilder {
        graph,
        palette,
        diagram: Diagram::default(),
        interface_anchors: HashMap::new(),
        node_areas: HashMap::new(),
        tunnel_anchors: HashMap::new(),
    };

    let containers = build_container_boxes(graph, name);
    let parents = collect_bridges_routers_and_nics(graph, name);
    let (container_column, parent_column) = lay_out_columns(graph, &containers, &parents);

    let bottom =
        builder.draw_parents_and_containers(&containers, &parents, container_column, parent_column);
    let (ports_end, ports_bottom) = builder.draw_port_column(name, parent_column.right());
    builder.draw_attachment_lines(&containers, container_column.x);
    builder.draw_router_vlan_links();

    let title_width = FontStyle::Name.text_width(name) + 2 * PADDING_PX + 60;
    let height = bottom.max(ports_bottom).max(HEADER_HEIGHT_PX + 20) + PADDING_PX;
    builder.draw_host_frame(
        name,
        (ports_end + PADDING_PX)
            .max(title_width)
            .max(MIN_HOST_WIDTH_PX),
        height,
    );

    // Move each tunnel anchor to the right edge of the port column, so that no tunnel line crosses
    // the host's boxes.
    for (x, _) in builder.tunnel_anchors.values_mut() {
        *x = (*x).max(ports_end);
    }
    HostDrawing {
        diagram: builder.diagram,
        tunnel_anchors: builder.tunnel_anchors,
    }
}

/// Returns the column of the containers and the column of their parent devices.
fn lay_out_columns(
    graph: &NetworkGraph,
    containers: &[ContainerBox<'_>],
    parents: &[ParentDeviceBox<'_>],
) -> (Column, Column) {
    // Veth pairs are drawn as nested arcs to the left of the containers, so leave a margin.
    let is_container = |id: &str| containers.iter().any(|container| container.node.id == id);
    let veth_count = edges_of_kind(graph, EdgeKind::VethPair)
        .filter(|edge| is_container(&edge.from))
        .count();
    let arc_margin = match i32::try_from(veth_count.min(6)).unwrap_or(6) {
        0 => 0,
        arc_count => 22 + 10 * arc_count,
    };
    let container_column = Column {
        x: PADDING_PX + arc_margin,
        width: containers
            .iter()
            .map(ContainerBox::width)
            .max()
            .unwrap_or(0),
    };

    let has_one_column = containers.is_empty() || parents.is_empty();
    let gap = if has_one_column { 0 } else { COLUMN_GAP_PX };
    let parent_column = Column {
        x: container_column.right() + gap,
        width: parents
            .iter()
            .map(parent_device_box_width)
            .max()
            .unwrap_or(0),
    };
    (container_column, parent_column)
}

/// Mirrors a host's drawing left to right. Labels keep their offset from the left edge of their
/// box.
pub fn mirror_horizontally(host: &mut HostDrawing) {
    let width = host.diagram.width;
    for diagram_box in &mut host.diagram.boxes {
        let old_x = diagram_box.area.x;
        diagram_box.area.x = width - diagram_box.area.right();
        for label in &mut diagram_box.labels {
            label.x += diagram_box.area.x - old_x;
        }
    }

    for line in &mut host.diagram.lines {
        line.from.0 = width - line.from.0;
        line.to.0 = width - line.to.0;
        line.curve = (-line.curve.0, -line.curve.1);
    }
    for (x, _) in host.tunnel_anchors.values_mut() {
        *x = width - *x;
    }
}

/// Returns the point on a box's left edge that is nearest to the vertical position `y`, keeping
/// clear of the corners.
fn left_edge_anchor(target_area: &Rect, y: i32) -> (i32, i32) {
    let min_y = target_area.y + 8;
    let max_y = target_area.bottom() - 8;
    (target_area.x, y.clamp(min_y, max_y.max(min_y)))
}

/// Builds the two labels of a box: its name, and a faint subtitle below.
fn build_box_name_and_subtitle_labels(
    area: Rect,
    indent: i32,
    max_width: i32,
    name: &str,
    subtitle: &str,
) -> Vec<TextLabel> {
    let x = area.x + indent;
    let label = |y: i32, font: FontStyle, label: &str, faint| {
        new_text_label(
            x,
            area.y + y,
            font,
            font.truncate_to_width(label, max_width),
            faint,
        )
    };
    vec![
        label(17, FontStyle::Name, name, false),
        label(31, FontStyle::Small, subtitle, true),
    ]
}

impl<'g> HostDrawingBuilder<'g> {
    /// Draws each parent device with its containers beside it, and then the containers without a
    /// parent. Returns the y coordinate of the bottom.
    fn draw_parents_and_containers(
        &mut self,
        containers: &[ContainerBox<'g>],
        parents: &[ParentDeviceBox<'g>],
        container_column: Column,
        parent_column: Column,
    ) -> i32 {
        let mut y = HEADER_HEIGHT_PX;
        for parent in parents {
            let top = y;
            let parent_box_index = self.diagram.boxes.len();
            y += PARENT_HEADER_HEIGHT_PX;
            for segment in &parent.segments {
                let attached = containers
                    .iter()
                    .filter(|container| container.parent_id == Some(segment.id.as_str()));
                let containers_bottom = self.draw_container_column(attached, container_column, y);
                let area = Rect::new(
                    parent_column.x + SEGMENT_INSET_PX,
                    y,
                    parent_column.width - 2 * SEGMENT_INSET_PX,
                    (containers_bottom - y).max(MIN_SEGMENT_HEIGHT_PX),
                );
                self.draw_segment_box(parent, segment, area);
                y = area.bottom() + BOX_GAP_PX;
            }

            // Shrink the gap below the last inner box (segment), so that the bottom margin equals
            // the side margins.
            let excess_gap = if parent.segments.is_empty() {
                0
            } else {
                BOX_GAP_PX - SEGMENT_INSET_PX
            };
            let height = (y - top - excess_gap).max(MIN_PARENT_HEIGHT_PX);
            let area = Rect::new(parent_column.x, top, parent_column.width, height);
            let diagram_box = self.lay_out_parent_box(parent.node, area);
            // Insert the parent's box before the boxes of its segments, so that the parent is drawn
            // behind the segments.
            self.diagram.boxes.insert(parent_box_index, diagram_box);
            y = area.bottom() + PARENT_GAP_PX;
        }

        // Draw the containers that are attached to none of the drawn segments.
        let segments = || parents.iter().flat_map(|parent| &parent.segments);
        let is_drawn = |id: &str| segments().any(|segment| segment.id == id);
        let unattached = containers
            .iter()
            .filter(|container| !container.parent_id.is_some_and(is_drawn));
        let containers_bottom = self.draw_container_column(unattached, container_column, y);
        if containers_bottom > y {
            containers_bottom
        } else {
            y - PARENT_GAP_PX
        }
    }

    /// Draws containers one below the other, and returns the y coordinate of the bottom.
    fn draw_container_column<'c>(
        &mut self,
        containers: impl Iterator<Item = &'c ContainerBox<'g>>,
        column: Column,
        top: i32,
    ) -> i32
    where
        'g: 'c,
    {
        let mut y = top;
        for container in containers {
            let area = Rect::new(column.x, y, column.width, container.height());
            self.draw_container_box(container, area);
            y = area.bottom() + BOX_GAP_PX;
        }
        if y > top { y - BOX_GAP_PX } else { top }
    }

    /// Draws a line from each interface to the box that it is attached to, and an arc for each veth
    /// pair. `left` is the x coordinate of the container column.
    fn draw_attachment_lines(&mut self, containers: &[ContainerBox<'g>], left: i32) {
        let mut veth_count = 0;
        for row in containers.iter().flat_map(|container| &container.edge_rows) {
            let edge = row.edge;
            let Some(to) = edge.to.as_deref() else {
                continue;
            };
            // A veth pair has a row at each end. Draw its line only once.
            if row.is_peer_end {
                continue;
            }

            let find_anchor = |id: &'g str, name: &Option<String>| {
                let key = (id, name.clone().unwrap_or_default());
                self.interface_anchors.get(&key).copied()
            };
            let (Some(from), Some(target_area)) = (
                find_anchor(&edge.from, &edge.ifname),
                self.node_areas.get(to),
            ) else {
                continue;
            };

            if edge.kind == EdgeKind::VethPair {
                let Some(peer_anchor) = find_anchor(to, &edge.peer_ifname) else {
                    continue;
                };
                // Make each veth pair's arc bulge further left than the previous arc, up to the
                // width of the left margin.
                veth_count += 1;
                let bulge = -(20 + 10 * veth_count).min(left - 8) * 4 / 3;
                self.draw_edge_line(edge, from, peer_anchor, (bulge, bulge));
            } else {
                let container_area = self
                    .node_areas
                    .get(edge.from.as_str())
                    .copied()
                    .unwrap_or_default();
                let (_, y) = from;
                let end = left_edge_anchor(target_area, y);
                self.draw_edge_line(edge, (container_area.right(), y), end, (30, -30));
            }
        }
    }

    fn draw_edge_line(
        &mut self,
        edge: &GraphEdge,
        from: (i32, i32),
        to: (i32, i32),
        curve: (i32, i32),
    ) {
        self.diagram.lines.push(ConnectorLine {
            from,
            to,
            curve,
            thick: false,
            colour: self.palette.colour_for(edge.network.as_deref()),
            state: edge.state,
            tooltip: format_edge_tooltip(edge, false),
        });
    }

    /// Draws an arc between each network of a router and the VLAN that carries the network. The
    /// arcs are on the right of the boxes, away from the containers.
    fn draw_router_vlan_links(&mut self) {
        for edge in edges_of_kind(self.graph, EdgeKind::RouterVlanLink) {
            let right_anchor = |id: &str| {
                self.node_areas
                    .get(id)
                    .map(|area| (area.right(), area.center_y()))
            };
            let (Some(from), Some(to)) = (
                right_anchor(&edge.from),
                edge.to.as_deref().and_then(right_anchor),
            ) else {
                continue;
            };
            self.draw_edge_line(edge, from, to, (28, 28));
        }
    }

    fn draw_host_frame(&mut self, name: &str, width: i32, height: i32) {
        let node = self.graph.nodes_on_host(name, NodeKind::Host).next();
        let state = node.map(|node| node.state).unwrap_or_default();
        let text = FontStyle::Name.truncate_to_width(name, width - 2 * PADDING_PX - 50);
        let caption = match state {
            GraphElementState::Up => "this host",
            GraphElementState::Down => "down",
            _ => node
                .and_then(|node| node.about.as_deref())
                .unwrap_or("host"),
        };

        let x = PADDING_PX + FontStyle::Name.text_width(&text) + 8;
        let diagram_box = DiagramBox {
            kind: DiagramBoxKind::Host,
            area: Rect::new(0, 0, width, height),
            colour: self.palette.colour_for(None),
            state,
            tooltip: format!("host {name}"),
            labels: vec![
                new_text_label(PADDING_PX, 23, FontStyle::Name, text, false),
                new_text_label(x, 23, FontStyle::Small, caption.into(), true),
            ],
        };

        (self.diagram.width, self.diagram.height) = (width, height);
        self.diagram.boxes.insert(0, diagram_box);
    }

    /// Draws a segment's box with one or two lines of text, centred vertically.
    fn draw_segment_box(
        &mut self,
        parent: &ParentDeviceBox<'g>,
        segment: &'g GraphNode,
        area: Rect,
    ) {
        let (label, network_label) = format_vlan_or_network_labels(parent, segment);
        let extra_lines = i32::from(!network_label.is_empty());
        let x = area.x + 10;
        let y = area.center_y() + 4 - 7 * extra_lines;
        let text = FontStyle::Plain.truncate_to_width(&label, area.w - 16);
        let mut labels = vec![new_text_label(x, y, FontStyle::Plain, text, false)];
        if !network_label.is_empty() {
            let network_label = FontStyle::Small.truncate_to_width(&network_label, area.w - 16);
            labels.push(new_text_label(
                x,
                y + 14,
                FontStyle::Small,
                network_label,
                false,
            ));
        }

        self.node_areas.insert(&segment.id, area);
        let tooltip = match segment.kind {
            NodeKind::Vlan => format!(
                "VLAN {} of {}\n{network_label}",
                segment.name, parent.node.name
            ),
            NodeKind::Network => {
                format!("network {label} of {}\n{network_label}", parent.node.name)
            }
            _ => format!("{} of {}", label, parent.node.name),
        };
        self.diagram.boxes.push(DiagramBox {
            kind: DiagramBoxKind::Segment,
            area,
            colour: self.palette.colour_for(segment.network.as_deref()),
            state: segment.state,
            tooltip,
            labels,
        });
    }

    fn lay_out_parent_box(&mut self, node: &'g GraphNode, area: Rect) -> DiagramBox {
        self.node_areas.entry(&node.id).or_insert(area);
        let addresses: String = node.addresses.iter().map(|ip| ip.clone() + "\n").collect();
        DiagramBox {
            kind: DiagramBoxKind::Parent,
            area,
            colour: self.palette.colour_for(None),
            state: node.state,
            tooltip: format!(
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

    /// Draws the rightmost column of a host: its tunnels, uplinks, services and remaining NICs.
    /// Each box is placed level with the box that it connects to, if there is room. Returns the
    /// column's right and bottom coordinates.
    fn draw_port_column(&mut self, host: &'g str, parents_right: i32) -> (i32, i32) {
        let ports = self.list_ports_top_to_bottom(host);
        let Some(widest) = ports.iter().map(|(_, node)| port_box_width(node)).max() else {
            return (parents_right, 0);
        };
        let width = widest.clamp(MIN_PORT_WIDTH_PX, MAX_PORT_WIDTH_PX);
        let gap = if parents_right > PADDING_PX {
            PORT_COLUMN_GAP_PX
        } else {
            0
        };
        let left = parents_right + gap;

        let mut y = HEADER_HEIGHT_PX;
        for (preferred_y, node) in ports {
            if preferred_y != NO_PREFERRED_Y {
                y = y.max(preferred_y - PORT_HEIGHT_PX / 2);
            }
            let area = Rect::new(left, y, width, PORT_HEIGHT_PX);
            self.draw_port_box(node, area);
            y = area.bottom() + BOX_GAP_PX;
        }
        (left + width, y - BOX_GAP_PX)
    }

    /// Returns the nodes of the port column, each with the preferred y coordinate of its centre.
    fn list_ports_top_to_bottom(&self, host: &'g str) -> Vec<(i32, &'g GraphNode)> {
        let mut ports = Vec::new();
        for kind in [
            NodeKind::Tunnel,
            NodeKind::Nic,
            NodeKind::Uplink,
            NodeKind::Service,
        ] {
            for node in self.graph.nodes_on_host(host, kind) {
                let is_drawn = self.node_areas.contains_key(node.id.as_str());
                if kind == NodeKind::Tunnel || !is_drawn {
                    ports.push((self.preferred_port_y(node), node));
                }
            }
        }

        ports.sort_by(compare_by_y_then_name);
        ports
    }

    fn preferred_port_y(&self, node: &GraphNode) -> i32 {
        let edge = edges_of_kind(self.graph, EdgeKind::Port).find(|edge| edge.from == node.id);
        match edge.and_then(|edge| self.node_areas.get(edge.to.as_deref()?)) {
            Some(target_area) => self.port_line_start_y(target_area, edge),
            None => NO_PREFERRED_Y,
        }
    }

    /// Returns the y coordinate at which the line to a port leaves the box `target_area`: at the
    /// header if the box is a router or a tall bridge, and otherwise in the middle.
    fn port_line_start_y(&self, target_area: &Rect, edge: Option<&GraphEdge>) -> i32 {
        let to = edge
            .and_then(|edge| edge.to.as_deref())
            .and_then(|id| self.graph.find_node(id));
        match to {
            Some(node) if node.kind == NodeKind::Bridge && target_area.h > 90 => target_area.y + 20,
            Some(node) if node.kind == NodeKind::Router => target_area.y + 20,
            _ => target_area.center_y(),
        }
    }

    /// Draws a port's box, and the lines from the boxes that the port connects to.
    fn draw_port_box(&mut self, node: &'g GraphNode, area: Rect) {
        let colour = self.palette.colour_for(node.network.as_deref());
        for edge in edges_of_kind(self.graph, EdgeKind::Port).filter(|edge| edge.from == node.id) {
            let Some(&target_area) = edge.to.as_deref().and_then(|to| self.node_areas.get(to))
            else {
                continue;
            };
            let from = (
                target_area.right(),
                self.port_line_start_y(&target_area, Some(edge)),
            );
            self.diagram.lines.push(ConnectorLine {
                from,
                to: (area.x, area.center_y()),
                curve: (18, -18),
                thick: false,
                colour: colour.clone(),
                state: edge.state,
                tooltip: match node.kind {
                    NodeKind::Service => {
                        format!("{} has its address here", format_node_title(node))
                    }
                    _ => format!("{} is a port", node.name),
                },
            });
        }

        self.tunnel_anchors
            .insert(node.id.clone(), (area.right(), area.center_y()));
        let kind = node.kind.label();
        let about = node.about.as_deref().unwrap_or(kind);
        self.diagram.boxes.push(DiagramBox {
            kind: DiagramBoxKind::Port,
            area,
            colour,
            state: node.state,
            tooltip: format!("{kind} {}\n{about}\n{}", node.name, node.state.as_str()),
            labels: build_box_name_and_subtitle_labels(
                area,
                9,
                area.w - 16,
                &format_node_title(node),
                &format_port_address_and_kind(node),
            ),
        });
    }

    fn draw_container_box(&mut self, container: &ContainerBox<'g>, area: Rect) {
        let mut tooltip_lines = vec![container.node.name.clone()];
        let mut networks = Vec::new();
        for row in &container.edge_rows {
            let edge = row.edge;
            let y = area.y + 29 + ROW_HEIGHT_PX * i32::try_from(row.index).unwrap_or(0);
            let (name, _) = edge_ifname_and_addresses(edge, row.is_peer_end);
            let key = (
                container.node.id.as_str(),
                name.unwrap_or_default().to_owned(),
            );
            self.interface_anchors.insert(key, (area.x, y));
            tooltip_lines.push(format_edge_tooltip(edge, row.is_peer_end));
            networks.push(edge.network.as_deref());
        }

        // Colour the box only if all of its interfaces are in the same network.
        networks.dedup();
        let network = match networks[..] {
            [network] => network,
            _ => None,
        };
        self.node_areas.insert(&container.node.id, area);
        self.diagram.boxes.push(DiagramBox {
            kind: DiagramBoxKind::Container,
            area,
            colour: self.palette.colour_for(network),
            state: container.node.state,
            tooltip: tooltip_lines.join("\n"),
            labels: build_container_box_text_labels(container, area),
        });
    }
}

/// The box of a bridge, NIC or router, with the segments drawn inside it.
struct ParentDeviceBox<'g> {
    node: &'g GraphNode,
    /// The boxes inside the device's box. For a router, these are its networks. For a bridge or
    /// NIC, these are the device itself (if it has untagged attachments), and then its VLANs.
    segments: Vec<&'g GraphNode>,
}

/// Returns the parent devices of `host` with their segments: bridges first, then routers, then
/// NICs.
fn collect_bridges_routers_and_nics<'g>(
    graph: &'g NetworkGraph,
    host: &'g str,
) -> Vec<ParentDeviceBox<'g>> {
    let has_attachments = |id: &str| {
        edges_of_kind(graph, EdgeKind::Attachment).any(|edge| edge.to.as_deref() == Some(id))
    };

    let mut parents = Vec::new();
    for kind in [NodeKind::Bridge, NodeKind::Router, NodeKind::Nic] {
        let segment_kind = match kind {
            NodeKind::Router => NodeKind::Network,
            _ => NodeKind::Vlan,
        };
        for node in graph.nodes_on_host(host, kind) {
            let mut child_segments: Vec<&GraphNode> = graph
                .nodes_on_host(host, segment_kind)
                .filter(|segment| segment.parent.as_ref() == Some(&node.id))
                .collect();
            child_segments.sort_by(|a, b| compare_natural_order(&a.name, &b.name));

            let mut segments: Vec<&GraphNode> = Vec::new();
            if has_attachments(&node.id) {
                segments.push(node);
            }
            segments.extend(child_segments);
            // Keep a router or a NIC only if it has segments. A NIC without segments is drawn in
            // the port column instead.
            if kind == NodeKind::Bridge || !segments.is_empty() {
                parents.push(ParentDeviceBox { node, segments });
            }
        }
    }
    parents
}

/// Returns the title and subtitle of a box inside a router, bridge or NIC. A router's network shows
/// its name and description. Any other box shows a label such as "VLAN 10" or "untagged", and its
/// network's name unless the parent device has the same name.
fn format_vlan_or_network_labels(
    parent: &ParentDeviceBox<'_>,
    segment: &GraphNode,
) -> (String, String) {
    if segment.kind == NodeKind::Network {
        return (
            segment.name.clone(),
            segment.about.clone().unwrap_or_default(),
        );
    }

    let has_vlans = parent
        .segments
        .iter()
        .any(|segment| segment.kind == NodeKind::Vlan);
    let label = match segment.kind {
        NodeKind::Vlan => format!("VLAN {}", segment.name),
        _ if has_vlans => "untagged".into(),
        _ => "no VLANs".into(),
    };
    let network = segment
        .network
        .clone()
        .filter(|network| *network != parent.node.name);
    (label, network.unwrap_or_default())
}

fn parent_device_box_width(parent: &ParentDeviceBox<'_>) -> i32 {
    let subtitle_width = FontStyle::Small.text_width(&format_kind_and_first_address(parent.node));
    let header_width = FontStyle::Name
        .text_width(&parent.node.name)
        .max(subtitle_width)
        + 24;
    let segment_widths = parent.segments.iter().map(|segment| {
        let (label, subtitle) = format_vlan_or_network_labels(parent, segment);
        FontStyle::Plain
            .text_width(&label)
            .max(FontStyle::Small.text_width(&subtitle))
            + 34
    });
    segment_widths
        .chain([header_width])
        .max()
        .unwrap_or(0)
        .clamp(112, 200)
}

fn port_box_width(node: &GraphNode) -> i32 {
    let title_width = FontStyle::Name.text_width(&format_node_title(node));
    let subtitle_width = FontStyle::Small.text_width(&format_port_address_and_kind(node));
    title_width.max(subtitle_width) + 22
}

fn node_kind_label(node: &GraphNode) -> &str {
    node.about.as_deref().unwrap_or_else(|| node.kind.label())
}

/// Returns the subtitle of a parent device's box.
fn format_kind_and_first_address(node: &GraphNode) -> String {
    match node.addresses.first() {
        Some(first) => format!("{} {first}", node_kind_label(node)),
        None => node_kind_label(node).into(),
    }
}

/// Returns the subtitle of a port's box.
fn format_port_address_and_kind(node: &GraphNode) -> String {
    let about = node_kind_label(node);
    if let Some(first) = node.addresses.first() {
        return format!("{first}, {about}");
    }
    // Cut the description before the tunnel's endpoints.
    let end = [" from ", " to "]
        .iter()
        .filter_map(|word| about.find(word))
        .min();
    about[..end.unwrap_or(about.len())].to_owned()
}

fn format_edge_tooltip(edge: &GraphEdge, is_peer_end: bool) -> String {
    let (name, addresses) = edge_ifname_and_addresses(edge, is_peer_end);
    let mut parts = vec![name.unwrap_or_default().to_owned()];
    parts.extend(addresses.iter().cloned());
    parts.extend(edge.vlan.as_ref().map(|vlan| format!("VLAN {vlan}")));
    parts.extend(
        edge.network
            .as_ref()
            .map(|network| format!("network {network}")),
    );
    parts.extend(edge.publish.iter().map(|port| format!("port {port}")));
    if !is_peer_end {
        parts.extend(edge.shape.clone());
    }
    parts.extend(edge.format_backend_state());
    parts.push(edge.state.as_str().to_owned());
    parts.join(" · ")
}
