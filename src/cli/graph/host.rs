//! The drawing of one host: containers in a column, beside them their parents (bridges and NICs with their VLANs,
//! routers with their networks), and at the inner edge tunnels, outbound access, services and NICs that are bridge
//! ports. It is drawn with that edge on the right, and mirrored if the edge is on the left.

use std::collections::HashMap;

use super::colour::Palette;
use super::picture::{Block, Label, Line, Look, Picture, Rect};
use super::text::{Face, natural};
use super::{edges, title, wished};
use netpipe_observe::graph::model::{Edge, EdgeKind, Graph, Node, NodeKind, State};

const PAD: i32 = 16;
const HEAD: i32 = 38;
const BETWEEN: i32 = 9;
const APART: i32 = 20;
const LANE: i32 = 72;
const SEGMENT: i32 = 46;

pub struct Host {
    pub picture: Picture,
    pub doors: HashMap<String, (i32, i32)>,
}

struct Draft<'g> {
    graph: &'g Graph,
    palette: &'g Palette<'g>,
    picture: Picture,
    /// The inner edge of a container's row, by container and interface.
    sockets: HashMap<(&'g str, String), (i32, i32)>,
    /// The outer edge of what interfaces lead to: left, right and middle.
    plugs: HashMap<&'g str, Rect>,
    doors: HashMap<String, (i32, i32)>,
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

pub fn label(x: i32, y: i32, face: Face, text: String, faint: bool) -> Label {
    Label {
        x,
        y,
        face,
        text,
        faint,
    }
}

/// The labels of a box with a name and, below it, what has that name.
fn titles(place: Rect, indent: i32, most: i32, name: &str, about: &str) -> Vec<Label> {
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
            self.line(edge, from, to, swing);
        }
    }

    fn line(&mut self, edge: &Edge, from: (i32, i32), to: (i32, i32), swing: (i32, i32)) {
        self.picture.lines.push(Line {
            from,
            to,
            swing,
            thick: false,
            colour: self.palette.of(edge.network.as_deref()),
            state: edge.state,
            title: told(edge, false),
        });
    }

    /// Arcs from the networks of routers to their VLANs, on the side without containers.
    fn legs(&mut self) {
        for edge in edges(self.graph, EdgeKind::Leg) {
            let side = |id: &str| self.plugs.get(id).map(|it| (it.right(), it.middle()));
            let (Some(from), Some(to)) = (side(&edge.from), edge.to.as_deref().and_then(side))
            else {
                continue;
            };
            self.line(edge, from, to, (28, 28));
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
            colour: self.palette.of(None),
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

    fn segment(&mut self, parent: &Parent<'g>, part: &'g Node, place: Rect) {
        let (first, second) = part_texts(parent, part);
        let two = i32::from(!second.is_empty());
        let x = place.x + 10;
        let y = place.middle() + 4 - 7 * two;
        let text = Face::Plain.cut(&first, place.w - 16);
        let mut labels = vec![label(x, y, Face::Plain, text, false)];
        if !second.is_empty() {
            let second = Face::Small.cut(&second, place.w - 16);
            labels.push(label(x, y + 14, Face::Small, second, false));
        }
        self.plugs.insert(&part.id, place);
        let title = match part.kind {
            NodeKind::Vlan => format!("VLAN {} of {}\n{second}", part.name, parent.node.name),
            NodeKind::Network => format!("network {first} of {}\n{second}", parent.node.name),
            _ => format!("{} of {}", first, parent.node.name),
        };
        self.picture.blocks.push(Block {
            look: Look::Segment,
            place,
            colour: self.palette.of(part.network.as_deref()),
            state: part.state,
            title,
            labels,
        });
    }

    fn parent(&mut self, node: &'g Node, place: Rect) -> Block {
        self.plugs.entry(&node.id).or_insert(place);
        let addresses: String = node.addresses.iter().map(|ip| ip.clone() + "\n").collect();
        Block {
            look: Look::Parent,
            place,
            colour: self.palette.of(None),
            state: node.state,
            title: format!(
                "{} {}\n{}{}",
                kind_of(node),
                node.name,
                addresses,
                node.state.word()
            ),
            labels: titles(place, 10, place.w - 20, &node.name, &about(node)),
        }
    }

    /// Tunnels and NICs that are ports, each near what it is a port of; gives where they end
    /// on the right and below.
    fn ports(&mut self, host: &'g str, edge: i32) -> (i32, i32) {
        let is_port = |node: &&Node| {
            node.kind == NodeKind::Tunnel || !self.plugs.contains_key(node.id.as_str())
        };
        let tunnels = self.graph.of_host(host, NodeKind::Tunnel);
        let nodes = tunnels
            .chain(self.graph.of_host(host, NodeKind::Nic))
            .chain(self.graph.of_host(host, NodeKind::Uplink))
            .chain(self.graph.of_host(host, NodeKind::Service))
            .filter(is_port);
        let port_of =
            |node: &Node| edges(self.graph, EdgeKind::Port).find(|edge| edge.from == node.id);
        let mut ports: Vec<(i32, &'g Node)> = nodes
            .map(|node| {
                let edge = port_of(node);
                let plug = edge.and_then(|edge| self.plugs.get(edge.to.as_deref()?));
                let y = plug.map_or(i32::MAX / 2, |plug| self.level(plug, edge));
                (y, node)
            })
            .collect();
        if ports.is_empty() {
            return (edge, 0);
        }
        ports.sort_by(wished);
        let width = ports.iter().map(|(_, node)| {
            let about = Face::Small.width(&brief(node));
            about.max(Face::Name.width(&title(node))) + 22
        });
        let width = width.max().unwrap_or(0).clamp(84, 200);
        let left = edge + if edge > PAD { 44 } else { 0 };
        let mut y = HEAD;
        for (wish, node) in ports {
            let wish = if wish > i32::MAX / 4 { y } else { wish - 20 };
            let place = Rect::new(left, y.max(wish), width, 40);
            self.port(node, place);
            y = place.bottom() + BETWEEN;
        }
        (left + width, y - BETWEEN)
    }

    /// Where the line to a port leaves: of a whole bridge or a router at its head, else in the middle.
    fn level(&self, plug: &Rect, edge: Option<&Edge>) -> i32 {
        let to = edge
            .and_then(|edge| edge.to.as_deref())
            .and_then(|id| self.graph.node(id));
        match to {
            Some(node) if node.kind == NodeKind::Bridge && plug.h > 90 => plug.y + 20,
            Some(node) if node.kind == NodeKind::Router => plug.y + 20,
            _ => plug.middle(),
        }
    }

    fn port(&mut self, node: &'g Node, place: Rect) {
        let colour = self.palette.of(node.network.as_deref());
        for edge in edges(self.graph, EdgeKind::Port).filter(|edge| edge.from == node.id) {
            let Some(&plug) = edge.to.as_deref().and_then(|to| self.plugs.get(to)) else {
                continue;
            };
            let from = (plug.right(), self.level(&plug, Some(edge)));
            self.picture.lines.push(Line {
                from,
                to: (place.x, place.middle()),
                swing: (18, -18),
                thick: false,
                colour: colour.clone(),
                state: edge.state,
                title: match node.kind {
                    NodeKind::Service => format!("{} has its address here", title(node)),
                    _ => format!("{} is a port", node.name),
                },
            });
        }
        self.doors
            .insert(node.id.clone(), (place.right(), place.middle()));
        let kind = node.kind.label();
        let about = node.about.as_deref().unwrap_or(kind);
        self.picture.blocks.push(Block {
            look: Look::Port,
            place,
            colour,
            state: node.state,
            title: format!("{kind} {}\n{about}\n{}", node.name, node.state.word()),
            labels: titles(place, 9, place.w - 16, &title(node), &brief(node)),
        });
    }

    fn card(&mut self, card: &Card<'g>, place: Rect) {
        let mut title = vec![card.node.name.clone()];
        let mut networks = Vec::new();
        for (row, edge, far) in &card.starts {
            let y = place.y + 29 + ROW * i32::try_from(*row).unwrap_or(0);
            let (name, _) = end_of(edge, *far);
            let socket = (card.node.id.as_str(), name.unwrap_or_default().to_owned());
            self.sockets.insert(socket, (place.x, y));
            title.push(told(edge, *far));
            networks.push(edge.network.as_deref());
        }
        networks.dedup();
        let network = match networks[..] {
            [network] => network,
            _ => None,
        };
        self.plugs.insert(&card.node.id, place);
        self.picture.blocks.push(Block {
            look: Look::Container,
            place,
            colour: self.palette.of(network),
            state: card.node.state,
            title: title.join("\n"),
            labels: labels(card, place),
        });
    }
}

/// A bridge or NIC that something is on, with its parts: itself first, if anything is on it
/// without a VLAN, then its VLANs. The parts of a router are its networks.
struct Parent<'g> {
    node: &'g Node,
    parts: Vec<&'g Node>,
}

fn parents<'g>(graph: &'g Graph, host: &'g str) -> Vec<Parent<'g>> {
    let used =
        |id: &str| edges(graph, EdgeKind::Attachment).any(|edge| edge.to.as_deref() == Some(id));
    let mut parents = Vec::new();
    for kind in [NodeKind::Bridge, NodeKind::Router, NodeKind::Nic] {
        let inner = match kind {
            NodeKind::Router => NodeKind::Network,
            _ => NodeKind::Vlan,
        };
        for node in graph.of_host(host, kind) {
            let vlans = graph.of_host(host, inner);
            let mut vlans: Vec<&Node> = vlans
                .filter(|vlan| vlan.parent.as_ref() == Some(&node.id))
                .collect();
            vlans.sort_by(|one, other| natural(&one.name, &other.name));
            let mut parts: Vec<&Node> = Vec::new();
            parts.extend(used(&node.id).then_some(node));
            parts.extend(vlans);
            // A NIC that is only a port has its place among those.
            if kind == NodeKind::Bridge || !parts.is_empty() {
                parents.push(Parent { node, parts });
            }
        }
    }
    parents
}

/// The text in a part: the VLAN, and the network if its name adds information.
fn part_texts(parent: &Parent<'_>, part: &Node) -> (String, String) {
    if part.kind == NodeKind::Network {
        return (part.name.clone(), part.about.clone().unwrap_or_default());
    }
    let has_vlans = parent.parts.iter().any(|part| part.kind == NodeKind::Vlan);
    let first = match part.kind {
        NodeKind::Vlan => format!("VLAN {}", part.name),
        _ if has_vlans => "untagged".into(),
        _ => "no VLANs".into(),
    };
    let network = part.network.clone();
    let network = network.filter(|network| *network != parent.node.name);
    (first, network.unwrap_or_default())
}

fn parent_width(parent: &Parent<'_>) -> i32 {
    let about = Face::Small.width(&about(parent.node));
    let own = Face::Name.width(&parent.node.name).max(about) + 24;
    let parts = parent.parts.iter().map(|part| {
        let (first, second) = part_texts(parent, part);
        Face::Plain.width(&first).max(Face::Small.width(&second)) + 34
    });
    parts.chain([own]).max().unwrap_or(0).clamp(112, 200)
}

fn kind_of(node: &Node) -> &str {
    node.about.as_deref().unwrap_or_else(|| node.kind.label())
}

/// The line below a parent's name.
fn about(node: &Node) -> String {
    match node.addresses.first() {
        Some(first) => format!("{} {first}", kind_of(node)),
        None => kind_of(node).into(),
    }
}

fn brief(node: &Node) -> String {
    let about = kind_of(node);
    if let Some(first) = node.addresses.first() {
        return format!("{first}, {about}");
    }
    let end = [" from ", " to "]
        .iter()
        .filter_map(|word| about.find(word))
        .min();
    about[..end.unwrap_or(about.len())].to_owned()
}

const ROW: i32 = 15;
const SHOWN: usize = 4;
const WIDEST: i32 = 120;

struct Row {
    ifname: String,
    text: String,
    faint: bool,
}

struct Card<'g> {
    node: &'g Node,
    rows: Vec<Row>,
    /// For each edge, the row at which it starts, and whether that is the far end.
    starts: Vec<(usize, &'g Edge, bool)>,
    /// The first parent.
    on: Option<&'g str>,
}

fn cards<'g>(graph: &'g Graph, host: &'g str) -> Vec<Card<'g>> {
    let mut cards: Vec<Card<'g>> = graph
        .of_host(host, NodeKind::Container)
        .map(|node| Card {
            node,
            rows: Vec::new(),
            starts: Vec::new(),
            on: None,
        })
        .collect();
    let ids = cards.iter().map(|card| card.node.id.as_str());
    let at: HashMap<&str, usize> = ids.zip(0..).collect();
    for edge in &graph.edges {
        if !matches!(edge.kind, EdgeKind::Attachment | EdgeKind::Wire) {
            continue;
        }
        if let Some(at) = at.get(edge.from.as_str()) {
            cards[*at].interface(edge, false);
        }
        let far = edge.to.as_deref().filter(|_| edge.kind == EdgeKind::Wire);
        if let Some(at) = far.and_then(|far| at.get(far)) {
            cards[*at].interface(edge, true);
        }
    }
    cards.sort_by(|one, other| natural(&one.node.name, &other.node.name));
    cards
}

impl<'g> Card<'g> {
    fn interface(&mut self, edge: &'g Edge, far: bool) {
        let (ifname, addresses) = end_of(edge, far);
        self.starts.push((self.rows.len(), edge, far));
        if edge.kind == EdgeKind::Attachment && self.on.is_none() {
            self.on = edge.to.as_deref();
        }
        let shown = addresses.iter().take(SHOWN);
        let mut texts: Vec<(String, bool)> = shown.map(|ip| (ip.clone(), false)).collect();
        if addresses.len() > SHOWN {
            texts.push((format!("and {} more", addresses.len() - SHOWN), true));
        }
        let ports = if far { &[][..] } else { &edge.publish };
        let shown = ports.iter().take(SHOWN);
        texts.extend(shown.map(|port| (format!("port {port}"), true)));
        if ports.len() > SHOWN {
            texts.push((format!("and {} more", ports.len() - SHOWN), true));
        }
        let notes = [
            edge.vlan
                .as_deref()
                .filter(|vlan| vlan.starts_with("trunk:"))
                .map(str::to_owned),
            (edge.to.is_none()).then(|| "leads nowhere".to_owned()),
            edge.shape.clone().filter(|_| !far),
            edge.backend_text(),
        ];
        texts.extend(notes.into_iter().flatten().map(|note| (note, true)));
        if texts.is_empty() {
            texts.push(("no address".into(), true));
        }
        for (nth, (text, faint)) in texts.into_iter().enumerate() {
            let ifname = ifname.filter(|_| nth == 0).unwrap_or_default().to_owned();
            self.rows.push(Row {
                ifname,
                text,
                faint,
            });
        }
    }

    fn height(&self) -> i32 {
        28 + ROW * i32::try_from(self.rows.len()).unwrap_or(0)
    }

    fn indent(&self) -> i32 {
        let rows = self.rows.iter();
        let widths = rows.map(|row| Face::Code.width(&row.ifname).min(WIDEST));
        10 + widths.max().unwrap_or(0) + 8
    }

    fn width(&self) -> i32 {
        let rows = self.rows.iter();
        let texts = rows.map(|row| self.indent() + Face::Code.width(&row.text));
        let widest = texts.chain([10 + Face::Name.width(&self.node.name)]).max();
        (widest.unwrap_or(0) + 12).clamp(150, 330)
    }
}

fn labels(card: &Card<'_>, place: Rect) -> Vec<Label> {
    let name = Face::Name.cut(&card.node.name, place.w - 18);
    let mut labels = vec![label(place.x + 10, place.y + 17, Face::Name, name, false)];
    let indent = card.indent();
    for (nth, row) in card.rows.iter().enumerate() {
        let y = place.y + 33 + ROW * i32::try_from(nth).unwrap_or(0);
        if !row.ifname.is_empty() {
            let ifname = Face::Code.cut(&row.ifname, WIDEST);
            labels.push(label(place.x + 10, y, Face::Code, ifname, false));
        }
        let text = Face::Code.cut(&row.text, place.w - indent - 10);
        labels.push(label(place.x + indent, y, Face::Code, text, row.faint));
    }
    labels
}

/// The interface and the addresses at one end of an edge.
fn end_of(edge: &Edge, far: bool) -> (Option<&str>, &[String]) {
    match far {
        true => (edge.peer_ifname.as_deref(), &edge.peer_addresses),
        false => (edge.ifname.as_deref(), &edge.addresses),
    }
}

fn told(edge: &Edge, far: bool) -> String {
    let (name, addresses) = end_of(edge, far);
    let mut words = vec![name.unwrap_or_default().to_owned()];
    words.extend(addresses.iter().cloned());
    words.extend(edge.vlan.as_ref().map(|vlan| format!("VLAN {vlan}")));
    let network = edge.network.as_ref();
    words.extend(network.map(|network| format!("network {network}")));
    words.extend(edge.publish.iter().map(|port| format!("port {port}")));
    words.extend(edge.shape.clone().filter(|_| !far));
    words.extend(edge.backend_text());
    words.push(edge.state.word().to_owned());
    words.join(" · ")
}
