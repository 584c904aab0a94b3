//! Services, on each host that has one of their backends.

use std::collections::BTreeSet;

use super::GraphBuilder;
use super::model::{EdgeKind, GraphEdge, GraphElementState, GraphNode, NodeKind};
use crate::service::ServiceView;

impl GraphBuilder<'_> {
    /// Adds a service beside its network. One without backends is drawn on this host.
    pub(super) fn add_service_nodes(&mut self, service: &ServiceView) {
        let mut hosts = BTreeSet::from_iter(service.backends.iter().map(|one| one.host.as_str()));
        if hosts.is_empty() {
            hosts.insert(self.here);
        }
        let served = self.served;
        let network = service
            .network
            .as_ref()
            .and_then(|name| served.find_by_name(name));
        for host in hosts {
            let state = match service.healthy_backends().next() {
                None => GraphElementState::Down,
                Some(_) if host == self.here => GraphElementState::Up,
                Some(_) => GraphElementState::Recorded,
            };
            self.ensure_host_node(host);
            let id = format!("service:{host}/{}/{}", service.tenant, service.name);
            let name = service.name.as_str();
            self.insert_node_if_absent(GraphNode {
                about: Some(service.format_healthy_count()),
                network: service.network.as_ref().map(ToString::to_string),
                addresses: service.addresses.iter().map(ToString::to_string).collect(),
                ..GraphNode::new(NodeKind::Service, id.clone(), name, Some(host), state)
            });
            let Some(network) = network else {
                continue;
            };
            let known = format!("network:{host}/{}", network.name);
            let router = format!("router:{host}/{}", service.tenant);
            let of_router = self.node_mut(NodeKind::Router, &router).map(|it| it.state);
            let to = match self.node_mut(NodeKind::Network, &known) {
                Some(_) => Some(known),
                None => self.ensure_network_node(host, network, of_router.unwrap_or_default()),
            };
            let edge = to.map(|to| GraphEdge::new(EdgeKind::Port, &id, &to, state));
            self.edges.extend(edge);
        }
    }
}
