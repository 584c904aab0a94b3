//! Compares this host's hub, and the host's nftables rules that protect its tunnels, with the
//! desired state. The hub is read and changed through the same `Router*` types as a router.

use super::desired::DesiredHub;
use super::wireguard_sync;
use crate::change_plan::{ConvergePlan, PlannedChange};
use crate::mesh::MeshSnapshot;
use crate::netns_diff::{self, NetnsDiff};
use crate::services::readiness;
use crate::{lookup, mesh, underlay_firewall};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_lookup::router::{RouterNetlinkDump, RouterNetnsHandle};
use netpipe_plan::router::{DesiredOverlayLink, LocalOverlayConfig, names};
use netpipe_plan::{RouterStep, RouterStepNetns, Step};
use netpipe_spec::{FabricTransport, IfName};
use netpipe_sys::netns::Netns;
use netpipe_sys::netns::named_netns;
use netpipe_sys::sysctl;

pub(crate) fn converge_fabric_hub_netns(ctx: &Context) -> Result<bool> {
    let changes = plan_fabric_hub_netns_changes(ctx)?;
    if changes.is_empty() {
        return Ok(false);
    }

    wireguard_sync::repair_private_key_file(ctx)?;
    let changed = ConvergePlan::from(changes).apply(ctx, None)?;
    wireguard_sync::publish_public_key_to_store(ctx).map(|()| changed)
}

/// Plans the changes that the hub needs, in order. If the host is in no fabric, plans the removal
/// of a leftover hub.
pub(crate) fn plan_fabric_hub_netns_changes(ctx: &Context) -> Result<Vec<PlannedChange>> {
    let name = names::fabric_hub_netns_name(ctx.store_id()?);
    let mut handle = RouterNetnsHandle::open(&name)?;
    let mut hub_state = match &mut handle {
        Some(handle) => handle.read_snapshot()?,
        None => RouterNetlinkDump::default(),
    };
    let Some(overlay) = ctx.local_fabric_overlay_config() else {
        return plan_hub_netns_and_tunnel_removal(ctx, name, &hub_state);
    };

    let mesh_snapshot = mesh::read_hosts_and_container_locations(ctx, &[])?;
    let netns = handle.as_ref().map(|handle| &handle.netns);
    let desired = build_desired_hub(ctx, &overlay, &mesh_snapshot, netns)?;

    // Create the namespace before the host's nftables table, because cleanup looks for the table
    // only if the namespace exists. Create the table before the tunnels, because it protects their
    // ports.
    let mut changes = plan_removal_of_old_transport_tunnels(ctx, &overlay, &name, &mut hub_state)?;
    if netns.is_none() {
        changes.push(netns_diff::plan_empty_netns_creation(&name));
    }
    let are_host_records_current = mesh_snapshot.is_current;
    changes.extend(underlay_firewall::compare::plan_host_table_change(
        ctx,
        &mesh_snapshot.mesh.hosts,
        are_host_records_current,
    )?);
    // Outdated records may lack a host that has joined since, so tunnels are only deleted if the
    // records are current.
    if are_host_records_current {
        changes.extend(plan_extra_tunnel_deletion(&name, &hub_state, &desired.tunnels));
    }

    let contents =
        plan_config_inside_hub_netns(ctx, &overlay, &mesh_snapshot, &desired, netns, &hub_state)?;
    if netns.is_some() {
        changes.extend(contents);
    } else {
        // The namespace is already reported as missing, so do not describe the changes inside it.
        changes.extend(contents.into_iter().map(PlannedChange::without_description));
    }
    Ok(changes)
}

/// Plans the deletion of the tunnels of a transport that the fabric no longer uses, and takes them
/// out of `hub_state`. This comes before all else: the host's table stops guarding them, and if the
/// new transport fails, no packet must go on leaving in the clear.
fn plan_removal_of_old_transport_tunnels(
    ctx: &Context,
    overlay: &LocalOverlayConfig,
    hub: &str,
    hub_state: &mut RouterNetlinkDump,
) -> Result<Vec<PlannedChange>> {
    // Only the namespace that a VXLAN link sends from tells the transports apart. A host's own
    // address can be the one that it has inside WireGuard, as in a network of Headscale.
    let probe = names::hub_probe_ifname();
    let is_plain = overlay.transport == FabricTransport::Vxlan;
    let has_other_underlay = match hub_state.link_by_name(&probe) {
        Some(link) => link.peer_in_other_netns != is_plain,
        None => hub_state.links.is_empty() && !is_plain,
    };

    let mut former = netns_diff::link_names_matching(hub_state, names::is_tunnel_ifname);
    former.retain(|name| match overlay.transport {
        _ if *name == probe => has_other_underlay,
        FabricTransport::Vxlan => true,
        FabricTransport::Gre => *name == names::wireguard_ifname(),
        FabricTransport::Wireguard => *name != names::wireguard_ifname(),
    });

    // The hub's own link goes last, so that an interrupted run is recognised by it.
    let mut changes = Vec::new();
    if has_other_underlay {
        changes = plan_router_tunnel_deletion(ctx)?;
    }
    for name in former {
        hub_state.links.retain(|_, link| link.name != name.as_str());
        let description = format!("its link `{name}` belongs to another transport");
        let netns = RouterStepNetns::Router(hub.into());
        changes.push(PlannedChange::from_step(description, &netns, RouterStep::DelPort(name)));
    }
    Ok(changes)
}

fn plan_router_tunnel_deletion(ctx: &Context) -> Result<Vec<PlannedChange>> {
    let mut changes = Vec::new();
    for tenant in lookup::list_tenants_with_router(ctx)? {
        let router = names::router_netns_name(&tenant, ctx.store_id()?);
        if let Some(mut handle) = RouterNetnsHandle::open(&router)? {
            let deletions = plan_extra_tunnel_deletion(&router, &handle.read_snapshot()?, &[]);
            changes.extend(deletions.into_iter().map(PlannedChange::without_description));
        }
    }
    Ok(changes)
}

fn build_desired_hub(
    ctx: &Context,
    overlay: &LocalOverlayConfig,
    mesh_snapshot: &MeshSnapshot,
    netns: Option<&Netns>,
) -> Result<DesiredHub> {
    let hosts = &mesh_snapshot.mesh.hosts;
    let mut hub = super::desired::build_desired_hub_netns_config(overlay, hosts, ctx.store_id()?);

    // A host is *ready* once its health records can be trusted, and stays so until its next boot.
    // So most plans need not read any attachments.
    let is_new_or_not_ready = match netns {
        Some(netns) => does_hub_ttl_signal_not_ready(netns)?,
        None => true,
    };
    if is_new_or_not_ready {
        // The host is ready once no record from before its reboot still claims to be healthy.
        let is_ready = readiness::has_no_stale_pre_reboot_health(ctx)?;
        hub.encode_readiness_in_desired_ttl(is_ready);
    }
    Ok(hub)
}

/// Plans the sysctls, tunnels, WireGuard peers, addresses and routes inside the hub. `netns` is
/// `None` if the hub does not exist yet.
fn plan_config_inside_hub_netns(
    ctx: &Context,
    overlay: &LocalOverlayConfig,
    mesh_snapshot: &MeshSnapshot,
    desired: &DesiredHub,
    netns: Option<&Netns>,
    hub_state: &RouterNetlinkDump,
) -> Result<Vec<PlannedChange>> {
    let mut diff = NetnsDiff::new(&desired.netns, desired.items.clone(), netns, hub_state)?;
    let mut changes = diff.plan_global_sysctls();
    changes.extend(diff.plan_tunnel_changes(&desired.tunnels, hub_state));
    if overlay.transport == FabricTransport::Wireguard {
        let is_link_recreated = diff.recreated_links.contains(&names::wireguard_ifname());
        let netns_with_link = if is_link_recreated { None } else { netns };
        changes.extend(wireguard_sync::plan_wireguard_change(
            ctx,
            overlay,
            desired,
            netns_with_link,
            mesh_snapshot,
        )?);
    }
    changes.extend(diff.plan_link_address_and_route_changes(mesh_snapshot.is_current));
    Ok(changes)
}

fn plan_extra_tunnel_deletion(
    netns: &str,
    netns_state: &RouterNetlinkDump,
    desired: &[DesiredOverlayLink],
) -> Vec<PlannedChange> {
    let mut surplus = netns_diff::link_names_matching(netns_state, names::is_tunnel_ifname);
    for tunnel in desired {
        surplus.remove(&tunnel.name);
    }

    let step_netns = RouterStepNetns::Router(netns.into());
    let plan_deletion = |name: IfName| {
        let description = format!("no host needs its link `{name}`");
        PlannedChange::from_step(description, &step_netns, RouterStep::DelPort(name))
    };
    surplus.into_iter().map(plan_deletion).collect()
}

/// Plans the removal of the hub. The tunnels of the hub and of all routers are deleted before the
/// host's nftables table, which protects them. Deleting the hub's namespace would remove its
/// tunnels only after a delay. The routers themselves stay, because containers may still use them.
fn plan_hub_netns_and_tunnel_removal(
    ctx: &Context,
    name: String,
    hub_state: &RouterNetlinkDump,
) -> Result<Vec<PlannedChange>> {
    if !named_netns::exists(&name) {
        return Ok(Vec::new());
    }

    let no_tunnels = [];
    let mut changes = plan_extra_tunnel_deletion(&name, hub_state, &no_tunnels);
    changes.extend(plan_router_tunnel_deletion(ctx)?);
    changes.extend(underlay_firewall::compare::plan_host_table_deletion(ctx)?);

    let delete_netns =
        PlannedChange::new("this host is not in a fabric".into(), vec![Step::DelNetns { name }]);
    Ok(changes.into_iter().map(PlannedChange::without_description).chain([delete_netns]).collect())
}

pub fn does_hub_ttl_signal_not_ready(hub: &Netns) -> Result<bool> {
    let ttl = hub.run_inside(|| sysctl::get("net/ipv4/ip_default_ttl"))?;
    Ok(ttl.and_then(|ttl| ttl.parse().ok()) == Some(DesiredHub::TTL_NOT_READY))
}
