//! Adds the tenants' routers to the graph of `netpipe graph`, with their networks, VLAN links and
//! uplinks.

use std::collections::BTreeMap;

use super::GraphBuilder;
use super::model::{
    EdgeKind, GraphEdge, GraphElementState, GraphNode, NodeKind, OUTBOUND_NAT_LABEL,
};
use crate::managed_network::ObservedManagedNetwork;
use netpipe_context::Context;
use netpipe_context::hints::completion;
use netpipe_plan::router::names;
use netpipe_spec::LinkKind;
use netpipe_tenants::lookup::{host_needs_tenant_router, open_router_netns};

/// Adds this host's routers and their networks, including networks without containers. Also adds an
/// uplink node, the connection to the outside, for the routers and for this host's NAT bridges.
pub(super) fn add_routers_and_uplinks(ctx: &Context, builder: &mut GraphBuilder<'_>) {
    add_local_routers(ctx, builder);
    add_remote_router_nodes_for_vlans(builder);
    add_uplinks_of_remote_routers(builder);
    add_uplinks_of_nat_bridges(ctx, builder);
}

fn add_local_routers(ctx: &Context, builder: &mut GraphBuilder<'_>) {
    let local_host = builder.local_host;
    let managed_networks = builder.managed_networks;

    for tenant in managed_networks.tenants() {
        let state = match open_router_netns(ctx, tenant) {
            Ok(Some(_)) => GraphElementState::Up,
            // A router that is absent because this host does not need it is left out, instead of
            // being drawn as missing.
            Ok(None) if matches!(host_needs_tenant_router(ctx, tenant), Ok(false)) => continue,
            Ok(None) => GraphElementState::Missing,
            Err(_) => GraphElementState::Recorded,
        };
        for network in managed_networks.networks_of_tenant(tenant) {
            if let Some(id) = builder.ensure_network_node(local_host, network, state) {
                builder.connect_network_node_to_its_vlan(ctx, &id, network);
            }
        }

        if let Some(uplink) = managed_networks.tenant_uplink_name(tenant) {
            let router =
                builder.ensure_node_on_host(NodeKind::Router, local_host, tenant.as_str(), state);
            let router_id = router.id.clone();
            let uplink_state = builder.link_state(uplink.as_str());
            builder.add_uplink_node(local_host, uplink.as_str(), &router_id, uplink_state, None);
        }
    }
}

fn add_remote_router_nodes_for_vlans(builder: &mut GraphBuilder<'_>) {
    let state = GraphElementState::Recorded;
    for (vlan, network) in builder.list_tenant_vlan_nodes() {
        if let Some(host) = vlan.host.as_deref().filter(|host| *host != builder.local_host)
            && let Some(id) = builder.ensure_network_node(host, network, state)
        {
            builder.push_vlan_link_edge(&id, &vlan.id, network, state);
        }
    }
}

/// Adds an uplink to each router of another host, if its tenant has an uplink. Those routers are
/// already in the graph, through their containers.
fn add_uplinks_of_remote_routers(builder: &mut GraphBuilder<'_>) {
    let managed_networks = builder.managed_networks;
    let tenants = managed_networks.tenants();
    let remote_routers: Vec<GraphNode> = builder
        .nodes
        .values()
        .filter(|node| {
            node.kind == NodeKind::Router && node.host.as_deref() != Some(builder.local_host)
        })
        .cloned()
        .collect();

    for router in remote_routers {
        if let Some(tenant) = tenants.iter().find(|tenant| tenant.as_str() == router.name)
            && let Some(uplink) = managed_networks.tenant_uplink_name(tenant)
            && let Some(host) = &router.host
        {
            let state = GraphElementState::Recorded;
            builder.add_uplink_node(host, uplink.as_str(), &router.id, state, None);
        }
    }
}

fn add_uplinks_of_nat_bridges(ctx: &Context, builder: &mut GraphBuilder<'_>) {
    let local_host = builder.local_host;
    let managed_networks = builder.managed_networks;

    for network in managed_networks.0.iter().filter(|network| network.spec.nat) {
        if let Some(bridge) = &network.spec.bridge {
            let id = builder.ensure_network_bridge_node(ctx, bridge.as_str());
            let state = builder.node_mut(NodeKind::Bridge, &id).map(|node| node.state);
            let name = network.name.as_str();
            builder.add_uplink_node(local_host, name, &id, state.unwrap_or_default(), Some(name));
        }
    }
}

impl<'a> GraphBuilder<'a> {
    pub(super) fn list_tenant_vlan_nodes(&self) -> Vec<(GraphNode, &'a ObservedManagedNetwork)> {
        let networks = self.managed_networks.0.iter();
        let by_name = BTreeMap::from_iter(networks.map(|network| (network.name.as_str(), network)));
        let vlans = self.nodes.values().filter(|node| node.kind == NodeKind::Vlan);
        vlans
            .filter_map(|node| Some((node.clone(), *by_name.get(node.network.as_deref()?)?)))
            .filter(|(_, network)| network.spec.vlan.is_some())
            .collect()
    }

    /// Adds a tenant's network and its router if they are missing, and sets the state of both.
    /// Returns the network's node ID, or `None` if the network has no tenant.
    pub(super) fn ensure_network_node(
        &mut self,
        host: &str,
        network: &ObservedManagedNetwork,
        state: GraphElementState,
    ) -> Option<String> {
        let name = network.name.as_str();
        let spec = &network.spec;
        let tenant = spec.tenant.as_ref()?;
        let router = self.ensure_node_on_host(NodeKind::Router, host, tenant.as_str(), state);
        router.state = state;
        router.about = Some("router".into());
        let router_id = router.id.clone();

        let internal = spec.internal.then(|| "internal".to_owned());
        let subnets = spec.subnets.iter().map(ToString::to_string);
        let about: Vec<_> = internal.into_iter().chain(subnets).collect();
        let node = self.ensure_node_on_host(NodeKind::Network, host, name, state);
        node.state = state;
        node.parent = Some(router_id);
        node.about = Some(about.join(", "));
        node.network = Some(name.to_owned());
        Some(node.id.clone())
    }

    /// Adds a network's bridge, and returns its node ID. Looks up whether the bridge is a Linux or
    /// an Open vSwitch bridge, because the network's record does not say.
    fn ensure_network_bridge_node(&mut self, ctx: &Context, name: &str) -> String {
        let is_ovs = !self.bridges.contains(name)
            && ctx.has_ovs()
            && completion::list_bridges(ctx).iter().any(|bridge| bridge == name);
        let kind = if is_ovs { LinkKind::Ovs } else { LinkKind::Bridge };
        self.ensure_bridge_node(self.local_host, name, kind)
    }

    /// If `network` is carried by a VLAN of a bridge, adds an edge from the network's node to that
    /// VLAN's node. `from` is the ID of the network's node.
    fn connect_network_node_to_its_vlan(
        &mut self,
        ctx: &Context,
        from: &str,
        network: &ObservedManagedNetwork,
    ) {
        let (Some(bridge), Some(vlan)) = (&network.spec.bridge, network.spec.vlan) else {
            return;
        };

        let name = network.name.as_str();
        let vlan_link = names::vlan_link_ifname(&network.name);
        let bridge = self.ensure_network_bridge_node(ctx, bridge.as_str());
        let to = self.ensure_vlan_node(&bridge, self.local_host, &vlan.to_string(), Some(name));
        let state = self.link_state(vlan_link.as_str());
        self.push_vlan_link_edge(from, &to, network, state);
    }

    fn push_vlan_link_edge(
        &mut self,
        from: &str,
        to: &str,
        network: &ObservedManagedNetwork,
        state: GraphElementState,
    ) {
        self.edges.push(GraphEdge {
            ifname: Some(names::vlan_link_ifname(&network.name).to_string()),
            addresses: network.spec.gateways.iter().map(ToString::to_string).collect(),
            vlan: network.spec.vlan.map(|vlan| vlan.to_string()),
            network: Some(network.name.to_string()),
            ..GraphEdge::new(EdgeKind::RouterVlanLink, from, to, state)
        });
    }

    fn add_uplink_node(
        &mut self,
        host: &str,
        name: &str,
        parent_id: &str,
        state: GraphElementState,
        network: Option<&str>,
    ) {
        let node = self.ensure_node_on_host(NodeKind::Uplink, host, name, state);
        node.about = Some(OUTBOUND_NAT_LABEL.into());
        node.network = network.map(str::to_owned);
        let id = node.id.clone();
        self.add_edge(EdgeKind::Port, &id, parent_id, state);
    }
}
