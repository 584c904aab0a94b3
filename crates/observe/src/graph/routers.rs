//! Routers with their networks and legs, and the ways out.

use super::GraphBuilder;
use super::model::{
    EdgeKind, GraphEdge, GraphElementState, GraphNode, NodeKind, OUTBOUND_NAT_LABEL,
};
use crate::managed_network::TenantOrNatNetwork;
use netpipe_context::Context;
use netpipe_context::hints::completion;
use netpipe_plan::router::names;
use netpipe_spec::LinkKind;
use netpipe_tenants::lookup::{host_needs_tenant_router, open_router_netns};

/// Adds the served networks of this host, also those without containers.
pub(super) fn add_routers_and_uplinks(ctx: &Context, draft: &mut GraphBuilder<'_>) {
    let here = draft.here;
    let served = draft.served;
    for tenant in served.tenants() {
        let state = match open_router_netns(ctx, tenant) {
            Ok(Some(_)) => GraphElementState::Up,
            Ok(None) if matches!(host_needs_tenant_router(ctx, tenant), Ok(false)) => continue,
            Ok(None) => GraphElementState::Missing,
            Err(_) => GraphElementState::Recorded,
        };
        for network in served.networks_of_tenant(tenant) {
            if let Some(id) = draft.ensure_network_node(here, network, state) {
                draft.add_vlan_link_edge(ctx, &id, network);
            }
        }
        if let Some(uplink) = served.tenant_uplink_name(tenant) {
            let router = draft.ensure_node_on_host(NodeKind::Router, here, tenant.as_str(), state);
            let router = router.id.clone();
            let state = draft.link_state(uplink.as_str());
            draft.add_uplink_node(here, uplink.as_str(), &router, state, None);
        }
    }
    let is_far = |it: &&GraphNode| it.kind == NodeKind::Router && it.host.as_deref() != Some(here);
    for router in Vec::from_iter(draft.nodes.values().filter(is_far).cloned()) {
        let tenant = served
            .tenants()
            .into_iter()
            .find(|it| it.as_str() == router.name);
        if let (Some(uplink), Some(host)) = (
            tenant.and_then(|it| served.tenant_uplink_name(it)),
            &router.host,
        ) {
            draft.add_uplink_node(
                host,
                uplink.as_str(),
                &router.id,
                GraphElementState::Recorded,
                None,
            );
        }
    }
    for network in served.0.iter().filter(|network| network.spec.nat) {
        if let Some(bridge) = &network.spec.bridge {
            let id = draft.ensure_network_bridge_node(ctx, bridge.as_str());
            let state = draft.node_mut(NodeKind::Bridge, &id).map(|node| node.state);
            let name = network.name.as_str();
            draft.add_uplink_node(here, name, &id, state.unwrap_or_default(), Some(name));
        }
    }
}

impl GraphBuilder<'_> {
    /// Adds a tenant's network and its router, and sets the state of both.
    pub(super) fn ensure_network_node(
        &mut self,
        host: &str,
        network: &TenantOrNatNetwork,
        state: GraphElementState,
    ) -> Option<String> {
        let name = network.name.as_str();
        let spec = &network.spec;
        let tenant = spec.tenant.as_ref()?;
        let router = self.ensure_node_on_host(NodeKind::Router, host, tenant.as_str(), state);
        (router.state, router.about) = (state, Some("router".into()));
        let router = router.id.clone();
        let internal = spec.internal.then(|| "internal".to_owned());
        let subnets = spec.subnets.iter().map(ToString::to_string);
        let about: Vec<_> = internal.into_iter().chain(subnets).collect();
        let node = self.ensure_node_on_host(NodeKind::Network, host, name, state);
        node.state = state;
        node.parent = Some(router);
        node.about = Some(about.join(", "));
        node.network = Some(name.to_owned());
        Some(node.id.clone())
    }

    /// The bridge of a network, whose record does not tell of which kind that is.
    fn ensure_network_bridge_node(&mut self, ctx: &Context, name: &str) -> String {
        let is_switched = !self.bridges.contains(name)
            && ctx.has_ovs()
            && completion::list_bridges(ctx).iter().any(|it| it == name);
        let kind = if is_switched {
            LinkKind::Ovs
        } else {
            LinkKind::Bridge
        };
        self.ensure_bridge_node(self.here, name, kind)
    }

    fn add_vlan_link_edge(&mut self, ctx: &Context, from: &str, network: &TenantOrNatNetwork) {
        let (Some(bridge), Some(vlan)) = (&network.spec.bridge, network.spec.vlan) else {
            return;
        };
        let name = network.name.as_str();
        let leg = names::vlan_link_ifname(&network.name);
        let bridge = self.ensure_network_bridge_node(ctx, bridge.as_str());
        let to = self.ensure_vlan_node(&bridge, self.here, &vlan.to_string(), Some(name));
        let state = self.link_state(leg.as_str());
        self.edges.push(GraphEdge {
            ifname: Some(leg.to_string()),
            addresses: network
                .spec
                .gateways
                .iter()
                .map(ToString::to_string)
                .collect(),
            vlan: Some(vlan.to_string()),
            network: Some(name.to_owned()),
            ..GraphEdge::new(EdgeKind::Leg, from, &to, state)
        });
    }

    fn add_uplink_node(
        &mut self,
        host: &str,
        name: &str,
        of: &str,
        state: GraphElementState,
        network: Option<&str>,
    ) {
        let node = self.ensure_node_on_host(NodeKind::Uplink, host, name, state);
        node.about = Some(OUTBOUND_NAT_LABEL.into());
        node.network = network.map(str::to_owned);
        let id = node.id.clone();
        self.add_edge(EdgeKind::Port, &id, of, state);
    }
}
