//! Renders the diagram of `netpipe graph` as SVG 1.1.
//!
//! The image has real text and tooltips, and references no external file, font or script.

use std::fmt::Write as _;

use super::colour::{ERROR_RED, NetworkPalette, WARNING_AMBER};
use super::layout::lay_out_hosts_and_tunnels;
use super::shapes::{ConnectorLine, Diagram, DiagramBox, DiagramBoxKind, TextLabel};
use super::text_metrics::FontStyle;
use netpipe_observe::graph::model::{GraphElementState, NetworkGraph};

/// The classes `n`, `p`, `s` and `c` are the font styles name, plain, small and code; `f` is faint
/// text.
const STYLESHEET: &str = "\
text{font-family:system-ui,'Segoe UI',Helvetica,Arial,'DejaVu Sans',sans-serif;fill:#1f2328}\
.n{font-size:12px;font-weight:600}.p{font-size:12px}.s{font-size:10px}\
.c{font-size:11px;font-family:ui-monospace,Menlo,Consolas,'DejaVu Sans Mono',monospace}\
.f{fill:#59636e}";

pub fn render(graph: &NetworkGraph) -> String {
    let palette = NetworkPalette::new(graph.network_names());
    let diagram = lay_out_hosts_and_tunnels(graph, &palette);
    diagram_to_svg(&diagram)
}

pub(super) fn wrap_in_svg_document((w, h): (i32, i32), body: &str) -> String {
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{w}\" height=\"{h}\" viewBox=\"0 0 \
         {w} {h}\" role=\"img\">\n<title>netpipe</title>\n<style>{STYLESHEET}</style>\n<rect \
         width=\"{w}\" height=\"{h}\" fill=\"#ffffff\"/>\n{body}</svg>\n"
    )
}

fn diagram_to_svg(diagram: &Diagram) -> String {
    let mut out = String::new();
    // Draw back to front: hosts and parent devices, then lines, then the other boxes, and last the
    // dots at the ends of the lines.
    let is_behind = |diagram_box: &&DiagramBox| {
        matches!(diagram_box.kind, DiagramBoxKind::Host | DiagramBoxKind::Parent)
    };
    let (behind, in_front): (Vec<&DiagramBox>, Vec<&DiagramBox>) =
        diagram.boxes.iter().partition(is_behind);

    for diagram_box in behind {
        draw_box(&mut out, diagram_box);
    }
    for line in &diagram.lines {
        draw_line(&mut out, line);
    }
    for diagram_box in in_front {
        draw_box(&mut out, diagram_box);
    }
    for line in &diagram.lines {
        draw_line_end_dots(&mut out, line);
    }

    wrap_in_svg_document((diagram.width, diagram.height), &out)
}

fn format_stroke_for_link_state(colour: &str, state: GraphElementState) -> String {
    match state {
        GraphElementState::Missing => format!("stroke=\"{ERROR_RED}\" stroke-dasharray=\"5 3\""),
        GraphElementState::Down => format!("stroke=\"{WARNING_AMBER}\" stroke-dasharray=\"2 2\""),
        GraphElementState::Up | GraphElementState::Recorded => format!("stroke=\"{colour}\""),
    }
}

fn draw_box(out: &mut String, diagram_box: &DiagramBox) {
    let kind = diagram_box.kind;
    let area = diagram_box.area;
    let colour = &diagram_box.colour;
    let (radius, fill, opacity, stroke_width) = match kind {
        DiagramBoxKind::Host => (10, "#f6f8fa", "1", "1"),
        DiagramBoxKind::Parent | DiagramBoxKind::Port => (6, "#ffffff", "1", "1.5"),
        DiagramBoxKind::Segment | DiagramBoxKind::Key => (4, colour.as_str(), "0.16", "1"),
        DiagramBoxKind::Container => (6, "#ffffff", "1", "1.25"),
        DiagramBoxKind::Peer => (19, "#ffffff", "1", "1.5"),
    };

    out.push_str("<g>");
    if !diagram_box.tooltip.is_empty() {
        let _ = write!(out, "<title>{}</title>", escape_xml(&diagram_box.tooltip));
    }
    let stroke = match kind {
        DiagramBoxKind::Host => "stroke=\"#d1d9e0\"".to_owned(),
        _ => format_stroke_for_link_state(colour, diagram_box.state),
    };
    // The title is a box of size zero, of which only the labels are drawn.
    if area.w > 0 {
        let _ = write!(
            out,
            "<rect x=\"{}\" y=\"{}\" width=\"{}\" height=\"{}\" rx=\"{radius}\" fill=\"{fill}\" \
             fill-opacity=\"{opacity}\" {stroke} stroke-width=\"{stroke_width}\"/>",
            area.x, area.y, area.w, area.h
        );
    }
    for label in &diagram_box.labels {
        draw_label(out, label);
    }
    out.push_str("</g>\n");
}

fn draw_label(out: &mut String, label: &TextLabel) {
    let class = match label.font {
        FontStyle::Name => "n",
        FontStyle::Plain => "p",
        FontStyle::Small => "s",
        FontStyle::Code => "c",
    };
    let faint = if label.faint { " f" } else { "" };
    let x = label.x;
    let y = label.y;
    let text = escape_xml(&label.text);

    let _ = write!(out, "<text x=\"{x}\" y=\"{y}\" class=\"{class}{faint}\">{text}</text>");
}

fn draw_line(out: &mut String, line: &ConnectorLine) {
    let (x1, y1) = line.from;
    let (x2, y2) = line.to;
    let (start_curve, end_curve) = line.curve;
    let control_x1 = x1 + start_curve;
    let control_x2 = x2 + end_curve;
    let width = if line.thick { "2.5" } else { "1.5" };
    let stroke = format_stroke_for_link_state(&line.colour, line.state);

    let _ = writeln!(
        out,
        "<path d=\"M{x1} {y1}C{control_x1} {y1} {control_x2} {y2} {x2} {y2}\" fill=\"none\" \
         {stroke} stroke-width=\"{width}\"><title>{}</title></path>",
        escape_xml(&line.tooltip),
    );
}

fn draw_line_end_dots(out: &mut String, line: &ConnectorLine) {
    let radius = if line.thick { 3.5 } else { 2.5 };
    for (x, y) in [line.from, line.to] {
        let colour = match line.state {
            GraphElementState::Missing => ERROR_RED,
            GraphElementState::Down => WARNING_AMBER,
            GraphElementState::Up | GraphElementState::Recorded => line.colour.as_str(),
        };
        let _ = writeln!(out, "<circle cx=\"{x}\" cy=\"{y}\" r=\"{radius}\" fill=\"{colour}\"/>");
    }
}

/// Escapes text for XML. Drops control characters other than newline and tab, and U+FFFE and
/// U+FFFF, most of which XML cannot represent (XML 1.0, section 2.2).
pub(super) fn escape_xml(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\n' | '\t' => out.push(character),
            '\u{fffe}' | '\u{ffff}' => {}
            character if character.is_control() => {}
            character => out.push(character),
        }
    }
    out
}
