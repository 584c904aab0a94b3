//! Implements `netpipe direct-route`, which connects the containers of hosts on one LAN without a
//! tunnel.
//!
//! Each host has its own container subnet, and a route to that of every other host, with forwarding
//! and firewall rules. The route's *uplink* is whichever interface is in the next hop's subnet, so
//! it changes if the host's address moves to a bridge. If the user has named the interface, the
//! route is *pinned* to it. If the kernel already had the route, it is *adopted*, and netpipe never
//! deletes it.

pub mod forwarding;
mod preconditions;

use std::collections::BTreeMap;
use std::net::IpAddr;

use forwarding::RouteForwardingInputs;
use ipnetwork::IpNetwork;
use preconditions::HostRoutingSnapshot;

use crate::lifecycle::{self, HostLifecycleRecord, install_port_route_or_tunnel};
use crate::lifecycle_plan::{self, PlannedRecovery};
use crate::nat_undo::NatUndoState;
use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_context::messages::{plan_to_shell_commands, with_error_context};
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_exec::{Executor, FailedSteps};
use netpipe_plan::{HostIpConfigStep, Step};
use netpipe_registry::keys;
use netpipe_registry::lifecycle::RecordLifecycle;
use netpipe_registry::port::DirectRouteRecord;
use netpipe_spec::IfName;
use netpipe_sys::firewall::{self, RouteAcceptRule, RuleSubnet};
use netpipe_sys::lock::FileLock;
use netpipe_sys::netlink::NetlinkSocket;

#[derive(Debug, Clone)]
pub struct DirectRouteRequest {
    /// The subnet of the other host's containers.
    pub subnet: IpNetwork,
    /// The other host's address on the LAN.
    pub via: IpAddr,
    pub metric: Option<u32>,
    /// The outgoing interface. If `None`, the route uses the interface whose subnet contains `via`.
    pub dev: Option<IfName>,
    /// Whether to add the firewall rules that accept the routed traffic.
    pub firewall: bool,
}

/// Adds a route, with the sysctls and firewall rules needed for forwarding. Returns whether
/// anything had to be added, and the route's record.
pub fn add_route_to_host_subnet(
    ctx: &Context,
    request: &DirectRouteRequest,
) -> Result<(bool, DirectRouteRecord)> {
    let error_prefix = cannot_route_error_prefix(request);
    let AddOutcome { changed, record } =
        lock_and_add(ctx, request).map_err(|error| error.with_prefix(&error_prefix))?;

    if record.firewall {
        crate::firewall_check::warn_of_blocking_rules(ctx, |collector| {
            collector.collect_rules_blocking_routed_subnet(record.dev.as_str(), record.subnet)
        });
    }
    crate::firewall_check::warn_nat_networks_unreachable_by_route(ctx);
    Ok((changed, record))
}

fn cannot_route_error_prefix(request: &DirectRouteRequest) -> String {
    format!("cannot route {} via `{}`", request.subnet, request.via)
}

struct AddOutcome {
    changed: bool,
    record: DirectRouteRecord,
}

/// Adds the route under the lock for routes, starting from whatever its record says:
///
/// - An active record of this boot: the request must match it, and just the missing parts are
///   added.
/// - A record that a killed command left: that work is finished or undone first.
/// - No record, or one from an earlier boot: the route is recorded and installed anew.
fn lock_and_add(ctx: &Context, request: &DirectRouteRequest) -> Result<AddOutcome> {
    let _lock = ctx.lock_routes()?;
    let mut netlink = ctx.open_host_netlink()?;

    if let Some(existing) =
        load_route_record_and_recover_from_crash(ctx, &mut netlink, request.subnet)?
    {
        check_matches_request(request, &existing)?;
        let steps = plan_add(&existing, &HostRoutingSnapshot::read(ctx, &mut netlink)?)?;
        run_steps_or_roll_back(ctx, &mut netlink, &steps)?;
        return Ok(AddOutcome { changed: !steps.is_empty(), record: existing });
    }

    // Recovery may have deleted the record, so read it again. A record that is still stored is from
    // an earlier boot.
    let earlier_boot_record = find_record(ctx, request.subnet)?;
    let record =
        record_and_install_route(ctx, &mut netlink, request, earlier_boot_record.as_ref())?;
    Ok(AddOutcome { changed: true, record })
}

/// Finishes or undoes an interrupted command for the route. Returns the route's record if it is then
/// active in this boot.
fn load_route_record_and_recover_from_crash(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    subnet: IpNetwork,
) -> Result<Option<DirectRouteRecord>> {
    let Some(record) = find_record(ctx, subnet)? else {
        return Ok(None);
    };
    let recovery = lifecycle::finish_or_undo_interrupted_record(ctx, netlink, &record)?;
    Ok(recovery.into_remaining_record())
}

fn record_and_install_route(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    request: &DirectRouteRequest,
    previous: Option<&DirectRouteRecord>,
) -> Result<DirectRouteRecord> {
    let snapshot = HostRoutingSnapshot::read(ctx, netlink)?;
    let mut record = preconditions::build_route_record(ctx, request, &snapshot)?;
    // A route that had a record before the reboot is marked as being restored, not as new.
    record.lifecycle.restoring = previous.is_some();
    let steps = plan_add(&record, &snapshot)?;
    install_port_route_or_tunnel(ctx, netlink, previous, &record, &steps)
}

fn check_matches_request(request: &DirectRouteRequest, existing: &DirectRouteRecord) -> Result<()> {
    let has_other_dev = request.dev.as_ref().is_some_and(|dev| *dev != existing.dev);
    if existing.via == request.via && existing.metric == request.metric && !has_other_dev {
        return Ok(());
    }

    Err(Error::conflict(format!(
        "a direct route to it already exists, via `{}` dev `{}`",
        existing.via, existing.dev
    ))
    .with_hint(format!(
        "remove it first: {}",
        command!("netpipe direct-route del", existing.subnet)
    )))
}

/// Returns the shell commands that adding the route would run. Changes nothing.
pub fn dry_run_add(ctx: &Context, request: &DirectRouteRequest) -> Result<Vec<String>> {
    plan_to_shell_commands(&cannot_route_error_prefix(request), || {
        let netlink = &mut ctx.open_host_netlink()?;
        let snapshot = HostRoutingSnapshot::read(ctx, netlink)?;
        if let Some(existing) = find_record(ctx, request.subnet)?
            && let PlannedRecovery::Keep = lifecycle_plan::plan_recovery(ctx, netlink, &existing)?
        {
            check_matches_request(request, &existing)?;
            return plan_add(&existing, &snapshot);
        }

        let record = preconditions::build_route_record(ctx, request, &snapshot)?;
        plan_add(&record, &snapshot)
    })
}

/// Plans creating the missing parts of a direct route. Sysctls and firewall rules come before the
/// route, so that no packet is dropped.
fn plan_add(record: &DirectRouteRecord, snapshot: &HostRoutingSnapshot) -> Result<Vec<Step>> {
    // Use the route's current outgoing interface, which may differ from the recorded one.
    let dev = snapshot.egress_dev(record)?;
    let mut steps = snapshot
        .forwarding_planner(record.subnet)
        .plan_enable(RouteForwardingInputs::new(dev.as_str(), &record.saved));

    if record.firewall {
        let missing = firewall::missing_route_accept_rules(RuleSubnet::new(record.subnet)?)?;
        if !missing.is_empty() {
            steps.push(Step::Lan(HostIpConfigStep::AddRules(missing)));
        }
    }

    if snapshot.installed_route_devs(record).is_empty() {
        let route = record.to_raw_route();
        steps.push(Step::Lan(HostIpConfigStep::AddRoute { dev, route }));
    }
    Ok(steps)
}

/// Enables forwarding on a link that netpipe has just created, if the direct routes need it there.
/// A failure is only a warning, since the link works, and repairing the route enables forwarding
/// too.
pub fn enable_forwarding_on_new_link(ctx: &Context, link: &IfName) {
    if let Err(error) = try_enable_forwarding_on_link(ctx, link) {
        ctx.warn(format!(
            "`{link}` may not forward for the direct routes: {error}; run: netpipe check --repair"
        ));
    }
}

fn try_enable_forwarding_on_link(ctx: &Context, link: &IfName) -> Result<()> {
    // Without direct routes there is nothing to enable, and the lock need not be taken.
    if list_readable_records(ctx)?.is_empty() {
        return Ok(());
    }

    let _lock = ctx.lock_routes()?;
    let mut netlink = ctx.open_host_netlink()?;
    let snapshot = HostRoutingSnapshot::read(ctx, &mut netlink)?;
    for record in list_readable_records(ctx)? {
        if !lifecycle::is_record_active_in_this_boot(ctx, &record)? {
            continue;
        }
        let route = RouteForwardingInputs::new(record.dev.as_str(), &record.saved);
        let step =
            snapshot.forwarding_planner(record.subnet).plan_enable_on_link(route, link.as_str());
        run_steps_or_roll_back(ctx, &mut netlink, step.as_slice())?;
    }
    Ok(())
}

/// Removes a route with its firewall rules and sysctls, and returns whether it existed. Once the
/// record is marked as being removed, signals are ignored.
///
/// # Errors
/// A step failed. Repeating the command continues the removal.
pub fn delete_route_to_host_subnet(ctx: &Context, subnet: IpNetwork) -> Result<bool> {
    with_error_context(&cannot_remove_error_prefix(subnet), || {
        let _lock = ctx.lock_routes()?;
        let Some(record) = find_record(ctx, subnet)? else {
            return Ok(false);
        };
        ctx.interrupt.fail_if_interrupted()?;
        lifecycle::remove_port_route_or_tunnel(ctx, &mut ctx.open_host_netlink()?, &record)
            .map(|()| true)
    })
}

fn cannot_remove_error_prefix(subnet: IpNetwork) -> String {
    format!("cannot remove the route to {subnet}")
}

/// Returns the shell commands that removing the route would run. Empty if there is no such route.
pub fn dry_run_delete(ctx: &Context, subnet: IpNetwork) -> Result<Vec<String>> {
    plan_to_shell_commands(&cannot_remove_error_prefix(subnet), || {
        let Some(record) = find_record(ctx, subnet)? else {
            return Ok(Vec::new());
        };
        lifecycle_plan::plan_removal(ctx, &mut ctx.open_host_netlink()?, &record)
    })
}

/// Plans removing whatever is left of a direct route: the route, its firewall rules and its
/// forwarding sysctls.
fn plan_delete(
    ctx: &Context,
    record: &DirectRouteRecord,
    snapshot: &HostRoutingSnapshot,
) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    if !record.adopted {
        for dev in snapshot.installed_route_devs(record) {
            let route = record.to_raw_route();
            steps.push(Step::Lan(HostIpConfigStep::DelRoute { dev, route }));
        }
    }

    let rules: Vec<RouteAcceptRule> =
        firewall::list_own_route_accept_rules(Some(RuleSubnet::new(record.subnet)?))?;
    if !rules.is_empty() {
        steps.push(Step::Lan(HostIpConfigStep::DelRules(rules)));
    }

    steps.extend(plan_disable_forwarding(ctx, record, snapshot)?);
    Ok(steps)
}

/// Plans restoring the forwarding sysctls of a removed route, except those that another route or
/// NAT still needs.
fn plan_disable_forwarding(
    ctx: &Context,
    record: &DirectRouteRecord,
    snapshot: &HostRoutingSnapshot,
) -> Result<Vec<Step>> {
    let remaining_routes = list_remaining_routes(ctx, record)?;
    let mut steps = plan_disable_on_uplinks(record, &remaining_routes, snapshot);

    // Leave on the sysctls that netpipe's networks with NAT need. A non-empty `nat_state.ipv6`
    // means that NAT has switched on IPv6 forwarding for all links at once, so no IPv6 sysctl may
    // be restored at all.
    let nat_state = NatUndoState::read(ctx)?.unwrap_or_default();
    let nat_needs_global_ipv6 = record.subnet.is_ipv6() && !nat_state.ipv6.is_empty();
    if nat_needs_global_ipv6 {
        return Ok(Vec::new());
    }
    steps.retain(|step| match step {
        Step::SetSysctl { setting, .. } => !nat_state.enabled_sysctls.contains_key(&setting.key),
        _ => true,
    });
    Ok(steps)
}

/// Lists the other routes that need forwarding in the address family of `removed`. A route from an
/// earlier boot needs none yet; its repair reads the sysctls again.
fn list_remaining_routes(
    ctx: &Context,
    removed: &DirectRouteRecord,
) -> Result<Vec<DirectRouteRecord>> {
    let mut routes = list_records(ctx)?;
    routes.retain(|other| {
        other.subnet != removed.subnet
            && other.subnet.is_ipv4() == removed.subnet.is_ipv4()
            && other.lifecycle.is_same_boot_and_netns(&removed.lifecycle)
    });
    Ok(routes)
}

/// Plans turning off the forwarding that only `removed` needed. The route may have moved to another
/// uplink since it was added, so this covers the recorded uplink and the current one.
fn plan_disable_on_uplinks(
    removed: &DirectRouteRecord,
    remaining_routes: &[DirectRouteRecord],
    snapshot: &HostRoutingSnapshot,
) -> Vec<Step> {
    let remaining_uplinks: Vec<_> =
        remaining_routes.iter().map(|route| current_uplink(route, snapshot)).collect();
    let mut remaining_with_uplinks = Vec::new();
    for (route, uplink) in remaining_routes.iter().zip(&remaining_uplinks) {
        remaining_with_uplinks.push(RouteForwardingInputs::new(uplink.as_str(), &route.saved));
    }

    let planner = snapshot.forwarding_planner(removed.subnet);
    let plan_disable_on = |uplink: &IfName| {
        planner.plan_disable(
            RouteForwardingInputs::new(uplink.as_str(), &removed.saved),
            &remaining_with_uplinks,
        )
    };
    let mut current_uplink_steps = plan_disable_on(&current_uplink(removed, snapshot));
    let mut steps = plan_disable_on(&removed.dev);
    current_uplink_steps.retain(|step| !steps.contains(step));
    steps.extend(current_uplink_steps);
    steps
}

fn current_uplink(route: &DirectRouteRecord, snapshot: &HostRoutingSnapshot) -> IfName {
    snapshot.egress_dev(route).unwrap_or_else(|_| route.dev.clone())
}

fn find_record(ctx: &Context, subnet: IpNetwork) -> Result<Option<DirectRouteRecord>> {
    ctx.registry()?.get_record(&keys::direct_route_key(&ctx.host, subnet))
}

impl HostLifecycleRecord for DirectRouteRecord {
    const REMOVED_MESSAGE: &'static str = "removed";

    fn lifecycle(&self) -> RecordLifecycle {
        self.lifecycle.clone()
    }

    fn with_lifecycle(&self, lifecycle: RecordLifecycle) -> Self {
        Self { lifecycle, ..self.clone() }
    }

    fn display_name(&self) -> String {
        format!("direct route {}", self.subnet)
    }

    fn lock(&self, ctx: &Context) -> Result<Vec<FileLock>> {
        Ok(vec![ctx.lock_routes()?])
    }

    fn plan_creation(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>> {
        plan_add(self, &HostRoutingSnapshot::read(ctx, netlink)?)
    }

    fn plan_deletion(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>> {
        plan_delete(ctx, self, &HostRoutingSnapshot::read(ctx, netlink)?)
    }

    /// Removes what a failed creation has left of the route, going on after a step fails.
    fn clean_up_after_rollback(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> FailedSteps {
        match self.plan_deletion(ctx, netlink) {
            Ok(remaining_steps) => {
                let target_netns = None;
                Executor::new(netlink, target_netns, &ctx.interrupt)
                    .run_steps_best_effort(&remaining_steps)
            }
            Err(_) => FailedSteps::new(),
        }
    }

    fn repair(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<()> {
        // A reboot has reset the sysctls, and the uplink may differ too. So build a new record, as
        // if the user had repeated the command.
        if self.lifecycle.boot_id != ctx.boot_id()? {
            let request = DirectRouteRequest {
                subnet: self.subnet,
                via: self.via,
                metric: self.metric,
                dev: self.pinned.then(|| self.dev.clone()),
                firewall: self.firewall,
            };
            return record_and_install_route(ctx, netlink, &request, Some(self)).map(drop);
        }

        // Within the same boot the record is still valid, so add just the missing parts.
        let steps = self.plan_creation(ctx, netlink)?;
        run_steps_or_roll_back(ctx, netlink, &steps)
    }
}

/// Lists this host's direct routes, with an error in place of each record that cannot be read.
fn list_route_records_with_read_errors(ctx: &Context) -> Result<Vec<Result<DirectRouteRecord>>> {
    ctx.registry()?.list_records(&keys::direct_routes_prefix(&ctx.host))
}

/// Lists the per-link forwarding sysctls that the direct routes need, each with whether it was off
/// before the routes.
pub fn list_forwarding_sysctls(ctx: &Context) -> Result<BTreeMap<String, bool>> {
    let routes = list_readable_records(ctx)?;
    let mut sysctls = BTreeMap::new();
    if routes.is_empty() {
        return Ok(sysctls);
    }

    let snapshot = HostRoutingSnapshot::read(ctx, &mut ctx.open_host_netlink()?)?;
    for route in routes {
        let dev = current_uplink(&route, &snapshot);
        sysctls.extend(
            snapshot
                .forwarding_planner(route.subnet)
                .required_link_sysctls(RouteForwardingInputs::new(dev.as_str(), &route.saved)),
        );
    }
    Ok(sysctls)
}

pub fn list_readable_records(ctx: &Context) -> Result<Vec<DirectRouteRecord>> {
    Ok(list_route_records_with_read_errors(ctx)?.into_iter().flatten().collect())
}

pub fn list_records(ctx: &Context) -> Result<Vec<DirectRouteRecord>> {
    list_route_records_with_read_errors(ctx)?.into_iter().collect()
}
