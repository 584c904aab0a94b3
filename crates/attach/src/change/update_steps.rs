//! Plans the kernel changes that take a container's existing interface from one record to another.
//!
//! A deleted default route may have *displaced* another one, which the record keeps in `saved` and
//! which must then come back. And a *sibling*, another attachment of the target, that has displaced
//! the deleted route in turn must no longer restore it at its detach.
//!
//! In a self-managed container, steps that could route its traffic around its VPN are left out.
//! Unless the user asked for the change, the remaining steps there are optional.

use ipnetwork::IpNetwork;

use crate::inspect::self_managed::is_target_self_managed;
use crate::link::port_security::reject_securing_tc_filtered_port;
use crate::link::{displaced_config, nic_side, steps};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::{Context, RequestOrigin};
use netpipe_lookup::NetnsSnapshot;
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_plan::step::policy_routing_step;
use netpipe_plan::update::{self, RouterPortUpdateSteps};
use netpipe_plan::{
    InterfaceRoute, NetnsSide, PolicyRoutingStep, Step, addressing, default_routes, iproute_edits,
    port_security, shaping, teardown,
};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{IPV6_MIN_MTU, Sysctl};
use netpipe_sys::route::Route;

const DEFAULT_DISABLE_IPV6_SYSCTL: &str = "net/ipv6/conf/default/disable_ipv6";

#[derive(Debug, Default)]
pub struct LinkUpdatePlan {
    /// The steps that run before the access lists and published ports are changed.
    pub before_tables: Vec<Step>,
    /// The main steps, which run after the access lists and published ports are changed.
    pub steps: Vec<Step>,
    /// The steps that apply a changed network's settings inside a container with `NET_ADMIN`. Their
    /// failure is only a warning, because the container could otherwise block a security change on
    /// the host.
    pub optional_steps: Vec<Step>,
    /// The target's other attachments whose saved routes and sysctls change, each as the old and
    /// the new record.
    pub sibling_updates: Vec<(AttachmentRecord, AttachmentRecord)>,
}

/// Plans the change of a link from `before` to `after`: on the host, in the tenant's router and
/// inside the target.
pub fn plan_in_place_link_update(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    attach_point: &AttachPoint,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<LinkUpdatePlan> {
    if let AttachPoint::Ovs(bridge) = attach_point {
        port_security::reject_userspace_ovs(after, bridge)?;
    }
    reject_securing_tc_filtered_port(&mut open_target.host_netlink, before, after)?;

    let router_steps = match (attach_point, &after.router_port) {
        (AttachPoint::Router(router), Some(port)) => {
            update::plan_router_port_update(before, after, port, router)
        }
        _ => RouterPortUpdateSteps::default(),
    };
    let mut plan = LinkUpdatePlan {
        before_tables: [
            update::plan_host_side_attachment_update(Some(before), after)?,
            router_steps.before_lists,
        ]
        .concat(),
        steps: router_steps.after_lists,
        ..LinkUpdatePlan::default()
    };

    if !is_target_self_managed(ctx, open_target, before)? {
        let netns_plan = plan_netns_changes(ctx, before, after, &open_target.netns_state)?;
        plan.steps.extend(netns_plan.steps);
        plan.sibling_updates = netns_plan.sibling_updates;
    } else if netns_config_differs(before, after) {
        plan_changes_in_net_admin_container(
            ctx,
            &mut plan,
            before,
            after,
            &open_target.netns_state,
        )?;
    }

    let host_routes =
        nic_side::plan_shim_routes(&mut open_target.host_netlink, after, &after.addresses)?;
    plan.steps.extend(host_routes);
    Ok(plan)
}

pub fn list_needed_sysctl_keys(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Vec<String> {
    let mut keys = addressing::sysctl_keys_to_read_for_attachment(before, netns_state);
    keys.extend(addressing::sysctl_keys_to_read_for_attachment(after, netns_state));
    keys.extend(displaced_config::list_saved_sysctl_keys(before));
    keys.extend(
        [after.owner.ifname.as_str(), "default"].map(update::promote_secondaries_sysctl_key),
    );

    keys.sort();
    keys.dedup();
    keys
}

fn plan_changes_in_net_admin_container(
    ctx: &Context,
    plan: &mut LinkUpdatePlan,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Result<()> {
    let is_requested = matches!(
        ctx.origin,
        RequestOrigin::Typed(_) | RequestOrigin::Topology(_) | RequestOrigin::UnnamedTopology
    );
    let netns_plan = match plan_netns_changes(ctx, before, after, netns_state) {
        Ok(netns_plan) => netns_plan,
        // If neither the user nor a topology asked for the change, the container's own changes must
        // not make it fail, so only warn. An unreachable store or engine is an error in any case.
        Err(error) if is_requested || error.kind() == ErrorKind::Unreachable => return Err(error),
        Err(error) => {
            warn_settings_need_container_restart(ctx, after, &error);
            return Ok(());
        }
    };

    let mut steps = netns_plan.steps;
    steps.retain(|step| !step_would_bypass_vpn(step, before, netns_state, is_requested));
    if is_requested {
        plan.steps.extend(steps);
    } else {
        plan.optional_steps = steps;
    }
    plan.sibling_updates = netns_plan.sibling_updates;
    Ok(())
}

/// Returns whether a step could route the traffic of a container with `NET_ADMIN` around its VPN.
///
/// Another link's default route may be replaced only if the user or a topology requested the change
/// (`is_requested`), and only to give this link its first default route.
fn step_would_bypass_vpn(
    step: &Step,
    before: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
    is_requested: bool,
) -> bool {
    let dev = &before.owner.ifname;
    let recorded_defaults = update::default_routes_from_record(before);
    if recorded_defaults.is_empty() && is_requested {
        return false;
    }

    match step {
        // Deleting another link's default route may take away the VPN's.
        Step::DelRoute(old) => old.route.is_default() && old.dev != *dev,
        Step::AddRoute(new) if new.route.is_default() => {
            // A container that has deleted this link's default route does not want its traffic to
            // leave here, so it gets no new one.
            let container_removed_default =
                recorded_defaults.iter().any(|old| !netns_state.has_route(dev, old));
            container_removed_default
                || competes_with_other_default_route(
                    &new.route,
                    before,
                    &recorded_defaults,
                    netns_state,
                )
        }
        _ => false,
    }
}

/// Returns whether the default route `new` is an additional one without a metric, in a target where
/// another link has a default route.
fn competes_with_other_default_route(
    new: &Route,
    before: &AttachmentRecord,
    recorded_defaults: &[Route],
    netns_state: &NetnsSnapshot,
) -> bool {
    let replaces_own_default =
        recorded_defaults.iter().any(|old| old.destination == new.destination);
    if replaces_own_default || before.metric.is_some() {
        return false;
    }

    let own_link = netns_state.link(&before.owner.ifname).map(|link| link.index);
    netns_state.routes.iter().any(|route| route.is_default() && Some(route.link) != own_link)
}

/// Returns whether two records differ in addresses, routes, sysctls, MTU or traffic shaping, which
/// netpipe sets inside the target.
pub fn netns_config_differs(before: &AttachmentRecord, after: &AttachmentRecord) -> bool {
    before.addresses != after.addresses
        || before.gateways != after.gateways
        || before.default_route != after.default_route
        || before.metric != after.metric
        || before.routes != after.routes
        || before.sysctls != after.sysctls
        || before.mtu != after.mtu
        || before.shape != after.shape
}

pub fn warn_settings_need_container_restart(
    ctx: &Context,
    record: &AttachmentRecord,
    error: &Error,
) {
    let AttachmentId { target, ifname, .. } = &record.owner;
    ctx.warn_once(format!(
        "`{target}` has changed `{ifname}` itself, so some new settings apply only after its \
         restart: {error}"
    ));
}

/// Plans the steps inside the target. Also plans the updates to the saved routes and sysctls that
/// the target's other attachments restore when they are detached.
fn plan_netns_changes(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Result<LinkUpdatePlan> {
    policy_routing_step::reject_route_held_by_other_link(after, netns_state)?;
    let mut plan = LinkUpdatePlan::default();

    // This update may stop overriding some routes and sysctls in the target, so plan the steps that
    // restore their saved originals.
    let released_config_record = copy_record_with_only_dropped_settings(before, after);
    let shared_sysctls = displaced_config::load_shared_sysctl_keys(ctx, &released_config_record)?;
    let restore_steps = teardown::plan_restoring_routes_and_sysctls(
        &released_config_record,
        &shared_sysctls,
        netns_state,
    );

    // Work out what each of the target's other attachments (siblings) should restore when it is
    // detached. The updated siblings also feed into the plan of the routes below.
    let target_records = ctx.registry()?.attachment_list_of_target(&after.owner.target)?.records;
    let mut updated_siblings = Vec::new();
    for sibling in target_records {
        if sibling.owner == after.owner {
            continue;
        }
        let updated =
            copy_sibling_with_updated_saved_config(&sibling, &released_config_record, after);
        if updated != sibling {
            plan.sibling_updates.push((sibling, updated.clone()));
        }
        updated_siblings.push(updated);
    }

    plan.steps.extend(plan_mtu_and_shaping(before, after, netns_state)?);
    plan.steps.extend(plan_address_and_route_changes(
        before,
        after,
        &updated_siblings,
        restore_steps,
        netns_state,
    )?);
    plan.steps.extend(plan_disable_ipv6(before, after, netns_state));
    Ok(plan)
}

/// Returns the old record, reduced to the saved routes and sysctls that the new record drops. The
/// functions that plan a detach can then plan the restoration of just those.
fn copy_record_with_only_dropped_settings(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> AttachmentRecord {
    let mut released = before.clone();
    released.routes.clear();
    let saved = &mut released.saved;
    saved.routes.retain(|route| !after.saved.routes.contains(route));
    saved.sysctls.retain(|sysctl| !after.saved.sysctls.contains(sysctl));
    released
}

/// Returns a copy of `sibling`, another attachment of the same target, with updates to the routes
/// and sysctls that it restores at its detach. It must not restore a default route that the updated
/// link no longer has.
fn copy_sibling_with_updated_saved_config(
    sibling: &AttachmentRecord,
    released: &AttachmentRecord,
    after: &AttachmentRecord,
) -> AttachmentRecord {
    let old_defaults = update::default_routes_from_record(released);
    let new_defaults = update::default_routes_from_record(after);

    let mut routes = Vec::new();
    for saved in &sibling.saved.routes {
        let is_among =
            |defaults: &[Route]| defaults.iter().any(|route| saved.route.is_same_as(route));
        // If the sibling has saved a default route that this link is now giving up, the sibling
        // saves the routes that take its place instead.
        let is_removed_default =
            saved.dev == after.owner.ifname && is_among(&old_defaults) && !is_among(&new_defaults);
        if is_removed_default {
            routes.extend(list_successors_of_default_route(saved, &new_defaults, released));
        } else {
            routes.push(saved.clone());
        }
    }

    let mut updated = sibling.clone();
    updated.saved.routes = routes;
    // The sibling also takes over the original values of the sysctls that this link stops
    // overriding.
    updated.saved.sysctls =
        displaced_config::compute_inherited_routes_and_sysctls(sibling, released).sysctls;
    updated
}

/// Returns the routes to restore in place of a `removed` default route: the link's new default route
/// with the same metric, and the routes that the link itself had saved for that destination.
fn list_successors_of_default_route(
    removed: &InterfaceRoute,
    new_defaults: &[Route],
    released: &AttachmentRecord,
) -> Vec<InterfaceRoute> {
    let mut successors = Vec::new();
    for route in new_defaults {
        if route.metric == removed.route.metric {
            successors.push(InterfaceRoute { dev: removed.dev.clone(), route: route.clone() });
        }
    }
    successors.extend(released.saved.routes.iter().cloned());
    successors.retain(|successor| successor.route.destination == removed.route.destination);
    successors
}

fn plan_mtu_and_shaping(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let ifname = &after.owner.ifname;
    let mut steps = Vec::new();
    let Some(link) = netns_state.link(ifname) else {
        return Ok(steps);
    };

    if before.mtu != after.mtu && link.mtu != after.interface_mtu_capped_by_dhcp() {
        steps.push(Step::build_set_mtu_step(
            NetnsSide::Target,
            ifname,
            after.interface_mtu_capped_by_dhcp(),
            link.mtu,
        ));
    }
    // A link that regains IPv6 follows router advertisements again (`addrconf_notify` in
    // net/ipv6/addrconf.c).
    let regains_ipv6 = before.mtu < IPV6_MIN_MTU
        && link.mtu < IPV6_MIN_MTU
        && after.interface_mtu_capped_by_dhcp() >= IPV6_MIN_MTU;
    if regains_ipv6 && netns_state.has_ipv6() && !after.accepts_ra() {
        let ignore_ra = Sysctl::new(format!("net/ipv6/conf/{ifname}/accept_ra"), "0");
        let value_for_rollback = "0";
        steps.push(Step::build_set_sysctl_step(NetnsSide::Target, ignore_ra, value_for_rollback));
    }

    // Plan the qdiscs, which depend on the MTU too.
    let desired = shaping::desired_qdiscs(after)?;
    let current = netns_state.classify_root_qdisc_owner(link.index).netpipe_shaping();
    if (before.shape != after.shape || before.mtu != after.mtu)
        && !desired.matches_within_rounding(&current)
    {
        steps.push(shaping::build_qdisc_change_step(ifname, desired, current));
    }
    Ok(steps)
}

/// Plans the steps that move the link to the addresses, routes and policy rules of `after`.
///
/// `others` are the target's other attachments, and `restore_steps` put back the routes and sysctls
/// that the link no longer overrides.
fn plan_address_and_route_changes(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    others: &[AttachmentRecord],
    restore_steps: Vec<Step>,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let missing_addresses = list_missing_addresses(after, netns_state);

    // Remove an old routing table early only if the new routes reuse it. Otherwise it stays in use
    // until its replacement is complete.
    let mut early_removals = Vec::new();
    let mut late_removals = Vec::new();
    for removal in policy_routing_step::plan_route_and_rule_removals(before, after, netns_state) {
        if deletes_route_in_table_still_used(&removal, after) {
            early_removals.push(Step::Policy(removal));
        } else {
            late_removals.push(Step::Policy(removal));
        }
    }

    // Delete the link's obsolete routes, and restore the routes and sysctls that it no longer
    // overrides. Plan the remaining steps against a simulation of the result.
    let stale_routes = update::find_routes_to_delete_first(before, after, netns_state);
    early_removals.extend(stale_routes.into_iter().map(Step::DelRoute));
    for removal in iproute_edits::plan_deleting_routes_of_dropped_edits(before, after, netns_state)
    {
        if !early_removals.contains(&removal) {
            early_removals.insert(0, removal);
        }
    }
    early_removals.extend(restore_steps);
    let mut simulated_state = netns_state.clone();
    steps::simulate_steps_on_snapshot(&mut simulated_state, &early_removals);

    let additions =
        plan_missing_sysctls_and_routes(after, others, &missing_addresses, &simulated_state)?;
    let address_steps =
        update::plan_in_place_address_change(before, after, &missing_addresses, &simulated_state);

    // Temporary placeholder addresses and routes are added before all other changes, and deleted
    // after them. The addresses change before the routes that depend on them.
    Ok([
        address_steps.add_placeholders,
        early_removals,
        additions.sysctls,
        address_steps.changes,
        additions.routing,
        late_removals,
        address_steps.delete_placeholders,
    ]
    .concat())
}

fn list_missing_addresses(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Vec<IpNetwork> {
    let index = netns_state.link(&record.owner.ifname).map(|link| link.index);
    let is_on_link = |ip: &IpNetwork| {
        netns_state.addresses.iter().any(|address| Some(address.link) == index && address.ip == *ip)
    };
    let mut missing = record.addresses.clone();
    missing.retain(|ip| !is_on_link(ip));
    missing
}

fn deletes_route_in_table_still_used(
    removal: &PolicyRoutingStep,
    after: &AttachmentRecord,
) -> bool {
    let PolicyRoutingStep::DelRoute { route, .. } = removal else {
        return false;
    };
    after.routes.iter().any(|spec| spec.table == Some(route.table))
}

#[derive(Default)]
struct AdditionSteps {
    /// These run before the addresses change.
    sysctls: Vec<Step>,
    /// These run after the addresses change.
    routing: Vec<Step>,
}

/// Plans the link as if it were new, and leaves out the addresses and what is already there.
fn plan_missing_sysctls_and_routes(
    after: &AttachmentRecord,
    others: &[AttachmentRecord],
    missing_addresses: &[IpNetwork],
    netns_state: &NetnsSnapshot,
) -> Result<AdditionSteps> {
    let dev = &after.owner.ifname;
    let mut missing_defaults =
        default_routes::list_not_displaced_by_other_attachment(after, others);
    // Skip the default routes that exist already, and all of them if Docker sets this link's
    // routes.
    missing_defaults.retain(|default_route| {
        let route = default_route.to_route(default_routes::metrics_for_attachment(after));
        let already_exists = route.is_ok_and(|route| netns_state.has_route(dev, &route));
        !after.are_default_routes_managed_by_docker() && !already_exists
    });

    let mut additions = AdditionSteps::default();
    for step in
        steps::plan_addresses_and_routes(after, &missing_defaults, missing_addresses, netns_state)?
    {
        match &step {
            // The caller plans the addresses.
            Step::AddAddress { .. } => {}
            Step::AddRoute(new) if netns_state.has_route(dev, &new.route) => {}
            // The user's own sysctls are not set again.
            Step::SetSysctl { setting, .. } if after.sysctls.contains(setting) => {}
            Step::SetSysctl { .. } => additions.sysctls.push(step),
            _ => additions.routing.push(step),
        }
    }
    Ok(additions)
}

/// Returns the step that disables IPv6 again on a link where it was enabled only for the link's
/// addresses.
fn plan_disable_ipv6(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Option<Step> {
    let [had_ipv6, has_ipv6] = [before, after].map(|record| {
        record.addresses.iter().any(IpNetwork::is_ipv6) || record.leasing.requests_ipv6()
    });
    let key = format!("net/ipv6/conf/{}/disable_ipv6", after.owner.ifname);
    let default_value = netns_state.sysctls.get(DEFAULT_DISABLE_IPV6_SYSCTL)?;

    let should_disable = had_ipv6
        && !has_ipv6
        && default_value != "0"
        && after.required_sysctl_value(&key).is_none();
    // The `"0"` is the value that a rollback restores: IPv6 enabled.
    should_disable.then(|| {
        Step::build_set_sysctl_step(NetnsSide::Target, Sysctl::new(key, default_value.clone()), "0")
    })
}
