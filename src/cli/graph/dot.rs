//! Renders the network graph in the Graphviz language (dot(1)), for `netpipe graph --format dot`.

use std::fmt::Write as _;

use super::colour::{ERROR_RED, NetworkPalette, WARNING_AMBER};
use super::{
    edge_network_name, format_edge_label, format_node_label, nodes_of_kind, nodes_on_host,
};
use netpipe_observe::graph::model::{
    EdgeKind, GraphEdge, GraphElementState, GraphNode, NetworkGraph, NodeKind,
};

pub fn render(graph: &NetworkGraph) -> String {
    let palette = NetworkPalette::new(graph.network_names());
    let mut out = String::from(
        "graph netpipe {\n  rankdir=LR;\n  node [shape=box, style=rounded, \
         fontname=\"sans-serif\", fontsize=11];\n  edge [fontname=\"sans-serif\", fontsize=9];\n",
    );

    for (index, host) in nodes_of_kind(graph, NodeKind::Host).enumerate() {
        let name = quote_string(&host.name);
        let _ = writeln!(out, "  subgraph cluster_{index} {{\n    label={name};");
        for node in nodes_on_host(graph, host) {
            let _ = writeln!(out, "    {}", format_node(node, &palette));
        }
        out.push_str("  }\n");
    }

    for node in graph.nodes.iter().filter(|node| node.host.is_none()) {
        let _ = writeln!(out, "  {}", format_node(node, &palette));
    }

    for node in &graph.nodes {
        if let Some(parent) = &node.parent {
            let id = quote_string(&node.id);
            let parent = quote_string(parent);
            let _ = writeln!(out, "  {id} -- {parent} [style=bold];");
        }
    }

    for (index, edge) in graph.edges.iter().enumerate() {
        out.push_str(&format_edge(index, edge, graph, &palette));
    }
    out += "}\n";
    out
}

fn format_node(node: &GraphNode, palette: &NetworkPalette<'_>) -> String {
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

    let style = format_style_for_state(&palette.colour_for(node.network.as_deref()), node.state);
    let id = quote_string(&node.id);
    let text = quote_string(&format_node_label(node));
    format!("{id} [label={text}, shape={shape}, {style}];")
}

fn format_style_for_state(colour: &str, state: GraphElementState) -> String {
    match state {
        GraphElementState::Missing => format!("color=\"{ERROR_RED}\", style=dashed"),
        GraphElementState::Down => format!("color=\"{WARNING_AMBER}\", style=dotted"),
        GraphElementState::Up | GraphElementState::Recorded => format!("color=\"{colour}\""),
    }
}

/// Formats an edge as Graphviz statements. An edge without a destination ends at an extra point
/// node; `index` makes that node's ID unique.
fn format_edge(
    index: usize,
    edge: &GraphEdge,
    graph: &NetworkGraph,
    palette: &NetworkPalette<'_>,
) -> String {
    let mut style =
        format_style_for_state(&palette.colour_for(edge_network_name(graph, edge)), edge.state);
    if edge.kind == EdgeKind::Tunnel {
        style += ", penwidth=3";
    }

    let from = quote_string(&edge.from);
    let label = quote_string(&format_edge_label(edge));
    match edge.to.as_deref().map(quote_string) {
        Some(to) => format!("  {from} -- {to} [label={label}, {style}];\n"),
        None => format!(
            "  nowhere{index} [shape=point];\n  {from} -- nowhere{index} [label={label}, \
             {style}];\n"
        ),
    }
}

/// Quotes text for Graphviz. Backslashes are escaped because they start label escapes. Control
/// characters other than a newline are dropped, because a NUL would end the file.
pub(super) fn quote_string(text: &str) -> String {
    let mut out = String::from("\"");
    for character in text.chars() {
        match character {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            // In a label, `&` would start an HTML entity.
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
    use super::quote_string;

    #[test]
    fn nothing_leaves_its_quotes() {
        assert_eq!(quote_string("a\"]; b"), "\"a\\\"]; b\"");
        assert_eq!(quote_string("a\\"), "\"a\\\\\"");
        assert_eq!(quote_string("a\nb\0&lt;"), "\"a\\nb&amp;lt;\"");
    }
}
