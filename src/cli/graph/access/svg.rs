//! Renders `netpipe graph --access` as SVG: a legend, and below it a frame for each tenant.
//!
//! `layered_layout` cannot draw an arrow from a box to itself, so traffic between the replicas of
//! one service becomes a line of text in its box.

use std::fmt::Write as _;

use super::super::colour::NEUTRAL_GREY;
use super::super::shapes::Rect;
use super::super::svg::{escape_xml, wrap_in_svg_document};
use super::super::text_metrics::FontStyle;
use super::layered_layout::{self, ArrowGeometry, LayeredLayout, LayoutEdge, LayoutNode};
use super::{
    edge_colour_for_verdict, edge_dash_pattern, format_edge_label,
    format_node_hosts_and_access_lists,
};
use netpipe_observe::access::AccessVerdict;
use netpipe_observe::access::access_graph::{
    AccessGraph, AccessGraphEdge, AccessNode, AccessNodeKind,
};

const MARGIN_PX: i32 = 20;

/// A box grows with its name, but not with its access lists, which the tooltip has in full.
const MAX_DETAIL_CHARS: usize = 40;

const ARROWHEAD_LENGTH_PX: i32 = 8;

/// The height of a box that has only a name.
const NAME_HEIGHT_PX: i32 = 28;
const DETAIL_LINE_HEIGHT_PX: i32 = 13;

/// The horizontal distance between a box's text and its edge.
const BOX_PADDING_PX: i32 = 12;
/// The horizontal distance between the text of an arrow's label and the label's edge.
const LABEL_PADDING_PX: i32 = 6;

/// The distance from the middle of a line of text to its baseline.
const BASELINE_DROP_PX: i32 = 4;

// The CSS classes of the stylesheet, for each style of text.
const NAME_CLASS: &str = "n";
const PLAIN_CLASS: &str = "p";
const FAINT_PLAIN_CLASS: &str = "p f";
const FAINT_SMALL_CLASS: &str = "s f";
const CODE_CLASS: &str = "c";

pub fn render_svg(graphs: &[AccessGraph]) -> String {
    const FIRST_FRAME_TOP_PX: i32 = 74;

    let mut body = String::new();
    let title_right = draw_title(&mut body, graphs);
    let legend_right = draw_legend(&mut body, graphs);

    let mut width = legend_right.max(title_right);
    let mut top = FIRST_FRAME_TOP_PX;
    for graph in graphs {
        let frame = draw_tenant_frame(&mut body, graph, top);
        width = width.max(frame.right());
        top = frame.bottom() + MARGIN_PX;
    }
    wrap_in_svg_document((width + MARGIN_PX, top), &body)
}

/// Draws the title and the subtitle, and returns the x coordinate of their right edge.
fn draw_title(out: &mut String, graphs: &[AccessGraph]) -> i32 {
    const BASELINE_PX: i32 = 30;
    const SUBTITLE_GAP_PX: i32 = 10;

    draw_text(out, (MARGIN_PX, BASELINE_PX), NAME_CLASS, "netpipe");
    let subtitle = if graphs.is_empty() {
        "no container has an access list"
    } else {
        "who may connect to whom; \"in: any\" and \"out: any\" allow everything, and have no arrows"
    };
    let left = MARGIN_PX + FontStyle::Name.text_width("netpipe") + SUBTITLE_GAP_PX;
    draw_text(out, (left, BASELINE_PX), FAINT_PLAIN_CLASS, subtitle);
    left + FontStyle::Plain.text_width(subtitle)
}

/// Draws a legend entry for each verdict that occurs, and returns the x coordinate of the legend's
/// right edge.
fn draw_legend(out: &mut String, graphs: &[AccessGraph]) -> i32 {
    let mut left = MARGIN_PX;
    for (verdict, meaning) in [
        (AccessVerdict::Allowed, "an entry allows it"),
        (AccessVerdict::Watched, "seen, and only watched"),
        (AccessVerdict::Denied, "tried, and denied"),
    ] {
        let mut edges = graphs.iter().flat_map(|graph| &graph.edges);
        if edges.any(|edge| edge.state == verdict) {
            left = draw_legend_entry(out, left, verdict, meaning);
        }
    }
    left
}

/// Draws a sample arrow and its meaning at `left`, and returns where the next entry starts.
fn draw_legend_entry(out: &mut String, left: i32, verdict: AccessVerdict, meaning: &str) -> i32 {
    const MIDDLE_PX: i32 = 52;
    const LINE_LENGTH_PX: i32 = 28;
    const TEXT_GAP_PX: i32 = 8;
    const ENTRY_GAP_PX: i32 = 16;

    draw_line(out, &format!("M{left} {MIDDLE_PX}h{LINE_LENGTH_PX}"), verdict);
    let tip_x = left + LINE_LENGTH_PX + ARROWHEAD_LENGTH_PX;
    draw_arrowhead(out, (tip_x, MIDDLE_PX), ARROWHEAD_LENGTH_PX, verdict);

    let text_x = tip_x + TEXT_GAP_PX;
    draw_text(out, (text_x, MIDDLE_PX + BASELINE_DROP_PX), PLAIN_CLASS, meaning);
    text_x + FontStyle::Plain.text_width(meaning) + ENTRY_GAP_PX
}

/// Draws a tenant's graph in a titled frame at `top`, and returns the frame's rectangle.
fn draw_tenant_frame(out: &mut String, graph: &AccessGraph, top: i32) -> Rect {
    const TITLE_HEIGHT_PX: i32 = 22;
    const TITLE_BASELINE_PX: i32 = 24;
    const CORNER_RADIUS_PX: i32 = 10;

    let layout = lay_out_tenant_access_graph(graph);
    let title = format!("tenant {}", graph.tenant);
    let frame_width = layout.width.max(FontStyle::Name.text_width(&title)) + 2 * MARGIN_PX;
    let frame_height = layout.height + 2 * MARGIN_PX + TITLE_HEIGHT_PX;
    let frame = Rect::new(MARGIN_PX, top, frame_width, frame_height);
    draw_rect(out, frame, CORNER_RADIUS_PX, "fill=\"#f6f8fa\" stroke=\"#d1d9e0\"");

    let content_left = frame.x + MARGIN_PX;
    let content_top = top + MARGIN_PX + TITLE_HEIGHT_PX;
    draw_text(out, (content_left, top + TITLE_BASELINE_PX), NAME_CLASS, &title);
    // The layout's coordinates start at zero, so shift the whole graph into the frame.
    let _ = writeln!(out, "<g transform=\"translate({content_left} {content_top})\">");
    draw_tenant_graph(out, graph, &layout);
    out.push_str("</g>\n");
    frame
}

/// Returns the edges between different nodes, in the order of a layout's `arrows`.
///
/// Allowed connections come first, because the layout breaks a cycle by drawing its last edge from
/// right to left.
fn sorted_edges_without_self_loops(graph: &AccessGraph) -> Vec<&AccessGraphEdge> {
    let mut edges = Vec::from_iter(graph.edges.iter().filter(|edge| edge.from != edge.to));
    edges.sort_by_key(|edge| edge.state);
    edges
}

/// Returns the lines below a node's name, including the traffic between a service's replicas.
fn format_detail_lines(graph: &AccessGraph, node_index: usize) -> Vec<String> {
    let replica_lines = graph
        .edges
        .iter()
        .filter(|edge| (edge.from, edge.to) == (node_index, node_index))
        .map(|edge| format!("to replicas: {}", format_edge_label(edge)));
    let mut lines = format_node_hosts_and_access_lists(&graph.nodes[node_index]);
    lines.extend(replica_lines);
    netpipe_spec::shorten_names(&lines, MAX_DETAIL_CHARS)
}

fn detail_lines_height(lines: &[String]) -> i32 {
    DETAIL_LINE_HEIGHT_PX * i32::try_from(lines.len()).unwrap_or(0)
}

/// Returns the size of the box for the node at `node_index`. A client's box belongs in the first
/// column.
fn measure_node(graph: &AccessGraph, node_index: usize) -> LayoutNode {
    let node = &graph.nodes[node_index];
    let lines = format_detail_lines(graph, node_index);
    let name_width = FontStyle::Name.text_width(&node.name);
    let text_width =
        lines.iter().map(|line| FontStyle::Small.text_width(line)).fold(name_width, i32::max);

    LayoutNode {
        w: text_width + 2 * BOX_PADDING_PX,
        h: NAME_HEIGHT_PX + detail_lines_height(&lines),
        is_first: node.kind == AccessNodeKind::Client,
    }
}

pub(super) fn lay_out_tenant_access_graph(graph: &AccessGraph) -> LayeredLayout {
    let nodes: Vec<_> = (0..graph.nodes.len()).map(|index| measure_node(graph, index)).collect();
    let edges: Vec<_> = sorted_edges_without_self_loops(graph)
        .into_iter()
        .map(|edge| LayoutEdge {
            from: edge.from,
            to: edge.to,
            label_width: FontStyle::Code.text_width(&format_edge_label(edge))
                + 2 * LABEL_PADDING_PX,
        })
        .collect();

    layered_layout::compute_layout(&nodes, &edges)
}

/// Draws the arrows and then the boxes. Each is a group with a `<title>`, which a browser shows as
/// a tooltip.
fn draw_tenant_graph(out: &mut String, graph: &AccessGraph, layout: &LayeredLayout) {
    let edges = sorted_edges_without_self_loops(graph);
    for (edge, geometry) in edges.into_iter().zip(&layout.arrows) {
        let tooltip = format_edge_tooltip(graph, edge);
        let _ = write!(out, "<g><title>{}</title>", escape_xml(&tooltip));
        draw_arrow(out, edge, geometry);
        out.push_str("</g>\n");
    }

    for (index, (node, area)) in graph.nodes.iter().zip(&layout.boxes).enumerate() {
        let tooltip = format_node_tooltip(node);
        let _ = write!(out, "<g><title>{}</title>", escape_xml(&tooltip));
        draw_node(out, node, *area, &format_detail_lines(graph, index));
        out.push_str("</g>\n");
    }
}

fn format_edge_tooltip(graph: &AccessGraph, edge: &AccessGraphEdge) -> String {
    let from = &graph.nodes[edge.from].name;
    let to = &graph.nodes[edge.to].name;
    let mut tooltip = format!("{from} to {to}, {}", edge.state.as_str());
    for port in &edge.ports {
        let _ = write!(tooltip, " {port}");
    }
    if let Some(count) = edge.packets {
        let _ = write!(tooltip, ", {count} packets");
    }
    tooltip
}

fn format_node_tooltip(node: &AccessNode) -> String {
    let mut tooltip = node.name.clone();
    if let Some(list) = &node.inbound {
        let _ = write!(tooltip, "\nin: {list}");
    }
    if let Some(list) = &node.outbound {
        let _ = write!(tooltip, "\nout: {list}");
    }
    tooltip
}

fn draw_node(out: &mut String, node: &AccessNode, area: Rect, detail_lines: &[String]) {
    const SERVICE_RADIUS_PX: i32 = 6;
    const CLIENT_OR_DESTINATION_RADIUS_PX: i32 = 14;

    let (radius, fill) = match node.kind {
        AccessNodeKind::Service => (SERVICE_RADIUS_PX, "#ffffff"),
        AccessNodeKind::Client | AccessNodeKind::Destination => {
            (CLIENT_OR_DESTINATION_RADIUS_PX, "#ddebf7")
        }
    };
    let attributes = format!("fill=\"{fill}\" stroke=\"{NEUTRAL_GREY}\" stroke-width=\"1.25\"");
    draw_rect(out, area, radius, &attributes);

    // A name alone is centred vertically. The detail lines move it up by half of their height.
    let x = area.x + BOX_PADDING_PX;
    let centred_baseline = area.center_y() + BASELINE_DROP_PX;
    let mut y = (2 * centred_baseline - detail_lines_height(detail_lines)) / 2;
    draw_text(out, (x, y), NAME_CLASS, &node.name);
    for line in detail_lines {
        y += DETAIL_LINE_HEIGHT_PX;
        draw_text(out, (x, y), FAINT_SMALL_CLASS, line);
    }
}

fn draw_arrow(out: &mut String, edge: &AccessGraphEdge, geometry: &ArrowGeometry) {
    let mut points = geometry.points.clone();
    // The points run from left to right. A backwards arrow has its tip at the first point, and its
    // head points left.
    let tip_index = if geometry.is_backwards { 0 } else { points.len() - 1 };
    let head_length =
        if geometry.is_backwards { -ARROWHEAD_LENGTH_PX } else { ARROWHEAD_LENGTH_PX };

    // End the line at the base of the arrowhead.
    let (tip_x, tip_y) = points[tip_index];
    points[tip_index] = (tip_x - head_length, tip_y);

    draw_line(out, &format_arrow_path(&points), edge.state);
    draw_arrowhead(out, (tip_x, tip_y), head_length, edge.state);
    draw_arrow_label(out, edge, geometry.label);
}

/// Returns the SVG path through `points`, in which curves and horizontal lines alternate.
fn format_arrow_path(points: &[(i32, i32)]) -> String {
    let (start_x, start_y) = points[0];
    let mut path = format!("M{start_x} {start_y}");
    for (index, pair) in points.windows(2).enumerate() {
        let (x1, y1) = pair[0];
        let (x2, y2) = pair[1];
        let mid_x = i32::midpoint(x1, x2);
        // `C` is a Bézier curve, whose control points make it leave and arrive horizontally. `H` is
        // a horizontal line.
        let _ = match index % 2 {
            0 => write!(path, "C{mid_x} {y1} {mid_x} {y2} {x2} {y2}"),
            _ => write!(path, "H{x2}"),
        };
    }
    path
}

fn draw_arrow_label(out: &mut String, edge: &AccessGraphEdge, area: Rect) {
    let colour = edge_colour_for_verdict(edge.state);
    let attributes = format!("fill=\"#ffffff\" stroke=\"{colour}\"");
    let radius = layered_layout::LABEL_HEIGHT_PX / 2;
    draw_rect(out, area, radius, &attributes);

    let text_start = (area.x + LABEL_PADDING_PX, area.center_y() + BASELINE_DROP_PX);
    draw_text(out, text_start, CODE_CLASS, &format_edge_label(edge));
}

fn draw_line(out: &mut String, path: &str, verdict: AccessVerdict) {
    let dashes = edge_dash_pattern(verdict)
        .map_or_default(|pattern| format!(" stroke-dasharray=\"{pattern}\""));
    let colour = edge_colour_for_verdict(verdict);
    let _ = write!(
        out,
        "<path d=\"{path}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"1.5\"{dashes}/>"
    );
}

/// Draws an arrowhead with its tip at `(x, y)`. It points right, or left if `length` is negative.
fn draw_arrowhead(out: &mut String, (x, y): (i32, i32), length: i32, verdict: AccessVerdict) {
    let back = -length;
    let colour = edge_colour_for_verdict(verdict);
    // From the tip, go back to the upper corner of the base, down the base, and close the triangle.
    let _ = write!(out, "<path d=\"M{x} {y}l{back} -4v8z\" fill=\"{colour}\"/>");
}

fn draw_rect(out: &mut String, Rect { x, y, w, h }: Rect, radius: i32, attributes: &str) {
    let _ = write!(
        out,
        "<rect x=\"{x}\" y=\"{y}\" width=\"{w}\" height=\"{h}\" rx=\"{radius}\" {attributes}/>"
    );
}

/// Draws text that starts at `x`, with its baseline at `y`. `class` is one of the `_CLASS`
/// constants.
fn draw_text(out: &mut String, (x, y): (i32, i32), class: &str, text: &str) {
    let text = escape_xml(text);
    let _ = write!(out, "<text x=\"{x}\" y=\"{y}\" class=\"{class}\">{text}</text>");
}
