//! Compares the hub, and the host's rules for the transport, with the wanted ones.

use super::desired::DesiredHub;
use super::wireguard_sync;
use crate::change_plan::{ConvergePlan, PlannedChange};
use crate::netns_diff::{self, NetnsDiff};
use crate::services::readiness;
use crate::{lookup, mesh, underlay_firewall};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_lookup::router::{RouterNetlinkDump, RouterNetnsHandle};
use netpipe_plan::router::{DesiredOverlayLink, names};
use netpipe_plan::{HostOrRouterNetns, RouterStep, Step};
use netpipe_spec::{FabricTransport, IfName};
use netpipe_sys::netns::Netns;
use netpipe_sys::netns::named_netns;
use netpipe_sys::sysctl;

/// Makes the hub as it should be. Returns whether anything changed.
pub(crate) fn converge_fabric_hub_netns(ctx: &Context) -> Result<bool> {
    let changes = plan_fabric_hub_netns_changes(ctx)?;
    if changes.is_empty() {
        return Ok(false);
    }
    wireguard_sync::repair_private_key_file(ctx)?;
    let changed = ConvergePlan::from(changes).apply(ctx, None)?;
    wireguard_sync::publish_public_key_to_store(ctx).map(|()| changed)
}

/// The changes that the hub needs, in order. Without a fabric, what is left of it goes.
pub(crate) fn plan_fabric_hub_netns_changes(ctx: &Context) -> Result<Vec<PlannedChange>> {
    let name = names::fabric_hub_netns_name(ctx.store_id()?);
    let mut open = RouterNetnsHandle::open(&name)?;
    let there = open
        .as_mut()
        .map(RouterNetnsHandle::read_snapshot)
        .transpose()?;
    let there = there.unwrap_or_default();
    let Some(overlay) = ctx.fabric_overlay() else {
        return plan_hub_netns_and_tunnel_removal(ctx, name, &there);
    };
    let known = mesh::read_hosts_and_container_locations(ctx, &[])?;
    let is_current = known.is_current;
    let mut hub = super::desired::build_desired_hub_netns_config(
        &overlay,
        &known.mesh.hosts,
        ctx.store_id()?,
    );
    // A host that is ready stays so until its next boot, so most plans read no attachment.
    if (open.as_ref()).map_or(Ok(true), |open| is_advertising_not_ready(&open.netns))? {
        hub.set_readiness_ttl(readiness::has_no_stale_pre_reboot_health(ctx)?);
    }
    // The namespace is the sign that there may be a table, and the table guards what the rest opens.
    let mut changes = Vec::from_iter(
        open.is_none()
            .then(|| netns_diff::plan_empty_netns_creation(&name)),
    );
    changes.extend(underlay_firewall::compare::plan_host_table_change(
        ctx,
        &known.mesh.hosts,
        is_current,
    )?);
    if is_current {
        changes.extend(plan_extra_tunnel_deletion(&name, &there, &hub.tunnels));
    }
    let netns = open.as_ref().map(|open| &open.netns);
    let mut comparison = NetnsDiff::new(&name, hub.items.clone(), netns, &there)?;
    let mut rest = comparison.plan_global_sysctls();
    rest.extend(comparison.plan_tunnel_changes(&hub.tunnels, &there));
    if overlay.transport == FabricTransport::Wireguard {
        let kept = netns.filter(|_| !comparison.new.contains(&names::wireguard_ifname()));
        rest.extend(wireguard_sync::plan_wireguard_change(
            ctx, &overlay, &hub, kept, &known,
        )?);
    }
    rest.extend(comparison.plan_remaining_changes(is_current));
    changes.extend(rest.into_iter().map(|change| match open {
        Some(_) => change,
        None => change.without_description(),
    }));
    Ok(changes)
}

fn plan_extra_tunnel_deletion(
    netns: &str,
    router_state: &RouterNetlinkDump,
    wanted: &[DesiredOverlayLink],
) -> Vec<PlannedChange> {
    let mut surplus = netns_diff::link_names_matching(router_state, names::is_tunnel_ifname);
    for tunnel in wanted {
        surplus.remove(&tunnel.name);
    }
    let within = HostOrRouterNetns::Router(netns.into());
    let removal = |name: IfName| {
        let line = format!("no host needs its link `{name}`");
        PlannedChange::from_step(line, &within, RouterStep::DelPort(name))
    };
    surplus.into_iter().map(removal).collect()
}

/// The tunnels go first, because only the table guards them, and a namespace takes a while to end. That includes
/// the tunnels of routers that have to stay for their containers.
fn plan_hub_netns_and_tunnel_removal(
    ctx: &Context,
    name: String,
    router_state: &RouterNetlinkDump,
) -> Result<Vec<PlannedChange>> {
    if !named_netns::exists(&name) {
        return Ok(Vec::new());
    }
    let mut all = plan_extra_tunnel_deletion(&name, router_state, &[]);
    for tenant in lookup::list_tenants_with_router(ctx)? {
        let router = names::router_netns_name(&tenant, ctx.store_id()?);
        if let Some(mut open) = RouterNetnsHandle::open(&router)? {
            all.extend(plan_extra_tunnel_deletion(
                &router,
                &open.read_snapshot()?,
                &[],
            ));
        }
    }
    all.extend(underlay_firewall::compare::plan_host_table_deletion(ctx)?);
    let last = PlannedChange::new(
        "this host is in no fabric".into(),
        vec![Step::DelNetns { name }],
    );
    Ok(all
        .into_iter()
        .map(PlannedChange::without_description)
        .chain([last])
        .collect())
}

/// Whether a hub tells other hosts that this one is not ready.
pub fn is_advertising_not_ready(hub: &Netns) -> Result<bool> {
    let ttl = hub.run_inside(|| sysctl::get("net/ipv4/ip_default_ttl"))?;
    Ok(ttl.and_then(|ttl| ttl.parse().ok()) == Some(DesiredHub::TTL_NOT_READY))
}
