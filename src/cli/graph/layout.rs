//! Where everything is: hosts in two columns whose inner edges face each other, tunnels in the
//! lane between, a head and the key to the colours above.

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

/// The drawings of all hosts, by name.
fn draw_hosts(graph: &NetworkGraph, palette: &NetworkPalette<'_>) -> Vec<HostDrawing> {
    let names = nodes_of_kind(graph, NodeKind::Host).map(|node| node.name.as_str());
    let mut names: Vec<&str> = names.collect();
    names.sort_by(|one, other| compare_natural_order(one, other));
    let draw = |name: &&str| host_layout::draw_host(graph, palette, name);
    names.iter().map(draw).collect()
}

pub fn lay_out_hosts_and_tunnels(graph: &NetworkGraph, palette: &NetworkPalette<'_>) -> Diagram {
    let hosts = draw_hosts(graph, palette);
    let peers: Vec<&GraphNode> = nodes_of_kind(graph, NodeKind::Peer).collect();
    let lane = tunnel_lane_width(graph, hosts.len(), &peers);
    let column = |side: usize| {
        let hosts = hosts.iter().skip(side).step_by(2);
        hosts.map(|host| host.picture.width).max().unwrap_or(0)
    };
    let left = column(0);
    let right = column(1);
    let width = (left + lane + right + 2 * MARGIN_PX).max(460);
    let mut picture = draw_title_and_legend(graph, palette, width);
    let mut y = picture.height;
    let mut doors = HashMap::new();
    let mut row_height = 0;
    for (nth, mut host) in hosts.into_iter().enumerate() {
        let x = match nth % 2 {
            0 => MARGIN_PX + left - host.picture.width,
            _ => {
                host_layout::mirror_horizontally(&mut host);
                MARGIN_PX + left + lane
            }
        };
        host.picture.shift_by(x, y);
        let moved = |(id, at): (_, (i32, i32))| (id, (at.0 + x, at.1 + y, nth % 2 == 0));
        doors.extend(host.doors.into_iter().map(moved));
        row_height = row_height.max(host.picture.height);
        picture.blocks.extend(host.picture.blocks);
        picture.lines.extend(host.picture.lines);
        if nth % 2 == 1 {
            y += row_height + HOST_ROW_GAP_PX;
            row_height = 0;
        }
    }
    let bottom = y + if row_height > 0 {
        row_height
    } else {
        -HOST_ROW_GAP_PX
    };
    let left = MARGIN_PX + left;
    let lowest = draw_tunnels_and_peers(graph, palette, &mut picture, &doors, &peers, left, lane);
    picture.width = width;
    picture.height = bottom.max(lowest).max(picture.height) + MARGIN_PX;
    picture
}

fn tunnel_lane_width(graph: &NetworkGraph, hosts: usize, peers: &[&GraphNode]) -> i32 {
    let widest = peers.iter().map(|peer| peer_box_width(peer)).max();
    let crossed = graph.edges.iter().any(|edge| edge.kind == EdgeKind::Tunnel);
    match (widest, hosts) {
        (Some(widest), 1) => widest + 60,
        (Some(widest), _) => (widest + 120).max(TUNNEL_LANE_WIDTH_PX),
        (None, 0 | 1) => 0,
        (None, _) if crossed => TUNNEL_LANE_WIDTH_PX,
        (None, _) => 40,
    }
}

fn peer_box_width(peer: &GraphNode) -> i32 {
    let kind = FontStyle::Small.text_width(remote_tunnel_endpoint_caption(peer));
    kind.max(FontStyle::Code.text_width(&peer.name)) + 24
}

fn remote_tunnel_endpoint_caption(peer: &GraphNode) -> &str {
    peer.about.as_deref().unwrap_or("another host")
}

/// Where the doors are, and whether they open to the right.
type TunnelAnchorPoints = HashMap<String, (i32, i32, bool)>;

/// Tunnels and what they lead to; gives where it ends below.
fn draw_tunnels_and_peers<'g>(
    graph: &'g NetworkGraph,
    palette: &NetworkPalette<'_>,
    picture: &mut Diagram,
    doors: &TunnelAnchorPoints,
    peers: &[&'g GraphNode],
    left: i32,
    lane: i32,
) -> i32 {
    let beside = |peer: &&'g GraphNode| (mean_tunnel_anchor_y(graph, peer, doors), *peer);
    let mut wishes: Vec<(i32, &GraphNode)> = peers.iter().map(beside).collect();
    wishes.sort_by(compare_by_y_then_name);
    let mut places: BTreeMap<&str, Rect> = BTreeMap::new();
    let mut y = picture.height;
    for (wish, peer) in wishes {
        let w = peer_box_width(peer);
        let alone = doors.values().all(|door| door.2);
        let x = left + if alone { lane - w } else { (lane - w) / 2 };
        let place = Rect::new(x, y.max(wish - 19), w, 38);
        y = place.bottom() + 10;
        places.insert(&peer.id, place);
    }
    for edge in edges_of_kind(graph, EdgeKind::Tunnel) {
        let line = build_tunnel_line(graph, palette, edge, doors, &places);
        picture.lines.extend(line);
    }
    for peer in peers {
        if let Some(place) = places.get(peer.id.as_str()) {
            picture.blocks.push(build_peer_box(peer, *place, palette));
        }
    }
    y
}

/// How far down the tunnels to a peer begin, on average.
fn mean_tunnel_anchor_y(graph: &NetworkGraph, peer: &GraphNode, doors: &TunnelAnchorPoints) -> i32 {
    let tunnels = edges_of_kind(graph, EdgeKind::Tunnel);
    let to_it = tunnels.filter(|edge| edge.to.as_ref() == Some(&peer.id));
    let begin = to_it.filter_map(|edge| doors.get(&edge.from));
    let ys: Vec<i32> = begin.map(|door| door.1).collect();
    let count = i32::try_from(ys.len()).unwrap_or(1).max(1);
    ys.iter().sum::<i32>() / count
}

fn build_peer_box(peer: &GraphNode, area: Rect, palette: &NetworkPalette<'_>) -> DiagramBox {
    let text = |face: FontStyle, y: i32, text: &str, faint| {
        new_text_label(area.x + 12, area.y + y, face, text.to_owned(), faint)
    };
    DiagramBox {
        look: DiagramBoxKind::Peer,
        place: area,
        colour: palette.colour_for(None),
        state: GraphElementState::Recorded,
        title: format!("{} {}", remote_tunnel_endpoint_caption(peer), peer.name),
        labels: vec![
            text(FontStyle::Code, 16, &peer.name, false),
            text(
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
    doors: &TunnelAnchorPoints,
    places: &BTreeMap<&str, Rect>,
) -> Option<ConnectorLine> {
    let (x, y, right) = *doors.get(&edge.from)?;
    let out = |right: bool| if right { 60 } else { -60 };
    let to = edge.to.as_deref()?;
    let (to, swing) = match (doors.get(to), places.get(to)) {
        (Some((x, y, right)), _) => ((*x, *y), out(*right)),
        (None, Some(place)) if right => ((place.x, place.center_y()), -30),
        (None, Some(place)) => ((place.right(), place.center_y()), 30),
        (None, None) => return None,
    };
    let node = graph.find_node(&edge.from)?;
    let about = node.about.as_deref().unwrap_or_default();
    let other = edge.to.as_deref().and_then(|to| graph.find_node(to));
    let other = other.map_or("", |other| other.name.as_str());
    Some(ConnectorLine {
        from: (x, y),
        to,
        swing: (out(right), swing),
        thick: true,
        colour: palette.colour_for(node.network.as_deref()),
        state: edge.state,
        title: format!("{about}\n{} to {other}", node.name),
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

/// The first lines: what it is, and the key to its colours. The picture is as high as they are.
fn draw_title_and_legend(
    graph: &NetworkGraph,
    palette: &NetworkPalette<'_>,
    width: i32,
) -> Diagram {
    let what = format_object_counts(graph, palette.networks().len());
    let mut picture = Diagram::default();
    let mut put = |area: Rect, labels: Vec<TextLabel>, colour: String, state: GraphElementState| {
        picture.blocks.push(DiagramBox {
            look: DiagramBoxKind::Key,
            place: area,
            colour,
            state,
            title: String::new(),
            labels,
        });
    };
    let x = MARGIN_PX + FontStyle::Name.text_width("netpipe") + 10;
    let place = Rect::new(MARGIN_PX, 16, 0, 0);
    let labels = vec![
        new_text_label(MARGIN_PX, 30, FontStyle::Name, "netpipe".into(), false),
        new_text_label(x, 30, FontStyle::Plain, what, true),
    ];
    put(
        place,
        labels,
        palette.colour_for(None),
        GraphElementState::Recorded,
    );
    let keys = legend_entries(graph, palette, width);
    let mut x = MARGIN_PX;
    let mut y = 42;
    for (text, colour, state) in keys {
        let w = 26 + FontStyle::Plain.text_width(&text);
        if x + w > width - MARGIN_PX && x > MARGIN_PX {
            x = MARGIN_PX;
            y += 22;
        }
        let place = Rect::new(x, y + 3, 16, 11);
        let text = new_text_label(x + 22, y + 13, FontStyle::Plain, text, false);
        put(place, vec![text], colour, state);
        x += w + 16;
    }
    picture.height = y + 30;
    picture
}

fn legend_entries(
    graph: &NetworkGraph,
    palette: &NetworkPalette<'_>,
    width: i32,
) -> Vec<(String, String, GraphElementState)> {
    let mut keys: Vec<(String, String, GraphElementState)> = Vec::new();
    for name in palette.networks() {
        let colour = palette.colour_for(Some(name));
        let name = FontStyle::Plain.truncate_to_width(name, width - 2 * MARGIN_PX - 30);
        keys.push((name, colour, GraphElementState::Recorded));
    }
    for (state, text) in [
        (GraphElementState::Missing, "recorded, and missing"),
        (GraphElementState::Down, "down"),
    ] {
        let has = graph.nodes.iter().any(|node| node.state == state)
            || graph.edges.iter().any(|edge| edge.state == state);
        if has {
            keys.push((text.to_owned(), palette.colour_for(None), state));
        }
    }
    keys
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
