//! Tests of the layout and the output formats of access graphs.

use std::path::Path;

use super::super::shapes::Rect;
use super::{render_dot, render_mermaid, render_svg};
use netpipe_observe::access::AccessVerdict;
use netpipe_observe::access::access_graph::{
    AccessGraph, AccessGraphEdge, AccessNode, AccessNodeKind,
};

/// Returns the index of `name` in `names`, after appending the name if it is new.
fn intern_name<'a>(names: &mut Vec<&'a str>, name: &'a str) -> usize {
    if !names.contains(&name) {
        names.push(name);
    }
    names.iter().position(|known_name| *known_name == name).unwrap()
}

/// Builds a graph from lines of the form `FROM TO PORTS STATE`. A client's name starts with `<`,
/// and a destination's with `>`.
fn parse_access_graph(lines: &str) -> AccessGraph {
    let mut names = Vec::new();
    let mut edges = Vec::new();
    for line in lines.lines() {
        let [from, to, ports, state] = Vec::from_iter(line.split_whitespace())[..] else {
            continue;
        };
        let from = intern_name(&mut names, from);
        let to = intern_name(&mut names, to);
        let verdicts = [AccessVerdict::Allowed, AccessVerdict::Watched, AccessVerdict::Denied];
        edges.push(AccessGraphEdge {
            from,
            to,
            state: verdicts.into_iter().find(|verdict| verdict.as_str() == state).unwrap(),
            ports: ports.split(',').map(Into::into).collect(),
            packets: None,
        });
    }

    let to_node = |name: &str| AccessNode {
        kind: match name.as_bytes()[0] {
            b'<' => AccessNodeKind::Client,
            b'>' => AccessNodeKind::Destination,
            _ => AccessNodeKind::Service,
        },
        name: name.trim_start_matches(['<', '>']).into(),
        containers: 1,
        hosts: ["h1".into()].into(),
        services: [].into(),
        inbound: Some("80 from any".into()),
        outbound: None,
    };
    AccessGraph { tenant: "shop".into(), nodes: names.into_iter().map(to_node).collect(), edges }
}

/// A sample of ten services, with a cycle, two arrows between the same nodes, and traffic between
/// replicas.
const SAMPLE_SHOP_EDGES: &str = "
    <any proxy 80,443 allowed
    <lan proxy 8080 allowed
    <internet proxy 8080 denied
    <lan grafana 3000 allowed
    proxy web 3000 allowed
    proxy api 8000 allowed
    web api 8000 allowed
    web db 5432 denied
    api db 5432 allowed
    api cache 6379 allowed
    api queue 5672 allowed
    api queue 15672 watched
    worker queue 5672 allowed
    worker db 5432 allowed
    backup db 5432 allowed
    cache cache 16379 allowed
    db api 22,23,80,443,8000 denied
    grafana prometheus 9090 allowed
    prometheus api 9100 allowed
    api >api.stripe.com 443 allowed
    worker >smtp.example.com 587 allowed
    backup >*.amazonaws.com 443 allowed
    db >203.0.113.9 443 denied";

fn rects_overlap(a: &Rect, b: &Rect) -> bool {
    a.x < b.right() && b.x < a.right() && a.y < b.bottom() && b.y < a.bottom()
}

#[test]
fn no_box_or_label_is_covered_and_each_arrow_joins_its_boxes() {
    let graph = parse_access_graph(SAMPLE_SHOP_EDGES);
    let layout = super::svg::lay_out_tenant_access_graph(&graph);

    // Boxes and labels lie inside the drawing, and do not overlap.
    let labels = layout.arrows.iter().map(|arrow| &arrow.label);
    let areas = Vec::from_iter(layout.boxes.iter().chain(labels));
    for (index, area) in areas.iter().enumerate() {
        assert!(areas[..index].iter().all(|other| !rects_overlap(area, other)));
        assert!(area.y >= 0 && area.bottom() <= layout.height + 1 && area.right() <= layout.width);
    }

    // Each edge has an arrow from its source's box to its destination's box.
    let touches = |(x, y): (i32, i32), area: &Rect| {
        (x == area.x || x == area.right()) && (area.y..area.bottom()).contains(&y)
    };
    for edge in graph.edges.iter().filter(|edge| edge.from != edge.to) {
        assert!(layout.arrows.iter().any(|arrow| {
            let left = arrow.points[0];
            let right = *arrow.points.last().unwrap();
            let (tail, head) = if arrow.is_backwards { (right, left) } else { (left, right) };
            touches(tail, &layout.boxes[edge.from]) && touches(head, &layout.boxes[edge.to])
        }));
    }

    // Only the arrow that closes the sample's cycle points left.
    let backwards = layout.arrows.iter().filter(|arrow| arrow.is_backwards);
    assert_eq!(backwards.count(), 1);
}

#[test]
fn every_format_tells_the_states_apart_and_quotes_names() {
    let graphs = [
        parse_access_graph(SAMPLE_SHOP_EDGES),
        parse_access_graph("a\"<b c 80 allowed"),
        parse_access_graph(""),
    ];

    for drawing in [render_svg(&graphs), render_dot(&graphs), render_mermaid(&graphs)] {
        for text in ["80, 443", "15672 watched", "22, 23, 80 +2 denied", "16379"] {
            assert!(drawing.contains(text), "{text} in {drawing}");
        }
        assert!(!drawing.contains("a\"<b"));
    }
    assert!(render_svg(&[]).contains("no container has an access list"));
}

#[test]
fn the_example_is_this_drawing() {
    let mut example = parse_access_graph(
        "<any proxy 443 allowed
         <lan proxy 8080 allowed
         proxy api 8000 allowed
         api db 5432 allowed
         api >api.stripe.com 443 allowed
         proxy db 5432 denied
         <internet proxy 8080 denied",
    );
    for node in &mut example.nodes {
        let (inbound, outbound, hosts) = match node.name.as_str() {
            "proxy" => ("443 from any, 8080 from lan", None, "h1"),
            "api" => ("8000 from proxy", Some("api.stripe.com:443"), "h1 h2"),
            "db" => ("5432 from api", Some("none"), "h2"),
            _ => ("", None, ""),
        };
        node.hosts = hosts.split_whitespace().map(Into::into).collect();
        node.containers = node.hosts.len();
        node.inbound = (!inbound.is_empty()).then(|| inbound.into());
        node.outbound = outbound.map(Into::into);
    }

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/access.svg");
    let rendered = render_svg(&[example]);
    if std::env::var_os("NETPIPE_DRAW_EXAMPLE").is_some() {
        std::fs::write(&path, &rendered).unwrap();
    }

    let committed = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        committed == rendered,
        "it is old: NETPIPE_DRAW_EXAMPLE=1 cargo test --lib the_example_is"
    );
}
