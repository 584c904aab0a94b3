//! Lays out one host in the image that `netpipe graph` draws. Start reading at `draw_host`.
//!
//! The containers are on the left. In the middle are the *parents*: bridges, NICs and routers. Each
//! has *segments* inside it, for VLANs, networks or untagged traffic, which are as tall as the
//! containers beside them, so that the lines stay short. On the right are the *ports*: tunnels,
//! uplinks, services and NICs without segments. They face the other hosts, so a host in the image's
//! right-hand column is mirrored afterwards.

use std::collections::HashMap;

use super::colour::NetworkPalette;
use super::container_box::{
    ContainerBox, ROW_HEIGHT_PX, build_container_box_text_labels, build_container_boxes,
    edge_ifname_and_addresses,
};
use super::parent_box::{
    ParentDeviceBox, collect_parent_devices, format_kind_and_first_address, format_segment_labels,
    node_kind_label,
};
use super::shapes::{ConnectorLine, Diagram, DiagramBox, DiagramBoxKind, Rect, TextLabel};
use super::text_metrics::FontStyle;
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
/// The height below the header of a host that has no boxes.
const MIN_BODY_HEIGHT_PX: i32 = 20;
/// The room that a host's header leaves for the caption after the name.
const CAPTION_ROOM_PX: i32 = 60;

const PARENT_HEADER_HEIGHT_PX: i32 = 38;
const MIN_PARENT_HEIGHT_PX: i32 = 44;
const PARENT_TEXT_INDENT_PX: i32 = 10;
/// The horizontal margin between a device's box and the boxes inside it, such as a bridge's VLANs.
const SEGMENT_INSET_PX: i32 = 7;

const PORT_HEIGHT_PX: i32 = 40;
const MIN_PORT_WIDTH_PX: i32 = 84;
const PORT_COLUMN_GAP_PX: i32 = 44;
const PORT_TEXT_INDENT_PX: i32 = 9;
/// The preferred y coordinate of a tunnel, uplink, service or NIC that connects to no other box.
/// The large value sorts such a node last in its column.
const NO_PREFERRED_Y: i32 = i32::MAX / 2;

/// How much further left each veth pair's arc reaches than the previous arc.
const ARC_STEP_PX: i32 = 10;
/// The least distance between a line and the corner of a box, or the host's left edge.
const LINE_CLEARANCE_PX: i32 = 8;

type Point = (i32, i32);

/// How far a line curves to the right at its start and at its end. Negative is to the left.
type Curve = (i32, i32);

const ATTACHMENT_CURVE: Curve = (30, -30);
const PORT_CURVE: Curve = (18, -18);
const ROUTER_VLAN_CURVE: Curve = (28, 28);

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

struct PortColumnExtent {
    right: i32,
    bottom: i32,
}

pub struct HostDrawing {
    pub diagram: Diagram,
    /// The point at which a tunnel's line meets the host's drawing, keyed by the node ID of the
    /// port.
    pub tunnel_anchors: HashMap<String, Point>,
}

struct HostDrawingBuilder<'g> {
    graph: &'g NetworkGraph,
    palette: &'g NetworkPalette<'g>,
    diagram: Diagram,
    /// The point on a container box's left edge beside each interface's row, by container ID and
    /// interface name.
    interface_anchors: HashMap<(&'g str, String), Point>,
    /// The rectangle of each box that lines can lead to, by node ID.
    node_areas: HashMap<&'g str, Rect>,
    tunnel_anchors: HashMap<String, Point>,
}

/// Draws the host called `host_name`, with its top left corner at the origin.
pub fn draw_host<'g>(
    graph: &'g NetworkGraph,
    palette: &'g NetworkPalette<'g>,
    host_name: &'g str,
) -> HostDrawing {
    let mut builder = HostDrawingBuilder {
        graph,
        palette,
        diagram: Diagram::default(),
        interface_anchors: HashMap::new(),
        node_areas: HashMap::new(),
        tunnel_anchors: HashMap::new(),
    };

    let containers = build_container_boxes(graph, host_name);
    let parents = collect_parent_devices(graph, host_name);
    let (container_column, parent_column) = lay_out_columns(graph, &containers, &parents);

    let bottom =
        builder.draw_parents_and_containers(&containers, &parents, container_column, parent_column);
    let port_extent = builder.draw_port_column(host_name, parent_column.right());
    builder.draw_interface_lines(&containers, container_column.x);
    builder.draw_router_vlan_links();

    let title_width = FontStyle::Name.text_width(host_name) + 2 * PADDING_PX + CAPTION_ROOM_PX;
    let width = (port_extent.right + PADDING_PX).max(title_width).max(MIN_HOST_WIDTH_PX);
    let min_bottom = HEADER_HEIGHT_PX + MIN_BODY_HEIGHT_PX;
    let height = bottom.max(port_extent.bottom).max(min_bottom) + PADDING_PX;
    builder.draw_host_frame(host_name, width, height);

    // Move each tunnel anchor to the right edge of the port column, so that no tunnel line crosses
    // the host's boxes.
    for (x, _) in builder.tunnel_anchors.values_mut() {
        *x = (*x).max(port_extent.right);
    }
    HostDrawing { diagram: builder.diagram, tunnel_anchors: builder.tunnel_anchors }
}

fn lay_out_columns(
    graph: &NetworkGraph,
    containers: &[ContainerBox<'_>],
    parents: &[ParentDeviceBox<'_>],
) -> (Column, Column) {
    let container_column = Column {
        x: PADDING_PX + veth_arc_margin(graph, containers),
        width: containers.iter().map(ContainerBox::width).max().unwrap_or(0),
    };

    let has_one_column = containers.is_empty() || parents.is_empty();
    let gap = if has_one_column { 0 } else { COLUMN_GAP_PX };
    let parent_column = Column {
        x: container_column.right() + gap,
        width: parents.iter().map(ParentDeviceBox::width).max().unwrap_or(0),
    };
    (container_column, parent_column)
}

/// Returns the margin to the left of the containers, in which veth pairs are drawn as nested arcs.
fn veth_arc_margin(graph: &NetworkGraph, containers: &[ContainerBox<'_>]) -> i32 {
    const BASE_MARGIN_PX: i32 = 22;
    /// The margin has room for this many nested arcs. Any further arcs overlap.
    const MAX_NESTED_ARCS: i32 = 6;

    let is_container = |id: &str| containers.iter().any(|container| container.node.id == id);
    let veth_count =
        edges_of_kind(graph, EdgeKind::VethPair).filter(|edge| is_container(&edge.from)).count();
    if veth_count == 0 {
        return 0;
    }
    let arc_count = i32::try_from(veth_count).unwrap_or(MAX_NESTED_ARCS).min(MAX_NESTED_ARCS);
    BASE_MARGIN_PX + ARC_STEP_PX * arc_count
}

/// Returns the curve of the arc with `arc_number`, counted from 1. Each arc reaches further left than
/// the previous one, as far as the margin before `column_x` allows.
fn veth_arc_curve(arc_number: i32, column_x: i32) -> Curve {
    const BASE_REACH_PX: i32 = 20;

    let reach = (BASE_REACH_PX + ARC_STEP_PX * arc_number).min(column_x - LINE_CLEARANCE_PX);
    // A cubic Bézier arc reaches only 3/4 of the way to its control points.
    let offset = -reach * 4 / 3;
    (offset, offset)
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

    let mirror = |(x, y): Point| (width - x, y);
    for line in &mut host.diagram.lines {
        line.from = mirror(line.from);
        line.to = mirror(line.to);
        let (start_curve, end_curve) = line.curve;
        line.curve = (-start_curve, -end_curve);
    }
    for (x, _) in host.tunnel_anchors.values_mut() {
        *x = width - *x;
    }
}

/// Returns the point on a box's left edge that is nearest to the vertical position `y`, keeping
/// clear of the corners.
fn left_edge_anchor(target_area: &Rect, y: i32) -> Point {
    let min_y = target_area.y + LINE_CLEARANCE_PX;
    let max_y = target_area.bottom() - LINE_CLEARANCE_PX;
    (target_area.x, y.clamp(min_y, max_y.max(min_y)))
}

/// Builds the two labels of a box: its name, and a faint subtitle below.
fn build_box_name_and_subtitle_labels(
    area: Rect,
    indent: i32,
    name: &str,
    subtitle: &str,
) -> Vec<TextLabel> {
    const NAME_BASELINE_PX: i32 = 17;
    const SUBTITLE_BASELINE_PX: i32 = 31;

    let x = area.x + indent;
    vec![
        TextLabel::normal(x, area.y + NAME_BASELINE_PX, FontStyle::Name, name.into()),
        TextLabel::faint(x, area.y + SUBTITLE_BASELINE_PX, FontStyle::Small, subtitle.into()),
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
            let bottom = self.draw_parent_and_its_containers(
                parent,
                containers,
                container_column,
                parent_column,
                y,
            );
            y = bottom + PARENT_GAP_PX;
        }

        let segments = || parents.iter().flat_map(|parent| &parent.segments);
        let is_drawn = |id: &str| segments().any(|segment| segment.id == id);
        let unattached =
            containers.iter().filter(|container| !container.parent_id.is_some_and(is_drawn));
        let containers_bottom = self.draw_container_column(unattached, container_column, y);
        // If no such container was drawn, the drawing ends at the last parent device, without the
        // gap that was added below it.
        if containers_bottom > y { containers_bottom } else { y - PARENT_GAP_PX }
    }

    /// Draws one parent device at `top`, with the containers of each segment beside that segment.
    /// Returns the y coordinate of the bottom of the parent's box.
    fn draw_parent_and_its_containers(
        &mut self,
        parent: &ParentDeviceBox<'g>,
        containers: &[ContainerBox<'g>],
        container_column: Column,
        parent_column: Column,
        top: i32,
    ) -> i32 {
        let first_box_index = self.diagram.boxes.len();
        let mut segment_top = top + PARENT_HEADER_HEIGHT_PX;
        let mut bottom = segment_top;
        for segment in &parent.segments {
            let attached = containers
                .iter()
                .filter(|container| container.parent_id == Some(segment.id.as_str()));
            let containers_bottom =
                self.draw_container_column(attached, container_column, segment_top);
            let area = Rect::new(
                parent_column.x + SEGMENT_INSET_PX,
                segment_top,
                parent_column.width - 2 * SEGMENT_INSET_PX,
                (containers_bottom - segment_top).max(MIN_SEGMENT_HEIGHT_PX),
            );
            self.draw_segment_box(parent, segment, area);
            segment_top = area.bottom() + BOX_GAP_PX;
            bottom = area.bottom() + SEGMENT_INSET_PX;
        }

        // The parent's height is known only now, but its box must be drawn behind the segments. So
        // insert the box before theirs.
        let height = (bottom - top).max(MIN_PARENT_HEIGHT_PX);
        let area = Rect::new(parent_column.x, top, parent_column.width, height);
        let diagram_box = self.lay_out_parent_box(parent.node, area);
        self.diagram.boxes.insert(first_box_index, diagram_box);
        area.bottom()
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
    /// pair. `column_x` is the x coordinate of the container column.
    fn draw_interface_lines(&mut self, containers: &[ContainerBox<'g>], column_x: i32) {
        let mut arc_count = 0;
        // A veth pair has a row at each end. Draw its arc only once.
        let rows = containers.iter().flat_map(|container| &container.edge_rows);
        for row in rows.filter(|row| !row.is_peer_end) {
            let edge = row.edge;
            if edge.kind != EdgeKind::VethPair {
                if let Some([from, to]) = self.find_attachment_line_ends(edge) {
                    self.draw_edge_line(edge, from, to, ATTACHMENT_CURVE);
                }
            } else if let Some([from, to]) = self.find_veth_arc_ends(edge) {
                arc_count += 1;
                self.draw_edge_line(edge, from, to, veth_arc_curve(arc_count, column_x));
            }
        }
    }

    /// Returns the ends of the line from a container's right edge to the box that its interface is
    /// attached to. Returns `None` if either is not drawn.
    fn find_attachment_line_ends(&self, edge: &'g GraphEdge) -> Option<[Point; 2]> {
        let (_, y) = self.find_interface_anchor(&edge.from, edge.ifname.as_deref())?;
        let container_area = self.node_areas.get(edge.from.as_str())?;
        let target_area = self.node_areas.get(edge.to.as_deref()?)?;
        Some([(container_area.right(), y), left_edge_anchor(target_area, y)])
    }

    fn find_veth_arc_ends(&self, edge: &'g GraphEdge) -> Option<[Point; 2]> {
        let from = self.find_interface_anchor(&edge.from, edge.ifname.as_deref())?;
        let to = self.find_interface_anchor(edge.to.as_deref()?, edge.peer_ifname.as_deref())?;
        Some([from, to])
    }

    /// Returns the point on a container's left edge beside the row of the interface `ifname`.
    fn find_interface_anchor(&self, container_id: &'g str, ifname: Option<&str>) -> Option<Point> {
        let key = (container_id, ifname.unwrap_or_default().to_owned());
        self.interface_anchors.get(&key).copied()
    }

    fn draw_edge_line(&mut self, edge: &GraphEdge, from: Point, to: Point, curve: Curve) {
        // The tooltip describes the interface at the edge's start, not the peer of a veth pair.
        let is_peer_end = false;
        self.diagram.lines.push(ConnectorLine {
            from,
            to,
            curve,
            thick: false,
            colour: self.palette.colour_for(edge.network.as_deref()),
            state: edge.state,
            tooltip: format_edge_tooltip(edge, is_peer_end),
        });
    }

    /// Draws an arc between each network of a router and the VLAN that carries the network. The
    /// arcs are on the right of the boxes, away from the containers.
    fn draw_router_vlan_links(&mut self) {
        for edge in edges_of_kind(self.graph, EdgeKind::RouterVlanLink) {
            if let Some(from) = self.find_right_edge_middle(&edge.from)
                && let Some(to_id) = &edge.to
                && let Some(to) = self.find_right_edge_middle(to_id)
            {
                self.draw_edge_line(edge, from, to, ROUTER_VLAN_CURVE);
            }
        }
    }

    fn find_right_edge_middle(&self, node_id: &str) -> Option<Point> {
        let area = self.node_areas.get(node_id)?;
        Some((area.right(), area.center_y()))
    }

    fn draw_host_frame(&mut self, host_name: &str, width: i32, height: i32) {
        const BASELINE_PX: i32 = 23;
        const CAPTION_GAP_PX: i32 = 8;

        let node = self.graph.nodes_on_host(host_name, NodeKind::Host).next();
        let state = node.map_or_default(|node| node.state);
        let caption = match state {
            // Other hosts are known only from the records, so they are never `Up`.
            GraphElementState::Up => "this host",
            GraphElementState::Down => "down",
            _ => node.and_then(|node| node.about.as_deref()).unwrap_or("host"),
        };

        let x = PADDING_PX + FontStyle::Name.text_width(host_name) + CAPTION_GAP_PX;
        let diagram_box = DiagramBox {
            kind: DiagramBoxKind::Host,
            area: Rect::new(0, 0, width, height),
            colour: self.palette.neutral_colour(),
            state,
            tooltip: format!("host {host_name}"),
            labels: vec![
                TextLabel::normal(PADDING_PX, BASELINE_PX, FontStyle::Name, host_name.into()),
                TextLabel::faint(x, BASELINE_PX, FontStyle::Small, caption.into()),
            ],
        };

        (self.diagram.width, self.diagram.height) = (width, height);
        // The frame goes first in the list, so that it is drawn behind everything else.
        self.diagram.boxes.insert(0, diagram_box);
    }

    fn draw_segment_box(
        &mut self,
        parent: &ParentDeviceBox<'g>,
        segment: &'g GraphNode,
        area: Rect,
    ) {
        let (label, network_label) = format_segment_labels(parent, segment);
        let labels = build_segment_labels(area, &label, &network_label);

        self.node_areas.insert(&segment.id, area);
        let tooltip = match segment.kind {
            NodeKind::Vlan => {
                format!("VLAN {} of {}\n{network_label}", segment.name, parent.node.name)
            }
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

    /// Returns the box of a parent device, and remembers its position. The caller inserts the box
    /// into the diagram.
    fn lay_out_parent_box(&mut self, node: &'g GraphNode, area: Rect) -> DiagramBox {
        // The inner box for the device's untagged traffic has the same ID as the device. Do not
        // overwrite its entry, so that lines lead to that inner box.
        self.node_areas.entry(&node.id).or_insert(area);
        let addresses: String = node.addresses.iter().map(|ip| ip.clone() + "\n").collect();
        DiagramBox {
            kind: DiagramBoxKind::Parent,
            area,
            colour: self.palette.neutral_colour(),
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
                PARENT_TEXT_INDENT_PX,
                &node.name,
                &format_kind_and_first_address(node),
            ),
        }
    }

    /// Draws the rightmost column of a host: its tunnels, uplinks, services and remaining NICs.
    /// Each box is placed level with the box that it connects to, if there is room.
    fn draw_port_column(&mut self, host: &'g str, parents_right: i32) -> PortColumnExtent {
        let ports = self.list_ports_top_to_bottom(host);
        let Some(widest) = ports.iter().map(|(_, node)| port_box_width(node)).max() else {
            return PortColumnExtent { right: parents_right, bottom: 0 };
        };
        let width = widest.max(MIN_PORT_WIDTH_PX);
        // Without containers and parents, the earlier columns end where they start.
        let is_first_column = parents_right <= PADDING_PX;
        let gap = if is_first_column { 0 } else { PORT_COLUMN_GAP_PX };
        let left = parents_right + gap;

        // Go down the column. A port moves down to its preferred height, but never up into the
        // previous port.
        let mut y = HEADER_HEIGHT_PX;
        for (preferred_y, node) in ports {
            if preferred_y != NO_PREFERRED_Y {
                y = y.max(preferred_y - PORT_HEIGHT_PX / 2);
            }
            let area = Rect::new(left, y, width, PORT_HEIGHT_PX);
            self.draw_port_box(node, area);
            y = area.bottom() + BOX_GAP_PX;
        }
        PortColumnExtent { right: left + width, bottom: y - BOX_GAP_PX }
    }

    /// Returns the nodes of the port column, each with the preferred y coordinate of its centre.
    fn list_ports_top_to_bottom(&self, host: &'g str) -> Vec<(i32, &'g GraphNode)> {
        let mut ports = Vec::new();
        for kind in [NodeKind::Tunnel, NodeKind::Nic, NodeKind::Uplink, NodeKind::Service] {
            for node in self.graph.nodes_on_host(host, kind) {
                let is_drawn = self.node_areas.contains_key(node.id.as_str());
                // A NIC with segments has already been drawn as a parent device, and is not
                // repeated here. A tunnel gets a port's box in any case.
                if kind == NodeKind::Tunnel || !is_drawn {
                    ports.push((self.preferred_port_y(node), node));
                }
            }
        }

        ports.sort_by(compare_by_y_then_name);
        ports
    }

    /// Returns the height at which a port's box is level with the box that it connects to, or
    /// `NO_PREFERRED_Y` if it connects to no drawn box.
    fn preferred_port_y(&self, node: &GraphNode) -> i32 {
        let Some(edge) =
            edges_of_kind(self.graph, EdgeKind::Port).find(|edge| edge.from == node.id)
        else {
            return NO_PREFERRED_Y;
        };
        match self.find_port_line_start(edge) {
            Some((_, y)) => y,
            None => NO_PREFERRED_Y,
        }
    }

    /// Returns the point at which the line of `edge` leaves the box that the port connects to: at the
    /// header if the box is a router or a tall bridge, and otherwise in the middle. Returns `None` if
    /// that box is not drawn.
    fn find_port_line_start(&self, edge: &GraphEdge) -> Option<Point> {
        const TALL_BRIDGE_PX: i32 = 90;
        const HEADER_MIDDLE_PX: i32 = 20;

        let target_id = edge.to.as_deref()?;
        let area = self.node_areas.get(target_id)?;
        let leaves_at_header = match self.graph.find_node(target_id).map(|node| node.kind) {
            Some(NodeKind::Router) => true,
            Some(NodeKind::Bridge) => area.h > TALL_BRIDGE_PX,
            _ => false,
        };
        let y = if leaves_at_header { area.y + HEADER_MIDDLE_PX } else { area.center_y() };
        Some((area.right(), y))
    }

    fn draw_port_box(&mut self, node: &'g GraphNode, area: Rect) {
        let colour = self.palette.colour_for(node.network.as_deref());
        for edge in edges_of_kind(self.graph, EdgeKind::Port).filter(|edge| edge.from == node.id) {
            let Some(from) = self.find_port_line_start(edge) else {
                continue;
            };
            self.diagram.lines.push(ConnectorLine {
                from,
                to: (area.x, area.center_y()),
                curve: PORT_CURVE,
                thick: false,
                colour: self
                    .palette
                    .colour_for(edge.network.as_deref().or(node.network.as_deref())),
                state: edge.state,
                tooltip: match node.kind {
                    NodeKind::Service => {
                        format!("{} has its address here", format_node_title(node))
                    }
                    _ => format!("{} is a port", node.name),
                },
            });
        }

        self.tunnel_anchors.insert(node.id.clone(), (area.right(), area.center_y()));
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
                PORT_TEXT_INDENT_PX,
                &format_node_title(node),
                &format_port_address_and_kind(node),
            ),
        });
    }

    fn draw_container_box(&mut self, container: &ContainerBox<'g>, area: Rect) {
        /// The distance from the top of the box to the middle of its first row.
        const FIRST_ROW_MIDDLE_PX: i32 = 29;

        let mut tooltip_lines = vec![container.node.name.clone()];
        let mut networks = Vec::new();
        for row in &container.edge_rows {
            let edge = row.edge;
            let y = area.y
                + FIRST_ROW_MIDDLE_PX
                + ROW_HEIGHT_PX * i32::try_from(row.index).unwrap_or(0);
            let (name, _) = edge_ifname_and_addresses(edge, row.is_peer_end);
            let key = (container.node.id.as_str(), name.unwrap_or_default().to_owned());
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

/// Builds a segment's title and, unless it is empty, its subtitle. The text is centred vertically.
fn build_segment_labels(area: Rect, title: &str, subtitle: &str) -> Vec<TextLabel> {
    const INDENT_PX: i32 = 10;
    const LINE_HEIGHT_PX: i32 = 14;
    /// The distance from the middle of a line of text to its baseline.
    const BASELINE_DROP_PX: i32 = 4;

    let x = area.x + INDENT_PX;
    let centred_baseline = area.center_y() + BASELINE_DROP_PX;
    if subtitle.is_empty() {
        return vec![TextLabel::normal(x, centred_baseline, FontStyle::Plain, title.into())];
    }

    let y = centred_baseline - LINE_HEIGHT_PX / 2;
    vec![
        TextLabel::normal(x, y, FontStyle::Plain, title.into()),
        TextLabel::normal(x, y + LINE_HEIGHT_PX, FontStyle::Small, subtitle.into()),
    ]
}

fn port_box_width(node: &GraphNode) -> i32 {
    const SIDE_PADDING_PX: i32 = 11;

    let title_width = FontStyle::Name.text_width(&format_node_title(node));
    let subtitle_width = FontStyle::Small.text_width(&format_port_address_and_kind(node));
    title_width.max(subtitle_width) + 2 * SIDE_PADDING_PX
}

fn format_port_address_and_kind(node: &GraphNode) -> String {
    let about = node_kind_label(node);
    if let Some(first) = node.addresses.first() {
        return format!("{first}, {about}");
    }
    // Without an address, use the description. For a tunnel, cut it off before the endpoints.
    let end = [" from ", " to "].iter().filter_map(|word| about.find(word)).min();
    about[..end.unwrap_or(about.len())].to_owned()
}

fn format_edge_tooltip(edge: &GraphEdge, is_peer_end: bool) -> String {
    let (name, addresses) = edge_ifname_and_addresses(edge, is_peer_end);
    let mut parts = vec![name.unwrap_or_default().to_owned()];
    parts.extend(addresses.iter().cloned());
    parts.extend(edge.vlan.as_ref().map(|vlan| format!("VLAN {vlan}")));
    parts.extend(edge.network.as_ref().map(|network| format!("network {network}")));
    parts.extend(edge.publish.iter().map(|port| format!("port {port}")));
    if !is_peer_end {
        parts.extend(edge.shape.clone());
    }
    parts.extend(edge.format_backend_state());
    parts.push(edge.state.as_str().to_owned());
    parts.join(" · ")
}
