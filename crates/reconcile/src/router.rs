//! The host's NAT, the hub of a fabric and the tenants' routers. They follow from the records of networks and hosts.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::{Value, json};

use crate::fabric_ports;
use crate::object::{
    ObjectDiff, PruneReport, ReconciledObject, ReconciledObjects, WatchKey,
    box_as_reconciled_objects,
};
use netpipe_attach::check::DriftChecker;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::records::membership::FabricFileName;
use netpipe_plan::router::names;
use netpipe_spec::{HOST_KEYWORD, NETNS_DIR, TenantExitSelector, TenantName};
use netpipe_sys::netns::Netns;
use netpipe_tenants::{ConvergeComponentId, ConvergeScope, access, host_member, lookup, nat};

/// NAT is an object while a network needs it, or something is left of it. So is the host's part as a member.
pub(super) fn list_nat_and_host_member_objects(ctx: &Context) -> Result<ReconciledObjects> {
    let is_needed = lookup::read_managed_networks(ctx)?.nat_config().is_needed();
    let is_there = is_needed
        || !netpipe_tenants::plan_component_convergence(ctx, &ConvergeComponentId::Nat)?.is_empty();
    let is_member = !host_member::compare::list_host_attachments(ctx)?.is_empty()
        || !netpipe_tenants::plan_component_convergence(ctx, &ConvergeComponentId::Member)?
            .is_empty();
    let all = [
        (is_there, ConvergeComponentId::Nat),
        (is_member, ConvergeComponentId::Member),
    ]
    .into_iter();
    let mut all =
        box_as_reconciled_objects(all.filter_map(|(is_there, part)| is_there.then_some(Ok(part))));
    if is_needed {
        all.extend(fabric_ports::list_object_if_ports_exist(ctx)?);
    }
    Ok(all)
}

pub(super) fn list_fabric_hub_objects(ctx: &Context) -> Result<ReconciledObjects> {
    Ok(box_as_reconciled_objects(
        lookup::is_in_fabric_or_has_leftover_hub(ctx)?.then_some(Ok(ConvergeComponentId::Hub)),
    ))
}

/// The routers that networks need, and those that are left without a network.
pub(super) fn list_router_objects(ctx: &Context) -> Result<ReconciledObjects> {
    let tenants = lookup::tenant_names_with_network_or_router(ctx)?.into_iter();
    Ok(box_as_reconciled_objects(
        tenants.map(ConvergeComponentId::Router).map(Ok),
    ))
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
        Ok(ObjectDiff::from_lines(
            netpipe_tenants::plan_convergence_to_depth(checker.ctx, self, checker.depth)?
                .into_descriptions(),
        ))
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        netpipe_tenants::converge(ctx, ConvergeScope::Part(self)).map(drop)
    }

    fn dry_run_repair(&self, ctx: &Context) -> Result<Vec<String>> {
        Ok(netpipe_tenants::plan_component_convergence(ctx, self)?.into_shell_commands())
    }

    fn wait_for_running_commands(&self, ctx: &Context) -> Result<()> {
        // Its links follow the MTU of their bridges.
        drop(ctx.lock_link_changes()?);
        netpipe_tenants::wait_for_running_commands(ctx, self)
    }

    fn watch_keys(&self, ctx: &Context) -> Vec<WatchKey> {
        let cookie = self.open_netns(ctx).and_then(|netns| netns.cookie().ok());
        match self {
            Self::Hub => {
                let name = ctx.store_id().map(names::fabric_hub_netns_name).into_iter();
                let file = name.map(|name| WatchKey::File(Path::new(NETNS_DIR).join(name)));
                let key = FabricFileName::WireguardKey.path(&ctx.state_dir);
                file.chain(cookie.map(WatchKey::Namespace))
                    .chain([WatchKey::Firewall, WatchKey::Routing])
                    .chain(key.exists().then_some(WatchKey::File(key)))
                    .collect()
            }
            Self::Nat => {
                let served = lookup::read_managed_networks(ctx).unwrap_or_default();
                let nat = served.nat_config();
                let bridges = WatchKey::for_links(nat.gateways.iter().map(|(_, bridge, _)| bridge));
                let mut all = [bridges, vec![WatchKey::Firewall, WatchKey::Routing]].concat();
                all.extend(WatchKey::for_links(
                    served.exits.values().filter_map(TenantExitSelector::link),
                ));
                if nat::engine_isolation::has_non_engine_non_netpipe_bridge(ctx).unwrap_or(true) {
                    all.push(WatchKey::BridgePorts);
                }
                // Its tunnels have no records.
                if ctx.has_ovs() {
                    all.extend(WatchKey::for_ovsdb(ctx.ovsdb_address()));
                }
                all
            }
            Self::Member => vec![WatchKey::Firewall, WatchKey::Routing],
            Self::Router(tenant) => router_watch_keys(ctx, tenant, cookie),
        }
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

fn router_watch_keys(ctx: &Context, tenant: &TenantName, cookie: Option<u64>) -> Vec<WatchKey> {
    let mut all = netns_file_watch_keys(ctx, tenant);
    all.extend(cookie.map(WatchKey::Namespace));
    all.extend(cookie.map(WatchKey::FirewallOf));
    let wanted = ctx.store_id().and_then(|store| {
        Ok(lookup::read_managed_networks(ctx)?.build_desired_router(tenant, store))
    });
    let Ok(Some(router)) = wanted else {
        return all;
    };
    // `lan` and `host` follow the host's addresses.
    if access::router_has_access_table(ctx, tenant).unwrap_or(true) {
        all.push(WatchKey::Routes);
    }
    all.extend(WatchKey::for_links(
        router.uplink.iter().map(|pair| &pair.outside),
    ));
    for leg in &router.legs {
        all.extend(WatchKey::for_links([&leg.bridge, &leg.pair.outside]));
        all.push(WatchKey::Firewall);
        if ctx.has_ovs() {
            all.extend(WatchKey::for_ovsdb(ctx.ovsdb_address()));
        }
    }
    all
}

/// The topic of a router that comes or goes.
pub(super) fn netns_file_watch_keys(ctx: &Context, tenant: &TenantName) -> Vec<WatchKey> {
    let name = ctx
        .store_id()
        .map(|store| names::router_netns_name(tenant, store));
    Vec::from_iter(name.map(|name| WatchKey::File(Path::new(NETNS_DIR).join(name))))
}

/// Removes the routers of tenants without networks, and in a fabric those without containers on this host.
pub(super) fn remove_unused_routers(
    ctx: &Context,
    force: bool,
    pruned: &mut PruneReport,
) -> Result<()> {
    // A port on every host keeps its tenant's router.
    fabric_ports::remove_ports_without_backends(ctx, pruned);
    let routers = lookup::list_tenants_with_router(ctx)?;
    if routers.is_empty() {
        return Ok(());
    }
    let mut with_network = BTreeSet::new();
    let mut is_certain = true;
    for (_, record) in ctx.registry()?.network_record_results()? {
        is_certain &= record.is_ok();
        with_network.extend(record.ok().and_then(|record| record.spec.tenant));
    }
    let served = lookup::read_managed_networks(ctx)?;
    for tenant in &routers {
        let reason = if served.tenants.contains_key(tenant) {
            "it has no container here"
        } else if is_certain && !with_network.contains(tenant) {
            "it has no network"
        } else {
            // A record that cannot be read may be this tenant's network.
            continue;
        };
        let done = netpipe_tenants::converge(ctx, ConvergeScope::UnusedRouter { tenant, force });
        let done = done.map_err(|error| error.with_prefix(&format!("router of {tenant}")));
        pruned.add_outcome(format!("router of {tenant}: removed, {reason}"), done);
    }
    Ok(())
}

pub(super) fn remove_unused_nat(ctx: &Context, pruned: &mut PruneReport) {
    let done = netpipe_tenants::converge(ctx, ConvergeScope::UnusedNat);
    pruned.add_outcome("NAT: removed, no network needs it".into(), done);
    if host_member::compare::list_host_attachments(ctx).is_ok_and(|all| all.is_empty()) {
        let done =
            netpipe_tenants::converge(ctx, ConvergeScope::Part(&ConvergeComponentId::Member));
        pruned.add_outcome(
            "table netpipe-host: removed, the host is no member".into(),
            done,
        );
    }
}
