//! The whole plan that changes an existing link from one record to another, in the current state of its target.

use ipnetwork::IpNetwork;

use crate::inspect::self_managed::is_target_self_managed;
use crate::link::{displaced_config, nic_side, steps};
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::{Context, RequestOrigin, links};
use netpipe_lookup::NetnsSnapshot;
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_plan::port_security::SecuredPort;
use netpipe_plan::step::policy_routing_step;
use netpipe_plan::update::{self, RouterPortUpdateSteps};
use netpipe_plan::{
    NetnsSide, PolicyRoutingStep, RouteWithIfName, Step, addressing, default_routes, port_security,
    shaping, teardown,
};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{IPV6_MIN_MTU, Sysctl};
use netpipe_sys::qdisc;

const DEFAULT_DISABLE_IPV6_SYSCTL: &str = "net/ipv6/conf/default/disable_ipv6";

#[derive(Debug, Default)]
pub struct LinkUpdatePlan {
    /// The steps that precede the change of the access lists and published ports.
    pub before_tables: Vec<Step>,
    pub steps: Vec<Step>,
    /// The steps inside a container with `NET_ADMIN` that follow a change of its network. Their failure is only a
    /// warning, because the container could otherwise keep a guard on the host from changing.
    pub optional_steps: Vec<Step>,
    /// The target's other attachments that will have something else to restore, before and after.
    pub heirs: Vec<(AttachmentRecord, AttachmentRecord)>,
}

/// The sysctls whose values [`plan_in_place_link_update`] must know.
pub fn list_needed_sysctl_keys(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Vec<String> {
    let mut keys = addressing::sysctl_keys_to_read_for_attachment(before, netns_state);
    keys.extend(addressing::sysctl_keys_to_read_for_attachment(
        after,
        netns_state,
    ));
    keys.extend(displaced_config::list_saved_sysctl_keys(before));
    keys.extend(
        [after.owner.ifname.as_str(), "default"].map(update::promote_secondaries_sysctl_key),
    );
    keys.sort();
    keys.dedup();
    keys
}

/// Frames that CNI's `bandwidth` redirects skip port security. That plugin fails on a port that is secured from the
/// start, so only a later change needs this check.
fn reject_securing_tc_filtered_port(
    open_target: &mut OpenTarget<'_>,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<()> {
    if !before.has_port_security()
        && let Some(port) = SecuredPort::from_record(after).filter(|port| port.is_chained)
        && let Some(link) = links::find(&mut open_target.host, &port.name)?
        && qdisc::has_ingress_filters(&mut open_target.host, link.index)
            .or_fail_with(|| format!("cannot read the tc filters of `{}`", port.name))?
    {
        let why = format!("the tc filters of `{}` may bypass port security", port.name);
        return Err(Error::conflict(why).with_hint(
            "remove the egress limit of CNI's `bandwidth` plugin, and restart the container",
        ));
    }
    Ok(())
}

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
    reject_securing_tc_filtered_port(open_target, before, after)?;

    let router = match (attach_point, &after.router_port) {
        (AttachPoint::Router(router), Some(port)) => {
            update::router_port_update_steps(before, after, port, router)
        }
        _ => RouterPortUpdateSteps::default(),
    };
    let mut plan = LinkUpdatePlan {
        before_tables: [
            update::host_side_update_steps(Some(before), after)?,
            router.before_lists,
        ]
        .concat(),
        steps: router.after_lists,
        ..LinkUpdatePlan::default()
    };

    if !is_target_self_managed(ctx, open_target, before)? {
        let inside = plan_netns_changes(ctx, before, after, &open_target.inside)?;
        plan.steps.extend(inside.steps);
        plan.heirs = inside.heirs;
    } else if netns_config_differs(before, after) {
        let is_requested = matches!(
            ctx.origin,
            RequestOrigin::Typed(_) | RequestOrigin::Topology(_)
        );
        let mut planned = plan_netns_changes(ctx, before, after, &open_target.inside);
        if let Ok(inside) = &mut planned {
            inside.steps.retain(|step| {
                !step_would_bypass_vpn(step, before, &open_target.inside, is_requested)
            });
        }
        match planned {
            Ok(inside) if is_requested => {
                (plan.steps, plan.heirs) = ([plan.steps, inside.steps].concat(), inside.heirs);
            }
            Ok(inside) => (plan.optional_steps, plan.heirs) = (inside.steps, inside.heirs),
            Err(error) if is_requested || error.kind() == ErrorKind::Unreachable => {
                return Err(error);
            }
            Err(error) => warn_settings_need_container_restart(ctx, after, &error),
        }
    }

    let host_routes = nic_side::plan_shim_routes(&mut open_target.host, after, &after.addresses)?;
    plan.steps.extend(host_routes);
    Ok(plan)
}

/// Whether a step could lead the traffic of a container with `NET_ADMIN` past its VPN. Only a request for this very
/// container may replace a default route, and only to give the link its first one.
fn step_would_bypass_vpn(
    step: &Step,
    before: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
    is_requested: bool,
) -> bool {
    let dev = &before.owner.ifname;
    let given = update::default_routes_from_record(before);
    if given.is_empty() && is_requested {
        return false;
    }

    let own_link = netns_state.link(dev).map(|link| link.index);
    match step {
        Step::DelRoute(old) => old.route.is_default() && old.dev != *dev,
        Step::AddRoute(new) if new.route.is_default() => {
            let is_successor = given
                .iter()
                .any(|old| old.destination == new.route.destination);
            let has_other_default = netns_state
                .routes
                .iter()
                .any(|it| it.is_default() && Some(it.link) != own_link);
            let has_removed_one = !given.iter().all(|old| netns_state.has_route(dev, old));
            has_removed_one || has_other_default && !is_successor && before.metric.is_none()
        }
        _ => false,
    }
}

/// Whether two records differ in anything that netpipe sets inside the target.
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
        "`{target}` has changed `{ifname}` itself, so some new settings apply only after its restart: {error}"
    ));
}

/// The steps in the target, and the heirs of what they displace.
fn plan_netns_changes(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Result<LinkUpdatePlan> {
    policy_routing_step::reject_route_held_by_other_link(after, netns_state)?;
    let mut plan = LinkUpdatePlan::default();

    // What a detach would restore for the settings that go.
    let mut released = before.clone();
    released.routes.clear();
    released
        .saved
        .routes
        .retain(|it| !after.saved.routes.contains(it));
    released
        .saved
        .sysctls
        .retain(|it| !after.saved.sysctls.contains(it));
    let shared = displaced_config::load_shared_sysctl_keys(ctx, &released)?;
    let restoring = teardown::restore_routes_and_sysctls_steps(&released, &shared, netns_state);

    let mut others = ctx
        .registry()?
        .attachment_list_of_target(&after.owner.target)?
        .records;
    others.retain(|other| other.owner != after.owner);
    for other in &mut others {
        let heir = recompute_sibling_routes_to_restore(other, &released, after);
        if heir != *other {
            plan.heirs
                .push((std::mem::replace(other, heir.clone()), heir));
        }
    }

    plan.steps
        .extend(plan_mtu_and_shaping(before, after, netns_state)?);
    plan.steps.extend(plan_address_and_route_changes(
        before,
        after,
        &others,
        restoring,
        netns_state,
    )?);
    plan.steps
        .extend(plan_disable_ipv6(before, after, netns_state));
    Ok(plan)
}

/// An attachment that has displaced a default route of this link will restore its successor, or else what that route
/// had displaced.
fn recompute_sibling_routes_to_restore(
    other: &AttachmentRecord,
    released: &AttachmentRecord,
    after: &AttachmentRecord,
) -> AttachmentRecord {
    let [old, new] = [released, after].map(update::default_routes_from_record);
    let mut heir = other.clone();
    heir.saved.sysctls =
        displaced_config::compute_inherited_routes_and_sysctls(other, released).sysctls;
    heir.saved.routes.clear();

    for saved in &other.saved.routes {
        let is_it = |route| saved.route.is_same_as(route);
        if saved.dev != after.owner.ifname || !old.iter().any(is_it) || new.iter().any(is_it) {
            heir.saved.routes.push(saved.clone());
            continue;
        }
        let destination = saved.route.destination;
        let successors = new.iter().filter(|it| it.metric == saved.route.metric);
        let successors = successors.map(|route| RouteWithIfName {
            dev: saved.dev.clone(),
            route: route.clone(),
        });
        let all = successors.chain(released.saved.routes.iter().cloned());
        heir.saved
            .routes
            .extend(all.filter(|it| it.route.destination == destination));
    }
    heir
}

fn plan_mtu_and_shaping(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let dev = &after.owner.ifname;
    let mut steps = Vec::new();
    let Some(link) = netns_state.link(dev) else {
        return Ok(steps);
    };

    if before.mtu != after.mtu && link.mtu != after.target_side_mtu() {
        steps.push(Step::new_set_mtu(
            NetnsSide::Target,
            dev,
            after.target_side_mtu(),
            link.mtu,
        ));
    }
    // A link that regains IPv6 follows router advertisements again (`addrconf_notify` in net/ipv6/addrconf.c).
    let regains_ipv6 = link.mtu < IPV6_MIN_MTU && after.target_side_mtu() >= IPV6_MIN_MTU;
    if regains_ipv6 && before.mtu < IPV6_MIN_MTU && netns_state.has_ipv6() && !after.accepts_ra() {
        let key = format!("net/ipv6/conf/{dev}/accept_ra");
        steps.push(Step::new_set_sysctl(
            NetnsSide::Target,
            Sysctl::new(key, "0"),
            "0",
        ));
    }

    let wanted = shaping::desired_qdiscs(after)?;
    let current = netns_state.root_qdisc(link.index).netpipe_shaping();
    if (before.shape != after.shape || before.mtu != after.mtu)
        && !wanted.matches_within_rounding(&current)
    {
        steps.push(shaping::set_qdiscs_step(dev, wanted, current));
    }
    Ok(steps)
}

fn plan_address_and_route_changes(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    others: &[AttachmentRecord],
    restoring: Vec<Step>,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let dev = &after.owner.ifname;
    let index = netns_state.link(dev).map(|link| link.index);
    let mut missing = after.addresses.clone();
    missing.retain(|ip| {
        !netns_state
            .addresses
            .iter()
            .any(|it| Some(it.link) == index && it.ip == *ip)
    });

    // A table that goes stays in use until its successor is complete.
    let is_in_the_way = |step: &Step| {
        matches!(step, Step::Policy(PolicyRoutingStep::DelRoute { route, .. })
            if after.routes.iter().any(|it| it.table == Some(route.table)))
    };
    let removals =
        policy_routing_step::plan_route_and_rule_removals(before, after, netns_state).into_iter();
    let (mut steps, old_tables): (Vec<Step>, Vec<Step>) =
        removals.map(Step::Policy).partition(is_in_the_way);
    let stale = update::find_routes_to_delete_first(before, after, netns_state);
    steps.extend(stale.into_iter().map(Step::DelRoute));
    steps.extend(restoring);
    let mut inside = netns_state.clone();
    steps::simulate_steps_on_snapshot(&mut inside, &steps);

    let mut defaults = default_routes::list_not_displaced_by_other_attachment(after, others);
    defaults.retain(|default| {
        let route = default.to_route(default_routes::metrics_for_attachment(after));
        !after.is_routed_by_docker() && !route.is_ok_and(|it| inside.has_route(dev, &it))
    });
    let mut routing = Vec::new();
    for step in steps::plan_addresses_and_routes(after, &defaults, &missing, &inside)? {
        match &step {
            Step::AddAddress { .. } => {}
            Step::AddRoute(new) if inside.has_route(dev, &new.route) => {}
            Step::SetSysctl { setting, .. } if after.sysctls.contains(setting) => {}
            Step::SetSysctl { .. } => steps.push(step),
            _ => routing.push(step),
        }
    }

    let addresses = update::address_update_steps(before, after, &missing, &inside);
    Ok([
        addresses.add_stand_ins,
        steps,
        addresses.changes,
        routing,
        old_tables,
        addresses.delete_stand_ins,
    ]
    .concat())
}

/// Turns IPv6 off again on a link that had it only for its addresses.
fn plan_disable_ipv6(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Option<Step> {
    let [had, has] = [before, after]
        .map(|it| it.addresses.iter().any(IpNetwork::is_ipv6) || it.leasing.requests_ipv6());
    let key = format!("net/ipv6/conf/{}/disable_ipv6", after.owner.ifname);
    let default = netns_state.sysctls.get(DEFAULT_DISABLE_IPV6_SYSCTL)?;

    let ends = had && !has && default != "0" && after.required_sysctl_value(&key).is_none();
    ends.then(|| Step::new_set_sysctl(NetnsSide::Target, Sysctl::new(key, default.clone()), "0"))
}
