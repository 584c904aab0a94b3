//! Adds a fabric's hosts, and the tunnels between them, to the graph of `netpipe graph`.
//!
//! Each host gets one tunnel node named `fabric`, with edges to the VLANs and routers that it carries.
//! Only this host's own tunnels can be probed, so those between other hosts are `Recorded`.

use std::collections::BTreeSet;

use super::GraphBuilder;
use super::model::{EdgeKind, GraphEdge, GraphElementState, GraphNode, NodeKind};
use crate::fabric;
use crate::managed_network::ObservedManagedNetwork;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_spec::TenantName;
use netpipe_tenants::lookup::open_fabric_hub_netns;

/// Returns the edges from the node `tunnel` of `host` to its VLANs, and to the routers of the tenants
/// that have further networks.
fn build_tunnel_to_vlan_and_router_edges(
    builder: &GraphBuilder<'_>,
    carried_vlans: &[(GraphNode, &ObservedManagedNetwork)],
    host: &str,
    tunnel: &str,
) -> Vec<GraphEdge> {
    let is_on_host = |node: &GraphNode| node.host.as_deref() == Some(host);
    let mut edges = Vec::new();
    let mut vlan_only_tenants = BTreeSet::new();
    for (vlan, network) in carried_vlans.iter().filter(|(vlan, _)| is_on_host(vlan)) {
        edges.push(GraphEdge {
            vlan: Some(vlan.name.clone()),
            network: vlan.network.clone(),
            ..GraphEdge::new(EdgeKind::Port, tunnel, &vlan.id, vlan.state)
        });
        let tenant = network.spec.tenant.as_ref();
        let has_one_network =
            |tenant: &&TenantName| builder.managed_networks.networks_of_tenant(tenant).len() == 1;
        vlan_only_tenants.extend(tenant.filter(has_one_network).map(TenantName::as_str));
    }

    let routers = builder.nodes.values().filter(|node| {
        node.kind == NodeKind::Router
            && is_on_host(node)
            && !vlan_only_tenants.contains(node.name.as_str())
    });
    edges.extend(
        routers.map(|router| GraphEdge::new(EdgeKind::Port, tunnel, &router.id, router.state)),
    );
    edges
}

pub(super) fn probe_hosts_and_add_to_graph(
    ctx: &Context,
    builder: &mut GraphBuilder<'_>,
) -> Result<()> {
    let Some(overlay) = ctx.local_fabric_overlay_config() else {
        return Ok(());
    };

    let hub_state = match open_fabric_hub_netns(ctx) {
        Ok(Some(_)) => GraphElementState::Up,
        Ok(None) => GraphElementState::Missing,
        Err(_) => GraphElementState::Recorded,
    };
    let local_id =
        builder.ensure_node_on_host(NodeKind::Tunnel, &ctx.host, "fabric", hub_state).id.clone();

    let mut carried_vlans = builder.list_tenant_vlan_nodes();
    carried_vlans.retain(|(_, network)| network.spec.is_carried_by_fabric());

    let has_hub = hub_state == GraphElementState::Up;
    let mut remote_ids: Vec<String> = Vec::new();
    for host in fabric::list_and_probe_hosts(ctx, false, |_| has_hub)? {
        let state = match host.probe {
            Some(probe) if probe.all_tunnel_probes_passed() => GraphElementState::Up,
            Some(_) => GraphElementState::Down,
            None => GraphElementState::Recorded,
        };
        let node = builder.ensure_node_on_host(NodeKind::Tunnel, &host.name, "fabric", state);
        let transport = overlay.transport;
        let role = host.role.as_str();
        node.about = Some(format!("{transport} at {}, {role}", host.address));
        let id = node.id.clone();

        // A host is drawn as down if its agent is gone and it does not answer a ping either.
        let is_silent = host.agent == Some(false) && host.probe.is_some_and(|probe| !probe.small);
        if is_silent
            && let Some(node) = builder.node_mut(NodeKind::Host, &format!("host:{}", host.name))
        {
            node.state = GraphElementState::Down;
        }

        let edges = build_tunnel_to_vlan_and_router_edges(builder, &carried_vlans, &host.name, &id);
        builder.edges.extend(edges);

        if !host.this_host {
            builder.add_edge(EdgeKind::Tunnel, &local_id, &id, state);
            for other in &remote_ids {
                builder.add_edge(EdgeKind::Tunnel, other, &id, GraphElementState::Recorded);
            }
            remote_ids.push(id);
        }
    }
    Ok(())
}
