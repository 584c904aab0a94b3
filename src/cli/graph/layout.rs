//! Lays out the whole diagram: hosts in two columns whose inner edges face each other, tunnels in
//! the lane between the columns, and the title and legend at the top.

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
    let width = (left_width + lane_width + right_width + 2 * MARGIN_PX).max(460);

    let mut diagram = draw_title_and_legend(graph, palette, width);
    let mut y = diagram.height;
    let mut anchors = HashMap::new();
    let mut row_height = 0;
    for (index, mut host) in hosts.into_iter().enumerate() {
        let x = match index % 2 {
            0 => MARGIN_PX + left_width - host.diagram.width,
            _ => {
                host_layout::mirror_horizontally(&mut host);
                MARGIN_PX + left_width + lane_width
            }
        };

        host.diagram.shift_by(x, y);
        let shift_anchor =
            |(id, point): (_, (i32, i32))| (id, (point.0 + x, point.1 + y, index % 2 == 0));
        anchors.extend(host.tunnel_anchors.into_iter().map(shift_anchor));
        row_height = row_height.max(host.diagram.height);
        diagram.boxes.extend(host.diagram.boxes);
        diagram.lines.extend(host.diagram.lines);

        if index % 2 == 1 {
            y += row_height + HOST_ROW_GAP_PX;
            row_height = 0;
        }
    }

    let bottom = y + if row_height > 0 {
        row_height
    } else {
        -HOST_ROW_GAP_PX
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

/// For each tunnel's node ID: the x and y at which its line starts, and whether the line leaves to
/// the right.
type TunnelAnchorPoints = HashMap<String, (i32, i32, bool)>;

/// Draws the tunnel lines and the boxes of remote endpoints. Returns the y coordinate of the
/// bottom.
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

    let mut peer_areas: BTreeMap<&str, Rect> = BTreeMap::new();
    let mut y = diagram.height;
    for (preferred_y, peer) in sorted_peers {
        let w = peer_box_width(peer);
        let has_one_column = anchors.values().all(|anchor| anchor.2);
        let x = lane_x
            + if has_one_column {
                lane_width - w
            } else {
                (lane_width - w) / 2
            };
        let area = Rect::new(x, y.max(preferred_y - 19), w, 38);
        y = area.bottom() + 10;
        peer_areas.insert(&peer.id, area);
    }

    for edge in edges_of_kind(graph, EdgeKind::Tunnel) {
        let line = build_tunnel_line(graph, palette, edge, anchors, &peer_areas);
        diagram.lines.extend(line);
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
        .map(|anchor| anchor.1)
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

fn build_tunnel_line(
    graph: &NetworkGraph,
    palette: &NetworkPalette<'_>,
    edge: &GraphEdge,
    anchors: &TunnelAnchorPoints,
    peer_areas: &BTreeMap<&str, Rect>,
) -> Option<ConnectorLine> {
    let (x, y, opens_right) = *anchors.get(&edge.from)?;
    let curve_for = |opens_right: bool| if opens_right { 60 } else { -60 };
    let to = edge.to.as_deref()?;
    let (to, end_curve) = match (anchors.get(to), peer_areas.get(to)) {
        (Some((x, y, opens_right)), _) => ((*x, *y), curve_for(*opens_right)),
        (None, Some(area)) if opens_right => ((area.x, area.center_y()), -30),
        (None, Some(area)) => ((area.right(), area.center_y()), 30),
        (None, None) => return None,
    };

    let node = graph.find_node(&edge.from)?;
    let about = node.about.as_deref().unwrap_or_default();
    let remote = edge.to.as_deref().and_then(|to| graph.find_node(to));
    let remote = remote.map_or("", |remote| remote.name.as_str());
    Some(ConnectorLine {
        from: (x, y),
        to,
        curve: (curve_for(opens_right), end_curve),
        thick: true,
        colour: palette.colour_for(node.network.as_deref()),
        state: edge.state,
        tooltip: format!("{about}\n{} to {remote}", node.name),
    })
}

fn format_object_counts(graph: &NetworkGraph, networks: usize) -> String {
    if graph.nodes.is_empty() {
        return "nothing is recorded".to_owned();
    }
    [
        format_count_with_noun(nodes_of_kind(graph, NodeKind::Host).count(), "host"),
        format_count_with_noun(
            nodes_of_kind(graph, NodeKind::Container).count(),
            "container",
        ),
        format_count_with_noun(networks, "network"),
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
    let mut add_box =
        |area: Rect, labels: Vec<TextLabel>, colour: String, state: GraphElementState| {
            diagram.boxes.push(DiagramBox {
                kind: DiagramBoxKind::Key,
                area,
                colour,
                state,
                tooltip: String::new(),
                labels,
            });
        };

    let x = MARGIN_PX + FontStyle::Name.text_width("netpipe") + 10;
    let area = Rect::new(MARGIN_PX, 16, 0, 0);
    let labels = vec![
        new_text_label(MARGIN_PX, 30, FontStyle::Name, "netpipe".into(), false),
        new_text_label(x, 30, FontStyle::Plain, counts, true),
    ];
    add_box(
        area,
        labels,
        palette.colour_for(None),
        GraphElementState::Recorded,
    );

    let entries = legend_entries(graph, palette, width);
    let mut x = MARGIN_PX;
    let mut y = 42;
    for (text, colour, state) in entries {
        let w = 26 + FontStyle::Plain.text_width(&text);
        if x + w > width - MARGIN_PX && x > MARGIN_PX {
            x = MARGIN_PX;
            y += 22;
        }
        let area = Rect::new(x, y + 3, 16, 11);
        let text = new_text_label(x + 22, y + 13, FontStyle::Plain, text, false);
        add_box(area, vec![text], colour, state);
        x += w + 16;
    }
    diagram.height = y + 30;
    diagram
}

fn legend_entries(
    graph: &NetworkGraph,
    palette: &NetworkPalette<'_>,
    width: i32,
) -> Vec<(String, String, GraphElementState)> {
    let mut entries: Vec<(String, String, GraphElementState)> = Vec::new();
    for name in palette.networks() {
        let colour = palette.colour_for(Some(name));
        let name = FontStyle::Plain.truncate_to_width(name, width - 2 * MARGIN_PX - 30);
        entries.push((name, colour, GraphElementState::Recorded));
    }

    for (state, text) in [
        (GraphElementState::Missing, "recorded, and missing"),
        (GraphElementState::Down, "down"),
    ] {
        let is_used = graph.nodes.iter().any(|node| node.state == state)
            || graph.edges.iter().any(|edge| edge.state == state);
        if is_used {
            entries.push((text.to_owned(), palette.colour_for(None), state));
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

        let (label, colour, _) = &legend_entries(&sample_graph(), &palette, 300)[0];
        assert_ne!(*label, name);
        assert_eq!(*colour, palette.colour_for(Some(&name)));
    }
}
