//! Lays out the whole image that `netpipe graph` draws.
//!
//! The hosts stand in two columns that face each other, so that the tunnels' lines can run in the
//! *lane* between them without crossing a host. A tunnel's endpoint that belongs to none of the
//! drawn hosts, a *peer*, gets a small box in the lane. Start reading at
//! `lay_out_hosts_and_tunnels`.

use std::collections::{BTreeMap, HashMap};

use super::colour::NetworkPalette;
use super::host_layout::{self, HostDrawing};
use super::shapes::{ConnectorLine, Diagram, DiagramBox, DiagramBoxKind, Rect, TextLabel};
use super::text_metrics::{FontStyle, compare_natural_order};
use super::{compare_by_y_then_name, edges_of_kind, nodes_of_kind};
use crate::cli::status::format_count_with_noun;
use netpipe_observe::graph::model::{
    EdgeKind, GraphEdge, GraphElementState, GraphNode, NetworkGraph, NodeKind,
};

const MARGIN_PX: i32 = 20;
const HOST_ROW_GAP_PX: i32 = 24;
const MIN_DIAGRAM_WIDTH_PX: i32 = 460;

const TUNNEL_LANE_WIDTH_PX: i32 = 150;
/// The width of the gap between the two columns of hosts if no tunnel runs there.
const EMPTY_LANE_WIDTH_PX: i32 = 40;
/// How far a tunnel's line runs outwards from a host before it turns.
const HOST_CURVE_PX: i32 = 60;
/// How far a tunnel's line runs outwards from the box of a remote address before it turns.
const PEER_CURVE_PX: i32 = 30;

const PEER_HEIGHT_PX: i32 = 38;
const PEER_GAP_PX: i32 = 10;
/// The room for lines between a peer's box and a column of hosts.
const PEER_CLEARANCE_PX: i32 = 60;
const PEER_TEXT_INDENT_PX: i32 = 12;

pub fn lay_out_hosts_and_tunnels(graph: &NetworkGraph, palette: &NetworkPalette<'_>) -> Diagram {
    let hosts = draw_hosts(graph, palette);
    let peers: Vec<&GraphNode> = nodes_of_kind(graph, NodeKind::Peer).collect();

    // Hosts alternate between the left and the right column.
    let left_width = max_width(hosts.iter().step_by(2));
    let right_width = max_width(hosts.iter().skip(1).step_by(2));
    let lane = TunnelLane {
        x: MARGIN_PX + left_width,
        width: tunnel_lane_width(graph, hosts.len(), &peers),
    };
    let legend_widths =
        palette.networks().iter().map(|name| legend_entry_width(name) + 2 * MARGIN_PX);
    let width = legend_widths
        .fold(lane.right() + right_width + MARGIN_PX, i32::max)
        .max(MIN_DIAGRAM_WIDTH_PX);

    let mut diagram = draw_title_and_legend(graph, palette, width);
    let legend_bottom = diagram.height;
    let placed_hosts = place_hosts(&mut diagram, hosts, lane, legend_bottom);
    let placed_peers =
        position_tunnel_peer_boxes(graph, &peers, &placed_hosts.anchors, lane, legend_bottom);

    for edge in edges_of_kind(graph, EdgeKind::Tunnel) {
        let line =
            build_tunnel_line(graph, palette, edge, &placed_hosts.anchors, &placed_peers.areas);
        diagram.lines.extend(line);
    }
    for peer in peers {
        if let Some(area) = placed_peers.areas.get(peer.id.as_str()) {
            diagram.boxes.push(build_peer_box(peer, *area, palette));
        }
    }

    diagram.width = width;
    diagram.height = legend_bottom.max(placed_hosts.bottom).max(placed_peers.bottom) + MARGIN_PX;
    diagram
}

fn draw_hosts(graph: &NetworkGraph, palette: &NetworkPalette<'_>) -> Vec<HostDrawing> {
    let mut names: Vec<&str> =
        nodes_of_kind(graph, NodeKind::Host).map(|node| node.name.as_str()).collect();
    names.sort_by(|a, b| compare_natural_order(a, b));
    names.iter().map(|name| host_layout::draw_host(graph, palette, name)).collect()
}

fn max_width<'h>(hosts: impl Iterator<Item = &'h HostDrawing>) -> i32 {
    hosts.map(|host| host.diagram.width).max().unwrap_or(0)
}

#[derive(Clone, Copy)]
struct TunnelLane {
    x: i32,
    width: i32,
}

impl TunnelLane {
    fn right(self) -> i32 {
        self.x + self.width
    }
}

/// Returns the width of the lane between the host columns, which must fit the widest peer's box.
fn tunnel_lane_width(graph: &NetworkGraph, host_count: usize, peers: &[&GraphNode]) -> i32 {
    if let Some(widest) = peers.iter().map(|peer| peer_box_width(peer)).max() {
        // With a single host, lines reach a peer's box from one side, so one clearance is enough.
        return if host_count == 1 {
            widest + PEER_CLEARANCE_PX
        } else {
            (widest + 2 * PEER_CLEARANCE_PX).max(TUNNEL_LANE_WIDTH_PX)
        };
    }

    // Without peers, the lane only has to carry lines between hosts.
    let has_tunnels = graph.edges.iter().any(|edge| edge.kind == EdgeKind::Tunnel);
    if host_count <= 1 {
        0
    } else if has_tunnels {
        TUNNEL_LANE_WIDTH_PX
    } else {
        EMPTY_LANE_WIDTH_PX
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Left,
    Right,
}

/// The point at which a tunnel's line meets a host.
struct TunnelAnchor {
    x: i32,
    y: i32,
    side: Side,
}

impl TunnelAnchor {
    /// Returns how far, in pixels, a tunnel's line runs out from the host before it turns. Positive
    /// is to the right.
    fn curve(&self) -> i32 {
        match self.side {
            Side::Left => HOST_CURVE_PX,
            Side::Right => -HOST_CURVE_PX,
        }
    }
}

type TunnelAnchorPoints = HashMap<String, TunnelAnchor>;

struct PlacedHosts {
    anchors: TunnelAnchorPoints,
    /// The y coordinate of the bottom of the last row.
    bottom: i32,
}

/// Adds the hosts to `diagram` from `top` downwards, two in each row.
fn place_hosts(
    diagram: &mut Diagram,
    hosts: Vec<HostDrawing>,
    lane: TunnelLane,
    top: i32,
) -> PlacedHosts {
    let mut placed = PlacedHosts { anchors: HashMap::new(), bottom: top };
    let mut row_top = top;
    for (mut host, side) in hosts.into_iter().zip([Side::Left, Side::Right].into_iter().cycle()) {
        // Both columns touch the lane. A host on the right is mirrored, so that its tunnels face
        // the lane too.
        let host_left = match side {
            Side::Left => lane.x - host.diagram.width,
            Side::Right => {
                host_layout::mirror_horizontally(&mut host);
                lane.right()
            }
        };

        host.diagram.shift_by(host_left, row_top);
        for (node_id, (anchor_x, anchor_y)) in host.tunnel_anchors {
            placed.anchors.insert(
                node_id,
                TunnelAnchor { x: anchor_x + host_left, y: anchor_y + row_top, side },
            );
        }
        placed.bottom = placed.bottom.max(row_top + host.diagram.height);
        diagram.boxes.extend(host.diagram.boxes);
        diagram.lines.extend(host.diagram.lines);

        if side == Side::Right {
            row_top = placed.bottom + HOST_ROW_GAP_PX;
        }
    }
    placed
}

struct PlacedPeers<'g> {
    /// The rectangle of each peer's box, by node ID.
    areas: BTreeMap<&'g str, Rect>,
    /// The y coordinate below the last box and its gap.
    bottom: i32,
}

/// Stacks the peers' boxes in the lane from `top` downwards. Each box is as close to the height of
/// its tunnels as it can be without overlapping the previous box.
fn position_tunnel_peer_boxes<'g>(
    graph: &NetworkGraph,
    peers: &[&'g GraphNode],
    anchors: &TunnelAnchorPoints,
    lane: TunnelLane,
    top: i32,
) -> PlacedPeers<'g> {
    let mut sorted_peers = Vec::new();
    for &peer in peers {
        sorted_peers.push((mean_tunnel_anchor_y(graph, peer, anchors), peer));
    }
    sorted_peers.sort_by(compare_by_y_then_name);

    // If no host in the right column has an anchor, the peers' boxes are at the lane's right edge.
    // Otherwise they are centred.
    let all_from_left = anchors.values().all(|anchor| anchor.side == Side::Left);
    let mut placed = PlacedPeers { areas: BTreeMap::new(), bottom: top };
    for (preferred_y, peer) in sorted_peers {
        let box_width = peer_box_width(peer);
        let spare_width = lane.width - box_width;
        let indent = if all_from_left { spare_width } else { spare_width / 2 };
        let y = placed.bottom.max(preferred_y - PEER_HEIGHT_PX / 2);
        let area = Rect::new(lane.x + indent, y, box_width, PEER_HEIGHT_PX);
        placed.bottom = area.bottom() + PEER_GAP_PX;
        placed.areas.insert(&peer.id, area);
    }
    placed
}

fn peer_box_width(peer: &GraphNode) -> i32 {
    let caption_width = FontStyle::Small.text_width(peer_caption(peer));
    caption_width.max(FontStyle::Code.text_width(&peer.name)) + 2 * PEER_TEXT_INDENT_PX
}

fn peer_caption(peer: &GraphNode) -> &str {
    peer.about.as_deref().unwrap_or("another host")
}

/// Returns the mean y coordinate at which the tunnels to a peer start, or 0 if none of them is
/// drawn.
fn mean_tunnel_anchor_y(
    graph: &NetworkGraph,
    peer: &GraphNode,
    anchors: &TunnelAnchorPoints,
) -> i32 {
    let ys: Vec<i32> = edges_of_kind(graph, EdgeKind::Tunnel)
        .filter(|edge| edge.to.as_ref() == Some(&peer.id))
        .filter_map(|edge| anchors.get(&edge.from))
        .map(|anchor| anchor.y)
        .collect();
    let count = i32::try_from(ys.len()).unwrap_or(1).max(1);
    ys.iter().sum::<i32>() / count
}

fn build_peer_box(peer: &GraphNode, area: Rect, palette: &NetworkPalette<'_>) -> DiagramBox {
    const NAME_BASELINE_PX: i32 = 16;
    const CAPTION_BASELINE_PX: i32 = 30;

    let x = area.x + PEER_TEXT_INDENT_PX;
    let caption = peer_caption(peer);
    DiagramBox {
        kind: DiagramBoxKind::Peer,
        area,
        colour: palette.neutral_colour(),
        state: GraphElementState::Recorded,
        tooltip: format!("{} {}", caption, peer.name),
        labels: vec![
            TextLabel::normal(x, area.y + NAME_BASELINE_PX, FontStyle::Code, peer.name.clone()),
            TextLabel::faint(x, area.y + CAPTION_BASELINE_PX, FontStyle::Small, caption.to_owned()),
        ],
    }
}

/// Builds a tunnel's line to another host's tunnel or to a peer's box. Returns `None` if either end
/// is not drawn.
fn build_tunnel_line(
    graph: &NetworkGraph,
    palette: &NetworkPalette<'_>,
    edge: &GraphEdge,
    anchors: &TunnelAnchorPoints,
    peer_areas: &BTreeMap<&str, Rect>,
) -> Option<ConnectorLine> {
    let start_anchor = anchors.get(&edge.from)?;
    let remote_id = edge.to.as_deref()?;
    let (end_point, end_curve) = if let Some(remote_anchor) = anchors.get(remote_id) {
        ((remote_anchor.x, remote_anchor.y), remote_anchor.curve())
    } else {
        // The line meets the peer's box at the edge that faces the host.
        let area = peer_areas.get(remote_id)?;
        match start_anchor.side {
            Side::Left => ((area.x, area.center_y()), -PEER_CURVE_PX),
            Side::Right => ((area.right(), area.center_y()), PEER_CURVE_PX),
        }
    };

    let tunnel_node = graph.find_node(&edge.from)?;
    let about = tunnel_node.about.as_deref().unwrap_or_default();
    let remote_name = graph.find_node(remote_id).map_or("", |remote| remote.name.as_str());
    Some(ConnectorLine {
        from: (start_anchor.x, start_anchor.y),
        to: end_point,
        curve: (start_anchor.curve(), end_curve),
        thick: true,
        colour: palette.colour_for(tunnel_node.network.as_deref()),
        state: edge.state,
        tooltip: format!("{about}\n{} to {remote_name}", tunnel_node.name),
    })
}

fn format_object_counts(graph: &NetworkGraph, network_count: usize) -> String {
    if graph.nodes.is_empty() {
        return "nothing is recorded".to_owned();
    }
    [
        format_count_with_noun(nodes_of_kind(graph, NodeKind::Host).count(), "host"),
        format_count_with_noun(nodes_of_kind(graph, NodeKind::Container).count(), "container"),
        format_count_with_noun(network_count, "network"),
    ]
    .join(" · ")
}

/// Draws the title and the colour legend. The returned diagram is as high as the title and the
/// legend together.
fn draw_title_and_legend(
    graph: &NetworkGraph,
    palette: &NetworkPalette<'_>,
    width: i32,
) -> Diagram {
    const LEGEND_TOP_PX: i32 = 42;
    const LINE_HEIGHT_PX: i32 = 22;
    const LAST_LINE_HEIGHT_PX: i32 = 30;
    const ENTRY_GAP_PX: i32 = 16;

    let mut diagram = Diagram::default();
    diagram.boxes.push(build_title_box(graph, palette));

    // The legend's entries wrap like words.
    let mut x = MARGIN_PX;
    let mut y = LEGEND_TOP_PX;
    for entry in legend_entries(graph, palette) {
        let entry_width = legend_entry_width(&entry.text);
        let overflows = x + entry_width > width - MARGIN_PX;
        // An entry that is first in its line stays there even if it is too wide.
        if overflows && x > MARGIN_PX {
            x = MARGIN_PX;
            y += LINE_HEIGHT_PX;
        }
        diagram.boxes.push(entry.into_box(x, y));
        x += entry_width + ENTRY_GAP_PX;
    }

    diagram.height = y + LAST_LINE_HEIGHT_PX;
    diagram
}

/// Builds the title as a box of size zero, so that only its labels are drawn.
fn build_title_box(graph: &NetworkGraph, palette: &NetworkPalette<'_>) -> DiagramBox {
    const TOP_PX: i32 = 16;
    const BASELINE_PX: i32 = 30;
    const COUNTS_GAP_PX: i32 = 10;

    let counts = format_object_counts(graph, palette.networks().len());
    let counts_x = MARGIN_PX + FontStyle::Name.text_width("netpipe") + COUNTS_GAP_PX;
    DiagramBox {
        kind: DiagramBoxKind::Key,
        area: Rect::new(MARGIN_PX, TOP_PX, 0, 0),
        colour: palette.neutral_colour(),
        state: GraphElementState::Recorded,
        tooltip: String::new(),
        labels: vec![
            TextLabel::normal(MARGIN_PX, BASELINE_PX, FontStyle::Name, "netpipe".into()),
            TextLabel::faint(counts_x, BASELINE_PX, FontStyle::Plain, counts),
        ],
    }
}

struct LegendEntry {
    text: String,
    colour: String,
    state: GraphElementState,
}

impl LegendEntry {
    /// Builds the entry's colour swatch and label. `x` and `y` are the entry's top left corner.
    fn into_box(self, x: i32, y: i32) -> DiagramBox {
        const SWATCH_TOP_PX: i32 = 3;
        const SWATCH_WIDTH_PX: i32 = 16;
        const SWATCH_HEIGHT_PX: i32 = 11;
        const TEXT_INDENT_PX: i32 = 22;
        const BASELINE_PX: i32 = 13;

        let label =
            TextLabel::normal(x + TEXT_INDENT_PX, y + BASELINE_PX, FontStyle::Plain, self.text);
        DiagramBox {
            kind: DiagramBoxKind::Key,
            area: Rect::new(x, y + SWATCH_TOP_PX, SWATCH_WIDTH_PX, SWATCH_HEIGHT_PX),
            colour: self.colour,
            state: self.state,
            tooltip: String::new(),
            labels: vec![label],
        }
    }
}

/// Returns an entry for each network, and one each for the states "missing" and "down" if the graph
/// has them.
fn legend_entry_width(text: &str) -> i32 {
    /// The swatch and the space around the text.
    const BASE_WIDTH_PX: i32 = 26;

    BASE_WIDTH_PX + FontStyle::Plain.text_width(text)
}

fn legend_entries(graph: &NetworkGraph, palette: &NetworkPalette<'_>) -> Vec<LegendEntry> {
    let mut entries = Vec::new();
    for name in palette.networks() {
        entries.push(LegendEntry {
            text: name.to_string(),
            colour: palette.colour_for(Some(name)),
            state: GraphElementState::Recorded,
        });
    }

    for (state, text) in
        [(GraphElementState::Missing, "recorded, and missing"), (GraphElementState::Down, "down")]
    {
        let is_used = graph.nodes.iter().any(|node| node.state == state)
            || graph.edges.iter().any(|edge| edge.state == state);
        if is_used {
            entries.push(LegendEntry {
                text: text.to_owned(),
                colour: palette.neutral_colour(),
                state,
            });
        }
    }
    entries
}
