//! Adds a fabric's hosts, and the tunnels between them, to the graph of `netpipe graph`.
//!
//! In a fabric, netpipe connects every host to every other. Each host gets one tunnel node named
//! `fabric`, to which its tenants' routers are connected. This host probes its own tunnels, from a
//! network namespace called the hub, so those edges are up or down. A tunnel between two other
//! hosts cannot be probed from here, and has the state `Recorded`.

use super::GraphBuilder;
use super::model::{EdgeKind, GraphEdge, GraphElementState, NodeKind};
use crate::fabric;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_tenants::lookup::open_fabric_hub_netns;

/// Adds the fabric to the graph. Does nothing if this host is not in a fabric.
pub(super) fn probe_hosts_and_add_to_graph(
    ctx: &Context,
    builder: &mut GraphBuilder<'_>,
) -> Result<()> {
    let Some(overlay) = ctx.fabric_overlay() else {
        return Ok(());
    };

    let hub_state = match open_fabric_hub_netns(ctx) {
        Ok(Some(_)) => GraphElementState::Up,
        Ok(None) => GraphElementState::Missing,
        Err(_) => GraphElementState::Recorded,
    };
    let local_id = builder
        .ensure_node_on_host(NodeKind::Tunnel, &ctx.host, "fabric", hub_state)
        .id
        .clone();

    let has_hub = hub_state == GraphElementState::Up;
    let mut remote_ids: Vec<String> = Vec::new();
    for host in fabric::list_and_probe_hosts(ctx, false, |_| has_hub)? {
        let state = match host.probe {
            Some(probe) if probe.all_passed() => GraphElementState::Up,
            Some(_) => GraphElementState::Down,
            None => GraphElementState::Recorded,
        };
        let node = builder.ensure_node_on_host(NodeKind::Tunnel, &host.name, "fabric", state);
        let transport = overlay.transport;
        let role = host.role.as_str();
        node.about = Some(format!("{transport} at {}, {role}", host.address));
        let id = node.id.clone();

        // A host is drawn as down if its agent, netpipe's daemon, is gone and it does not answer a
        // ping either.
        let is_silent = host.agent == Some(false) && host.probe.is_some_and(|probe| !probe.small);
        if is_silent
            && let Some(node) = builder.node_mut(NodeKind::Host, &format!("host:{}", host.name))
        {
            node.state = GraphElementState::Down;
        }

        // Connect the host's routers to its tunnel.
        let router_edges = builder
            .nodes
            .values()
            .filter(|node| node.kind == NodeKind::Router && node.host.as_ref() == Some(&host.name))
            .map(|router| GraphEdge::new(EdgeKind::Port, &id, &router.id, router.state));
        builder.edges.extend(router_edges);

        // Connect the host to every other host. Only this host's own tunnels were probed.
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
