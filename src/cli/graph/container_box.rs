//! The text and the size of a container's box in the image that `netpipe graph` draws.
//!
//! Each interface is an edge of the graph and has a few rows, so a box remembers at which row an
//! edge starts. A veth pair between two containers is a single edge that appears in two boxes. The
//! container at the edge's `to` end is the *peer end*, and shows the edge's `peer_` fields.

use std::collections::HashMap;

use super::shapes::{Rect, TextLabel, new_text_label};
use super::text_metrics::{FontStyle, compare_natural_order};
use netpipe_observe::graph::model::{EdgeKind, GraphEdge, GraphNode, NetworkGraph, NodeKind};

pub(super) const ROW_HEIGHT_PX: i32 = 15;
const MAX_ADDRESSES_OR_PORTS_SHOWN: usize = 4;
const MIN_BOX_WIDTH_PX: i32 = 150;
/// The distance between the box's left edge and its text.
const TEXT_INDENT_PX: i32 = 10;
const IFNAME_GAP_PX: i32 = 8;
/// The height of a box without rows.
const EMPTY_HEIGHT_PX: i32 = 28;
/// The distance from the top of the box to the baseline of the container's name.
const NAME_BASELINE_PX: i32 = 17;
/// The distance from the top of the box to the baseline of the first row.
const FIRST_ROW_BASELINE_PX: i32 = 33;

struct InterfaceTextRow {
    /// The interface's name in its first row, and empty in its other rows.
    ifname: String,
    text: String,
    /// Whether the text is secondary, and drawn in a lighter colour.
    faint: bool,
}

impl InterfaceTextRow {
    fn normal(text: String) -> Self {
        Self { ifname: String::new(), text, faint: false }
    }

    fn faint(text: String) -> Self {
        Self { ifname: String::new(), text, faint: true }
    }
}

/// An edge of the graph that touches a container, and its place in the container's box.
pub(super) struct EdgeRow<'g> {
    /// The index of the edge's first text row.
    pub(super) index: usize,
    pub(super) edge: &'g GraphEdge,
    /// Whether the container is the peer end of a veth pair.
    pub(super) is_peer_end: bool,
}

pub(super) struct ContainerBox<'g> {
    pub(super) node: &'g GraphNode,
    rows: Vec<InterfaceTextRow>,
    pub(super) edge_rows: Vec<EdgeRow<'g>>,
    /// The ID of the node (such as a bridge) to which the container's first connected attachment
    /// leads.
    pub(super) parent_id: Option<&'g str>,
}

pub(super) fn build_container_boxes<'g>(
    graph: &'g NetworkGraph,
    host: &'g str,
) -> Vec<ContainerBox<'g>> {
    let mut boxes: Vec<ContainerBox<'g>> = graph
        .nodes_on_host(host, NodeKind::Container)
        .map(|node| ContainerBox { node, rows: Vec::new(), edge_rows: Vec::new(), parent_id: None })
        .collect();

    let ids = boxes.iter().map(|container_box| container_box.node.id.as_str());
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
        self.edge_rows.push(EdgeRow { index: self.rows.len(), edge, is_peer_end });
        if edge.kind == EdgeKind::Attachment && self.parent_id.is_none() {
            self.parent_id = edge.to.as_deref();
        }

        self.rows.extend(build_interface_rows(edge, is_peer_end));
    }

    pub(super) fn height(&self) -> i32 {
        EMPTY_HEIGHT_PX + ROW_HEIGHT_PX * i32::try_from(self.rows.len()).unwrap_or(0)
    }

    /// Returns the distance from the box's left edge to the addresses, which follow the widest
    /// interface name.
    fn address_column_offset(&self) -> i32 {
        let widths = self.rows.iter().map(|row| FontStyle::Code.text_width(&row.ifname));
        TEXT_INDENT_PX + widths.max().unwrap_or(0) + IFNAME_GAP_PX
    }

    pub(super) fn width(&self) -> i32 {
        let widest = self
            .rows
            .iter()
            .map(|row| self.address_column_offset() + FontStyle::Code.text_width(&row.text))
            .chain([TEXT_INDENT_PX + FontStyle::Name.text_width(&self.node.name)])
            .max();
        (widest.unwrap_or(0) + 12).max(MIN_BOX_WIDTH_PX)
    }
}

/// Returns the rows of one interface: its addresses, its published ports, and then notes. Only the
/// first row shows the interface's name.
fn build_interface_rows(edge: &GraphEdge, is_peer_end: bool) -> Vec<InterfaceTextRow> {
    let (ifname, addresses) = edge_ifname_and_addresses(edge, is_peer_end);
    let mut rows = Vec::new();

    push_truncated_list(&mut rows, addresses, |ip| InterfaceTextRow::normal(ip.to_owned()));
    // The edge's published ports belong to its `from` end, so the peer's box does not show them.
    if !is_peer_end {
        push_truncated_list(&mut rows, &edge.publish, |port| {
            InterfaceTextRow::faint(format!("port {port}"))
        });
    }

    if let Some(vlan) = &edge.vlan
        && vlan.starts_with("trunk:")
    {
        rows.push(InterfaceTextRow::faint(vlan.clone()));
    }
    if edge.to.is_none() {
        rows.push(InterfaceTextRow::faint("leads nowhere".to_owned()));
    }
    if !is_peer_end && let Some(shape) = &edge.shape {
        rows.push(InterfaceTextRow::faint(shape.clone()));
    }
    if let Some(state) = edge.format_backend_state() {
        rows.push(InterfaceTextRow::faint(state));
    }

    if rows.is_empty() {
        rows.push(InterfaceTextRow::faint("no address".into()));
    }
    rows[0].ifname.push_str(ifname.unwrap_or_default());
    rows
}

fn push_truncated_list(
    rows: &mut Vec<InterfaceTextRow>,
    items: &[String],
    to_row: impl Fn(&str) -> InterfaceTextRow,
) {
    for item in items.iter().take(MAX_ADDRESSES_OR_PORTS_SHOWN) {
        rows.push(to_row(item));
    }

    let hidden_count = items.len().saturating_sub(MAX_ADDRESSES_OR_PORTS_SHOWN);
    if hidden_count > 0 {
        rows.push(InterfaceTextRow::faint(format!("and {hidden_count} more")));
    }
}

/// Returns the text labels of a box that is drawn in `area`.
pub(super) fn build_container_box_text_labels(
    container_box: &ContainerBox<'_>,
    area: Rect,
) -> Vec<TextLabel> {
    let name = container_box.node.name.clone();
    let left = area.x + TEXT_INDENT_PX;
    let name_y = area.y + NAME_BASELINE_PX;
    let mut labels = vec![new_text_label(left, name_y, FontStyle::Name, name, false)];

    let indent = container_box.address_column_offset();
    for (index, row) in container_box.rows.iter().enumerate() {
        let y = area.y + FIRST_ROW_BASELINE_PX + ROW_HEIGHT_PX * i32::try_from(index).unwrap_or(0);
        if !row.ifname.is_empty() {
            let ifname = row.ifname.clone();
            labels.push(new_text_label(left, y, FontStyle::Code, ifname, false));
        }
        let text = row.text.clone();
        labels.push(new_text_label(area.x + indent, y, FontStyle::Code, text, row.faint));
    }
    labels
}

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
