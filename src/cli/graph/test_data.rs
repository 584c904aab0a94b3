//! A sample graph for tests: two hosts, three tenants, twenty containers.

use netpipe_observe::graph::model::{
    EdgeKind, GraphEdge, GraphElementState, GraphNode, NetworkGraph, NodeKind,
};

pub fn sample_node(kind: NodeKind, host: &str, name: &str, state: GraphElementState) -> GraphNode {
    let id = match kind {
        NodeKind::Host => format!("host:{host}"),
        NodeKind::Peer => format!("peer:{name}"),
        _ => format!("{}:{host}/{name}", kind.as_str()),
    };
    GraphNode {
        id,
        kind,
        name: name.to_owned(),
        host: (kind != NodeKind::Peer).then(|| host.to_owned()),
        parent: None,
        state,
        about: None,
        addresses: Vec::new(),
        network: None,
    }
}

pub fn sample_attachment_edge(
    from: &str,
    to: Option<&str>,
    ifname: &str,
    addresses: &[&str],
) -> GraphEdge {
    let mut edge = GraphEdge::new(EdgeKind::Attachment, from, "", GraphElementState::Up);
    edge.to = to.map(str::to_owned);
    edge.link = Some("bridge");
    edge.ifname = Some(ifname.to_owned());
    edge.addresses = addresses.iter().map(|ip| (*ip).to_owned()).collect();
    edge
}

/// Each tenant's name, VLAN and the second byte of its subnet.
const SAMPLE_TENANTS: [(&str, &str, u8); 3] =
    [("acme", "10", 10), ("globex", "20", 20), ("initech", "30", 30)];

const CONTAINER_NAMES: [&[&str]; 3] =
    [&["web", "api", "db", "cache"], &["shop", "search", "queue"], &["mail", "wiki", "ci"]];

pub fn sample_graph() -> NetworkGraph {
    let mut graph = NetworkGraph::default();
    add_host(&mut graph, 0, "osaka", GraphElementState::Up);
    add_host(&mut graph, 1, "tokyo", GraphElementState::Recorded);
    for (_, vlan, _) in SAMPLE_TENANTS {
        let [from, to] = ["osaka", "tokyo"].map(|host| format!("tunnel:{host}/vx{vlan}"));
        let edge = GraphEdge::new(EdgeKind::Tunnel, &from, &to, GraphElementState::Up);
        graph.edges.push(edge);
    }

    let [from, to] = ["container:osaka/db1", "container:osaka/cache1"];
    let mut veth_pair = sample_attachment_edge(from, Some(to), "sync0", &["10.255.0.1/30"]);
    veth_pair.kind = EdgeKind::VethPair;
    veth_pair.peer_ifname = Some("sync0".into());
    veth_pair.peer_addresses = vec!["10.255.0.2/30".into()];
    graph.edges.push(veth_pair);
    graph
}

fn add_node(graph: &mut NetworkGraph, node: GraphNode) -> String {
    graph.nodes.push(node.clone());
    node.id
}

fn add_host(graph: &mut NetworkGraph, host_index: usize, host: &str, state: GraphElementState) {
    add_node(graph, sample_node(NodeKind::Host, host, host, state));
    let bridge = add_node(graph, sample_node(NodeKind::Bridge, host, "br0", state));
    let nic = add_node(graph, sample_node(NodeKind::Nic, host, "eth1", state));

    for (tenant_index, (network, vlan, _)) in SAMPLE_TENANTS.into_iter().enumerate() {
        let segment = GraphNode {
            id: format!("vlan:{host}/br0/{vlan}"),
            parent: Some(bridge.clone()),
            network: Some(network.to_owned()),
            ..sample_node(NodeKind::Vlan, host, vlan, state)
        };
        let segment_id = add_node(graph, segment);

        let local = host_index + 1;
        let remote = 2 - host_index;
        let about = format!("vxlan VNI {vlan} from 192.0.2.{local} to 192.0.2.{remote}");
        let tunnel = GraphNode {
            about: Some(about),
            network: Some(network.to_owned()),
            ..sample_node(NodeKind::Tunnel, host, &format!("vx{vlan}"), state)
        };
        let tunnel = add_node(graph, tunnel);
        let mut port = GraphEdge::new(EdgeKind::Port, &tunnel, &segment_id, state);
        port.vlan = Some(vlan.to_owned());
        graph.edges.push(port);

        for number in 0..CONTAINER_NAMES[tenant_index].len() {
            let container = add_container(
                graph,
                (host_index, host, state),
                (tenant_index, number),
                &segment_id,
            );
            // Each tenant's first container also has a macvlan.
            if number == 0 {
                let address = format!("192.0.2.{}/24", 100 + tenant_index * 10 + host_index);
                let mut edge = sample_attachment_edge(&container, Some(&nic), "lan0", &[&address]);
                edge.link = Some("macvlan");
                edge.state = state;
                edge.network = Some("eth1".into());
                graph.edges.push(edge);
            }
        }
    }

    if let Some(node) = graph.nodes.iter_mut().find(|node| node.id == nic) {
        node.network = Some("eth1".into());
    }
}

/// Adds a tenant's container to a host, attached to the tenant's VLAN. Returns the container's node
/// ID.
fn add_container(
    graph: &mut NetworkGraph,
    (host_index, host, state): (usize, &str, GraphElementState),
    (tenant_index, number): (usize, usize),
    segment_id: &str,
) -> String {
    let (network, vlan, subnet) = SAMPLE_TENANTS[tenant_index];
    let name = format!("{}{}", CONTAINER_NAMES[tenant_index][number], host_index + 1);
    let container = add_node(graph, sample_node(NodeKind::Container, host, &name, state));

    let host_part = number * 2 + host_index + 5;
    let v4 = format!("10.{subnet}.0.{host_part}/24");
    let v6 = format!("fd00:{subnet}::{host_part}/64");
    let addresses = [v4.as_str(), v6.as_str()];
    let addresses = if number == 0 { &addresses[..] } else { &addresses[..1] };
    let mut edge = sample_attachment_edge(&container, Some(segment_id), "eth1", addresses);
    edge.state = state;
    edge.vlan = Some(vlan.to_owned());
    edge.network = Some(network.to_owned());

    match name.as_str() {
        "queue2" => edge.shape = Some("rate 10mbit, delay 40ms".into()),
        "wiki1" => {
            edge.state = GraphElementState::Missing;
            if let Some(node) = graph.nodes.last_mut() {
                node.state = GraphElementState::Missing;
            }
        }
        _ => {}
    }
    graph.edges.push(edge);
    container
}
