//! Reserves, runs the steps and commits, or rolls everything back. It serves a single attachment as
//! well as many links of several targets.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::link::displaced_config;
use crate::{dhcp, publish};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::undo::add_failed_undo_hints;
use netpipe_context::{Context, agent};
use netpipe_exec::{Executor, fault_injection};
use netpipe_host::bridge::vlan_filtering;
use netpipe_host::dns::bypass_guard;
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::Step;
use netpipe_plan::router::names;
use netpipe_registry::AddressConflict;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord};
use netpipe_spec::NetworkSpec;
use netpipe_sys::lock::FileLock;
use netpipe_sys::netns::Netns;
use netpipe_tenants::mesh::port_claims;
use netpipe_tenants::{ConvergeScope, services};

/// A pending record to be written.
pub struct PendingRecordAndNewIps<'a> {
    pub pending: &'a AttachmentRecord,
    /// The current record, which is restored on failure.
    pub known: Option<&'a AttachmentRecord>,
    /// The addresses that are not reserved for it yet.
    pub fresh: Vec<IpAddr>,
}

impl<'a> PendingRecordAndNewIps<'a> {
    /// A reservation that replaces `known`, if any.
    pub fn new(pending: &'a AttachmentRecord, known: Option<&'a AttachmentRecord>) -> Self {
        let network = pending.network.as_ref();
        let has = |ip: &IpAddr| known.is_some_and(|known| known.has_address(network, *ip));
        let all = pending.all_addresses().map(|ip| ip.ip());
        Self {
            pending,
            known,
            fresh: all.filter(|ip| !has(ip)).collect(),
        }
    }
}

/// The atomic work in one target.
pub struct TargetStepsAndReservations<'a, 'p> {
    pub site: &'a mut OpenTarget<'p>,
    pub steps: &'a [Step],
    pub reservations: Vec<PendingRecordAndNewIps<'a>>,
}

/// Reserves for all targets in one transaction, runs each one's steps, and activates the finished
/// records in another. Returns each target's active records or its error, rolled back; or [`AddressConflict`]
/// if an address was taken.
///
/// On a bridge with spanning tree, a port takes up to a minute to forward, and earlier
/// announcements are lost. That wait comes after the commit and without `bridges`, the bridges'
/// locks, since the attachment does not depend on the announcement.
///
/// # Errors
/// The reservation failed. Nothing has changed then, nor if an address was taken.
pub fn reserve_apply_and_commit(
    ctx: &Context,
    works: Vec<TargetStepsAndReservations<'_, '_>>,
    mut bridges: Vec<FileLock>,
) -> Result<Result<Vec<Result<Vec<AttachmentRecord>>>, AddressConflict>> {
    ctx.interrupt.fail_if_interrupted()?;
    if let Err(taken) = reserve_pending_records_and_ips(ctx, &works)? {
        return Ok(Err(taken));
    }
    let works = works.into_iter();
    let mut all: Vec<Result<OpenTransaction<'_>>> = works
        .map(|work| OpenTransaction::begin_and_run_steps(ctx, work, &mut bridges))
        .collect();
    if let Err(error) = mark_pending_records_active(ctx, &mut all)
        && let [Ok(begun)] = all.as_mut_slice()
    {
        all = vec![Err(begun.roll_back(ctx, error))];
    }
    drop(bridges);
    let ended = all.into_iter().map(|one| one?.commit_and_announce(ctx));
    Ok(Ok(ended.collect()))
}

/// [`reserve_apply_and_commit`] for one attachment.
///
/// # Errors
/// The failed step; everything has been undone, unless the error says otherwise.
pub fn reserve_apply_and_commit_one(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    steps: &[Step],
    reservation: PendingRecordAndNewIps<'_>,
    bridge: Option<FileLock>,
) -> Result<Result<AttachmentRecord, AddressConflict>> {
    let work = TargetStepsAndReservations {
        site: open_target,
        steps,
        reservations: vec![reservation],
    };
    extract_only_attachment_result(reserve_apply_and_commit(
        ctx,
        vec![work],
        Vec::from_iter(bridge),
    )?)
}

/// The result of an attachment that was attached alone.
pub fn extract_only_attachment_result<T>(
    done: Result<Vec<Result<Vec<T>>>, AddressConflict>,
) -> Result<Result<T, AddressConflict>> {
    let done = match done {
        Ok(done) => done.into_iter().collect::<Result<Vec<_>>>()?,
        Err(taken) => return Ok(Err(taken)),
    };
    let one = done.into_iter().flatten().next();
    one.map(Ok)
        .ok_or_else(|| Error::failed("nothing was attached"))
}

fn reserve_pending_records_and_ips(
    ctx: &Context,
    works: &[TargetStepsAndReservations<'_, '_>],
) -> Result<Result<(), AddressConflict>> {
    let registry = ctx.registry()?;
    let all: Vec<_> = works.iter().flat_map(|work| &work.reservations).collect();
    if let [one] = all.as_slice() {
        let _ports = publish::lock_and_check_ports(ctx, one.pending, one.known)?;
        return registry.reserve_attachment(one.pending, one.known, &one.fresh);
    }
    let records: Vec<_> = all.iter().map(|one| one.pending).collect();
    if registry.reserve_attachments(&records)? {
        Ok(Ok(()))
    } else {
        Err(Error::conflict("another process was faster"))
    }
}

/// Activates the finished records. If that fails, the next command on the target completes it. Only
/// a single target is rolled back, and only if the store is reachable.
fn mark_pending_records_active(
    ctx: &Context,
    all: &mut [Result<OpenTransaction<'_>>],
) -> Result<()> {
    let is_single = all.len() == 1;
    let done = all.iter().flatten().flat_map(|begun| &begun.leased);
    let done: Vec<_> = done.map(|(record, _)| record).collect();
    let marked = match done.as_slice() {
        [] => return Ok(()),
        [one] => activate_record(ctx, one).map(|record| vec![record]),
        several => ctx.registry()?.activate_attachments(several),
    };
    let noted = marked.and_then(|active| {
        let leased = all.iter_mut().flatten().flat_map(|begun| &mut begun.leased);
        leased
            .zip(active)
            .for_each(|((record, _), active)| *record = active);
        fault_injection::inject_if_due("the commit")
    });
    match noted {
        Err(error) if !is_single || error.kind() == ErrorKind::Unreachable => {
            ctx.warn(format!("the record may still say pending: {error}"));
            Ok(())
        }
        noted => noted,
    }
}

/// The steps that have run in a target and can still be undone.
struct OpenTransaction<'a> {
    executor: Executor<'a>,
    reservations: Vec<PendingRecordAndNewIps<'a>>,
    /// The records with their leases, each with the addresses that it no longer needs.
    leased: Vec<(AttachmentRecord, Vec<IpNetwork>)>,
    later: &'a [Step],
    netns: &'a Netns,
    /// Whether a list `out` of its links needs netpipe's DNS server.
    needs_netpipe_dns: bool,
}

impl<'a> OpenTransaction<'a> {
    /// Requests leases. That can be slow, so the bridges' locks are released first; the ports exist
    /// by now.
    fn request_leases(&mut self, steps: &[Step], bridges: &mut Vec<FileLock>) -> Result<()> {
        if !steps.is_empty() {
            bridges.clear();
        }
        self.executor.run_steps(steps)
    }

    fn begin_and_run_steps(
        ctx: &'a Context,
        work: TargetStepsAndReservations<'a, '_>,
        bridges: &mut Vec<FileLock>,
    ) -> Result<Self> {
        let OpenTarget {
            place,
            inside,
            target,
            host,
            far,
            ..
        } = work.site;
        let resolved_target: &ResolvedTarget = place;
        let far = far.as_mut();
        let (far_place, far) = far
            .map(|far| (&far.place, (&far.place.netns, &mut far.netlink)))
            .unzip();
        let target = Some((&resolved_target.netns, target));
        let (steps, later) = split_steps_before(work.steps, |step| {
            matches!(step, Step::AwaitForwarding { .. })
        });
        let (made, asked) = split_steps_before(steps, |step| matches!(step, Step::Dhcp(_)));
        let mut begun = Self {
            executor: Executor::new(host, target, &ctx.interrupt).with_peer_netns(far),
            reservations: work.reservations,
            leased: Vec::new(),
            later,
            netns: &resolved_target.netns,
            needs_netpipe_dns: false,
        };
        let pending = Vec::from_iter(begun.pending_records());
        let done = fault_injection::inject_if_due("the reservation")
            .and_then(|()| {
                pending
                    .iter()
                    .try_for_each(|record| begun.claim_ports_and_guard_dns(ctx, record))
            })
            // Before the links, so that the tables are ready for the first packet.
            .and_then(|()| netpipe_tenants::converge(ctx, ConvergeScope::NewAttachments(&pending)))
            .and_then(|_| begun.executor.run_steps(made))
            .and_then(|()| netpipe_tenants::converge(ctx, ConvergeScope::Linked(&pending)))
            .and_then(|_| begun.request_leases(asked, bridges))
            .and_then(|()| resolved_target.require_alive())
            .and_then(|()| far_place.map_or(Ok(()), ResolvedTarget::require_alive))
            .and_then(|()| begun.apply_leases(ctx, inside));
        match done {
            Ok(()) => Ok(begun),
            Err(error) => Err(begun.roll_back(ctx, error)),
        }
    }

    /// Confirms a link's network and services, and guards the container's DNS before the link exists.
    fn claim_ports_and_guard_dns(
        &mut self,
        ctx: &Context,
        record: &AttachmentRecord,
    ) -> Result<()> {
        let network = check_network_unchanged(ctx, record)?;
        services::allocate::recreate_services_if_removed(ctx, record)?;
        port_claims::claim_fabric_ports(ctx, record)?;
        let list = network
            .as_ref()
            .and_then(|it| record.effective_outbound_list(it));
        let uses_exit = network.as_ref().is_some_and(NetworkSpec::uses_exit);
        self.needs_netpipe_dns |= !record.awaits_engine_move()
            && (uses_exit || list.is_some_and(|it| it.needs_netpipe_dns()));
        bypass_guard::block_docker_dns_for_new_link(record, network.as_ref(), self.netns)
    }

    fn apply_leases(&mut self, ctx: &Context, netns_state: &NetnsSnapshot) -> Result<()> {
        for one in &mut self.reservations {
            let executor = &mut self.executor;
            let leased = dhcp::reserve_and_configure_leases(
                ctx,
                executor,
                netns_state,
                one.pending,
                &mut one.fresh,
            )?;
            self.leased.push(leased);
        }
        Ok(())
    }

    fn roll_back(&mut self, ctx: &Context, error: Error) -> Error {
        let leftover = self.executor.roll_back();
        let new = self.reservations.iter().filter(|one| one.known.is_none());
        for one in new.filter(|_| self.needs_netpipe_dns) {
            if let Err(error) =
                bypass_guard::release_docker_dns_block_of_link(one.pending, self.netns)
            {
                ctx.warn(error.to_string());
            }
        }
        let mut all = self.reservations.iter();
        let forgotten = all.try_for_each(|one| undo_record_and_ip_reservation(ctx, one));
        let error = add_failed_undo_hints(error, leftover, forgotten);
        publish::roll_back_published_ports(ctx, &Vec::from_iter(self.pending_records()), error)
    }

    fn pending_records(&self) -> impl Iterator<Item = &'a AttachmentRecord> {
        self.reservations.iter().map(|one| one.pending)
    }

    /// Frees unused addresses and runs the steps that follow the commit.
    fn commit_and_announce(mut self, ctx: &Context) -> Result<Vec<AttachmentRecord>> {
        self.executor.commit();
        for (record, gone) in &self.leased {
            if !gone.is_empty() {
                ctx.registry()?.free_addresses(record, gone)?;
            }
        }
        // The agent may still know the address's last holder, which had another list.
        if let Some((record, _)) = self.leased.first().filter(|_| self.needs_netpipe_dns) {
            agent::make_dns_server_reload_container(&ctx.state_dir, record.netns_cookie);
        }
        if let Err(error) = self.executor.run_steps(self.later)
            && !matches!(error.kind(), ErrorKind::Interrupted(_))
        {
            ctx.warn(format!("attached, but not announced: {error}"));
        }
        Ok(self.leased.into_iter().map(|(record, _)| record).collect())
    }
}

/// Refuses an attachment whose served network was removed after it was planned. From its reservation on, its
/// addresses keep the network. Returns the network of a tenant, or of published ports.
pub(super) fn check_network_unchanged(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<NetworkSpec>> {
    let is_served = record.tenant.is_some() || !record.publish.is_empty();
    let Some(name) = record.network.as_ref().filter(|_| is_served) else {
        return Ok(None);
    };
    let is_same = |NetworkRecord { spec, router, .. }: &NetworkRecord| {
        let is_in = |own: &IpNetwork| spec.subnets.iter().any(|subnet| subnet.contains(own.ip()));
        let is_there = match &spec.bridge {
            Some(bridge) => *bridge == record.link && spec.vlan == record.access_vlan(),
            None => {
                router.map(names::host_uplink_ifname).as_ref() == Some(&record.link)
                    && record.addresses.iter().all(is_in)
            }
        };
        spec.is_managed() && spec.tenant == record.tenant && is_there
    };
    if let Some(network) = ctx.registry()?.network_record(name)?.filter(is_same) {
        return Ok(Some(network.spec));
    }
    Err(Error::conflict(format!(
        "another process has removed or changed network `{name}`"
    ))
    .with_hint("see `netpipe network list`"))
}

/// Splits the steps before the first one that matches.
fn split_steps_before(steps: &[Step], is: impl Fn(&Step) -> bool) -> (&[Step], &[Step]) {
    steps.split_at(steps.iter().position(is).unwrap_or(steps.len()))
}

/// Activates a pending record. The attachment that it replaces passes on what it had displaced.
pub fn activate_record(ctx: &Context, pending: &AttachmentRecord) -> Result<AttachmentRecord> {
    if let Some(before) = &pending.replaces {
        displaced_config::transfer_to_other_attachments(ctx, before)?;
        let mut host = ctx.open_host_netlink()?;
        let steps = vlan_filtering::plan_disable_after_detach(
            ctx,
            &mut host,
            before,
            std::slice::from_ref(before),
        )?;
        for (_, error) in
            Executor::new(&mut host, None, &ctx.interrupt).run_steps_best_effort(&steps)
        {
            ctx.warn(error.to_string());
        }
    }
    ctx.registry()?.activate_attachment(pending)
}

/// Undoes a reservation: restores the previous record and frees the fresh addresses.
fn undo_record_and_ip_reservation(
    ctx: &Context,
    reservation: &PendingRecordAndNewIps<'_>,
) -> Result<()> {
    let pending = reservation.pending;
    let registry = ctx.registry()?;
    // The record may have been activated before the failure.
    let Some(now) = registry.attachment(&pending.owner)? else {
        return Ok(());
    };
    let Some(known) = reservation.known else {
        return registry.delete_attachment(&now);
    };
    registry.update_attachment(&now, known)?;
    let mut fresh: Vec<_> = now.all_addresses().copied().collect();
    fresh.retain(|ip| reservation.fresh.contains(&ip.ip()));
    registry.free_addresses(pending, &fresh)
}
