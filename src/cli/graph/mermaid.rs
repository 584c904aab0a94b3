//! Renders the network graph as a Mermaid flowchart, for `netpipe graph --format mermaid`.

use std::collections::HashMap;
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
    // Mermaid's node IDs must be plain words, so number the nodes instead of using their names.
    let ids: HashMap<&str, String> = graph
        .nodes
        .iter()
        .enumerate()
        .map(|(index, node)| (node.id.as_str(), format!("n{index}")))
        .collect();

    let mut out = String::from("flowchart LR\n") + &format_all_nodes(graph, &ids);
    // Mermaid styles a link by its position among all links, so count them.
    let mut link_count = 0;
    let mut styles = String::new();
    for node in &graph.nodes {
        let parent = node.parent.as_deref().and_then(|parent| ids.get(parent));
        if let Some(parent) = parent {
            let _ = writeln!(out, "  {} --- {parent}", ids[node.id.as_str()]);
            link_count += 1;
        }
        if node.kind != NodeKind::Host {
            let style =
                format_style_for_state(&palette.colour_for(node.network.as_deref()), node.state);
            let _ = writeln!(styles, "  style {} {style}", ids[node.id.as_str()]);
        }
    }

    for (index, edge) in graph.edges.iter().enumerate() {
        let Some(line) = format_edge(index, edge, &ids) else {
            continue;
        };
        let _ = writeln!(out, "  {line}");
        let style =
            format_style_for_state(&palette.colour_for(edge_network_name(graph, edge)), edge.state);
        let _ = writeln!(styles, "  linkStyle {link_count} {style}");
        link_count += 1;
    }
    out + &styles
}

/// Formats an edge as a line of Mermaid. An edge without a destination leads to an empty node.
/// Returns `None` if an end names an unknown node.
fn format_edge(index: usize, edge: &GraphEdge, ids: &HashMap<&str, String>) -> Option<String> {
    let from = ids.get(edge.from.as_str())?;
    let to = match &edge.to {
        Some(to) => ids.get(to.as_str())?.clone(),
        None => format!("nowhere{index}((\" \"))"),
    };

    let line = match edge.kind {
        EdgeKind::Tunnel => "===",
        _ => "---",
    };
    Some(match format_edge_label(edge) {
        label if label.is_empty() => format!("{from} {line} {to}"),
        label => format!("{from} {line}|{}| {to}", quote_string(&label)),
    })
}

fn format_all_nodes(graph: &NetworkGraph, ids: &HashMap<&str, String>) -> String {
    let mut out = String::new();
    for host in nodes_of_kind(graph, NodeKind::Host) {
        let id = &ids[host.id.as_str()];
        let name = quote_string(&host.name);
        let _ = writeln!(out, "  subgraph {id}[{name}]");
        for node in nodes_on_host(graph, host) {
            let _ = writeln!(out, "    {}", format_node(node, ids));
        }
        out.push_str("  end\n");
    }

    for node in graph.nodes.iter().filter(|node| node.host.is_none()) {
        let _ = writeln!(out, "  {}", format_node(node, ids));
    }
    out
}

fn format_node(node: &GraphNode, ids: &HashMap<&str, String>) -> String {
    let (open, close) = match node.kind {
        NodeKind::Host | NodeKind::Container => ("[", "]"),
        NodeKind::Bridge => ("[[", "]]"),
        NodeKind::Vlan | NodeKind::Network => ("{{", "}}"),
        NodeKind::Router => ("((", "))"),
        NodeKind::Nic => ("[/", "/]"),
        NodeKind::Tunnel | NodeKind::Uplink => (">", "]"),
        NodeKind::Peer => ("([", "])"),
        NodeKind::Service => ("(", ")"),
    };

    let id = &ids[node.id.as_str()];
    let text = quote_string(&format_node_label(node));
    format!("{id}{open}{text}{close}")
}

fn format_style_for_state(colour: &str, state: GraphElementState) -> String {
    match state {
        GraphElementState::Missing => format!("stroke:{ERROR_RED},stroke-dasharray:5 3"),
        GraphElementState::Down => format!("stroke:{WARNING_AMBER},stroke-dasharray:2 2"),
        GraphElementState::Up | GraphElementState::Recorded => format!("stroke:{colour}"),
    }
}

/// Quotes text for Mermaid, whose renderers would interpret HTML and Markdown. Newlines become
/// `<br/>`, and other control characters are dropped. Letters, digits and safe punctuation are
/// kept; every other character becomes a `#N;` entity.
pub(super) fn quote_string(text: &str) -> String {
    let mut out = String::from("\"");
    for character in text.chars() {
        match character {
            '\n' => out.push_str("<br/>"),
            character if character.is_alphanumeric() || " .:/,-_=%()+".contains(character) => {
                out.push(character);
            }
            character if character.is_control() => {}
            character => {
                let _ = write!(out, "#{};", u32::from(character));
            }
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
        assert_eq!(quote_string("a\"]<b>\nc"), "\"a#34;#93;#60;b#62;<br/>c\"");
        assert_eq!(quote_string("`x`#59;"), "\"#96;x#96;#35;59#59;\"");
    }
}
