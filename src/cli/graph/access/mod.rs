//! The drawings of `netpipe graph --access`: services, with arrows for the allowed and the denied paths.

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
    AccessGraph, AccessNode, AccessNodeKind, AllowedOrDeniedEdge,
};

/// The most ports that are written at an arrow.
const MAX_PORTS_PER_LABEL: usize = 4;

/// The most hosts that are named in a box.
const MAX_HOSTS_PER_LABEL: usize = 3;

fn edge_colour_for_verdict(state: AccessVerdict) -> &'static str {
    match state {
        AccessVerdict::Allowed => OK_GREEN,
        AccessVerdict::Watched => WARNING_AMBER,
        AccessVerdict::Denied => ERROR_RED,
    }
}

/// The lengths of dashes and gaps, which tell the states apart without colour.
fn edge_dash_pattern(state: AccessVerdict) -> Option<&'static str> {
    match state {
        AccessVerdict::Allowed => None,
        AccessVerdict::Watched => Some("2 3"),
        AccessVerdict::Denied => Some("6 4"),
    }
}

fn format_edge_label(edge: &AllowedOrDeniedEdge) -> String {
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

/// The lines below a service's name: where it runs, and what its lists mean that no arrow shows.
fn format_node_hosts_and_access_lists(node: &AccessNode) -> Vec<String> {
    if node.kind != AccessNodeKind::Service {
        return Vec::new();
    }
    let hosts = match node.hosts.len() {
        ..=MAX_HOSTS_PER_LABEL => Vec::from_iter(node.hosts.iter().cloned()).join(", "),
        count => format!("{count} hosts"),
    };
    let place = match node.containers {
        1 => format!("on {hosts}"),
        count => format!("{count} on {hosts}"),
    };
    let summary = |(word, list): (&str, &Option<String>)| match list.as_deref() {
        None => Some(format!("{word}: any")),
        Some("none") => Some(format!("{word}: none")),
        Some(list) => (list.rsplit(", ").next() == Some("watch")).then(|| format!("{word}: watch")),
    };
    let lists = [("in", &node.inbound), ("out", &node.outbound)].into_iter();
    let lists = Vec::from_iter(lists.filter_map(summary)).join(", ");
    let services = node.services.iter().map(|name| format!("service {name}"));
    let lines = services.chain([place, lists]);
    lines.filter(|line| !line.is_empty()).collect()
}

fn format_node_label(node: &AccessNode) -> String {
    [
        vec![node.name.clone()],
        format_node_hosts_and_access_lists(node),
    ]
    .concat()
    .join("\n")
}

pub fn render_dot(all: &[AccessGraph]) -> String {
    let mut out = String::from(
        "digraph netpipe {\n  rankdir=LR;\n  fontname=\"sans-serif\";\n  \
         node [fontname=\"sans-serif\", fontsize=11];\n  edge [fontname=\"sans-serif\", fontsize=9];\n",
    );
    for (tenant, paths) in all.iter().enumerate() {
        let title = dot::quote_string(&format!("tenant {}", paths.tenant));
        let _ = writeln!(out, "  subgraph cluster_{tenant} {{\n    label={title};");
        for (nth, node) in paths.nodes.iter().enumerate() {
            let shape = match node.kind {
                AccessNodeKind::Service => "shape=box, style=rounded",
                AccessNodeKind::Client | AccessNodeKind::Destination => "shape=ellipse",
            };
            let text = dot::quote_string(&format_node_label(node));
            let _ = writeln!(
                out,
                "    t{tenant}n{nth} [label={text}, {shape}, color=\"{NEUTRAL_GREY}\"];"
            );
        }
        for edge in &paths.edges {
            let style = match edge.state {
                AccessVerdict::Allowed => "solid",
                AccessVerdict::Watched => "dotted",
                AccessVerdict::Denied => "dashed",
            };
            let text = dot::quote_string(&format_edge_label(edge));
            let colour = edge_colour_for_verdict(edge.state);
            let _ = writeln!(
                out,
                "    t{tenant}n{} -> t{tenant}n{} [label={text}, color=\"{colour}\", \
                 fontcolor=\"{colour}\", style={style}];",
                edge.from, edge.to
            );
        }
        out.push_str("  }\n");
    }
    out + "}\n"
}

pub fn render_mermaid(all: &[AccessGraph]) -> String {
    let mut out = String::from("flowchart LR\n");
    for (tenant, paths) in all.iter().enumerate() {
        let title = mermaid::quote_string(&format!("tenant {}", paths.tenant));
        let _ = writeln!(out, "  subgraph t{tenant}[{title}]");
        for (nth, node) in paths.nodes.iter().enumerate() {
            let (open, close) = match node.kind {
                AccessNodeKind::Service => ("[", "]"),
                AccessNodeKind::Client | AccessNodeKind::Destination => ("([", "])"),
            };
            let text = mermaid::quote_string(&format_node_label(node));
            let _ = writeln!(out, "    t{tenant}n{nth}{open}{text}{close}");
        }
        for edge in &paths.edges {
            let arrow = match edge.state {
                AccessVerdict::Allowed => "-->",
                AccessVerdict::Watched => "-.->",
                AccessVerdict::Denied => "-.-x",
            };
            let from = edge.from;
            let to = edge.to;
            let text = mermaid::quote_string(&format_edge_label(edge));
            let _ = writeln!(out, "    t{tenant}n{from} {arrow}|{text}| t{tenant}n{to}");
        }
        out.push_str("  end\n");
    }
    for (nth, edge) in all.iter().flat_map(|paths| &paths.edges).enumerate() {
        let _ = writeln!(
            out,
            "  linkStyle {nth} stroke:{}",
            edge_colour_for_verdict(edge.state)
        );
    }
    out
}
