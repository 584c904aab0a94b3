//! The `netpipe graph` command, which draws the network as SVG, Graphviz or Mermaid.
//!
//! `dot` and `mermaid` merely translate a `NetworkGraph`. An SVG image needs coordinates, which
//! `layout` computes and `svg` writes out. `access` draws the picture of `--access`.

mod access;
mod colour;
mod container_box;
mod dot;
mod host_layout;
mod layout;
mod mermaid;
mod parent_box;
mod shapes;
mod svg;
#[cfg(test)]
mod test_data;
#[cfg(test)]
mod tests;
mod text_metrics;

use std::cmp::Ordering;

use clap::{Args, ValueEnum};

use super::RunCommand;
use netpipe_base::{Error, Result};
use netpipe_console::output::ConsolePrinter;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_observe::access::CollectedDenyLogs;
use netpipe_observe::graph;
use netpipe_observe::graph::model::{EdgeKind, GraphEdge, GraphNode, NetworkGraph, NodeKind};
use netpipe_spec::TenantName;

/// The maximum number of arrows for one tenant in an SVG image. More arrows would be unreadable and
/// slow to lay out.
const MAX_SVG_ARROWS_PER_TENANT: usize = 300;

/// Draw a diagram of hosts, bridges, VLANs, tunnels, routers, services and containers
///
/// The diagram shows all hosts that have records in the store, with a colour for each network. On
/// this host, missing links are red and dashed, and links that are down are dotted.
///
/// With --access, the diagram shows the Compose services of each tenant, an arrow for each path that an
/// access list allows, and a dashed or dotted arrow for the traffic that `netpipe denied` shows.
#[derive(Debug, Args)]
#[command(after_long_help = "\
JSON:
  nodes  id, kind, name, host, parent, state, about, network, addresses
  edges  kind, from and to (ids of nodes), state, link, ifname, addresses, …

JSON with --access:
  tenants  tenant, nodes, edges
  nodes    kind, name, containers, hosts, services, in, out
  edges    from and to (indices of nodes), state, ports, packets
  gaps     host, why

Examples:
  netpipe graph > network.svg
  netpipe graph --format dot | dot -Tpdf > network.pdf
  netpipe graph --format mermaid
  netpipe graph --access > access.svg")]
pub struct GraphCommand {
    /// The output format [default: svg, except to a terminal]
    #[arg(long, value_enum)]
    format: Option<OutputFormat>,
    /// Draw the connections that access lists allow, and the denied traffic
    #[arg(long)]
    access: bool,
    /// With --access, draw only this tenant [default: all tenants that have access lists]
    #[arg(long, value_name = "TENANT", requires = "access")]
    tenant: Option<TenantName>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum OutputFormat {
    /// An SVG image for browsers
    Svg,
    /// Graphviz
    Dot,
    /// Mermaid, for Markdown pages
    Mermaid,
}

impl RunCommand for GraphCommand {
    const STORE_ACCESS: StoreAccessMode = StoreAccessMode::Read;

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let format = self.choose_format(out)?;
        if self.access {
            return self.print_access_graph(ctx, format, out);
        }

        let network_graph = graph::build_network_graph(ctx)?;
        if out.is_json() {
            out.print_json(&network_graph);
            return Ok(());
        }

        let render: fn(&NetworkGraph) -> String = match format {
            OutputFormat::Svg => svg::render,
            OutputFormat::Dot => dot::render,
            OutputFormat::Mermaid => mermaid::render,
        };
        out.write_raw(render(&network_graph).as_bytes());
        Ok(())
    }
}

impl GraphCommand {
    /// Returns the requested format. The default is refused at a terminal, where an image's source
    /// would only fill the screen.
    fn choose_format(&self, out: &ConsolePrinter) -> Result<OutputFormat> {
        if self.format.is_none() && out.is_interactive() {
            return Err(Error::usage("a terminal cannot show the SVG image")
                .with_hint("add `> network.svg` to the command, and open that file in a browser")
                .with_hint("to print its source anyway, pass --format svg"));
        }
        Ok(self.format.unwrap_or(OutputFormat::Svg))
    }

    fn print_access_graph(
        &self,
        ctx: &Context,
        format: OutputFormat,
        out: &ConsolePrinter,
    ) -> Result<()> {
        let deny_logs = CollectedDenyLogs::collect_from_all_hosts(ctx)?;
        let graphs = deny_logs.build_access_graphs(self.tenant.as_ref())?;
        if out.is_json() {
            out.print_json(&serde_json::json!({ "tenants": graphs, "gaps": deny_logs.gaps }));
            return Ok(());
        }

        let oversized = graphs.iter().find(|graph| graph.edges.len() > MAX_SVG_ARROWS_PER_TENANT);
        let drawing = match (format, oversized) {
            (OutputFormat::Svg, Some(graph)) => {
                let tenant = &graph.tenant;
                let count = graph.edges.len();
                return Err(Error::failed(format!(
                    "tenant `{tenant}` has {count} paths, and an image has room for \
                     {MAX_SVG_ARROWS_PER_TENANT}"
                ))
                .with_hint(
                    "pass --format dot for Graphviz, or choose another tenant with --tenant",
                ));
            }
            (OutputFormat::Svg, None) => access::render_svg(&graphs),
            (OutputFormat::Dot, _) => access::render_dot(&graphs),
            (OutputFormat::Mermaid, _) => access::render_mermaid(&graphs),
        };
        out.write_raw(drawing.as_bytes());
        Ok(())
    }
}

fn nodes_of_kind(graph: &NetworkGraph, kind: NodeKind) -> impl Iterator<Item = &GraphNode> {
    graph.nodes.iter().filter(move |node| node.kind == kind)
}

fn edges_of_kind(graph: &NetworkGraph, kind: EdgeKind) -> impl Iterator<Item = &GraphEdge> {
    graph.edges.iter().filter(move |edge| edge.kind == kind)
}

fn nodes_on_host<'g>(
    graph: &'g NetworkGraph,
    host: &'g GraphNode,
) -> impl Iterator<Item = &'g GraphNode> {
    graph.nodes.iter().filter(|node| node.host == host.host && node.id != host.id)
}

fn format_node_title(node: &GraphNode) -> String {
    match node.kind {
        NodeKind::Vlan => format!("VLAN {}", node.name),
        NodeKind::Service => format!("service {}", node.name),
        // A tenant's uplink has a generated name, which means nothing to the user.
        NodeKind::Uplink if node.network.is_none() => "outside".into(),
        _ => node.name.clone(),
    }
}

fn format_node_label(node: &GraphNode) -> String {
    let mut lines = vec![format_node_title(node)];
    if let Some(about) = &node.about {
        lines.push(about.clone());
    }
    if node.kind == NodeKind::Vlan
        && let Some(network) = &node.network
    {
        lines.push(network.clone());
    }
    lines.extend_from_slice(&node.addresses);
    lines.join("\n")
}

fn format_edge_label(edge: &GraphEdge) -> String {
    let mut lines: Vec<&str> = edge.ifname.as_deref().into_iter().collect();
    lines.extend(edge.addresses.iter().map(String::as_str));
    if edge.kind == EdgeKind::VethPair {
        lines.push("to");
        lines.extend(edge.peer_ifname.as_deref());
        lines.extend(edge.peer_addresses.iter().map(String::as_str));
    }

    lines.extend(edge.publish.iter().map(String::as_str));
    lines.extend(edge.shape.as_deref());
    let backend = edge.format_backend_state();
    lines.extend(backend.as_deref());
    lines.join("\n")
}

fn edge_network_name<'g>(graph: &'g NetworkGraph, edge: &'g GraphEdge) -> Option<&'g str> {
    edge.network.as_deref().or_else(|| graph.find_node(&edge.from)?.network.as_deref())
}

fn compare_by_y_then_name(
    (a_y, a_node): &(i32, &GraphNode),
    (b_y, b_node): &(i32, &GraphNode),
) -> Ordering {
    let by_name = || text_metrics::compare_natural_order(&a_node.name, &b_node.name);
    a_y.cmp(b_y).then_with(by_name)
}
