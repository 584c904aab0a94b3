//! Connects the host's NAT, the tenants' routers and a fabric's hub to `netpipe check` and
//! `netpipe gc`.
//!
//! These components have no record of their own. `netpipe_tenants` derives their desired state from
//! the records of networks and hosts; this file reports its plan as the drift, and converges to
//! repair it.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::fabric_ports;
use crate::object::{
    DriftRemedy, ObjectDiff, PruneReport, ReconciledObject, ReconciledObjects, WatchKey,
    box_as_reconciled_objects,
};
use netpipe_attach::check::DriftChecker;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::records::membership::FabricFileName;
use netpipe_plan::router::names;
use netpipe_spec::{HOST_KEYWORD, IfName, NETNS_DIR, TenantExitSelector, TenantName};
use netpipe_sys::netns::Netns;
use netpipe_tenants::access::container_guard;
use netpipe_tenants::{ConvergeComponentId, ConvergeScope, access, host_member, lookup, nat};

/// The delay before the next attempt to resolve the store's name.
const UNRESOLVED_STORE_DELAY: Duration = Duration::from_secs(3);

/// Lists the objects to check for the host's NAT, and for the host's own attachments to tenants'
/// networks. Each is listed only if it is needed or has leftovers on the host. If NAT is needed,
/// any fabric-wide ports are listed too.
pub(super) fn list_nat_and_host_member_objects(ctx: &Context) -> Result<ReconciledObjects> {
    let is_needed = lookup::read_managed_networks(ctx)?.nat_config().is_needed();
    // If no network needs NAT but changes to NAT are planned, there are leftovers to remove.
    let has_nat = is_needed
        || !netpipe_tenants::plan_component_convergence(ctx, &ConvergeComponentId::Nat)?.is_empty();
    let is_member = !host_member::compare::list_attachments_of_host_itself(ctx)?.is_empty()
        || !netpipe_tenants::plan_component_convergence(ctx, &ConvergeComponentId::Member)?
            .is_empty();

    let mut components = Vec::new();
    if has_nat {
        components.push(ConvergeComponentId::Nat);
    }
    if is_member {
        components.push(ConvergeComponentId::Member);
    }

    let mut objects = box_as_reconciled_objects(components.into_iter().map(Ok));
    if is_needed {
        objects.extend(fabric_ports::list_object_if_ports_exist(ctx)?);
    }
    Ok(objects)
}

pub(super) fn list_fabric_hub_objects(ctx: &Context) -> Result<ReconciledObjects> {
    Ok(box_as_reconciled_objects(
        lookup::is_in_fabric_or_has_leftover_hub(ctx)?.then_some(Ok(ConvergeComponentId::Hub)),
    ))
}

/// Lists a router for each tenant that has a network, and leftover routers without a network.
pub(super) fn list_router_objects(ctx: &Context) -> Result<ReconciledObjects> {
    let tenants = lookup::tenant_names_with_network_or_router(ctx)?.into_iter();
    Ok(box_as_reconciled_objects(tenants.map(ConvergeComponentId::Router).map(Ok)))
}

impl ReconciledObject for ConvergeComponentId {
    fn label(&self) -> String {
        match self {
            Self::Hub => "fabric".into(),
            Self::Nat => "NAT".into(),
            Self::Member => "host as a member".into(),
            Self::Router(tenant) => format!("router of {tenant}"),
        }
    }

    fn json_id_fields(&self) -> Value {
        match self {
            Self::Hub => json!({ "fabric": true }),
            Self::Nat => json!({ "nat": true }),
            Self::Member => json!({ "member": true }),
            Self::Router(tenant) => json!({ "tenant": tenant }),
        }
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let plan =
            netpipe_tenants::plan_full_or_skeleton_convergence(checker.ctx, self, checker.depth)?;
        let wait = plan.find_awaited_bridge_if_only_work(checker.ctx)?.map(DriftRemedy::Wait);
        Ok(ObjectDiff::from_lines(plan.into_descriptions()).with_remedy(wait))
    }

    fn list_ports_in_bridge(&self, ctx: &Context, bridge: &IfName) -> Vec<IfName> {
        let Self::Router(tenant) = self else {
            return Vec::new();
        };
        let managed_networks = lookup::read_managed_networks(ctx).unwrap_or_default();
        managed_networks
            .networks_of_tenant(tenant)
            .filter(|(_, spec)| spec.bridge.as_ref() == Some(bridge))
            .map(|(name, _)| names::vlan_link_ifname(name))
            .collect()
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        netpipe_tenants::converge(ctx, ConvergeScope::Component(self))?;
        // A router with access lists differs whenever the host's addresses have changed.
        match self {
            Self::Router(tenant) => {
                container_guard::sync_filters_that_use_host_subnets(ctx, tenant)
            }
            _ => Ok(()),
        }
    }

    fn dry_run_repair(&self, ctx: &Context) -> Result<Vec<String>> {
        Ok(netpipe_tenants::plan_component_convergence(ctx, self)?.into_shell_commands())
    }

    fn wait_for_running_commands(&self, ctx: &Context) -> Result<()> {
        // Take and release the lock, to let any running change of a bridge or tunnel finish first.
        // The links of a router or of NAT take their MTU from their bridges.
        drop(ctx.lock_bridge_and_tunnel_changes()?);
        netpipe_tenants::wait_for_running_commands(ctx, self)
    }

    fn watch_keys(&self, ctx: &Context) -> Vec<WatchKey> {
        let cookie = self.open_netns(ctx).and_then(|netns| netns.cookie().ok());
        match self {
            Self::Hub => hub_watch_keys(ctx, cookie),
            Self::Nat => nat_watch_keys(ctx),
            Self::Member => vec![WatchKey::Firewall, WatchKey::Routing],
            Self::Router(tenant) => router_watch_keys(ctx, tenant, cookie),
        }
    }

    fn recheck_delay(&self, ctx: &Context) -> Option<Duration> {
        let is_waiting = matches!(self, Self::Nat) && nat::store_names::has_unresolved_name(ctx);
        is_waiting.then_some(UNRESOLVED_STORE_DELAY)
    }

    fn name(&self) -> Option<String> {
        Some(match self {
            Self::Hub => "fabric".into(),
            Self::Nat => "nat".into(),
            Self::Member => HOST_KEYWORD.into(),
            Self::Router(tenant) => tenant.to_string(),
        })
    }

    fn open_netns(&self, ctx: &Context) -> Option<Netns> {
        match self {
            Self::Hub => lookup::open_fabric_hub_netns(ctx).ok()?,
            Self::Nat | Self::Member => None,
            Self::Router(tenant) => lookup::open_router_netns(ctx, tenant).ok()?,
        }
    }
}

/// Returns what to watch for the hub. `cookie` identifies the hub's namespace, and is `None` if
/// that could not be read.
fn hub_watch_keys(ctx: &Context, cookie: Option<u64>) -> Vec<WatchKey> {
    let mut keys = Vec::new();
    if let Ok(name) = ctx.store_id().map(names::fabric_hub_netns_name) {
        keys.push(WatchKey::File(Path::new(NETNS_DIR).join(name)));
    }
    if let Some(cookie) = cookie {
        keys.push(WatchKey::Namespace(cookie));
    }
    keys.extend([WatchKey::Firewall, WatchKey::Routing]);

    let key_file = FabricFileName::WireguardKey.path(&ctx.state_dir);
    if key_file.exists() {
        keys.push(WatchKey::File(key_file));
    }
    keys
}

fn nat_watch_keys(ctx: &Context) -> Vec<WatchKey> {
    let managed_networks = lookup::read_managed_networks(ctx).unwrap_or_default();
    let nat = managed_networks.nat_config();

    let mut keys = WatchKey::for_links(nat.gateways.iter().map(|(_, bridge, _)| bridge));
    keys.extend([WatchKey::Firewall, WatchKey::Routing]);
    let exits = managed_networks.exits.values();
    keys.extend(WatchKey::for_links(exits.filter_map(TenantExitSelector::link)));

    keys.extend(nat::store_endpoints::find_members_file(ctx).map(WatchKey::File));
    if nat::engine_isolation::has_non_engine_non_netpipe_bridge(ctx).unwrap_or(true) {
        keys.push(WatchKey::BridgePorts);
    }
    // Watch the Open vSwitch database too, because it may have tunnels that netpipe has no record
    // of.
    if ctx.has_ovs() {
        keys.extend(WatchKey::for_ovsdb(ctx.ovsdb_address()));
    }
    keys
}

/// Returns what to watch for a tenant's router. `cookie` identifies the router's namespace, and is
/// `None` if that could not be read.
fn router_watch_keys(ctx: &Context, tenant: &TenantName, cookie: Option<u64>) -> Vec<WatchKey> {
    let mut keys = netns_file_watch_keys(ctx, tenant);
    if let Some(cookie) = cookie {
        keys.extend([WatchKey::Namespace(cookie), WatchKey::FirewallOf(cookie)]);
    }

    let desired = ctx.store_id().and_then(|store| {
        Ok(lookup::read_managed_networks(ctx)?.build_desired_router(tenant, store))
    });
    let Ok(Some(router)) = desired else {
        return keys;
    };

    // Watch the host's routes, because `lan` and `host` in access lists depend on the host's
    // addresses.
    if access::router_has_access_table(ctx, tenant).unwrap_or(true) {
        keys.push(WatchKey::Routes);
    }
    keys.extend(WatchKey::for_links(router.uplink.iter().map(|pair| &pair.outside)));
    for vlan_link in &router.vlan_links {
        keys.extend(WatchKey::for_links([&vlan_link.bridge, &vlan_link.pair.outside]));
        keys.push(WatchKey::Firewall);
        if ctx.has_ovs() {
            keys.extend(WatchKey::for_ovsdb(ctx.ovsdb_address()));
        }
    }
    keys
}

/// Returns the watch key for a router's namespace file, which fires when the router is created or
/// deleted.
pub(super) fn netns_file_watch_keys(ctx: &Context, tenant: &TenantName) -> Vec<WatchKey> {
    let name = ctx.store_id().map(|store| names::router_netns_name(tenant, store));
    Vec::from_iter(name.map(|name| WatchKey::File(Path::new(NETNS_DIR).join(name))))
}

/// Removes the routers of tenants without networks. In a fabric, also removes the routers that this
/// host no longer needs, usually because it has none of the tenant's containers.
pub(super) fn remove_unused_routers(
    ctx: &Context,
    force: bool,
    report: &mut PruneReport,
) -> Result<()> {
    // Remove unused fabric-wide published ports first, because each keeps its tenant's router in
    // use.
    fabric_ports::remove_ports_without_backends(ctx, report);

    let routers = lookup::list_tenants_with_router(ctx)?;
    if routers.is_empty() {
        return Ok(());
    }

    let mut tenants_with_network = BTreeSet::new();
    let mut all_records_readable = true;
    for (_, record) in ctx.registry()?.list_networks_with_decode_errors()? {
        let Ok(record) = record else {
            all_records_readable = false;
            continue;
        };
        if let Some(tenant) = record.spec.tenant {
            tenants_with_network.insert(tenant);
        }
    }

    let managed_networks = lookup::read_managed_networks(ctx)?;
    for tenant in &routers {
        let reason = if managed_networks.tenants.contains_key(tenant) {
            "it has no container here"
        } else if all_records_readable && !tenants_with_network.contains(tenant) {
            "it has no network"
        } else {
            // Keep the router: an unreadable record may be this tenant's network.
            continue;
        };
        let result = netpipe_tenants::converge(ctx, ConvergeScope::UnusedRouter { tenant, force });
        let result = result.map_err(|error| error.with_prefix(&format!("router of {tenant}")));
        report
            .record_prune_action_or_error(format!("router of {tenant}: removed, {reason}"), result);
    }
    Ok(())
}

/// Removes the host's NAT if no network needs it. Also removes the nftables table `netpipe-host` if
/// the host itself is not attached to any tenant's network.
pub(super) fn remove_unused_nat(ctx: &Context, report: &mut PruneReport) {
    let result = netpipe_tenants::converge(ctx, ConvergeScope::UnusedNat);
    report.record_prune_action_or_error("NAT: removed, no network needs it".into(), result);

    if host_member::compare::list_attachments_of_host_itself(ctx)
        .is_ok_and(|attachments| attachments.is_empty())
    {
        let result =
            netpipe_tenants::converge(ctx, ConvergeScope::Component(&ConvergeComponentId::Member));
        report.record_prune_action_or_error(
            "table netpipe-host: removed, the host is no member".into(),
            result,
        );
    }
}
