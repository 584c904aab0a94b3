//! The data of `netpipe graph --access`: which connections the access lists allow, and which were
//! denied. Field names and values are the stable `--json` output.
//!
//! A *service* here is a Compose service with all its replicas, or a single container. Only
//! `AccessNode::services` is about load-balanced services. An edge starts at the side that
//! connects.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::CollectedDenyLogs;
use super::denied_flow::AttributedDeniedFlow;
use super::tenant_attachments::{AccessVerdict, AttachmentAccessProfile, FlowPeer};
use netpipe_base::{Error, Result};
use netpipe_spec::TenantName;
use netpipe_spec::access::{InboundSource, PortRange};

/// The maximum number of denied destinations of one service that are drawn individually. If a
/// service has more, all its denied destinations are merged into the nodes `lan` and `internet`.
const MAX_NAMED_DESTINATIONS: usize = 5;

#[derive(Debug, Serialize)]
pub struct AccessGraph {
    pub tenant: String,
    pub nodes: Vec<AccessNode>,
    pub edges: Vec<AccessGraphEdge>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessNodeKind {
    /// A Compose service with all its replicas, or a container.
    Service,
    /// A source in an inbound list that is not a service, such as `lan` or a subnet, or a client
    /// outside the tenant.
    Client,
    /// A destination outside the tenant, such as a DNS name, an address or `internet`.
    Destination,
}

#[derive(Debug, Serialize)]
pub struct AccessNode {
    pub kind: AccessNodeKind,
    pub name: String,
    /// The number of the service's containers; 0 for a client or a destination.
    pub containers: usize,
    pub hosts: BTreeSet<String>,
    /// The names of the load-balanced services that have this node's containers as backends.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub services: BTreeSet<String>,
    /// The service's inbound access list. `None` allows all clients.
    #[serde(rename = "in")]
    pub inbound: Option<String>,
    #[serde(rename = "out")]
    pub outbound: Option<String>,
}

#[derive(Debug, Serialize)]
pub struct AccessGraphEdge {
    /// The index of the source node in `AccessGraph::nodes`.
    pub from: usize,
    pub to: usize,
    pub state: AccessVerdict,
    /// The ports of the connections. Empty means all ports and protocols.
    pub ports: Vec<String>,
    /// The number of logged packets. `None` for an allowed edge, whose packets are not counted.
    pub packets: Option<u64>,
}

/// The service nodes that each name in an inbound list matches.
type NodesBySource = BTreeMap<InboundSource, BTreeSet<usize>>;

impl CollectedDenyLogs {
    /// Builds the graph of `tenant`, or of each tenant that has access lists.
    pub fn build_access_graphs(&self, tenant: Option<&TenantName>) -> Result<Vec<AccessGraph>> {
        let tenants = match tenant {
            None => self.attachments.tenants_with_access_lists(),
            Some(tenant) if self.attachments.tenants().contains(tenant) => [tenant].into(),
            Some(tenant) => {
                let error = Error::not_found(format!("no such tenant: {tenant}"));
                return Err(error.with_hint("see all tenants: netpipe tenant list"));
            }
        };

        let mut flows = self.still_denied_flows();
        // A flow is not drawn if its container is gone, or if `netpipe trace` may have sent all of
        // its packets.
        flows.retain(|flow| flow.owner.is_some() && !flow.has_only_netpipe_trace_packets());
        Ok(tenants.into_iter().map(|tenant| self.build_tenant_graph(tenant, &flows)).collect())
    }

    fn build_tenant_graph(
        &self,
        tenant: &TenantName,
        flows: &[AttributedDeniedFlow<'_>],
    ) -> AccessGraph {
        let services = self.group_attachments_by_service(tenant);
        let mut builder = AccessGraphBuilder::default();

        let mut nodes_by_source = NodesBySource::new();
        for (name, attachments) in &services {
            let index = builder.add_service_node(name, attachments);
            for source in
                attachments.iter().flat_map(|attachment| attachment.names_usable_in_inbound_lists())
            {
                nodes_by_source.entry(source).or_default().insert(index);
            }
        }

        // The edges come second, because a list may name any service of the tenant.
        for attachment in services.values().flatten() {
            builder.add_allowed_edges(attachment, &nodes_by_source);
        }
        let tenant_flows = flows.iter().filter(|denied| denied.flow.tenant == *tenant);
        builder.add_denied_edges(&Vec::from_iter(tenant_flows));
        builder.into_graph(tenant)
    }

    fn group_attachments_by_service(
        &self,
        tenant: &TenantName,
    ) -> BTreeMap<&str, Vec<&AttachmentAccessProfile>> {
        let mut services = BTreeMap::<_, Vec<_>>::new();
        for attachment in &self.attachments.all {
            if attachment.tenant == *tenant {
                services.entry(attachment.label.as_str()).or_default().push(attachment);
            }
        }
        services
    }
}

#[derive(Default)]
struct AccessGraphBuilder {
    nodes: Vec<AccessNode>,
    /// The position of each node in `nodes`, by kind and name.
    indices: BTreeMap<(AccessNodeKind, String), usize>,
    /// The edges, by source index, destination index and verdict.
    edges: BTreeMap<(usize, usize, AccessVerdict), AccessGraphEdge>,
}

impl AccessGraphBuilder {
    fn get_or_insert_graph_node(&mut self, kind: AccessNodeKind, name: &str) -> usize {
        let entry = self.indices.entry((kind, name.to_owned()));
        *entry.or_insert_with(|| {
            self.nodes.push(AccessNode {
                kind,
                name: name.to_owned(),
                containers: 0,
                hosts: BTreeSet::new(),
                services: BTreeSet::new(),
                inbound: None,
                outbound: None,
            });
            self.nodes.len() - 1
        })
    }

    /// Creates an edge, or adds `ports` to the existing edge without removing duplicates. An empty
    /// port list means all ports, so the result is empty if either list is empty.
    fn add_or_merge_edge(
        &mut self,
        (from, to): (usize, usize),
        state: AccessVerdict,
        ports: &[String],
    ) -> &mut AccessGraphEdge {
        match self.edges.entry((from, to, state)) {
            Entry::Vacant(vacant) => vacant.insert(AccessGraphEdge {
                from,
                to,
                state,
                ports: ports.to_vec(),
                packets: None,
            }),
            Entry::Occupied(occupied) => {
                let edge = occupied.into_mut();
                let covers_all_ports = ports.is_empty() || edge.ports.is_empty();
                if covers_all_ports {
                    edge.ports.clear();
                } else {
                    edge.ports.extend_from_slice(ports);
                }
                edge
            }
        }
    }

    fn into_graph(self, tenant: &TenantName) -> AccessGraph {
        let mut edges = Vec::from_iter(self.edges.into_values());
        for edge in &mut edges {
            // Text that is not a port range parses to `None`, and so sorts first.
            let sort_key = |text: &String| (text.parse::<PortRange>().ok(), text.clone());
            edge.ports.sort_by_cached_key(sort_key);
            edge.ports.dedup();
        }
        AccessGraph { tenant: tenant.to_string(), nodes: self.nodes, edges }
    }

    /// Adds the node of a service, and returns its index. If the replicas' access lists differ, the
    /// node shows the first list of each direction.
    fn add_service_node(&mut self, name: &str, attachments: &[&AttachmentAccessProfile]) -> usize {
        let index = self.get_or_insert_graph_node(AccessNodeKind::Service, name);
        let node = &mut self.nodes[index];
        let replicas = || attachments.iter();
        // A container can have several attachments, so the distinct pairs of host and container are
        // counted.
        let containers =
            replicas().map(|attachment| (attachment.host(), &attachment.record.owner.target));
        node.containers = BTreeSet::from_iter(containers).len();
        node.hosts = replicas().map(|attachment| attachment.host().to_owned()).collect();
        let balanced_services = replicas().flat_map(|attachment| attachment.record.services());
        node.services = balanced_services.map(|service| service.name.to_string()).collect();
        node.inbound =
            replicas().find_map(|attachment| Some(attachment.inbound.as_ref()?.to_string()));
        node.outbound =
            replicas().find_map(|attachment| Some(attachment.outbound.as_ref()?.to_string()));
        index
    }

    fn add_allowed_edges(
        &mut self,
        attachment: &AttachmentAccessProfile,
        nodes_by_source: &NodesBySource,
    ) {
        let container_node =
            self.get_or_insert_graph_node(AccessNodeKind::Service, &attachment.label);
        for entry in attachment.inbound.iter().flat_map(|list| &list.entries) {
            let ports = Vec::from_iter(entry.ports.iter().map(PortRange::to_string));
            for source in &entry.from {
                // A source that matches none of the tenant's services, such as `lan` or a subnet,
                // gets a node of its own.
                let client_nodes = match nodes_by_source.get(source) {
                    Some(service_nodes) => service_nodes.clone(),
                    None => {
                        BTreeSet::from([self
                            .get_or_insert_graph_node(AccessNodeKind::Client, &source.to_string())])
                    }
                };
                for from in client_nodes {
                    self.add_or_merge_edge((from, container_node), AccessVerdict::Allowed, &ports);
                }
            }
        }

        for entry in attachment.outbound.iter().flat_map(|list| &list.entries) {
            let to =
                self.get_or_insert_graph_node(AccessNodeKind::Destination, &entry.to.to_string());
            let ports = Vec::from_iter(entry.ports.iter().map(PortRange::to_string));
            self.add_or_merge_edge((container_node, to), AccessVerdict::Allowed, &ports);
        }
    }

    fn add_denied_edges(&mut self, flows: &[&AttributedDeniedFlow<'_>]) {
        // Too many destinations of one service are merged, to keep the graph readable.
        let mut destinations_by_owner: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for flow in flows {
            if matches!(flow.peer, FlowPeer::Destination(_)) {
                destinations_by_owner.entry(&flow.owner_name).or_default().insert(&flow.peer_name);
            }
        }

        for flow in flows {
            let has_many_destinations = destinations_by_owner
                .get(flow.owner_name.as_str())
                .is_some_and(|names| names.len() > MAX_NAMED_DESTINATIONS);
            let owner_node =
                self.get_or_insert_graph_node(AccessNodeKind::Service, &flow.owner_name);
            let (peer_kind, peer_name) = peer_node_of_flow(flow, has_many_destinations);
            let peer_node = self.get_or_insert_graph_node(peer_kind, &peer_name);
            // An edge starts at the side that connects.
            let ends = match flow.peer {
                FlowPeer::Client(_) => (peer_node, owner_node),
                FlowPeer::Destination(_) => (owner_node, peer_node),
            };

            let logged_flow = flow.flow;
            let edge =
                self.add_or_merge_edge(ends, flow.verdict(), &[logged_flow.traffic.to_string()]);
            let packets = edge.packets.get_or_insert_default();
            *packets = packets.saturating_add(logged_flow.packets);
        }
    }
}

/// Returns the kind and name of the graph node for the other end of a logged flow. If
/// `merge_destinations` is set, every destination maps to one of the two nodes `lan` and
/// `internet`.
fn peer_node_of_flow(
    flow: &AttributedDeniedFlow<'_>,
    merge_destinations: bool,
) -> (AccessNodeKind, String) {
    let is_from_tenant_container = flow.client.is_some();
    match &flow.peer {
        FlowPeer::Client(_) if is_from_tenant_container => {
            (AccessNodeKind::Service, flow.peer_name.clone())
        }
        // Other clients are merged under a keyword such as `internet`, because there may be
        // thousands.
        FlowPeer::Client(client) => {
            let is_public = client.matching_sources.contains(&InboundSource::Internet);
            let source = if is_public {
                InboundSource::Internet
            } else {
                client.client_name_or_address_for_new_entry()
            };
            (AccessNodeKind::Client, source.to_string())
        }
        FlowPeer::Destination(to) if merge_destinations => {
            (AccessNodeKind::Destination, to.covering_keyword_or_address().to_string())
        }
        FlowPeer::Destination(_) => (AccessNodeKind::Destination, flow.peer_name.clone()),
    }
}
