//! Lays out the whole diagram: hosts in two columns that face each other, tunnels in the lane
//! between the columns, and the title and legend at the top.
//!
//! A peer is a tunnel's remote endpoint that is not drawn as a host. An anchor is the point at
//! which a tunnel's line meets a host.

use std::collections::{BTreeMap, HashMap};

use super::colour::NetworkPalette;
use super::host_layout::{self, HostDrawing};
use super::shapes::{
    ConnectorLine, Diagram, DiagramBox, DiagramBoxKind, Rect, TextLabel, new_text_label,
};
use super::text_metrics::{FontStyle, compare_natural_order};
use super::{compare_by_y_then_name, edges_of_kind, nodes_of_kind};
use crate::cli::status::format_count_with_noun;
use netpipe_observe::graph::model::{
    EdgeKind, GraphEdge, GraphElementState, GraphNode, NetworkGraph, NodeKind,
};

const MARGIN_PX: i32 = 20;
const TUNNEL_LANE_WIDTH_PX: i32 = 150;
const HOST_ROW_GAP_PX: i32 = 24;
const MIN_DIAGRAM_WIDTH_PX: i32 = 460;
const PEER_HEIGHT_PX: i32 = 38;
const PEER_GAP_PX: i32 = 10;

/// Draws all hosts, sorted by name.
fn draw_hosts(graph: &NetworkGraph, palette: &NetworkPalette<'_>) -> Vec<HostDrawing> {
    let mut names: Vec<&str> = nodes_of_kind(graph, NodeKind::Host)
        .map(|node| node.name.as_str())
        .collect();
    names.sort_by(|a, b| compare_natural_order(a, b));
    names
        .iter()
        .map(|name| host_layout::draw_host(graph, palette, name))
        .collect()
}

pub fn lay_out_hosts_and_tunnels(graph: &NetworkGraph, palette: &NetworkPalette<'_>) -> Diagram {
    let hosts = draw_hosts(graph, palette);
    let peers: Vec<&GraphNode> = nodes_of_kind(graph, NodeKind::Peer).collect();
    let lane_width = tunnel_lane_width(graph, hosts.len(), &peers);
    // Hosts alternate between the left and the right column.
    let column_width = |side: usize| {
        hosts
            .iter()
            .skip(side)
            .step_by(2)
            .map(|host| host.diagram.width)
            .max()
            .unwrap_or(0)
    };
    let left_width = column_width(0);
    let right_width = column_width(1);
    let width = (left_width + lane_width + right_width + 2 * MARGIN_PX).max(MIN_DIAGRAM_WIDTH_PX);

    // Place the hosts below the legend, two in each row, and collect their anchors.
    let mut diagram = draw_title_and_legend(graph, palette, width);
    let mut y = diagram.height;
    let mut anchors = HashMap::new();
    let mut row_height = 0;
    for (index, mut host) in hosts.into_iter().enumerate() {
        let is_left = index % 2 == 0;
        let x = if is_left {
            MARGIN_PX + left_width - host.diagram.width
        } else {
            host_layout::mirror_horizontally(&mut host);
            MARGIN_PX + left_width + lane_width
        };

        host.diagram.shift_by(x, y);
        for (id, (anchor_x, anchor_y)) in host.tunnel_anchors {
            anchors.insert(
                id,
                TunnelAnchor {
                    x: anchor_x + x,
                    y: anchor_y + y,
                    opens_right: is_left,
                },
            );
        }
        row_height = row_height.max(host.diagram.height);
        diagram.boxes.extend(host.diagram.boxes);
        diagram.lines.extend(host.diagram.lines);

        if !is_left {
            y += row_height + HOST_ROW_GAP_PX;
            row_height = 0;
        }
    }

    // Draw the tunnels and their remote endpoints in the lane between the host columns. Then size
    // the diagram to fit everything.
    let has_half_filled_row = row_height > 0;
    let bottom = if has_half_filled_row {
        y + row_height
    } else {
        y - HOST_ROW_GAP_PX
    };
    let lane_x = MARGIN_PX + left_width;
    let tunnels_bottom = draw_tunnels_and_peers(
        graph,
        palette,
        &mut diagram,
        &anchors,
        &peers,
        lane_x,
        lane_width,
    );

    diagram.width = width;
    diagram.height = bottom.max(tunnels_bottom).max(diagram.height) + MARGIN_PX;
    diagram
}

/// Returns the width of the lane between the host columns, which must fit the widest peer's box.
fn tunnel_lane_width(graph: &NetworkGraph, host_count: usize, peers: &[&GraphNode]) -> i32 {
    let widest = peers.iter().map(|peer| peer_box_width(peer)).max();
    let has_tunnels = graph.edges.iter().any(|edge| edge.kind == EdgeKind::Tunnel);
    match (widest, host_count) {
        (Some(widest), 1) => widest + 60,
        (Some(widest), _) => (widest + 120).max(TUNNEL_LANE_WIDTH_PX),
        (None, 0 | 1) => 0,
        (None, _) if has_tunnels => TUNNEL_LANE_WIDTH_PX,
        (None, _) => 40,
    }
}

fn peer_box_width(peer: &GraphNode) -> i32 {
    let caption_width = FontStyle::Small.text_width(remote_tunnel_endpoint_caption(peer));
    caption_width.max(FontStyle::Code.text_width(&peer.name)) + 24
}

fn remote_tunnel_endpoint_caption(peer: &GraphNode) -> &str {
    peer.about.as_deref().unwrap_or("another host")
}

/// The point at which a tunnel's line starts.
struct TunnelAnchor {
    x: i32,
    y: i32,
    /// Whether the line leaves to the right, as it does for hosts in the left column.
    opens_right: bool,
}

/// The anchor of each tunnel, by node ID.
type TunnelAnchorPoints = HashMap<String, TunnelAnchor>;

/// Draws the tunnel lines and the peers' boxes. Returns the y coordinate below the last peer's box,
/// or the diagram's current height if there is no peer.
fn draw_tunnels_and_peers<'g>(
    graph: &'g NetworkGraph,
    palette: &NetworkPalette<'_>,
    diagram: &mut Diagram,
    anchors: &TunnelAnchorPoints,
    peers: &[&'g GraphNode],
    lane_x: i32,
    lane_width: i32,
) -> i32 {
    let with_preferred_y =
        |peer: &&'g GraphNode| (mean_tunnel_anchor_y(graph, peer, anchors), *peer);
    let mut sorted_peers: Vec<(i32, &GraphNode)> = peers.iter().map(with_preferred_y).collect();
    sorted_peers.sort_by(compare_by_y_then_name);

    // Stack the boxes of the remote tunnel endpoints from top to bottom. Place each box as close to
    // the height of its tunnels as it can be without overlapping the previous box.
    let mut peer_areas: BTreeMap<&str, Rect> = BTreeMap::new();
    let mut y = diagram.height;
    for (preferred_y, peer) in sorted_peers {
        let box_width = peer_box_width(peer);
        let has_one_column = anchors.values().all(|anchor| anchor.opens_right);
        let indent = if has_one_column {
            lane_width - box_width
        } else {
            (lane_width - box_width) / 2
        };
        let top = y.max(preferred_y - PEER_HEIGHT_PX / 2);
        let area = Rect::new(lane_x + indent, top, box_width, PEER_HEIGHT_PX);
        y = area.bottom() + PEER_GAP_PX;
        peer_areas.insert(&peer.id, area);
    }

    for edge in edges_of_kind(graph, EdgeKind::Tunnel) {
        if let Some(line) = build_tunnel_line(graph, palette, edge, anchors, &peer_areas) {
            diagram.lines.push(line);
        }
    }
    for peer in peers {
        if let Some(area) = peer_areas.get(peer.id.as_str()) {
            diagram.boxes.push(build_peer_box(peer, *area, palette));
        }
    }
    y
}

/// Returns the mean y coordinate at which the tunnels to a remote endpoint start.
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
    let label = |font: FontStyle, y: i32, label: &str, faint| {
        new_text_label(area.x + 12, area.y + y, font, label.to_owned(), faint)
    };
    DiagramBox {
        kind: DiagramBoxKind::Peer,
        area,
        colour: palette.colour_for(None),
        state: GraphElementState::Recorded,
        tooltip: format!("{} {}", remote_tunnel_endpoint_caption(peer), peer.name),
        labels: vec![
            label(FontStyle::Code, 16, &peer.name, false),
            label(
                FontStyle::Small,
                30,
                remote_tunnel_endpoint_caption(peer),
                true,
            ),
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
    let TunnelAnchor { x, y, opens_right } = *anchors.get(&edge.from)?;
    let curve_for = |opens_right: bool| if opens_right { 60 } else { -60 };
    let to = edge.to.as_deref()?;
    let (end_point, end_curve) = match (anchors.get(to), peer_areas.get(to)) {
        (Some(end), _) => ((end.x, end.y), curve_for(end.opens_right)),
        (None, Some(area)) if opens_right => ((area.x, area.center_y()), -30),
        (None, Some(area)) => ((area.right(), area.center_y()), 30),
        (None, None) => return None,
    };

    let node = graph.find_node(&edge.from)?;
    let about = node.about.as_deref().unwrap_or_default();
    let remote = edge.to.as_deref().and_then(|to| graph.find_node(to));
    let remote_name = remote.map_or("", |remote_name| remote_name.name.as_str());
    Some(ConnectorLine {
        from: (x, y),
        to: end_point,
        curve: (curve_for(opens_right), end_curve),
        thick: true,
        colour: palette.colour_for(node.network.as_deref()),
        state: edge.state,
        tooltip: format!("{about}\n{} to {remote_name}", node.name),
    })
}

fn format_object_counts(graph: &NetworkGraph, network_count: usize) -> String {
    if graph.nodes.is_empty() {
        return "nothing is recorded".to_owned();
    }
    [
        format_count_with_noun(nodes_of_kind(graph, NodeKind::Host).count(), "host"),
        format_count_with_noun(
            nodes_of_kind(graph, NodeKind::Container).count(),
            "container",
        ),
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
    let counts = format_object_counts(graph, palette.networks().len());
    let mut diagram = Diagram::default();

    // The title is a box of size zero, so that only its labels are drawn.
    let x = MARGIN_PX + FontStyle::Name.text_width("netpipe") + 10;
    diagram.boxes.push(DiagramBox {
        kind: DiagramBoxKind::Key,
        area: Rect::new(MARGIN_PX, 16, 0, 0),
        colour: palette.colour_for(None),
        state: GraphElementState::Recorded,
        tooltip: String::new(),
        labels: vec![
            new_text_label(MARGIN_PX, 30, FontStyle::Name, "netpipe".into(), false),
            new_text_label(x, 30, FontStyle::Plain, counts, true),
        ],
    });

    // Each legend entry is a colour swatch with a label. Entries wrap like words.
    let mut x = MARGIN_PX;
    let mut y = 42;
    for LegendEntry {
        text,
        colour,
        state,
    } in legend_entries(graph, palette, width)
    {
        let entry_width = 26 + FontStyle::Plain.text_width(&text);
        let overflows = x + entry_width > width - MARGIN_PX;
        if overflows && x > MARGIN_PX {
            x = MARGIN_PX;
            y += 22;
        }

        let label: TextLabel = new_text_label(x + 22, y + 13, FontStyle::Plain, text, false);
        diagram.boxes.push(DiagramBox {
            kind: DiagramBoxKind::Key,
            area: Rect::new(x, y + 3, 16, 11),
            colour,
            state,
            tooltip: String::new(),
            labels: vec![label],
        });
        x += entry_width + 16;
    }

    diagram.height = y + 30;
    diagram
}

struct LegendEntry {
    text: String,
    colour: String,
    state: GraphElementState,
}

/// Returns an entry for each network, and one each for the states "missing" and "down" if the graph
/// has them.
fn legend_entries(
    graph: &NetworkGraph,
    palette: &NetworkPalette<'_>,
    width: i32,
) -> Vec<LegendEntry> {
    let mut entries = Vec::new();
    for name in palette.networks() {
        entries.push(LegendEntry {
            text: FontStyle::Plain.truncate_to_width(name, width - 2 * MARGIN_PX - 30),
            colour: palette.colour_for(Some(name)),
            state: GraphElementState::Recorded,
        });
    }

    for (state, text) in [
        (GraphElementState::Missing, "recorded, and missing"),
        (GraphElementState::Down, "down"),
    ] {
        let is_used = graph.nodes.iter().any(|node| node.state == state)
            || graph.edges.iter().any(|edge| edge.state == state);
        if is_used {
            entries.push(LegendEntry {
                text: text.to_owned(),
                colour: palette.colour_for(None),
                state,
            });
        }
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::{NetworkPalette, legend_entries};
    use crate::cli::graph::test_data::sample_graph;

    #[test]
    fn a_truncated_name_keeps_its_colour_in_the_legend() {
        let name = "w".repeat(60);
        let palette = NetworkPalette::new(vec![&name]);

        let entry = &legend_entries(&sample_graph(), &palette, 300)[0];
        assert_ne!(entry.text, name);
        assert_eq!(entry.colour, palette.colour_for(Some(&name)));
    }
}
