//! Addresses from DHCP and SLAAC: requested during an attach, renewed, and released.

mod decline;
pub mod lease_fallback;
pub mod renewer;
pub mod renewer_process;
pub mod validate;

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::inspect::self_managed::is_target_self_managed;
use crate::link::{displaced_config, nic_side};
use netpipe_base::{Error, Result, unix_now_secs};
use netpipe_context::Context;
use netpipe_context::locks::TargetLock;
use netpipe_context::messages::with_error_context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::undo::add_failed_undo_hints;
use netpipe_exec::Executor;
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::{DhcpStep, Step, lease as plan, lease_dependent_routes, update};
use netpipe_registry::lease::{AddressLease, LeaseKind};
use netpipe_registry::record::{AttachmentId, AttachmentRecord, RecordState};
use netpipe_spec::{AttachRequest, IfName, Target, join_with_commas};
use netpipe_sys::dhcp::DhcpOrSlaacResult;
use validate::{LeaseValidator, response_to_valid_leases};

/// Validates the servers' answers and turns them into leases.
fn responses_to_validated_leases(
    ctx: &Context,
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
    given: &[DhcpOrSlaacResult],
) -> Result<Vec<AddressLease>> {
    let bench = LeaseValidator {
        record,
        inside: netns_state,
        defaults: plan::accepts_offered_default_routes(record, netns_state),
    };
    let mut all: Vec<AddressLease> = Vec::new();
    for one in given {
        let (leases, left_out) = response_to_valid_leases(&bench, one)?;
        left_out.into_iter().for_each(|text| ctx.warn(text));
        for lease in leases {
            // A DHCPv6 address may be in a prefix that routers advertise.
            let has = |other: &AddressLease| other.address.ip() == lease.address.ip();
            if !all.iter().any(has) {
                all.push(lease);
            }
        }
    }
    Ok(all)
}

/// The changes that new leases of some kinds cause.
struct LeaseUpdate {
    after: AttachmentRecord,
    steps: Vec<Step>,
    fresh: Vec<IpAddr>,
    gone: Vec<IpNetwork>,
    /// Whether only the addresses' lifetimes change, because the container manages the rest.
    is_lifetime_only: bool,
}

impl LeaseUpdate {
    fn plan(
        record: &AttachmentRecord,
        kinds: &[LeaseKind],
        new: Vec<AddressLease>,
        netns_state: &NetnsSnapshot,
    ) -> Result<Self> {
        let all = record.leasing.leases.iter().cloned();
        let (old, kept): (Vec<AddressLease>, Vec<AddressLease>) =
            all.partition(|lease| kinds.contains(&lease.kind));
        let on_link =
            |lease: &AddressLease| plan::is_leased_address_on_link(record, lease, netns_state);
        // A recreated link has none of the old leases yet.
        let there: Vec<AddressLease> = old.iter().filter(|lease| on_link(lease)).cloned().collect();
        let change = plan::OldAndNewLeases {
            record,
            old: &there,
            new: &new,
            inside: netns_state,
        };
        let is_lifetime_only = netns_state.is_self_managed
            && !record.is_unfinished()
            && renews_same_unexpired_addresses(&old, &new)
            && !has_new_router(record, &old, &new, netns_state);
        let mut steps = if is_lifetime_only {
            change.extend_lifetime_steps(unix_now_secs())
        } else {
            change.plan_steps(unix_now_secs())?
        };
        let mut after = record.clone();
        after.leasing.leases = kept;
        after.leasing.leases.extend(new);
        after.leasing.leases.sort_by_key(|lease| lease.kind);
        steps.splice(..0, update::host_side_update_steps(Some(record), &after)?);
        // The replaced attachment holds its addresses until the replacement is complete.
        let replaced = record.replaces.iter();
        let replaced = replaced.flat_map(|before| before.all_addresses());
        let had = record.all_addresses().chain(replaced);
        let had: Vec<IpAddr> = had.map(|ip| ip.ip()).collect();
        let has: Vec<IpAddr> = after.all_addresses().map(|ip| ip.ip()).collect();
        let fresh = has.iter().filter(|ip| !had.contains(ip)).copied().collect();
        let gone = old.iter().map(|lease| lease.address);
        Ok(Self {
            fresh,
            gone: gone.filter(|ip| !has.contains(&ip.ip())).collect(),
            after,
            steps,
            is_lifetime_only,
        })
    }

    /// Runs the steps once the addresses are reserved. Returns the updated record and the addresses
    /// to free.
    fn apply(
        self,
        executor: &mut Executor<'_>,
        ways: &[Step],
    ) -> Result<(AttachmentRecord, Vec<IpNetwork>)> {
        executor.run_steps(&self.steps)?;
        executor.run_steps(ways)?;
        if let Some(step) = self.announce_step() {
            executor.run_steps(&[step])?;
        }
        Ok((self.after, self.gone))
    }

    fn announce_step(&self) -> Option<Step> {
        let new: Vec<IpAddr> = self.after.leasing.addresses().map(|ip| ip.ip()).collect();
        let tell =
            self.after.should_announce_addresses() && !new.is_empty() && !self.is_lifetime_only;
        tell.then(|| Step::Announce {
            dev: self.after.owner.ifname.clone(),
            port: self.after.host_ifname.clone(),
            mac: self.after.mac,
            addresses: new,
        })
    }
}

/// Whether the server names another router, while the link still has its default route through the old one.
fn has_new_router(
    record: &AttachmentRecord,
    old: &[AddressLease],
    new: &[AddressLease],
    netns_state: &NetnsSnapshot,
) -> bool {
    let [before, now] = [old, new].map(|all| all.iter().find_map(|lease| lease.default_via));
    let link = netns_state
        .link(&record.owner.ifname)
        .map(|link| link.index);
    let mut defaults = netns_state
        .routes
        .iter()
        .filter(|it| it.is_default() && Some(it.link) == link);
    before != now && defaults.any(|route| route.gateway == before)
}

/// Whether `new` extends leases that are still valid.
fn renews_same_unexpired_addresses(old: &[AddressLease], new: &[AddressLease]) -> bool {
    let valid = old
        .iter()
        .filter(|lease| !lease.is_expired(unix_now_secs()));
    let addresses = |lease: &AddressLease| lease.address;
    !new.is_empty() && valid.map(addresses).eq(new.iter().map(addresses))
}

/// Reserves and configures the leases that the executor obtained. If a DHCPv4 address is in use,
/// the server is asked for another. Adds the reserved addresses to `fresh`. Returns the updated
/// record, and the addresses to free after the commit.
///
/// # Errors
/// A conflict if an address is taken, or the failed step. The caller rolls back.
pub fn reserve_and_configure_leases(
    ctx: &Context,
    executor: &mut Executor<'_>,
    netns_state: &NetnsSnapshot,
    record: &AttachmentRecord,
    fresh: &mut Vec<IpAddr>,
) -> Result<(AttachmentRecord, Vec<IpNetwork>)> {
    let kept = lease_fallback::take_reused_leases(ctx, executor);
    for times in 0.. {
        let given = executor.acquired_leases();
        if given.is_empty() {
            break;
        }
        let refusal = match decline::probe_leased_ipv4_for_conflict(ctx, executor, record)? {
            Some(refusal) => refusal,
            None => {
                let (change, ways) =
                    plan_lease_update(ctx, executor, netns_state, record, &given, &kept)?;
                let reserved = ctx.registry()?.reserve_attachment(
                    &change.after,
                    Some(record),
                    &change.fresh,
                )?;
                let Err(taken) = reserved else {
                    fresh.extend(&change.fresh);
                    return change.apply(executor, &ways);
                };
                decline::reason_from_registry_conflict(ctx, taken)?
            }
        };
        decline::decline_and_request_another(executor, record, refusal, times)?;
    }
    Ok((record.clone(), Vec::new()))
}

/// The changes that new leases cause, and the host's routes to them.
fn plan_lease_update(
    ctx: &Context,
    executor: &mut Executor<'_>,
    netns_state: &NetnsSnapshot,
    record: &AttachmentRecord,
    given: &[DhcpOrSlaacResult],
    kept: &[AddressLease],
) -> Result<(LeaseUpdate, Vec<Step>)> {
    let kinds: Vec<LeaseKind> = given.iter().map(response_to_lease_kind).collect();
    let mut new = responses_to_validated_leases(ctx, record, netns_state, given)?;
    lease_fallback::backdate_reused_leases(ctx, record, &mut new, kept);
    for error in lease_dependent_routes::unreachable_gateway_errors(record, &new) {
        // A new attachment is all or nothing; an existing one survives a move to another subnet.
        if record.state == RecordState::Pending && !record.restoring {
            return Err(error);
        }
        ctx.warn(format!("left out: {error}"));
    }
    let mut change = LeaseUpdate::plan(record, &kinds, new, netns_state)?;
    let added: Vec<IpNetwork> = change.after.leasing.addresses().copied().collect();
    let ways = nic_side::plan_shim_routes(executor.host_netlink(), &change.after, &added)?;
    let replaced = displaced_config::collect_from_steps(record, &change.steps);
    change.after.saved = displaced_config::merge_saved_routes_and_sysctls(&record.saved, replaced);
    Ok((change, ways))
}

fn response_to_lease_kind(given: &DhcpOrSlaacResult) -> LeaseKind {
    match given {
        DhcpOrSlaacResult::V4(_) => LeaseKind::Dhcp,
        DhcpOrSlaacResult::V6(_) => LeaseKind::Dhcp6,
        DhcpOrSlaacResult::Routers(_) => LeaseKind::Slaac,
    }
}

/// Changes the leases of an attachment whose link exists, atomically. The new leases are the answers
/// to `questions`, or the lease that the holder was `given`. Returns the updated record.
///
/// # Errors
/// The failed step; everything is as before.
pub fn obtain_and_apply_leases(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    questions: &[Step],
    given: Option<DhcpOrSlaacResult>,
) -> Result<AttachmentRecord> {
    open_target.inside.is_self_managed = is_target_self_managed(ctx, open_target, record)?;
    let registry = ctx.registry()?;
    let target = Some((&open_target.place.netns, &mut open_target.target));
    let mut executor = Executor::new(&mut open_target.host, target, &ctx.interrupt);
    let mut fresh = Vec::new();
    let done = executor.run_steps(questions).and_then(|()| {
        if let Some(given) = given {
            executor.add_acquired_lease(given);
        }
        reserve_and_configure_leases(ctx, &mut executor, &open_target.inside, record, &mut fresh)
    });
    match done {
        Ok((after, gone)) => {
            executor.commit();
            registry.free_addresses(&after, &gone)?;
            Ok(after)
        }
        Err(error) => {
            let leftover = executor.roll_back();
            let forgotten = match registry.attachment(&record.owner)? {
                Some(now) if now != *record => {
                    registry.update_attachment(&now, record).and_then(|()| {
                        let mut gone: Vec<_> = now.all_addresses().copied().collect();
                        gone.retain(|ip| fresh.contains(&ip.ip()));
                        registry.free_addresses(&now, &gone)
                    })
                }
                _ => Ok(()),
            };
            Err(add_failed_undo_hints(error, leftover, forgotten))
        }
    }
}

/// Removes leases from the link and the record. With `tell`, also releases them at the servers.
fn remove_leases_from_link_and_record(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    kinds: &[LeaseKind],
    tell: bool,
) -> Result<AttachmentRecord> {
    let inside = &open_target.inside;
    let change = LeaseUpdate::plan(record, kinds, Vec::new(), inside)?;
    let mut steps = Vec::new();
    if tell {
        // Release first, while the routes to the servers exist.
        let back = plan::release_and_delete_address_steps(record, kinds);
        let release = |step: &Step| matches!(step, Step::Dhcp(DhcpStep::Release(_)));
        steps.extend(back.into_iter().filter(release));
    }
    steps.extend(change.steps);
    // Continue despite failures: the end of a lease cannot be undone.
    let failed = open_target.executor(ctx).run_steps_best_effort(&steps);
    for (step, why) in failed {
        let command = step.to_shell_command(&open_target.place.nsenter_command());
        ctx.warn(format!("not done: `{command}`: {why}"));
    }
    let registry = ctx.registry()?;
    registry.update_attachment(record, &change.after)?;
    registry.free_addresses(record, &change.gone)?;
    Ok(change.after)
}

/// The replaced attachment's leases that the new one does not continue. Another link has another
/// server, and another client id gets another lease.
pub fn find_leases_to_release(
    record: &AttachmentRecord,
    request: &AttachRequest,
) -> Vec<LeaseKind> {
    let same = record.link == request.link.name
        && record.vlan == request.port_vlan()
        && record.leasing.told.client_id == request.dhcp_client_id;
    let asked: Vec<_> = request
        .addresses
        .iter()
        .filter_map(LeaseKind::from_address_spec)
        .collect();
    let mut kinds = record.leasing.asks.clone();
    kinds.retain(|kind| !same || !asked.contains(kind));
    kinds
}

fn require_dhcp_or_slaac(record: &AttachmentRecord) -> Result<Vec<LeaseKind>> {
    if record.leasing.asks.is_empty() {
        Err(Error::usage(format!(
            "`{}` of `{}` has fixed addresses only",
            record.owner.ifname, record.owner.target
        ))
        .with_hint("attach it with `dhcp`, `dhcp6` or `slaac` as ADDRESS"))
    } else {
        Ok(record.leasing.asks.clone())
    }
}

/// The named attachment of a target, or else its only one with leases.
pub fn select_leased_attachment(
    ctx: &Context,
    target: &Target,
    ifname: Option<&IfName>,
) -> Result<AttachmentId> {
    let name = ctx.recorded_target_name(target)?;
    if let Some(ifname) = ifname {
        return Ok(ctx.attachment_id(&name, ifname));
    }
    let mut all = ctx.registry()?.attachments_of_target(&name)?;
    all.retain(|record| !record.leasing.asks.is_empty());
    match all.as_slice() {
        [one] => Ok(one.owner.clone()),
        [] => Err(
            Error::not_found(format!("`{target}` has no attachment with leases"))
                .with_hint("attach it with `dhcp`, `dhcp6` or `slaac` as ADDRESS"),
        ),
        several => {
            let names = join_with_commas(several.iter().map(|record| &record.owner.ifname));
            let why = format!("it has several interfaces with leases: {names}");
            Err(Error::usage(why).with_hint("name one"))
        }
    }
}

/// The record of an attachment of this host that has leases.
fn load_leased_record(ctx: &Context, owner: &AttachmentId) -> Result<AttachmentRecord> {
    let record = ctx.registry()?.attachment(owner)?;
    let record = record.ok_or_else(|| {
        Error::not_found(format!(
            "`{}` has no attachment `{}`",
            owner.target, owner.ifname
        ))
        .with_hint("`netpipe list` shows all attachments")
    })?;
    require_dhcp_or_slaac(&record)?;
    Ok(record)
}

/// An attachment's place; an error if its link is not there as recorded.
fn require_target_in_recorded_netns(
    ctx: &Context,
    record: &AttachmentRecord,
    target_state: TargetState,
) -> Result<ResolvedTarget> {
    let AttachmentId { target, ifname, .. } = &record.owner;
    let place = target_state.into_resolved_or_error(target)?;
    if !record.is_in_netns(ctx.boot_id()?, place.netns.cookie()?) || record.is_unfinished() {
        return Err(
            Error::failed(format!("`{ifname}` is not in `{target}` as it is recorded"))
                .with_hint(format!("restore it: netpipe check {target} --repair")),
        );
    }
    Ok(*place)
}

/// Records whether the leases are to be there at all times. The caller holds the target's lock.
fn save_keep_renewed_flag(
    ctx: &Context,
    record: &AttachmentRecord,
    held: bool,
) -> Result<AttachmentRecord> {
    let mut after = record.clone();
    after.leasing.held = held;
    if after != *record {
        ctx.registry()?.update_attachment(record, &after)?;
    }
    Ok(after)
}

/// An attachment's place and record, under the locks of its ends.
fn lock_and_load_leased_attachment(
    ctx: &Context,
    owner: &AttachmentId,
) -> Result<(ResolvedTarget, AttachmentRecord, Vec<TargetLock>)> {
    let locked = target_state::query_and_lock_attachment(ctx, &load_leased_record(ctx, owner)?)?;
    let locked = locked.ok_or_else(|| Error::not_found("it was detached meanwhile"))?;
    let place = require_target_in_recorded_netns(ctx, &locked.record, locked.target_state)?;
    Ok((place, locked.record, locked.locks))
}

/// Renews all of an attachment's leases, keeping the addresses if the servers agree.
pub fn renew_leases(ctx: &Context, owner: &AttachmentId) -> Result<AttachmentRecord> {
    let doing = format!("cannot renew the leases of `{}`", owner.target);
    with_error_context(&doing, || {
        let (place, record, _locks) = lock_and_load_leased_attachment(ctx, owner)?;
        let mut site = OpenTarget::open(ctx, &place, |_| Vec::new())?;
        let questions =
            plan::dhcp_or_slaac_request_steps(&record, &record.leasing.asks, &site.inside);
        obtain_and_apply_leases(ctx, &mut site, &record, &questions, None)
    })
}

/// Releases an attachment's leases. The attachment stays, without those addresses.
///
/// # Errors
/// Not found; a conflict if a holder is running, which would request them again; or a failure of
/// the store or the kernel.
pub fn release_leases(ctx: &Context, owner: &AttachmentId) -> Result<AttachmentRecord> {
    let doing = format!("cannot release the leases of `{}`", owner.target);
    with_error_context(&doing, || {
        if let Some(pid) = renewer_process::find_renewer_pid(ctx, owner) {
            return Err(Error::conflict(format!("process {pid} renews them"))
                .with_hint(format!("`kill {pid}` stops it, and it then releases them")));
        }
        let (place, record, _locks) = lock_and_load_leased_attachment(ctx, owner)?;
        release_leases_in_target(ctx, &place, &save_keep_renewed_flag(ctx, &record, false)?)
    })
}

/// Releases the leases in an open namespace. The caller holds the target's lock.
fn release_leases_in_target(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    let mut kinds = record.leasing.asks.clone();
    // SLAAC addresses cannot be released.
    kinds.retain(|kind| *kind != LeaseKind::Slaac);
    let mut site = OpenTarget::open(ctx, resolved_target, |_| Vec::new())?;
    remove_leases_from_link_and_record(ctx, &mut site, record, &kinds, true)
}

/// The attachments with DHCP or SLAAC, of one target or of all.
pub fn list_leased_attachments(
    ctx: &Context,
    target: Option<&Target>,
) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let mut all = match target {
        Some(target) => registry.attachments_of_target(&ctx.recorded_target_name(target)?)?,
        None => registry.attachments()?.records,
    };
    all.retain(|record| !record.leasing.asks.is_empty());
    Ok(all)
}
