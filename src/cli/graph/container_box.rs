//! The text and the size of a container's box in the drawing of a host.

use std::collections::HashMap;

use super::shapes::{Rect, TextLabel, new_text_label};
use super::text_metrics::{FontStyle, compare_natural_order};
use netpipe_observe::graph::model::{EdgeKind, GraphEdge, GraphNode, NetworkGraph, NodeKind};

pub(super) const ROW_HEIGHT_PX: i32 = 15;
const MAX_ADDRESSES_OR_PORTS_SHOWN: usize = 4;
const MAX_IFNAME_WIDTH_PX: i32 = 120;

struct InterfaceTextRow {
    ifname: String,
    text: String,
    faint: bool,
}

pub(super) struct ContainerBox<'g> {
    pub(super) node: &'g GraphNode,
    rows: Vec<InterfaceTextRow>,
    /// For each edge, the row at which it starts, and whether that is the far end.
    pub(super) starts: Vec<(usize, &'g GraphEdge, bool)>,
    /// The first parent.
    pub(super) on: Option<&'g str>,
}

pub(super) fn build_container_boxes<'g>(
    graph: &'g NetworkGraph,
    host: &'g str,
) -> Vec<ContainerBox<'g>> {
    let mut cards: Vec<ContainerBox<'g>> = graph
        .nodes_on_host(host, NodeKind::Container)
        .map(|node| ContainerBox {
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
            cards[*at].add_interface_rows(edge, false);
        }
        let far = edge.to.as_deref().filter(|_| edge.kind == EdgeKind::Wire);
        if let Some(at) = far.and_then(|far| at.get(far)) {
            cards[*at].add_interface_rows(edge, true);
        }
    }
    cards.sort_by(|one, other| compare_natural_order(&one.node.name, &other.node.name));
    cards
}

impl<'g> ContainerBox<'g> {
    fn add_interface_rows(&mut self, edge: &'g GraphEdge, far: bool) {
        let (ifname, addresses) = edge_ifname_and_addresses(edge, far);
        self.starts.push((self.rows.len(), edge, far));
        if edge.kind == EdgeKind::Attachment && self.on.is_none() {
            self.on = edge.to.as_deref();
        }
        let shown = addresses.iter().take(MAX_ADDRESSES_OR_PORTS_SHOWN);
        let mut texts: Vec<(String, bool)> = shown.map(|ip| (ip.clone(), false)).collect();
        if addresses.len() > MAX_ADDRESSES_OR_PORTS_SHOWN {
            texts.push((
                format!(
                    "and {} more",
                    addresses.len() - MAX_ADDRESSES_OR_PORTS_SHOWN
                ),
                true,
            ));
        }
        let ports = if far { &[][..] } else { &edge.publish };
        let shown = ports.iter().take(MAX_ADDRESSES_OR_PORTS_SHOWN);
        texts.extend(shown.map(|port| (format!("port {port}"), true)));
        if ports.len() > MAX_ADDRESSES_OR_PORTS_SHOWN {
            texts.push((
                format!("and {} more", ports.len() - MAX_ADDRESSES_OR_PORTS_SHOWN),
                true,
            ));
        }
        let notes = [
            edge.vlan
                .as_deref()
                .filter(|vlan| vlan.starts_with("trunk:"))
                .map(str::to_owned),
            (edge.to.is_none()).then(|| "leads nowhere".to_owned()),
            edge.shape.clone().filter(|_| !far),
            edge.format_backend_state(),
        ];
        texts.extend(notes.into_iter().flatten().map(|note| (note, true)));
        if texts.is_empty() {
            texts.push(("no address".into(), true));
        }
        for (nth, (text, faint)) in texts.into_iter().enumerate() {
            let ifname = ifname.filter(|_| nth == 0).unwrap_or_default().to_owned();
            self.rows.push(InterfaceTextRow {
                ifname,
                text,
                faint,
            });
        }
    }

    pub(super) fn height(&self) -> i32 {
        28 + ROW_HEIGHT_PX * i32::try_from(self.rows.len()).unwrap_or(0)
    }

    fn address_column_offset(&self) -> i32 {
        let rows = self.rows.iter();
        let widths = rows.map(|row| {
            FontStyle::Code
                .text_width(&row.ifname)
                .min(MAX_IFNAME_WIDTH_PX)
        });
        10 + widths.max().unwrap_or(0) + 8
    }

    pub(super) fn width(&self) -> i32 {
        let rows = self.rows.iter();
        let texts =
            rows.map(|row| self.address_column_offset() + FontStyle::Code.text_width(&row.text));
        let widest = texts
            .chain([10 + FontStyle::Name.text_width(&self.node.name)])
            .max();
        (widest.unwrap_or(0) + 12).clamp(150, 330)
    }
}

pub(super) fn build_container_box_text_labels(
    card: &ContainerBox<'_>,
    area: Rect,
) -> Vec<TextLabel> {
    let name = FontStyle::Name.truncate_to_width(&card.node.name, area.w - 18);
    let mut labels = vec![new_text_label(
        area.x + 10,
        area.y + 17,
        FontStyle::Name,
        name,
        false,
    )];
    let indent = card.address_column_offset();
    for (nth, row) in card.rows.iter().enumerate() {
        let y = area.y + 33 + ROW_HEIGHT_PX * i32::try_from(nth).unwrap_or(0);
        if !row.ifname.is_empty() {
            let ifname = FontStyle::Code.truncate_to_width(&row.ifname, MAX_IFNAME_WIDTH_PX);
            labels.push(new_text_label(
                area.x + 10,
                y,
                FontStyle::Code,
                ifname,
                false,
            ));
        }
        let text = FontStyle::Code.truncate_to_width(&row.text, area.w - indent - 10);
        labels.push(new_text_label(
            area.x + indent,
            y,
            FontStyle::Code,
            text,
            row.faint,
        ));
    }
    labels
}

/// The interface and the addresses at one end of an edge.
pub(super) fn edge_ifname_and_addresses(edge: &GraphEdge, far: bool) -> (Option<&str>, &[String]) {
    if far {
        (edge.peer_ifname.as_deref(), &edge.peer_addresses)
    } else {
        (edge.ifname.as_deref(), &edge.addresses)
    }
}
