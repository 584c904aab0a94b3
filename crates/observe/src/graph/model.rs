//! The graph that `netpipe graph` draws, independent of any output format.
//!
//! An attachment is an edge and not a node. Field names and values are the stable `--json` output,
//! which is why some variants are serialised under other names.

use serde::Serialize;

/// The description (`about`) of a `NodeKind::Uplink` node in drawings.
pub(super) const OUTBOUND_NAT_LABEL: &str = "outbound NAT";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct NetworkGraph {
    pub nodes: Vec<GraphNode>,
    pub edges: Vec<GraphEdge>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeKind {
    Host,
    Bridge,
    Vlan,
    #[serde(rename = "card")]
    Nic,
    Tunnel,
    /// A remote tunnel endpoint that is not a host of this store.
    Peer,
    Container,
    /// A tenant's router, named after the tenant.
    Router,
    /// A tenant network, drawn inside its router.
    Network,
    /// The outbound connection of a router, or of a bridge with NAT.
    Uplink,
    /// A tenant's service, in the router of one host.
    Service,
}

impl NodeKind {
    /// Returns the kind's name as shown to users.
    pub fn label(self) -> &'static str {
        match self {
            Self::Nic => "interface",
            other => other.as_str(),
        }
    }

    /// Returns the kind's name as used in node IDs and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Host => "host",
            Self::Bridge => "bridge",
            Self::Vlan => "vlan",
            Self::Nic => "card",
            Self::Tunnel => "tunnel",
            Self::Peer => "peer",
            Self::Container => "container",
            Self::Router => "router",
            Self::Network => "network",
            Self::Uplink => "uplink",
            Self::Service => "service",
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum GraphElementState {
    Up,
    Down,
    Missing,
    /// The element is known only from the records, for example because it is on another host.
    #[default]
    Recorded,
}

impl GraphElementState {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Down => "down",
            Self::Missing => "missing",
            Self::Recorded => "recorded",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct GraphNode {
    pub id: String,
    pub kind: NodeKind,
    pub name: String,
    /// The node's host. `None` for a remote tunnel endpoint.
    pub host: Option<String>,
    /// The ID of the enclosing node: a VLAN's bridge or NIC, or a network's router.
    pub parent: Option<String>,
    pub state: GraphElementState,
    /// Further details, such as a tunnel's kind and ends.
    pub about: Option<String>,
    pub network: Option<String>,
    /// The IP addresses of a local bridge or of a service. Empty for other nodes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
}

impl GraphNode {
    pub fn new(
        kind: NodeKind,
        id: String,
        name: &str,
        host: Option<&str>,
        state: GraphElementState,
    ) -> Self {
        Self {
            id,
            kind,
            name: name.to_owned(),
            host: host.map(str::to_owned),
            parent: None,
            state,
            about: None,
            network: None,
            addresses: Vec::new(),
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum EdgeKind {
    /// An edge from a container's interface to a bridge, a VLAN, a NIC, a network, or nothing.
    #[default]
    Attachment,
    /// A veth pair between two containers.
    #[serde(rename = "wire")]
    VethPair,
    /// An edge from a tunnel, NIC, uplink or service to the bridge, VLAN, router or network that it
    /// is connected to.
    Port,
    /// An edge from a tunnel to its remote end.
    Tunnel,
    /// An edge from a router's network to the bridge VLAN that carries the network.
    #[serde(rename = "leg")]
    RouterVlanLink,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct GraphEdge {
    pub kind: EdgeKind,
    /// The source node's ID. For an attachment or a veth pair, this is the container.
    pub from: String,
    /// The destination node's ID. `None` for an unconnected interface.
    pub to: Option<String>,
    pub state: GraphElementState,
    /// The kind of an attachment's link, such as `bridge` or `macvlan`.
    pub link: Option<&'static str>,
    pub ifname: Option<String>,
    /// For a veth pair, the interface at the other end.
    pub peer_ifname: Option<String>,
    pub addresses: Vec<String>,
    /// For a veth pair, the addresses of the other end.
    pub peer_addresses: Vec<String>,
    pub vlan: Option<String>,
    pub network: Option<String>,
    /// The attachment's traffic shaping, as text.
    pub shape: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub publish: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<String>,
    /// The attachment's state as a backend of `services`, such as `healthy`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend: Option<&'static str>,
}

impl GraphEdge {
    pub fn new(kind: EdgeKind, from: &str, to: &str, state: GraphElementState) -> Self {
        Self { kind, from: from.to_owned(), to: Some(to.to_owned()), state, ..Self::default() }
    }

    /// Formats a backend's state, such as `service api: healthy`. Returns `None` if the attachment
    /// is not a backend.
    pub fn format_backend_state(&self) -> Option<String> {
        let state = self.backend?;
        Some(format!("service {}: {state}", self.services.join(", ")))
    }
}

impl NetworkGraph {
    pub fn find_node(&self, id: &str) -> Option<&GraphNode> {
        self.nodes.iter().find(|node| node.id == id)
    }

    pub fn nodes_on_host<'g>(
        &'g self,
        host: &'g str,
        kind: NodeKind,
    ) -> impl Iterator<Item = &'g GraphNode> {
        self.nodes
            .iter()
            .filter(move |node| node.kind == kind && node.host.as_deref() == Some(host))
    }

    pub fn network_names(&self) -> Vec<&str> {
        let node_networks = self.nodes.iter().filter_map(|node| node.network.as_deref());
        let edge_networks = self.edges.iter().filter_map(|edge| edge.network.as_deref());
        let mut names: Vec<&str> = node_networks.chain(edge_networks).collect();
        names.sort_unstable();
        names.dedup();
        names
    }
}
