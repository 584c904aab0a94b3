//! The drawings of `netpipe graph --access`: services, with arrows for the allowed and the denied paths.

mod layers;
mod svg;
#[cfg(test)]
mod tests;

pub use svg::svg;

use std::fmt::Write as _;

use super::colour::{BAD, GOOD, NONE, WEAK};
use super::{dot, mermaid};
use netpipe_observe::access::State;
use netpipe_observe::access::paths::{Edge, Kind, Node, Paths};

/// The most ports that are written at an arrow.
const MOST_PORTS: usize = 4;

/// The most hosts that are named in a box.
const MOST_HOSTS: usize = 3;

fn colour(state: State) -> &'static str {
    match state {
        State::Allowed => GOOD,
        State::Watched => WEAK,
        State::Denied => BAD,
    }
}

/// The lengths of dashes and gaps, which tell the states apart without colour.
fn dashes(state: State) -> Option<&'static str> {
    match state {
        State::Allowed => None,
        State::Watched => Some("2 3"),
        State::Denied => Some("6 4"),
    }
}

fn edge_text(edge: &Edge) -> String {
    let ports = match edge.ports.len() {
        0 => "all ports".to_owned(),
        1..=MOST_PORTS => edge.ports.join(", "),
        count => {
            let shown = MOST_PORTS - 1;
            format!("{} +{}", edge.ports[..shown].join(", "), count - shown)
        }
    };
    match edge.state {
        State::Allowed => ports,
        state => format!("{ports} {}", state.word()),
    }
}

/// The lines below a service's name: where it runs, and what its lists mean that no arrow shows.
fn details(node: &Node) -> Vec<String> {
    if node.kind != Kind::Service {
        return Vec::new();
    }
    let hosts = match node.hosts.len() {
        ..=MOST_HOSTS => Vec::from_iter(node.hosts.iter().cloned()).join(", "),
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

fn node_text(node: &Node) -> String {
    [vec![node.name.clone()], details(node)].concat().join("\n")
}

pub fn graphviz(all: &[Paths]) -> String {
    let mut out = String::from(
        "digraph netpipe {\n  rankdir=LR;\n  fontname=\"sans-serif\";\n  \
         node [fontname=\"sans-serif\", fontsize=11];\n  edge [fontname=\"sans-serif\", fontsize=9];\n",
    );
    for (tenant, paths) in all.iter().enumerate() {
        let title = dot::quoted(&format!("tenant {}", paths.tenant));
        let _ = writeln!(out, "  subgraph cluster_{tenant} {{\n    label={title};");
        for (nth, node) in paths.nodes.iter().enumerate() {
            let shape = match node.kind {
                Kind::Service => "shape=box, style=rounded",
                Kind::Client | Kind::Destination => "shape=ellipse",
            };
            let text = dot::quoted(&node_text(node));
            let _ = writeln!(
                out,
                "    t{tenant}n{nth} [label={text}, {shape}, color=\"{NONE}\"];"
            );
        }
        for edge in &paths.edges {
            let style = match edge.state {
                State::Allowed => "solid",
                State::Watched => "dotted",
                State::Denied => "dashed",
            };
            let (text, colour) = (dot::quoted(&edge_text(edge)), colour(edge.state));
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

pub fn flowchart(all: &[Paths]) -> String {
    let mut out = String::from("flowchart LR\n");
    for (tenant, paths) in all.iter().enumerate() {
        let title = mermaid::quoted(&format!("tenant {}", paths.tenant));
        let _ = writeln!(out, "  subgraph t{tenant}[{title}]");
        for (nth, node) in paths.nodes.iter().enumerate() {
            let (open, close) = match node.kind {
                Kind::Service => ("[", "]"),
                Kind::Client | Kind::Destination => ("([", "])"),
            };
            let text = mermaid::quoted(&node_text(node));
            let _ = writeln!(out, "    t{tenant}n{nth}{open}{text}{close}");
        }
        for edge in &paths.edges {
            let arrow = match edge.state {
                State::Allowed => "-->",
                State::Watched => "-.->",
                State::Denied => "-.-x",
            };
            let (from, to, text) = (edge.from, edge.to, mermaid::quoted(&edge_text(edge)));
            let _ = writeln!(out, "    t{tenant}n{from} {arrow}|{text}| t{tenant}n{to}");
        }
        out.push_str("  end\n");
    }
    for (nth, edge) in all.iter().flat_map(|paths| &paths.edges).enumerate() {
        let _ = writeln!(out, "  linkStyle {nth} stroke:{}", colour(edge.state));
    }
    out
}
