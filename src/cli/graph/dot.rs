//! A graph in the language of Graphviz (dot(1)).

use std::fmt::Write as _;

use super::colour::{BAD, Palette, WEAK};
use super::{edge_text, members, network_of, node_text, nodes};
use netpipe_observe::graph::model::{Edge, EdgeKind, Graph, Node, NodeKind, State};

pub fn render(graph: &Graph) -> String {
    let palette = Palette::new(graph.networks());
    let mut out = String::from(
        "graph netpipe {\n  rankdir=LR;\n  node [shape=box, style=rounded, fontname=\"sans-serif\", fontsize=11];\n  \
         edge [fontname=\"sans-serif\", fontsize=9];\n",
    );
    for (nth, host) in nodes(graph, NodeKind::Host).enumerate() {
        let name = quoted(&host.name);
        let _ = writeln!(out, "  subgraph cluster_{nth} {{\n    label={name};");
        for node in members(graph, host) {
            let _ = writeln!(out, "    {}", thing(node, &palette));
        }
        out.push_str("  }\n");
    }
    for node in graph.nodes.iter().filter(|node| node.host.is_none()) {
        let _ = writeln!(out, "  {}", thing(node, &palette));
    }
    for node in &graph.nodes {
        if let Some(parent) = &node.parent {
            let (id, parent) = (quoted(&node.id), quoted(parent));
            let _ = writeln!(out, "  {id} -- {parent} [style=bold];");
        }
    }
    for (nth, edge) in graph.edges.iter().enumerate() {
        out.push_str(&joined(nth, edge, graph, &palette));
    }
    out += "}\n";
    out
}

fn thing(node: &Node, palette: &Palette<'_>) -> String {
    let shape = match node.kind {
        NodeKind::Host | NodeKind::Container => "box",
        NodeKind::Bridge => "box3d",
        NodeKind::Vlan | NodeKind::Network => "hexagon",
        NodeKind::Router => "octagon",
        NodeKind::Nic => "component",
        NodeKind::Tunnel | NodeKind::Uplink => "tab",
        NodeKind::Peer => "ellipse",
        NodeKind::Service => "trapezium",
    };
    let look = look(&palette.of(node.network.as_deref()), node.state);
    let (id, text) = (quoted(&node.id), quoted(&node_text(node)));
    format!("{id} [label={text}, shape={shape}, {look}];")
}

fn look(colour: &str, state: State) -> String {
    match state {
        State::Missing => format!("color=\"{BAD}\", style=dashed"),
        State::Down => format!("color=\"{WEAK}\", style=dotted"),
        State::Up | State::Recorded => format!("color=\"{colour}\""),
    }
}

fn joined(nth: usize, edge: &Edge, graph: &Graph, palette: &Palette<'_>) -> String {
    let mut look = look(&palette.of(network_of(graph, edge)), edge.state);
    if edge.kind == EdgeKind::Tunnel {
        look += ", penwidth=3";
    }
    let (from, label) = (quoted(&edge.from), quoted(&edge_text(edge)));
    match edge.to.as_deref().map(quoted) {
        Some(to) => format!("  {from} -- {to} [label={label}, {look}];\n"),
        None => format!(
            "  nowhere{nth} [shape=point];\n  {from} -- nowhere{nth} [label={label}, {look}];\n"
        ),
    }
}

/// A text in quotes. A backslash would begin an escape of labels, and a NUL ends the file.
pub(super) fn quoted(text: &str) -> String {
    let mut out = String::from("\"");
    for character in text.chars() {
        match character {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            // In labels it would begin an entity of HTML.
            '&' => out.push_str("&amp;"),
            character if character.is_control() => {}
            character => out.push(character),
        }
    }
    out.push('"');
    out
}

#[cfg(test)]
mod tests {
    use super::quoted;

    #[test]
    fn nothing_leaves_its_quotes() {
        assert_eq!(quoted("a\"]; b"), "\"a\\\"]; b\"");
        assert_eq!(quoted("a\\"), "\"a\\\\\"");
        assert_eq!(quoted("a\nb\0&lt;"), "\"a\\nb&amp;lt;\"");
    }
}
