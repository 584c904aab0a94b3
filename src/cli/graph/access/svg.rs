//! The paths as SVG: one part for each tenant, below a key.

use std::fmt::Write as _;

use super::super::colour::NONE;
use super::super::picture::Rect;
use super::super::svg::{document, escaped};
use super::super::text::Face;
use super::layers::{self, Arrow, Item, Layout, Route};
use super::{colour, dashes, details, edge_text};
use netpipe_observe::access::State;
use netpipe_observe::access::paths::{Edge, Kind, Node, Paths};

const EDGE: i32 = 20;

/// The most pixels of a line of text in a box.
const WIDEST: i32 = 220;

/// The length of an arrow's head.
const HEAD: i32 = 8;

pub fn svg(all: &[Paths]) -> String {
    let mut body = String::new();
    text(&mut body, (EDGE, 30), "n", "netpipe");
    let what = if all.is_empty() {
        "no container has an access list"
    } else {
        "who may connect to whom; \"in: any\" and \"out: any\" allow everything, and have no arrows"
    };
    let left = EDGE + Face::Name.width("netpipe") + 10;
    text(&mut body, (left, 30), "p f", what);
    let mut width = (left + Face::Plain.width(what)).max(key(&mut body, all));
    let mut top = 74;
    for paths in all {
        let layout = lay_out(paths);
        let title = format!("tenant {}", paths.tenant);
        let w = layout.width.max(Face::Name.width(&title)) + 2 * EDGE;
        let h = layout.height + 2 * EDGE + 22;
        let frame = Rect::new(EDGE, top, w, h);
        rect(&mut body, frame, 10, "fill=\"#f6f8fa\" stroke=\"#d1d9e0\"");
        text(&mut body, (2 * EDGE, top + 24), "n", &title);
        let (x, y) = (2 * EDGE, top + EDGE + 22);
        let _ = writeln!(body, "<g transform=\"translate({x} {y})\">");
        draw(&mut body, paths, &layout);
        body.push_str("</g>\n");
        (width, top) = (width.max(frame.right()), frame.bottom() + EDGE);
    }
    document((width + EDGE, top), &body)
}

/// Draws the kinds of arrows that occur, and gives the right edge.
fn key(out: &mut String, all: &[Paths]) -> i32 {
    let mut left = EDGE;
    for (state, meaning) in [
        (State::Allowed, "an entry allows it"),
        (State::Watched, "seen, and only watched"),
        (State::Denied, "tried, and denied"),
    ] {
        let mut edges = all.iter().flat_map(|paths| &paths.edges);
        if edges.any(|edge| edge.state == state) {
            line(out, &format!("M{left} 52h28"), state);
            head(out, (left + 28 + HEAD, 52), HEAD, state);
            text(out, (left + 44, 56), "p", meaning);
            left += 60 + Face::Plain.width(meaning);
        }
    }
    left
}

/// The edges between different nodes. Allowed ones come first, so that they lead from left to right.
fn arrows(paths: &Paths) -> Vec<&Edge> {
    let mut all = Vec::from_iter(paths.edges.iter().filter(|edge| edge.from != edge.to));
    all.sort_by_key(|edge| edge.state);
    all
}

/// The lines below a node's name. The paths between the replicas of a service are among them.
fn lines(paths: &Paths, nth: usize) -> Vec<String> {
    let own = paths
        .edges
        .iter()
        .filter(|it| (it.from, it.to) == (nth, nth));
    let own = own.map(|edge| format!("to replicas: {}", edge_text(edge)));
    let all = details(&paths.nodes[nth]).into_iter().chain(own);
    all.map(|line| Face::Small.cut(&line, WIDEST)).collect()
}

fn name(node: &Node) -> String {
    Face::Name.cut(&node.name, WIDEST)
}

pub(super) fn lay_out(paths: &Paths) -> Layout {
    let item = |(nth, node): (usize, &Node)| {
        let lines = lines(paths, nth);
        let widths = lines.iter().map(|line| Face::Small.width(line));
        Item {
            w: widths.fold(Face::Name.width(&name(node)), i32::max) + 24,
            h: lines.iter().fold(28, |height, _| height + 13),
            is_first: node.kind == Kind::Client,
        }
    };
    let arrow = |edge: &Edge| Arrow {
        from: edge.from,
        to: edge.to,
        w: Face::Code.width(&edge_text(edge)) + 12,
    };
    let items = Vec::from_iter(paths.nodes.iter().enumerate().map(item));
    layers::lay_out(
        &items,
        &Vec::from_iter(arrows(paths).into_iter().map(arrow)),
    )
}

fn draw(out: &mut String, paths: &Paths, layout: &Layout) {
    for (edge, route) in arrows(paths).into_iter().zip(&layout.routes) {
        let (from, to) = (&paths.nodes[edge.from].name, &paths.nodes[edge.to].name);
        let mut title = format!("{from} to {to}, {}", edge.state.word());
        title.extend(edge.ports.iter().map(|port| format!(" {port}")));
        title.extend(edge.packets.map(|count| format!(", {count} packets")));
        let _ = write!(out, "<g><title>{}</title>", escaped(&title));
        arrow(out, edge, route);
        out.push_str("</g>\n");
    }
    for (nth, (node, place)) in paths.nodes.iter().zip(&layout.boxes).enumerate() {
        let mut title = node.name.clone();
        title.extend(node.inbound.iter().map(|list| format!("\nin: {list}")));
        title.extend(node.outbound.iter().map(|list| format!("\nout: {list}")));
        let _ = write!(out, "<g><title>{}</title>", escaped(&title));
        let (radius, fill) = match node.kind {
            Kind::Service => (6, "#ffffff"),
            Kind::Client | Kind::Destination => (14, "#ddebf7"),
        };
        let look = format!("fill=\"{fill}\" stroke=\"{NONE}\" stroke-width=\"1.25\"");
        rect(out, *place, radius, &look);
        let (lines, x) = (lines(paths, nth), place.x + 12);
        let mut y = lines.iter().fold(2 * place.middle() + 8, |y, _| y - 13) / 2;
        text(out, (x, y), "n", &name(node));
        for line in lines {
            y += 13;
            text(out, (x, y), "s f", &line);
        }
        out.push_str("</g>\n");
    }
}

fn arrow(out: &mut String, edge: &Edge, route: &Route) {
    let mut points = route.points.clone();
    let (end, length) = if route.is_backwards {
        (0, -HEAD)
    } else {
        (points.len() - 1, HEAD)
    };
    let tip = points[end];
    points[end].0 -= length;
    let mut path = format!("M{} {}", points[0].0, points[0].1);
    for (nth, pair) in points.windows(2).enumerate() {
        let ((x1, y1), (x2, y2)) = (pair[0], pair[1]);
        let half = i32::midpoint(x1, x2);
        let _ = match nth % 2 {
            0 => write!(path, "C{half} {y1} {half} {y2} {x2} {y2}"),
            _ => write!(path, "H{x2}"),
        };
    }
    line(out, &path, edge.state);
    head(out, tip, length, edge.state);
    let (place, colour) = (route.label, colour(edge.state));
    let look = format!("fill=\"#ffffff\" stroke=\"{colour}\"");
    rect(out, place, 9, &look);
    text(
        out,
        (place.x + 6, place.middle() + 4),
        "c",
        &edge_text(edge),
    );
}

fn line(out: &mut String, path: &str, state: State) {
    let dashes = dashes(state).map(|it| format!(" stroke-dasharray=\"{it}\""));
    let (colour, dashes) = (colour(state), dashes.unwrap_or_default());
    let _ = write!(
        out,
        "<path d=\"{path}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"1.5\"{dashes}/>"
    );
}

/// A head that points right, or left with a negative length.
fn head(out: &mut String, (x, y): (i32, i32), length: i32, state: State) {
    let (back, colour) = (-length, colour(state));
    let _ = write!(out, "<path d=\"M{x} {y}l{back} -4v8z\" fill=\"{colour}\"/>");
}

fn rect(out: &mut String, Rect { x, y, w, h }: Rect, radius: i32, look: &str) {
    let _ = write!(
        out,
        "<rect x=\"{x}\" y=\"{y}\" width=\"{w}\" height=\"{h}\" rx=\"{radius}\" {look}/>"
    );
}

fn text(out: &mut String, (x, y): (i32, i32), class: &str, text: &str) {
    let text = escaped(text);
    let _ = write!(
        out,
        "<text x=\"{x}\" y=\"{y}\" class=\"{class}\">{text}</text>"
    );
}
