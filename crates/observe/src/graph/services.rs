//! Services, on each host that has one of their backends.

use std::collections::BTreeSet;

use super::Draft;
use super::model::{Edge, EdgeKind, Node, NodeKind, State};
use crate::service::Service;

impl Draft<'_> {
    /// Adds a service beside its network. One without backends is drawn on this host.
    pub(super) fn service(&mut self, service: &Service) {
        let mut hosts = BTreeSet::from_iter(service.backends.iter().map(|one| one.host.as_str()));
        if hosts.is_empty() {
            hosts.insert(self.here);
        }
        let served = self.served;
        let network = service.network.as_ref().and_then(|name| served.named(name));
        for host in hosts {
            let state = match service.healthy().next() {
                None => State::Down,
                Some(_) if host == self.here => State::Up,
                Some(_) => State::Recorded,
            };
            self.host(host);
            let id = format!("service:{host}/{}/{}", service.tenant, service.name);
            let name = service.name.as_str();
            self.put(Node {
                about: Some(service.health()),
                network: service.network.as_ref().map(ToString::to_string),
                addresses: service.addresses.iter().map(ToString::to_string).collect(),
                ..Node::plain(NodeKind::Service, id.clone(), name, Some(host), state)
            });
            let Some(network) = network else {
                continue;
            };
            let known = format!("network:{host}/{}", network.name);
            let router = format!("router:{host}/{}", service.tenant);
            let of_router = self.node(NodeKind::Router, &router).map(|it| it.state);
            let to = match self.node(NodeKind::Network, &known) {
                Some(_) => Some(known),
                None => self.network(host, network, of_router.unwrap_or_default()),
            };
            let edge = to.map(|to| Edge::plain(EdgeKind::Port, &id, &to, state));
            self.edges.extend(edge);
        }
    }
}
