//! Adds the load-balanced services to the graph of `netpipe graph`.
//!
//! A service does not live on any one host, so it is drawn on every host that has a backend.

use std::collections::BTreeSet;

use super::GraphBuilder;
use super::model::{EdgeKind, GraphElementState, GraphNode, NodeKind};
use crate::managed_network::ObservedManagedNetwork;
use crate::service::ServiceView;

impl GraphBuilder<'_> {
    /// Adds a service's nodes next to its network. A service without backends is drawn on this
    /// host.
    pub(super) fn add_service_nodes(&mut self, service: &ServiceView) {
        let mut hosts =
            BTreeSet::from_iter(service.backends.iter().map(|backend| backend.host.as_str()));
        if hosts.is_empty() {
            hosts.insert(self.local_host);
        }

        let managed_networks = self.managed_networks;
        let network = service.network.as_ref().and_then(|name| managed_networks.find_by_name(name));

        for host in hosts {
            // The service is down only if it has no healthy backend on any host.
            let state = match service.healthy_backends().next() {
                None => GraphElementState::Down,
                Some(_) if host == self.local_host => GraphElementState::Up,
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

            if let Some(network) = network
                && let Some(to) = self.ensure_service_network_node(host, service, network)
            {
                self.add_edge(EdgeKind::Port, &id, &to, state);
            }
        }
    }

    /// Returns the node ID of a service's network on `host`. A missing node is added, with the
    /// state of the tenant's router.
    fn ensure_service_network_node(
        &mut self,
        host: &str,
        service: &ServiceView,
        network: &ObservedManagedNetwork,
    ) -> Option<String> {
        let network_id = format!("network:{host}/{}", network.name);
        if self.node_mut(NodeKind::Network, &network_id).is_some() {
            return Some(network_id);
        }

        let router_id = format!("router:{host}/{}", service.tenant);
        let router_state = self.node_mut(NodeKind::Router, &router_id).map(|node| node.state);
        self.ensure_network_node(host, network, router_state.unwrap_or_default())
    }
}
