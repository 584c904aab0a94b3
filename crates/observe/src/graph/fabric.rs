//! The hosts of a fabric, and the tunnels between them.

use super::GraphBuilder;
use super::model::{EdgeKind, GraphEdge, GraphElementState, NodeKind};
use crate::fabric;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_tenants::lookup::open_fabric_hub_netns;

pub(super) fn probe_hosts_and_add_to_graph(
    ctx: &Context,
    draft: &mut GraphBuilder<'_>,
) -> Result<()> {
    let Some(overlay) = ctx.fabric_overlay() else {
        return Ok(());
    };
    let own = match open_fabric_hub_netns(ctx) {
        Ok(Some(_)) => GraphElementState::Up,
        Ok(None) => GraphElementState::Missing,
        Err(_) => GraphElementState::Recorded,
    };
    let here = draft.ensure_node_on_host(NodeKind::Tunnel, &ctx.host, "fabric", own);
    let here = here.id.clone();
    let mut others: Vec<String> = Vec::new();
    for host in fabric::list_and_probe_hosts(ctx, false, |_| own == GraphElementState::Up)? {
        let state = match host.probe {
            Some(probe) if probe.all_passed() => GraphElementState::Up,
            Some(_) => GraphElementState::Down,
            None => GraphElementState::Recorded,
        };
        let node = draft.ensure_node_on_host(NodeKind::Tunnel, &host.name, "fabric", state);
        let transport = overlay.transport;
        let role = host.role.as_str();
        node.about = Some(format!("{transport} at {}, {role}", host.address));
        let id = node.id.clone();
        let is_silent = host.agent == Some(false) && host.probe.is_some_and(|it| !it.small);
        let own = draft.node_mut(NodeKind::Host, &format!("host:{}", host.name));
        if let Some(node) = own.filter(|_| is_silent) {
            node.state = GraphElementState::Down;
        }
        let routers = draft
            .nodes
            .values()
            .filter(|it| it.kind == NodeKind::Router);
        let own = routers.filter(|it| it.host.as_ref() == Some(&host.name));
        draft
            .edges
            .extend(own.map(|it| GraphEdge::new(EdgeKind::Port, &id, &it.id, it.state)));
        if !host.this_host {
            draft.add_edge(EdgeKind::Tunnel, &here, &id, state);
            for other in &others {
                draft.add_edge(EdgeKind::Tunnel, other, &id, GraphElementState::Recorded);
            }
            others.push(id);
        }
    }
    Ok(())
}
