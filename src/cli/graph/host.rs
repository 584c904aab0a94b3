//! The drawing of one host: containers in a column, bridges and NICs with their VLANs beside
//! them, and tunnels and ports at the inner edge. It is drawn with that edge on the right, and
//! turned round if it is on the left.

use std::collections::HashMap;

use super::card::{Card, cards, told};
use super::colour::Palette;
use super::edges;
use super::parent::{Parent, parent_width, parents};
use super::picture::{Block, Label, Line, Look, Picture, Rect};
use super::text::Face;
use crate::observe::graph::model::{EdgeKind, Graph, NodeKind, State};

pub(super) const PAD: i32 = 16;
pub(super) const HEAD: i32 = 38;
pub(super) const BETWEEN: i32 = 9;
const APART: i32 = 20;
const LANE: i32 = 72;
const SEGMENT: i32 = 46;

pub struct Host {
    pub picture: Picture,
    pub doors: HashMap<String, (i32, i32)>,
}

pub(super) struct Draft<'g> {
    pub(super) graph: &'g Graph,
    pub(super) palette: &'g Palette<'g>,
    pub(super) picture: Picture,
    /// The inner edge of a container's row, by container and interface.
    pub(super) sockets: HashMap<(&'g str, String), (i32, i32)>,
    /// The outer edge of what interfaces lead to: left, right and middle.
    pub(super) plugs: HashMap<&'g str, Rect>,
    pub(super) doors: HashMap<String, (i32, i32)>,
}

pub fn draw<'g>(graph: &'g Graph, palette: &'g Palette<'g>, name: &'g str) -> Host {
    let mut draft = Draft {
        graph,
        palette,
        picture: Picture::default(),
        sockets: HashMap::new(),
        plugs: HashMap::new(),
        doors: HashMap::new(),
    };
    let cards = cards(graph, name);
    let parents = parents(graph, name);
    let own = edges(graph, EdgeKind::Wire)
        .filter(|edge| cards.iter().any(|card| card.node.id == edge.from))
        .count();
    let margin = 22 + 10 * i32::try_from(own.min(6)).unwrap_or(6);
    let left = PAD + if own > 0 { margin } else { 0 };
    let wide = cards.iter().map(Card::width).max().unwrap_or(0);
    let alone = cards.is_empty() || parents.is_empty();
    let lane = left + wide + if alone { 0 } else { LANE };
    let across = parents.iter().map(parent_width).max().unwrap_or(0);
    let bottom = draft.body(&cards, &parents, (left, wide), (lane, across));
    let edge = lane + across;
    let (ports_end, ports_bottom) = draft.ports(name, edge);
    draft.lines(&cards, left);
    draft.legs();
    let titled = Face::Name.width(name) + 2 * PAD + 60;
    let height = bottom.max(ports_bottom).max(HEAD + 20) + PAD;
    draft.frame(name, (ports_end + PAD).max(titled).max(200), height);
    // A door is in the host's wall, so that no line crosses what is inside.
    for door in draft.doors.values_mut() {
        door.0 = door.0.max(ports_end);
    }
    Host {
        picture: draft.picture,
        doors: draft.doors,
    }
}

/// Turns a drawing round: what was on the left is on the right. Text keeps its distance from
/// the left of its box.
pub fn turn(host: &mut Host) {
    let width = host.picture.width;
    for block in &mut host.picture.blocks {
        let before = block.place.x;
        block.place.x = width - block.place.right();
        for label in &mut block.labels {
            label.x += block.place.x - before;
        }
    }
    for line in &mut host.picture.lines {
        line.from.0 = width - line.from.0;
        line.to.0 = width - line.to.0;
        line.swing = (-line.swing.0, -line.swing.1);
    }
    for door in host.doors.values_mut() {
        door.0 = width - door.0;
    }
}

/// Where a line from that height meets what it leads to.
fn beside(plug: &Rect, y: i32) -> (i32, i32) {
    let (low, high) = (plug.y + 8, plug.bottom() - 8);
    (plug.x, y.clamp(low, high.max(low)))
}

pub(super) fn label(x: i32, y: i32, face: Face, text: String, faint: bool) -> Label {
    Label {
        x,
        y,
        face,
        text,
        faint,
    }
}

/// The labels of a box with a name and, below it, what has that name.
pub(super) fn titles(place: Rect, indent: i32, most: i32, name: &str, about: &str) -> Vec<Label> {
    let x = place.x + indent;
    let text = |y: i32, face: Face, text: &str, faint| {
        label(x, place.y + y, face, face.cut(text, most), faint)
    };
    vec![
        text(17, Face::Name, name, false),
        text(31, Face::Small, about, true),
    ]
}

impl<'g> Draft<'g> {
    pub(super) fn colour(&self, network: Option<&str>) -> String {
        self.palette.of(network)
    }

    /// Containers beside what they are on; gives where it ends below.
    fn body(
        &mut self,
        cards: &[Card<'g>],
        parents: &[Parent<'g>],
        (left, wide): (i32, i32),
        (lane, across): (i32, i32),
    ) -> i32 {
        let mut y = HEAD;
        for parent in parents {
            let top = y;
            let at = self.picture.blocks.len();
            y += 38;
            for part in &parent.parts {
                let on = cards
                    .iter()
                    .filter(|card| card.on == Some(part.id.as_str()));
                let end = self.column(on, (left, wide), y);
                let place = Rect::new(lane + 7, y, across - 14, (end - y).max(SEGMENT));
                self.segment(parent, part, place);
                y = place.bottom() + BETWEEN;
            }
            let place = Rect {
                x: lane,
                y: top,
                w: across,
                h: (y - top - if parent.parts.is_empty() { 0 } else { 2 }).max(44),
            };
            let block = self.parent(parent.node, place);
            // Behind its parts.
            self.picture.blocks.insert(at, block);
            y = place.bottom() + APART;
        }
        let parts = || parents.iter().flat_map(|parent| &parent.parts);
        let is_drawn = |on: &str| parts().any(|part| part.id == on);
        let alone = cards.iter().filter(|card| !card.on.is_some_and(is_drawn));
        let end = self.column(alone, (left, wide), y);
        if end > y { end } else { y - APART }
    }

    /// Containers, one below the other; gives where they end.
    fn column<'c>(
        &mut self,
        cards: impl Iterator<Item = &'c Card<'g>>,
        (left, wide): (i32, i32),
        top: i32,
    ) -> i32
    where
        'g: 'c,
    {
        let mut y = top;
        for card in cards {
            let place = Rect::new(left, y, wide, card.height());
            self.card(card, place);
            y = place.bottom() + BETWEEN;
        }
        if y > top { y - BETWEEN } else { top }
    }

    fn lines(&mut self, cards: &[Card<'g>], left: i32) {
        let mut wires = 0;
        for (_, edge, far) in cards.iter().flat_map(|card| &card.starts) {
            let Some(to) = edge.to.as_deref().filter(|_| !far) else {
                continue;
            };
            let socket = |id: &'g str, name: &Option<String>| {
                let row = (id, name.clone().unwrap_or_default());
                self.sockets.get(&row).copied()
            };
            let (Some(from), Some(plug)) = (socket(&edge.from, &edge.ifname), self.plugs.get(to))
            else {
                continue;
            };
            let card = self.plugs.get(edge.from.as_str());
            let card = card.copied().unwrap_or_default();
            let (from, to, swing) = match edge.kind {
                EdgeKind::Wire => {
                    let Some(to) = socket(to, &edge.peer_ifname) else {
                        continue;
                    };
                    wires += 1;
                    let out = -(20 + 10 * wires).min(left - 8) * 4 / 3;
                    (from, to, (out, out))
                }
                _ => ((card.right(), from.1), beside(plug, from.1), (30, -30)),
            };
            let colour = self.colour(edge.network.as_deref());
            self.picture.lines.push(Line {
                from,
                to,
                swing,
                thick: false,
                colour,
                state: edge.state,
                title: told(edge, false),
            });
        }
    }

    /// Arcs from the networks of routers to their VLANs, on the side without containers.
    fn legs(&mut self) {
        for edge in edges(self.graph, EdgeKind::Leg) {
            let side = |id: &str| self.plugs.get(id).map(|it| (it.right(), it.middle()));
            let (Some(from), Some(to)) = (side(&edge.from), edge.to.as_deref().and_then(side))
            else {
                continue;
            };
            let colour = self.colour(edge.network.as_deref());
            self.picture.lines.push(Line {
                from,
                to,
                swing: (28, 28),
                thick: false,
                colour,
                state: edge.state,
                title: told(edge, false),
            });
        }
    }

    fn frame(&mut self, name: &str, width: i32, height: i32) {
        let mut host = self.graph.of_host(name, NodeKind::Host);
        let node = host.next();
        let state = node.map(|node| node.state).unwrap_or_default();
        let text = Face::Name.cut(name, width - 2 * PAD - 50);
        let note = match state {
            State::Up => "this host",
            State::Down => "down",
            _ => node.and_then(|it| it.about.as_deref()).unwrap_or("host"),
        };
        let x = PAD + Face::Name.width(&text) + 8;
        let block = Block {
            look: Look::Host,
            place: Rect::new(0, 0, width, height),
            colour: self.colour(None),
            state,
            title: format!("host {name}"),
            labels: vec![
                label(PAD, 23, Face::Name, text, false),
                label(x, 23, Face::Small, note.into(), true),
            ],
        };
        (self.picture.width, self.picture.height) = (width, height);
        self.picture.blocks.insert(0, block);
    }
}
