//! Renders `netpipe graph --access`, which shows who may connect to whom in each tenant. This file
//! has the labels and colours, and the output for Graphviz and Mermaid. The SVG image is in `svg`.

mod layered_layout;
mod svg;
#[cfg(test)]
mod tests;

pub use svg::render_svg;

use std::fmt::Write as _;

use super::colour::{ERROR_RED, NEUTRAL_GREY, OK_GREEN, WARNING_AMBER};
use super::{dot, mermaid};
use netpipe_observe::access::AccessVerdict;
use netpipe_observe::access::access_graph::{
    AccessGraph, AccessGraphEdge, AccessNode, AccessNodeKind,
};

const MAX_PORTS_PER_LABEL: usize = 4;

const MAX_HOSTS_PER_LABEL: usize = 3;

fn edge_colour_for_verdict(state: AccessVerdict) -> &'static str {
    match state {
        AccessVerdict::Allowed => OK_GREEN,
        AccessVerdict::Watched => WARNING_AMBER,
        AccessVerdict::Denied => ERROR_RED,
    }
}

/// Returns the SVG dash pattern for a verdict, so that verdicts can be distinguished without
/// colour.
fn edge_dash_pattern(state: AccessVerdict) -> Option<&'static str> {
    match state {
        AccessVerdict::Allowed => None,
        AccessVerdict::Watched => Some("2 3"),
        AccessVerdict::Denied => Some("6 4"),
    }
}

fn format_edge_label(edge: &AccessGraphEdge) -> String {
    let ports = match edge.ports.len() {
        0 => "all ports".to_owned(),
        1..=MAX_PORTS_PER_LABEL => edge.ports.join(", "),
        count => {
            let shown = MAX_PORTS_PER_LABEL - 1;
            format!("{} +{}", edge.ports[..shown].join(", "), count - shown)
        }
    };
    match edge.state {
        AccessVerdict::Allowed => ports,
        state => format!("{ports} {}", state.as_str()),
    }
}

/// Returns the text lines below a service node's name. They show the load-balanced services that
/// the node is a backend of, the hosts that run it, and a summary of its access lists. Other kinds
/// of node get no lines.
fn format_node_hosts_and_access_lists(node: &AccessNode) -> Vec<String> {
    if node.kind != AccessNodeKind::Service {
        return Vec::new();
    }

    let hosts = match node.hosts.len() {
        ..=MAX_HOSTS_PER_LABEL => Vec::from_iter(node.hosts.iter().cloned()).join(", "),
        count => format!("{count} hosts"),
    };
    let location = match node.containers {
        1 => format!("on {hosts}"),
        count => format!("{count} on {hosts}"),
    };

    let lists = [
        summarise_access_list("in", node.inbound.as_deref()),
        summarise_access_list("out", node.outbound.as_deref()),
    ];
    let lists: Vec<String> = lists.into_iter().flatten().collect();

    let mut lines: Vec<String> =
        node.services.iter().map(|name| format!("service {name}")).collect();
    lines.push(location);
    if !lists.is_empty() {
        lines.push(lists.join(", "));
    }
    lines
}

/// Summarises an access list that is absent, is `none`, or ends with `watch`. Returns `None` for
/// any other list, whose entries the arrows show.
fn summarise_access_list(direction: &str, list: Option<&str>) -> Option<String> {
    match list {
        None => Some(format!("{direction}: any")),
        Some("none") => Some(format!("{direction}: none")),
        Some(list) if list.rsplit(", ").next() == Some("watch") => {
            Some(format!("{direction}: watch"))
        }
        Some(_) => None,
    }
}

fn format_node_label(node: &AccessNode) -> String {
    let mut lines = vec![node.name.clone()];
    lines.extend(format_node_hosts_and_access_lists(node));
    lines.join("\n")
}

pub fn render_dot(graphs: &[AccessGraph]) -> String {
    let mut out = String::from(
        "digraph netpipe {\n  rankdir=LR;\n  fontname=\"sans-serif\";\n  node \
         [fontname=\"sans-serif\", fontsize=11];\n  edge [fontname=\"sans-serif\", \
         fontsize=9];\n",
    );

    for (tenant_index, graph) in graphs.iter().enumerate() {
        let title = dot::quote_string(&format!("tenant {}", graph.tenant));
        let _ = writeln!(out, "  subgraph cluster_{tenant_index} {{\n    label={title};");
        for (index, node) in graph.nodes.iter().enumerate() {
            let shape = match node.kind {
                AccessNodeKind::Service => "shape=box, style=rounded",
                AccessNodeKind::Client | AccessNodeKind::Destination => "shape=ellipse",
            };
            let text = dot::quote_string(&format_node_label(node));
            let _ = writeln!(
                out,
                "    t{tenant_index}n{index} [label={text}, {shape}, color=\"{NEUTRAL_GREY}\"];"
            );
        }

        for edge in &graph.edges {
            let style = match edge.state {
                AccessVerdict::Allowed => "solid",
                AccessVerdict::Watched => "dotted",
                AccessVerdict::Denied => "dashed",
            };
            let text = dot::quote_string(&format_edge_label(edge));
            let colour = edge_colour_for_verdict(edge.state);
            let _ = writeln!(
                out,
                "    t{tenant_index}n{} -> t{tenant_index}n{} [label={text}, color=\"{colour}\", \
                 fontcolor=\"{colour}\", style={style}];",
                edge.from, edge.to
            );
        }
        out.push_str("  }\n");
    }
    out + "}\n"
}

pub fn render_mermaid(graphs: &[AccessGraph]) -> String {
    let mut out = String::from("flowchart LR\n");
    for (tenant_index, graph) in graphs.iter().enumerate() {
        let title = mermaid::quote_string(&format!("tenant {}", graph.tenant));
        let _ = writeln!(out, "  subgraph t{tenant_index}[{title}]");
        for (index, node) in graph.nodes.iter().enumerate() {
            let (open, close) = match node.kind {
                AccessNodeKind::Service => ("[", "]"),
                AccessNodeKind::Client | AccessNodeKind::Destination => ("([", "])"),
            };
            let text = mermaid::quote_string(&format_node_label(node));
            let _ = writeln!(out, "    t{tenant_index}n{index}{open}{text}{close}");
        }

        for edge in &graph.edges {
            let arrow = match edge.state {
                AccessVerdict::Allowed => "-->",
                AccessVerdict::Watched => "-.->",
                AccessVerdict::Denied => "-.-x",
            };
            let from = edge.from;
            let to = edge.to;
            let text = mermaid::quote_string(&format_edge_label(edge));
            let _ =
                writeln!(out, "    t{tenant_index}n{from} {arrow}|{text}| t{tenant_index}n{to}");
        }
        out.push_str("  end\n");
    }

    // Mermaid styles a link by its position among all links, so the colours follow in the order in
    // which the edges were written.
    for (index, edge) in graphs.iter().flat_map(|graph| &graph.edges).enumerate() {
        let _ = writeln!(out, "  linkStyle {index} stroke:{}", edge_colour_for_verdict(edge.state));
    }
    out
}
