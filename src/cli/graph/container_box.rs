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
    /// For each edge: the index of its first text row, the edge, and whether this container is the
    /// edge's peer end.
    pub(super) edge_rows: Vec<(usize, &'g GraphEdge, bool)>,
    /// The ID of the node (such as a bridge) to which the container's first attachment leads.
    pub(super) parent_id: Option<&'g str>,
}

pub(super) fn build_container_boxes<'g>(
    graph: &'g NetworkGraph,
    host: &'g str,
) -> Vec<ContainerBox<'g>> {
    let mut boxes: Vec<ContainerBox<'g>> = graph
        .nodes_on_host(host, NodeKind::Container)
        .map(|node| ContainerBox {
            node,
            rows: Vec::new(),
            edge_rows: Vec::new(),
            parent_id: None,
        })
        .collect();

    let ids = boxes
        .iter()
        .map(|container_box| container_box.node.id.as_str());
    let index_by_id: HashMap<&str, usize> = ids.zip(0..).collect();
    for edge in &graph.edges {
        if !matches!(edge.kind, EdgeKind::Attachment | EdgeKind::VethPair) {
            continue;
        }
        if let Some(index) = index_by_id.get(edge.from.as_str()) {
            boxes[*index].add_interface_rows(edge, false);
        }
        if edge.kind == EdgeKind::VethPair
            && let Some(peer_id) = edge.to.as_deref()
            && let Some(index) = index_by_id.get(peer_id)
        {
            boxes[*index].add_interface_rows(edge, true);
        }
    }

    boxes.sort_by(|a, b| compare_natural_order(&a.node.name, &b.node.name));
    boxes
}

impl<'g> ContainerBox<'g> {
    fn add_interface_rows(&mut self, edge: &'g GraphEdge, is_peer_end: bool) {
        let (ifname, addresses) = edge_ifname_and_addresses(edge, is_peer_end);
        self.edge_rows.push((self.rows.len(), edge, is_peer_end));
        if edge.kind == EdgeKind::Attachment && self.parent_id.is_none() {
            self.parent_id = edge.to.as_deref();
        }

        let mut texts: Vec<(String, bool)> = addresses
            .iter()
            .take(MAX_ADDRESSES_OR_PORTS_SHOWN)
            .map(|ip| (ip.clone(), false))
            .collect();
        if addresses.len() > MAX_ADDRESSES_OR_PORTS_SHOWN {
            texts.push((
                format!(
                    "and {} more",
                    addresses.len() - MAX_ADDRESSES_OR_PORTS_SHOWN
                ),
                true,
            ));
        }

        let ports = if is_peer_end { &[][..] } else { &edge.publish };
        texts.extend(
            ports
                .iter()
                .take(MAX_ADDRESSES_OR_PORTS_SHOWN)
                .map(|port| (format!("port {port}"), true)),
        );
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
            if is_peer_end {
                None
            } else {
                edge.shape.clone()
            },
            edge.format_backend_state(),
        ];
        texts.extend(notes.into_iter().flatten().map(|note| (note, true)));
        if texts.is_empty() {
            texts.push(("no address".into(), true));
        }

        for (index, (text, faint)) in texts.into_iter().enumerate() {
            let ifname = if index == 0 {
                ifname.unwrap_or_default().to_owned()
            } else {
                String::new()
            };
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
        let widths = self.rows.iter().map(|row| {
            FontStyle::Code
                .text_width(&row.ifname)
                .min(MAX_IFNAME_WIDTH_PX)
        });
        10 + widths.max().unwrap_or(0) + 8
    }

    pub(super) fn width(&self) -> i32 {
        let widest = self
            .rows
            .iter()
            .map(|row| self.address_column_offset() + FontStyle::Code.text_width(&row.text))
            .chain([10 + FontStyle::Name.text_width(&self.node.name)])
            .max();
        (widest.unwrap_or(0) + 12).clamp(150, 330)
    }
}

pub(super) fn build_container_box_text_labels(
    container_box: &ContainerBox<'_>,
    area: Rect,
) -> Vec<TextLabel> {
    let name = FontStyle::Name.truncate_to_width(&container_box.node.name, area.w - 18);
    let mut labels = vec![new_text_label(
        area.x + 10,
        area.y + 17,
        FontStyle::Name,
        name,
        false,
    )];

    let indent = container_box.address_column_offset();
    for (index, row) in container_box.rows.iter().enumerate() {
        let y = area.y + 33 + ROW_HEIGHT_PX * i32::try_from(index).unwrap_or(0);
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

/// Returns the interface name and the addresses at one end of an edge.
pub(super) fn edge_ifname_and_addresses(
    edge: &GraphEdge,
    is_peer_end: bool,
) -> (Option<&str>, &[String]) {
    if is_peer_end {
        (edge.peer_ifname.as_deref(), &edge.peer_addresses)
    } else {
        (edge.ifname.as_deref(), &edge.addresses)
    }
}
