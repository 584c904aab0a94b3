//! Tests that a drawing contains every node, and that no boxes overlap.

use std::path::Path;

use super::colour::NetworkPalette;
use super::layout::lay_out_hosts_and_tunnels;
use super::shapes::{Diagram, DiagramBox, DiagramBoxKind, Rect};
use super::test_data::{sample_attachment_edge, sample_graph, sample_node};
use super::{dot, mermaid, nodes_of_kind, svg};
use netpipe_observe::graph::model::{
    EdgeKind, GraphEdge, GraphElementState, GraphNode, NetworkGraph, NodeKind,
};

fn lay_out_graph(graph: &NetworkGraph) -> Diagram {
    lay_out_hosts_and_tunnels(graph, &NetworkPalette::new(graph.network_names()))
}

fn are_disjoint(a: Rect, b: Rect) -> bool {
    a.right() <= b.x || b.right() <= a.x || a.bottom() <= b.y || b.bottom() <= a.y
}

fn is_inside(inner: Rect, outer: Rect) -> bool {
    inner.x >= outer.x
        && inner.y >= outer.y
        && inner.right() <= outer.right()
        && inner.bottom() <= outer.bottom()
}

/// Returns whether `inner` lies inside `outer`, and is of a kind that belongs there.
fn is_nested_in(inner: &DiagramBox, outer: &DiagramBox) -> bool {
    let may_contain = match outer.kind {
        DiagramBoxKind::Host => !matches!(inner.kind, DiagramBoxKind::Host | DiagramBoxKind::Peer),
        DiagramBoxKind::Parent => inner.kind == DiagramBoxKind::Segment,
        _ => false,
    };
    may_contain && is_inside(inner.area, outer.area)
}

fn assert_no_overlaps(graph: &NetworkGraph) {
    let diagram = lay_out_graph(graph);
    let canvas = Rect::new(0, 0, diagram.width, diagram.height);
    let (legend, diagram_boxes): (Vec<&DiagramBox>, Vec<&DiagramBox>) =
        diagram.boxes.iter().partition(|diagram_box| diagram_box.kind == DiagramBoxKind::Key);

    for (index, diagram_box) in diagram_boxes.iter().enumerate() {
        assert!(is_inside(diagram_box.area, canvas), "{diagram_box:?}");
        for other in &diagram_boxes[index + 1..] {
            let is_tidy = is_nested_in(other, diagram_box)
                || is_nested_in(diagram_box, other)
                || are_disjoint(diagram_box.area, other.area);
            assert!(is_tidy, "{diagram_box:?}\n{other:?}");
        }

        for label in &diagram_box.labels {
            let w = label.font.text_width(&label.text);
            let h = label.font.size_px();
            let text = Rect::new(label.x, label.y - h, w, h);
            assert!(is_inside(text, diagram_box.area), "{label:?} in {:?}", diagram_box.area);
        }
    }

    for label in legend.iter().flat_map(|diagram_box| &diagram_box.labels) {
        let end = label.x + label.font.text_width(&label.text);
        assert!(end <= diagram.width, "{label:?}");
    }

    for line in &diagram.lines {
        for (x, y) in [line.from, line.to] {
            let is_on_canvas = (0..diagram.width).contains(&x) && (0..diagram.height).contains(&y);
            assert!(is_on_canvas, "{line:?}");
        }
    }
}

fn extract_svg_texts(graph: &NetworkGraph) -> Vec<String> {
    let text = svg::render(graph);
    let document =
        roxmltree::Document::parse(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
    document
        .descendants()
        .filter(|node| node.has_tag_name("text") || node.has_tag_name("title"))
        .filter_map(|node| node.text().map(str::to_owned))
        .collect()
}

#[test]
fn everything_is_in_it() {
    let graph = sample_graph();
    assert_no_overlaps(&graph);
    let texts = extract_svg_texts(&graph);
    assert_eq!(nodes_of_kind(&graph, NodeKind::Container).count(), 20);

    let names = graph.nodes.iter().filter(|node| node.kind != NodeKind::Vlan);
    let mut expected_texts: Vec<&str> = names.map(|node| node.name.as_str()).collect();
    for edge in &graph.edges {
        let addresses = edge.addresses.iter().chain(&edge.peer_addresses);
        expected_texts.extend(addresses.map(String::as_str));
    }
    expected_texts.extend(["VLAN 10", "VLAN 20", "VLAN 30", "acme", "globex", "initech"]);
    expected_texts.push("2 hosts · 20 containers · 4 networks");
    for expected in expected_texts {
        assert!(texts.iter().any(|text| text == expected), "{expected}");
    }

    // Each edge with a destination, whether an interface or a tunnel, is drawn as one line.
    let connected_edges = graph.edges.iter().filter(|edge| edge.to.is_some()).count();
    assert_eq!(lay_out_graph(&graph).lines.len(), connected_edges);
}

const HOSTILE_NAMES: [&str; 7] = [
    "</text><script>alert(1)</script>",
    "a\"]; node [label=\"x",
    "a&amp;b&lt;",
    "\u{1b}[31m\u{0}\u{ffff}",
    "`~#quot;{}|[]()",
    "名前-имя-ﷺﷺﷺ",
    "a-name-that-is-far-longer-than-any-box-should-be-wide-and-goes-on-and-on-until-it-is-cut-off",
];

fn graph_with_hostile_names() -> NetworkGraph {
    let mut graph = NetworkGraph::default();
    for host in HOSTILE_NAMES {
        let host_node = sample_node(NodeKind::Host, host, host, GraphElementState::Recorded);
        graph.nodes.push(host_node);
        for name in HOSTILE_NAMES {
            let bridge = sample_node(NodeKind::Bridge, host, name, GraphElementState::Down);
            let container =
                sample_node(NodeKind::Container, host, name, GraphElementState::Missing);
            let mut edge =
                sample_attachment_edge(&container.id, Some(&bridge.id), name, &[name, name]);
            edge.network = Some(name.to_owned());
            edge.shape = Some(name.to_owned());
            graph.edges.push(edge);
            let dangling = sample_attachment_edge(&container.id, None, "lost0", &[]);
            graph.edges.push(dangling);

            let mut tunnel = sample_node(NodeKind::Tunnel, host, name, GraphElementState::Missing);
            tunnel.about = Some(name.to_owned());
            let peer = sample_node(NodeKind::Peer, "", name, GraphElementState::Recorded);
            for (kind, to) in [(EdgeKind::Tunnel, &peer.id), (EdgeKind::Port, &bridge.id)] {
                let edge = GraphEdge::new(kind, &tunnel.id, to, GraphElementState::Missing);
                graph.edges.push(edge);
            }
            graph.nodes.extend([bridge, container, tunnel]);
            if !graph.nodes.iter().any(|node| node.id == peer.id) {
                graph.nodes.push(peer);
            }
        }
    }
    graph
}

#[test]
fn hostile_names_stay_text() {
    let graph = graph_with_hostile_names();
    assert_no_overlaps(&graph);
    let texts = extract_svg_texts(&graph);
    assert!(texts.iter().any(|text| text.starts_with("</text>")));
    assert!(!texts.iter().any(|text| text.contains('…')), "a name is cut");

    let svg_text = svg::render(&graph);
    assert!(!svg_text.contains("<script"), "{svg_text}");
    let mut controls = svg_text.chars().filter(|c| c.is_control());
    assert!(controls.all(|c| c == '\n'));

    let lines = |text: String| text.lines().map(str::to_owned).collect::<Vec<_>>();
    for line in lines(dot::render(&graph)) {
        assert!(!line.chars().any(char::is_control), "{line:?}");
    }
    for line in lines(mermaid::render(&graph)) {
        let is_safe = !line.contains("<script") && !line.chars().any(char::is_control);
        assert!(is_safe, "{line:?}");
    }
}

fn add_copy_of_sample_host(graph: &mut NetworkGraph, sample: &NetworkGraph, host: &str) {
    let rename = |text: &str| text.replace("osaka", host);
    let is_on_osaka = |node: &&GraphNode| node.host.as_deref() == Some("osaka");
    for node in sample.nodes.iter().filter(is_on_osaka) {
        let mut node = node.clone();
        node.id = rename(&node.id);
        node.name = rename(&node.name);
        node.host = Some(host.to_owned());
        node.parent = node.parent.as_deref().map(rename);
        graph.nodes.push(node);
    }

    for edge in sample.edges.iter().filter(|edge| edge.from.contains("osaka")) {
        let mut edge = edge.clone();
        edge.from = rename(&edge.from);
        let to = edge.to.as_deref().map(rename);
        edge.to = to.map(|to| to.replace("tokyo", "host0"));
        graph.edges.push(edge);
    }
}

fn add_tunnels_to_peers(graph: &mut NetworkGraph, host: &str, count: usize) {
    let up = GraphElementState::Up;
    for number in 0..count {
        let mut tunnel = sample_node(NodeKind::Tunnel, host, &format!("gre{number}"), up);
        tunnel.about = Some("gre key 7 from 2001:db8::1 to 2001:db8::2".into());
        let name = format!("2001:db8:1234:5678:9abc:def0:1234:{count}{number}");
        let peer = sample_node(NodeKind::Peer, "", &name, GraphElementState::Recorded);

        graph.edges.push(GraphEdge::new(EdgeKind::Tunnel, &tunnel.id, &peer.id, up));
        graph.nodes.extend([tunnel, peer]);
    }
}

#[test]
fn any_size_is_tidy() {
    assert_no_overlaps(&NetworkGraph::default());

    let mut graph = NetworkGraph::default();
    let host_node = sample_node(NodeKind::Host, "h1", "h1", GraphElementState::Up);
    graph.nodes.push(host_node);
    assert_no_overlaps(&graph);

    let sample = sample_graph();
    for hosts in [1, 2, 3, 5, 8] {
        let mut graph = NetworkGraph::default();
        for host_index in 0..hosts {
            let host = format!("host{host_index}");
            add_copy_of_sample_host(&mut graph, &sample, &host);
            add_tunnels_to_peers(&mut graph, &host, host_index);
        }
        assert_no_overlaps(&graph);
        extract_svg_texts(&graph);
    }
}

fn is_mermaid_id(text: &str) -> bool {
    text.starts_with('n') && text.chars().all(|c| c.is_ascii_alphanumeric())
}

fn is_safely_quoted(text: &str) -> bool {
    let inner = text.strip_circumfix('"', '"');
    inner.is_some_and(|inner| !inner.contains(['"', '|', '[', ']', '`']))
}

#[test]
fn mermaid_is_a_flowchart() {
    for graph in [sample_graph(), graph_with_hostile_names(), NetworkGraph::default()] {
        let text = mermaid::render(&graph);
        let mut lines = text.lines();
        assert_eq!(lines.next(), Some("flowchart LR"));

        let mut depth = 0;
        for line in lines.map(str::trim) {
            let word = line.split([' ', '[', '{', '>', '(']).next().unwrap();
            match word {
                "subgraph" => depth += 1,
                "end" => depth -= 1,
                "style" | "linkStyle" => assert!(line.contains(" stroke:#"), "{line}"),
                _ if !is_mermaid_id(word) => panic!("{line}"),
                // A link without a label.
                _ if line.contains(" --- ") || line.contains(" === ") => {}
                // A link with a label.
                _ if line.contains(" ---|") || line.contains(" ===|") => {
                    let label = line.split('|').nth(1).unwrap();
                    assert!(is_safely_quoted(label), "{line}");
                    assert_eq!(line.matches('|').count(), 2, "{line}");
                }
                // A node.
                id => {
                    let label = line[id.len()..]
                        .trim_start_matches(['[', '{', '>', '(', '/'])
                        .trim_end_matches([']', '}', ')', '/']);
                    assert!(is_safely_quoted(label), "{line}");
                }
            }
        }
        assert_eq!(depth, 0);
    }
}

#[test]
fn the_example_is_this_drawing() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/graph.svg");
    let rendered = svg::render(&sample_graph());
    if std::env::var_os("NETPIPE_DRAW_EXAMPLE").is_some() {
        std::fs::write(&path, &rendered).unwrap();
    }

    let committed = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        committed == rendered,
        "it is old: NETPIPE_DRAW_EXAMPLE=1 cargo test --lib the_example_is"
    );
}

#[test]
fn dot_names_everything() {
    let graph = sample_graph();
    let text = dot::render(&graph);
    for node in &graph.nodes {
        assert!(text.contains(&node.name), "{}", node.name);
    }
    // The six additional lines connect the sample's VLANs to their bridges.
    assert_eq!(text.matches(" -- ").count(), graph.edges.len() + 6);
}

#[test]
fn a_router_has_its_networks_leg_and_way_out() {
    let mut graph = sample_graph();
    let new_node = |kind, name| sample_node(kind, "osaka", name, GraphElementState::Up);
    let router = new_node(NodeKind::Router, "acme");
    let uplink = new_node(NodeKind::Uplink, "npr1");
    let network = |name| GraphNode {
        parent: Some(router.id.clone()),
        about: Some("internal, 10.1.0.0/24, fd12:3456:789a:bcde::/64".into()),
        ..new_node(NodeKind::Network, name)
    };
    let shop = network("shop");
    let old = network("old");
    let web = new_node(NodeKind::Container, "www");
    let api = GraphNode {
        about: Some("1 of 2 healthy".into()),
        addresses: vec!["10.1.0.254".into()],
        ..new_node(NodeKind::Service, "front")
    };

    graph.edges.extend([
        GraphEdge::new(EdgeKind::Port, &api.id, &shop.id, GraphElementState::Up),
        GraphEdge {
            publish: vec!["8080:80/tcp".into(); 6],
            services: vec!["front".into()],
            backend: Some("healthy"),
            ..sample_attachment_edge(&web.id, Some(&shop.id), "eth0", &["10.1.0.2/24"])
        },
        GraphEdge::new(EdgeKind::Port, &uplink.id, &router.id, GraphElementState::Up),
        GraphEdge::new(
            EdgeKind::RouterVlanLink,
            &old.id,
            "vlan:osaka/br0/10",
            GraphElementState::Down,
        ),
    ]);
    graph.nodes.extend([router, uplink, shop, old, web, api]);

    assert_no_overlaps(&graph);
    assert_eq!(lay_out_graph(&graph).lines.len(), graph.edges.len());
    let texts = extract_svg_texts(&graph);
    let service_texts = ["service front", "10.1.0.254, 1 of 2 healthy", "service front: healthy"];
    for expected in
        ["shop", "outside", "port 8080:80/tcp", "and 2 more"].into_iter().chain(service_texts)
    {
        assert!(texts.iter().any(|text| text == expected), "{expected}");
    }
}
