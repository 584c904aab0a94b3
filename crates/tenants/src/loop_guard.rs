//! Keeps the fabric out of a VLAN that has another path between hosts. No command brings that
//! about, but a restored backup, an outdated host or a cable can. The other path then carries the
//! VLAN alone.

use std::collections::BTreeSet;

use crate::change_plan::{FatalErrorScope, PlannedChange};
use crate::managed_network::ManagedNetworks;
use crate::mesh;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::Executor;
use netpipe_host::loop_detection::BridgeForwardingSnapshot;
use netpipe_host::recorded_loops;
use netpipe_plan::loops::{Path, RecordedLayer2Topology, fabric_vlan_of};
use netpipe_plan::router::names;
use netpipe_plan::{RouterStep, RouterStepNetns, Step};
use netpipe_registry::keys;
use netpipe_spec::{IfName, NetworkName, NetworkSpec, TenantName, VlanId};
use netpipe_sys::lock::FileLock;

/// Makes this host's routers leave the fabric's segments in which the records have a loop.
pub(crate) fn exclude_looping_vlans_from_fabric(
    ctx: &Context,
    managed: &mut ManagedNetworks,
) -> Result<()> {
    let mut paths = RecordedLayer2Topology::default();
    for (name, spec) in &managed.networks {
        paths.update_network_fabric_vlan(name, spec);
    }
    if paths.fabric_vlans.is_empty() {
        return Ok(());
    }

    // Every attach comes here, so other hosts' records are read only if they can matter.
    let registry = ctx.registry()?;
    paths.fabric_hosts.insert(ctx.host.clone(), None);
    for record in registry.tunnels()? {
        paths.set_tunnel(record);
    }
    if !paths.has_tunnel_in_fabric_vlan() {
        return Ok(());
    }
    paths.set_fabric_hosts(&mesh::read_fabric_hosts(ctx)?);
    for record in registry.tunnels_of_all_hosts()? {
        paths.set_tunnel(record);
    }

    for found in paths.find_loops(&ctx.host) {
        if let Path::Fabric(network) = found.other
            && found.tunnel.host == ctx.host
        {
            managed.segments.remove(network);
        }
    }
    Ok(())
}

/// A VLAN that a router is about to join to the fabric.
pub(crate) struct JoinedVlan {
    network: NetworkName,
    bridge: IfName,
    vlan: VlanId,
}

/// Lists the VLANs in which a router's `changes` create its link to the bridge or to other hosts.
pub(crate) fn list_vlans_about_to_join_fabric(
    managed: &ManagedNetworks,
    tenant: &TenantName,
    changes: &[PlannedChange],
) -> Vec<JoinedVlan> {
    if managed.overlay.is_none() || changes.is_empty() {
        return Vec::new();
    }
    let mut new_links = BTreeSet::new();
    for change in changes {
        for step in change.steps.iter().flatten() {
            new_links.extend(change.network.as_ref().map(names::layer2_vxlan_ifname));
            if let Step::Router(_, step) = step
                && let RouterStep::AddTunnel(link) = &**step
            {
                new_links.insert(link.name.clone());
            }
        }
    }

    let joined = managed.networks_of_tenant(tenant).filter(|(name, _)| {
        managed.segments.contains_key(name) && new_links.contains(&names::layer2_vxlan_ifname(name))
    });
    let describe = |(name, spec): (&NetworkName, &NetworkSpec)| {
        let (bridge, vlan) = fabric_vlan_of(spec)?;
        let network = name.clone();
        Some(JoinedVlan { network, bridge, vlan })
    };
    joined.filter_map(describe).collect()
}

/// Probes the VLANs that a router has just joined, and deletes its link to the other hosts in each
/// that loops. That is an error for `fatal_networks`, and otherwise a warning.
pub(crate) fn probe_and_disconnect_looping_vlans(
    ctx: &Context,
    tenant: &TenantName,
    joined: &[JoinedVlan],
    fatal_networks: FatalErrorScope<'_>,
) -> Result<()> {
    let ctx = &ctx.to_uninterruptible();
    let mut outcome = Ok(());
    for JoinedVlan { network, bridge, vlan } in joined {
        let Some(mut bridge) = BridgeForwardingSnapshot::read(ctx, bridge.as_str()) else {
            continue;
        };
        let Some(found) = bridge.probe_fabric_vlan(network, *vlan, &ctx.interrupt) else {
            continue;
        };

        let router = RouterStepNetns::Router(names::router_netns_name(tenant, ctx.store_id()?));
        let step =
            router.wrap_as_step_in_netns(RouterStep::DelPort(names::layer2_vxlan_ifname(network)));
        Executor::new(&mut ctx.open_host_netlink()?, None, &ctx.interrupt).run_steps(&[step])?;
        let error = found.into_error();
        if fatal_networks.is_none_or(|names| names.contains(network)) {
            outcome = outcome.and(Err(error));
        } else {
            ctx.warn_once(format!("the fabric does not carry `{network}` here, for {error}"));
        }
    }
    outcome
}

/// Holds this host's routers back while the others join a VLAN, so that it is this host's probe
/// that finds a loop through a switch, and the command can fail.
pub(crate) struct JoinVlanLastLockGuard {
    _routes_lock: FileLock,
}

impl JoinVlanLastLockGuard {
    /// Returns `None` unless the change gives the fabric a VLAN that a port of this host has too.
    pub(crate) fn begin(
        ctx: &Context,
        before: Option<&NetworkSpec>,
        after: &NetworkSpec,
    ) -> Result<Option<Self>> {
        // The agent, which has a cache, must not keep an engine waiting.
        let may_wait = ctx.records.config().cache.is_none() && !netpipe_exec::dry_run::is_enabled();
        let has_port = |(bridge, vlan): (IfName, VlanId)| {
            let bridge = BridgeForwardingSnapshot::read(ctx, bridge.as_str());
            bridge.is_some_and(|bridge| {
                bridge.list_ports_that_may_loop_in_vlan(Some(vlan)).next().is_some()
            })
        };
        if !may_wait
            || ctx.local_fabric_overlay_config().is_none()
            || !recorded_loops::change_puts_new_vlan_on_fabric(before, after)
            || !fabric_vlan_of(after).is_some_and(has_port)
        {
            return Ok(None);
        }
        let _routes_lock = ctx.lock_routes()?;
        Ok(Some(Self { _routes_lock }))
    }

    /// Waits briefly for the other hosts to apply the network's record. One that is late probes for
    /// itself.
    pub(crate) fn wait(self, ctx: &Context, name: &NetworkName) -> Result<()> {
        let Some(stored) = ctx.records.kv()?.get(&keys::network_key(name))? else {
            return Ok(());
        };
        let mut hosts = BTreeSet::from_iter(mesh::read_fabric_hosts(ctx)?.0.into_keys());
        hosts.remove(&ctx.host);
        ctx.records.wait_for_hosts_to_apply_networks(hosts, stored.mod_revision, &ctx.interrupt)?;
        Ok(())
    }
}
