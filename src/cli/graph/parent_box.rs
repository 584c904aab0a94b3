//! The contents and the width of a parent device's box in the image that `netpipe graph` draws.

use super::edges_of_kind;
use super::text_metrics::{FontStyle, compare_natural_order};
use netpipe_observe::graph::model::{EdgeKind, GraphNode, NetworkGraph, NodeKind};

const MIN_BOX_WIDTH_PX: i32 = 112;
/// How much wider the box is than the text of its header.
const HEADER_MARGINS_PX: i32 = 24;
/// How much wider the box is than the text of a segment.
const SEGMENT_MARGINS_PX: i32 = 34;

pub(super) struct ParentDeviceBox<'g> {
    pub(super) node: &'g GraphNode,
    /// The boxes inside the device's box. For a router, these are its networks. For a bridge or
    /// NIC, these are the device itself (if it has untagged attachments), and then its VLANs.
    pub(super) segments: Vec<&'g GraphNode>,
}

impl ParentDeviceBox<'_> {
    pub(super) fn width(&self) -> i32 {
        let name_width = FontStyle::Name.text_width(&self.node.name);
        let kind_width = FontStyle::Small.text_width(&format_kind_and_first_address(self.node));
        let mut width = name_width.max(kind_width) + HEADER_MARGINS_PX;

        for segment in &self.segments {
            let (title, subtitle) = format_segment_labels(self, segment);
            let title_width = FontStyle::Plain.text_width(&title);
            let subtitle_width = FontStyle::Small.text_width(&subtitle);
            width = width.max(title_width.max(subtitle_width) + SEGMENT_MARGINS_PX);
        }
        width.max(MIN_BOX_WIDTH_PX)
    }
}

/// Returns the parent devices of `host` with their segments: bridges first, then routers, then
/// NICs.
pub(super) fn collect_parent_devices<'g>(
    graph: &'g NetworkGraph,
    host: &'g str,
) -> Vec<ParentDeviceBox<'g>> {
    let mut parents = Vec::new();
    for kind in [NodeKind::Bridge, NodeKind::Router, NodeKind::Nic] {
        for node in graph.nodes_on_host(host, kind) {
            let segments = collect_vlan_or_network_sub_boxes(graph, host, node);
            // Keep a router or a NIC only if it has segments. A NIC without segments is drawn
            // beside the host's tunnels instead.
            if kind == NodeKind::Bridge || !segments.is_empty() {
                parents.push(ParentDeviceBox { node, segments });
            }
        }
    }
    parents
}

/// Returns the segments of `parent` from top to bottom.
fn collect_vlan_or_network_sub_boxes<'g>(
    graph: &'g NetworkGraph,
    host: &'g str,
    parent: &'g GraphNode,
) -> Vec<&'g GraphNode> {
    let segment_kind = match parent.kind {
        NodeKind::Router => NodeKind::Network,
        _ => NodeKind::Vlan,
    };
    let mut segments: Vec<&GraphNode> = graph
        .nodes_on_host(host, segment_kind)
        .filter(|segment| segment.parent.as_ref() == Some(&parent.id))
        .collect();
    segments.sort_by(|a, b| compare_natural_order(&a.name, &b.name));

    // An interface without a VLAN leads to the device itself, so the device's own node serves as
    // the segment for those interfaces.
    let has_untagged_attachments =
        edges_of_kind(graph, EdgeKind::Attachment).any(|edge| edge.to.as_ref() == Some(&parent.id));
    if has_untagged_attachments {
        segments.insert(0, parent);
    }
    segments
}

/// Returns the title and subtitle of a segment. A router's network shows its name and description.
/// Any other segment shows a label such as "VLAN 10" or "untagged", and its network's name unless
/// the parent device has the same name.
pub(super) fn format_segment_labels(
    parent: &ParentDeviceBox<'_>,
    segment: &GraphNode,
) -> (String, String) {
    if segment.kind == NodeKind::Network {
        return (segment.name.clone(), segment.about.clone().unwrap_or_default());
    }

    let has_vlans = parent.segments.iter().any(|segment| segment.kind == NodeKind::Vlan);
    let label = match segment.kind {
        NodeKind::Vlan => format!("VLAN {}", segment.name),
        _ if has_vlans => "untagged".into(),
        _ => "no VLANs".into(),
    };
    let network = segment.network.clone().filter(|network| *network != parent.node.name);
    (label, network.unwrap_or_default())
}

pub(super) fn format_kind_and_first_address(node: &GraphNode) -> String {
    match node.addresses.first() {
        Some(first) => format!("{} {first}", node_kind_label(node)),
        None => node_kind_label(node).into(),
    }
}

pub(super) fn node_kind_label(node: &GraphNode) -> &str {
    node.about.as_deref().unwrap_or_else(|| node.kind.label())
}
