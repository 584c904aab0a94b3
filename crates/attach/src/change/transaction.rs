//! Carries out a planned attach so that it happens completely or not at all.
//!
//! The store and the kernel share no transaction. So the record is first *reserved*: written as
//! `Pending` with its addresses, which no other process can then take. Then the steps change the
//! kernel, the record is *activated*, and the kernel's changes are *committed*.
//!
//! If a step fails, the steps before it and the reservation are undone. If the process is killed,
//! the pending record tells the next command what to clean up. Several targets can share the two
//! store transactions, and each still succeeds or fails by itself.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::access::labels;
use crate::link::displaced_config;
use crate::{dhcp, publish};
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::undo::add_failed_undo_hints;
use netpipe_context::{Context, agent};
use netpipe_exec::{Executor, fault_injection};
use netpipe_host::bridge::vlan_filtering;
use netpipe_host::dns::bypass_guard;
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::Step;
use netpipe_plan::router::names;
use netpipe_registry::ReservationOutcome;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord};
use netpipe_spec::{AccessLists, NetworkSpec};
use netpipe_sys::lock::FileLock;
use netpipe_sys::netns::Netns;
use netpipe_tenants::access::container_guard::{self, GuardTableState};
use netpipe_tenants::ipam::member_settings::has_inherited_current_network_settings;
use netpipe_tenants::ipam::network::resolve_bridge_altname;
use netpipe_tenants::mesh::port_claims;
use netpipe_tenants::{ConvergeScope, services};

/// The results of a batch, in which each target succeeds or fails independently.
pub struct PerTargetResults<T> {
    /// For each target, in order: one value per attachment, or the target's error.
    pub targets: Vec<Result<Vec<T>>>,
}

impl<T> PerTargetResults<T> {
    pub fn all_succeeded(&self) -> bool {
        self.targets.iter().all(Result::is_ok)
    }
}

pub struct AttachmentReservation<'a> {
    pub pending: &'a AttachmentRecord,
    /// The record that is currently stored, which is restored on failure. `None` for a new
    /// attachment.
    pub previous: Option<&'a AttachmentRecord>,
    /// The addresses that are not yet reserved for this attachment.
    pub new_ips: Vec<IpAddr>,
}

impl<'a> AttachmentReservation<'a> {
    pub fn new(pending: &'a AttachmentRecord, previous: Option<&'a AttachmentRecord>) -> Self {
        let network = pending.network.as_ref();
        let is_reserved =
            |ip: &IpAddr| previous.is_some_and(|previous| previous.has_address(network, *ip));
        let ips = pending.addresses_of_both_link_ends().map(|ip| ip.ip());
        Self { pending, previous, new_ips: ips.filter(|ip| !is_reserved(ip)).collect() }
    }
}

/// The steps and reservations of one target, which succeed or fail together.
pub struct TargetTransaction<'a, 'p> {
    pub open_target: &'a mut OpenTarget<'p>,
    pub steps: &'a [Step],
    pub reservations: Vec<AttachmentReservation<'a>>,
}

/// Reserves the records of all targets in one store transaction, runs each target's steps, and
/// activates the finished records in a second transaction.
///
/// Returns each target's records, or its error. A target whose steps fail is rolled back. If the
/// activation fails, the returned records may still be pending.
///
/// On a bridge with spanning tree, a port takes up to a minute to start forwarding, and address
/// announcements sent earlier are lost. That wait happens after the commit and after `bridge_locks`
/// are released, because the attachment does not depend on the announcement.
///
/// # Errors
/// Fails if the reservation fails, in which case nothing has changed. An address conflict of a
/// single attachment is not an error, and also changes nothing.
pub fn reserve_apply_and_commit(
    ctx: &Context,
    targets: Vec<TargetTransaction<'_, '_>>,
    bridge_locks: Vec<FileLock>,
) -> Result<ReservationOutcome<PerTargetResults<AttachmentRecord>>> {
    ctx.interrupt.fail_if_interrupted()?;
    let reservations = targets.iter().flat_map(|target| &target.reservations);
    let records = reservations.map(|reservation| (reservation.pending, reservation.previous));
    let name_claims = crate::name_claims::claim_names(ctx, records)?;

    let outcome = reserve_and_run_steps(ctx, targets, bridge_locks);
    let attached = match &outcome {
        Ok(ReservationOutcome::Reserved(results)) => results.targets.as_slice(),
        _ => &[],
    };
    name_claims.roll_back_claims_unless_attached(ctx, attached.iter().flatten().flatten());
    outcome
}

fn reserve_and_run_steps(
    ctx: &Context,
    targets: Vec<TargetTransaction<'_, '_>>,
    mut bridge_locks: Vec<FileLock>,
) -> Result<ReservationOutcome<PerTargetResults<AttachmentRecord>>> {
    if let ReservationOutcome::AddressInUse(conflict) =
        reserve_pending_records_and_ips(ctx, &targets)?
    {
        return Ok(ReservationOutcome::AddressInUse(conflict));
    }

    // A target that fails is rolled back at once, and is left as an `Err` in the list.
    let mut open_transactions: Vec<Result<OpenTransaction<'_>>> = targets
        .into_iter()
        .map(|target_plan| {
            OpenTransaction::begin_and_run_steps(ctx, target_plan, &mut bridge_locks)
        })
        .collect();

    // If the records cannot be marked as active, a single target is rolled back. In a larger batch,
    // that failure is only a warning.
    if let Err(error) = activate_finished_records(ctx, &mut open_transactions)
        && let [Ok(transaction)] = open_transactions.as_mut_slice()
    {
        open_transactions = vec![Err(transaction.roll_back(ctx, error))];
    }

    drop(bridge_locks);
    let results = open_transactions
        .into_iter()
        .map(|result| result.map(|transaction| transaction.commit_and_announce(ctx)));
    Ok(ReservationOutcome::Reserved(PerTargetResults { targets: results.collect() }))
}

/// After an error everything has been rolled back, unless the error says otherwise.
pub fn reserve_apply_and_commit_one(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    steps: &[Step],
    reservation: AttachmentReservation<'_>,
    bridge_lock: Option<FileLock>,
) -> Result<ReservationOutcome<AttachmentRecord>> {
    let target_plan = TargetTransaction { open_target, steps, reservations: vec![reservation] };
    extract_only_attachment_result(reserve_apply_and_commit(
        ctx,
        vec![target_plan],
        Vec::from_iter(bridge_lock),
    )?)
}

pub fn extract_only_attachment_result<T>(
    outcome: ReservationOutcome<PerTargetResults<T>>,
) -> Result<ReservationOutcome<T>> {
    let results = match outcome {
        ReservationOutcome::Reserved(results) => results,
        ReservationOutcome::AddressInUse(conflict) => {
            return Ok(ReservationOutcome::AddressInUse(conflict));
        }
    };

    let values = results.targets.into_iter().collect::<Result<Vec<_>>>()?;
    values
        .into_iter()
        .flatten()
        .next()
        .map(ReservationOutcome::Reserved)
        .ok_or_else(|| Error::failed("nothing was attached"))
}

/// Writes the pending records and reserves their addresses. Returns the conflict if an address of a
/// single attachment is in use. In a batch, any conflict is an error.
fn reserve_pending_records_and_ips(
    ctx: &Context,
    targets: &[TargetTransaction<'_, '_>],
) -> Result<ReservationOutcome<()>> {
    let registry = ctx.registry()?;
    let reservations: Vec<_> =
        targets.iter().flat_map(|target_plan| &target_plan.reservations).collect();
    // A single attachment may publish ports or replace a record. The ports stay locked until the
    // record is written.
    if let [reservation] = reservations.as_slice() {
        let _ports_lock =
            publish::lock_and_check_ports(ctx, reservation.pending, reservation.previous)?;
        return registry.reserve_attachment(
            reservation.pending,
            reservation.previous,
            &reservation.new_ips,
        );
    }

    // The attachments of a batch are written together, or not at all.
    let records: Vec<_> = reservations.iter().map(|reservation| reservation.pending).collect();
    if registry.reserve_attachments(&records)? {
        Ok(ReservationOutcome::Reserved(()))
    } else {
        Err(Error::conflict("another process changed the record first"))
    }
}

/// Changes the records whose steps have finished from pending to active in the store.
///
/// If that fails, the links work nevertheless, and the next command on the target completes the
/// activation. So an error, which causes a rollback, is returned only for a single target and only
/// if the store is reachable.
fn activate_finished_records(
    ctx: &Context,
    transactions: &mut [Result<OpenTransaction<'_>>],
) -> Result<()> {
    let is_single = transactions.len() == 1;
    let finished: Vec<_> = transactions
        .iter()
        .flatten()
        .flat_map(|transaction| &transaction.finished)
        .map(|finished| &finished.record)
        .collect();
    let activation = match finished.as_slice() {
        [] => return Ok(()),
        [record] => activate_record(ctx, record).map(|record| vec![record]),
        records => ctx.registry()?.activate_attachments(records),
    };

    let result = activation.and_then(|active_records| {
        swap_in_activated_records(transactions, active_records);
        fault_injection::inject_if_due("the commit")
    });

    match result {
        Err(error) if !is_single || error.kind() == ErrorKind::Unreachable => {
            ctx.warn(format!("the record may still say pending: {error}"));
            Ok(())
        }
        result => result,
    }
}

fn swap_in_activated_records(
    transactions: &mut [Result<OpenTransaction<'_>>],
    active_records: Vec<AttachmentRecord>,
) {
    let finished_records =
        transactions.iter_mut().flatten().flat_map(|transaction| &mut transaction.finished);
    for (finished, active) in finished_records.zip(active_records) {
        finished.record = active;
    }
}

struct StepPhases<'a> {
    links: &'a [Step],
    /// The DHCP requests, which are slow.
    leases: &'a [Step],
    /// The wait for a bridge port to forward, and what follows it.
    after_commit: &'a [Step],
}

impl<'a> StepPhases<'a> {
    fn split(steps: &'a [Step]) -> Self {
        let (before_commit, after_commit) =
            split_steps_at_first_match(steps, |step| matches!(step, Step::AwaitForwarding { .. }));
        let (links, leases) =
            split_steps_at_first_match(before_commit, |step| matches!(step, Step::Dhcp(_)));
        Self { links, leases, after_commit }
    }
}

/// A record whose steps have run, with its DHCP leases, if any, added.
struct FinishedRecord {
    record: AttachmentRecord,
    /// The reserved addresses that the record no longer needs. They are freed at the commit.
    unused_addresses: Vec<IpNetwork>,
}

/// The steps that have run in one target and can still be rolled back.
struct OpenTransaction<'a> {
    executor: Executor<'a>,
    reservations: Vec<AttachmentReservation<'a>>,
    /// The records whose steps have run, in the order of `reservations`. Empty until then.
    finished: Vec<FinishedRecord>,
    /// The steps that run after the commit: waiting for the bridge port to forward, and announcing
    /// addresses.
    steps_after_commit: &'a [Step],
    netns: &'a Netns,
    /// Whether a new link needs netpipe's DNS server, because of its outbound access list or its
    /// network's exit.
    needs_netpipe_dns: bool,
    /// The lists that the container's labels have imposed since its last link was removed.
    kept_label_lists: AccessLists,
}

impl<'a> OpenTransaction<'a> {
    /// Runs the DHCP steps. They can be slow, so the bridge locks are released first, which is safe
    /// because the ports already exist.
    fn request_leases(&mut self, steps: &[Step], bridge_locks: &mut Vec<FileLock>) -> Result<()> {
        if !steps.is_empty() {
            bridge_locks.clear();
        }
        self.executor.run_steps(steps)
    }

    /// Runs one target's steps up to the commit. Rolls the target back on failure.
    fn begin_and_run_steps(
        ctx: &'a Context,
        target_plan: TargetTransaction<'a, '_>,
        bridge_locks: &mut Vec<FileLock>,
    ) -> Result<Self> {
        let OpenTarget { resolved_target, netns_state, target_netlink, host_netlink, peer, .. } =
            target_plan.open_target;
        let resolved_target: &ResolvedTarget = resolved_target;
        let target_netns = Some((&resolved_target.netns, target_netlink));
        let mut involved_targets = vec![resolved_target];
        let mut peer_netns = None;
        if let Some(peer) = peer {
            involved_targets.push(&peer.resolved_target);
            peer_netns = Some((&peer.resolved_target.netns, &mut peer.netlink));
        }

        let phases = StepPhases::split(target_plan.steps);
        let mut transaction = Self {
            executor: Executor::new(host_netlink, target_netns, &ctx.interrupt)
                .with_peer_netns(peer_netns),
            reservations: target_plan.reservations,
            finished: Vec::new(),
            steps_after_commit: phases.after_commit,
            netns: &resolved_target.netns,
            needs_netpipe_dns: false,
            kept_label_lists: AccessLists::default(),
        };

        match transaction.run_steps_before_commit(
            ctx,
            &phases,
            &involved_targets,
            netns_state,
            bridge_locks,
        ) {
            Ok(()) => Ok(transaction),
            Err(error) => Err(transaction.roll_back(ctx, error)),
        }
    }

    /// Prepares the host, creates the links and obtains their leases. Fails if one of the
    /// `involved_targets` has ended meanwhile.
    fn run_steps_before_commit(
        &mut self,
        ctx: &Context,
        phases: &StepPhases<'_>,
        involved_targets: &[&ResolvedTarget],
        netns_state: &NetnsSnapshot,
        bridge_locks: &mut Vec<FileLock>,
    ) -> Result<()> {
        let pending = Vec::from_iter(self.pending_records());
        fault_injection::inject_if_due("the reservation")?;
        // The addresses are reserved now. Make sure that what the plan relied on is still there:
        // the network, the load-balanced services, and the ports that all hosts of a fabric
        // publish.
        let mut networks = Vec::new();
        for (index, record) in pending.iter().enumerate() {
            let network = check_network_unchanged(ctx, record, self.reservations[index].previous)?;
            services::allocate::recreate_services_if_removed(ctx, record)?;
            port_claims::claim_fabric_ports(ctx, record)?;
            self.block_docker_dns_if_link_needs_it(record, network.as_ref())?;
            networks.push(network);
        }

        // Update the tenant's router and the nftables rules before creating the links, so that the
        // rules are ready for the first packet.
        netpipe_tenants::converge(ctx, ConvergeScope::NewAttachments(&pending))?;
        self.executor.run_steps(phases.links)?;
        netpipe_tenants::converge(ctx, ConvergeScope::Linked(&pending))?;
        if let Some(record) = pending.iter().find(|record| !record.own_access_lists().is_empty())
            && GuardTableState::read(self.netns)?.has_access_lists_from_labels()
        {
            self.kept_label_lists =
                labels::read_access_lists_left_after_detach(ctx, involved_targets[0], record);
        }
        let attachments = pending.iter().copied().zip(networks.iter().map(Option::as_ref));
        container_guard::sync_container_filter_table(
            ctx,
            &Vec::from_iter(attachments),
            self.netns,
        )?;
        self.request_leases(phases.leases, bridge_locks)?;

        for target in involved_targets {
            target.require_alive()?;
        }
        self.apply_leases(ctx, netns_state)
    }

    /// Blocks Docker's DNS if the new link needs that, and sets `needs_netpipe_dns`. Runs before the
    /// link exists.
    fn block_docker_dns_if_link_needs_it(
        &mut self,
        record: &AttachmentRecord,
        network: Option<&NetworkSpec>,
    ) -> Result<()> {
        // An exit and some outbound lists work only if the container uses netpipe's DNS server.
        let outbound_list = network.and_then(|spec| record.effective_outbound_list(spec));
        let uses_exit = network.is_some_and(NetworkSpec::uses_exit);
        let restricts_dns = uses_exit
            || outbound_list.is_some_and(|outbound_list| outbound_list.needs_netpipe_dns());
        if restricts_dns && !record.awaits_engine_move() {
            self.needs_netpipe_dns = true;
        }
        bypass_guard::block_docker_dns_for_new_link(record, network, self.netns)
    }

    /// Reserves and configures the addresses that DHCP or SLAAC provided, and fills `finished`.
    fn apply_leases(&mut self, ctx: &Context, netns_state: &NetnsSnapshot) -> Result<()> {
        for reservation in &mut self.reservations {
            let executor = &mut self.executor;
            let (record, unused_addresses) = dhcp::reserve_and_configure_leases(
                ctx,
                executor,
                netns_state,
                reservation.pending,
                &mut reservation.new_ips,
            )?;
            self.finished.push(FinishedRecord { record, unused_addresses });
        }
        Ok(())
    }

    /// Undoes the steps, the reservations and the published ports. Returns `error`, with a hint for
    /// each part that could not be undone.
    fn roll_back(&mut self, ctx: &Context, error: Error) -> Error {
        let failed_undo_steps = self.executor.roll_back();
        for reservation in &self.reservations {
            // Lift the block on Docker's DNS for a link that was new. A link with a previous record
            // keeps it.
            if self.needs_netpipe_dns
                && reservation.previous.is_none()
                && let Err(error) =
                    bypass_guard::release_docker_dns_block_of_link(reservation.pending, self.netns)
            {
                ctx.warn(error.to_string());
            }

            let guard_rollback = match reservation.previous {
                Some(previous) => container_guard::sync_container_filter_table(
                    ctx,
                    &[(previous, None)],
                    self.netns,
                ),
                None => container_guard::sync_container_filter_after_detach(
                    ctx,
                    reservation.pending,
                    &self.kept_label_lists,
                    self.netns,
                ),
            };
            if let Err(error) = guard_rollback {
                ctx.warn(error.to_string());
            }
        }

        let mut reservations = self.reservations.iter();
        let store_rollback = reservations
            .try_for_each(|reservation| undo_record_and_ip_reservation(ctx, reservation));
        let error = add_failed_undo_hints(error, failed_undo_steps, store_rollback);
        publish::roll_back_published_ports(ctx, &Vec::from_iter(self.pending_records()), error)
    }

    fn pending_records(&self) -> impl Iterator<Item = &'a AttachmentRecord> {
        self.reservations.iter().map(|reservation| reservation.pending)
    }

    /// Frees unused addresses and runs the steps that follow the commit. A failure is only a
    /// warning, because the attachment is complete and can no longer be rolled back.
    fn commit_and_announce(mut self, ctx: &Context) -> Vec<AttachmentRecord> {
        self.executor.commit();
        for finished in &self.finished {
            dhcp::free_previous_addresses_or_warn(
                ctx,
                &finished.record,
                &finished.unused_addresses,
            );
        }

        // Make the DNS server reload: the agent may still have cached the address's previous owner,
        // which had another outbound list.
        if self.needs_netpipe_dns
            && let Some(FinishedRecord { record, .. }) = self.finished.first()
        {
            agent::make_dns_server_reload_container(&ctx.state_dir, record.netns_cookie);
        }

        // An interrupt during the wait for the port is the user's choice, and needs no warning.
        if let Err(error) = self.executor.run_steps(self.steps_after_commit)
            && !matches!(error.kind(), ErrorKind::Interrupted(_))
        {
            ctx.warn(format!("attached, but not announced: {error}"));
        }
        self.finished.into_iter().map(|finished| finished.record).collect()
    }
}

/// Fails if another process has removed or changed the attachment's network since `record`, which
/// replaces `previous`, was planned. Returns the network if the attachment has a tenant or ports.
///
/// The record must be reserved. Then it keeps the network from being removed, and any later change
/// of the network finds it.
pub(super) fn check_network_unchanged(
    ctx: &Context,
    record: &AttachmentRecord,
    previous: Option<&AttachmentRecord>,
) -> Result<Option<NetworkSpec>> {
    let needs_managed_network = record.tenant.is_some() || !record.publish.is_empty();
    let inherits = has_newly_inherited_network_settings(record, previous);
    let Some(name) = record.network.as_ref().filter(|_| needs_managed_network || inherits) else {
        return Ok(None);
    };

    if let Some(network) = ctx.registry()?.network_record(name)?
        && (!needs_managed_network || network_still_matches_attachment(&network, record))
        && (!inherits
            || has_inherited_current_network_settings(record, &network.spec)
            || has_inherited_current_network_settings(
                record,
                &resolve_bridge_altname(ctx, network.spec.clone())?,
            ))
    {
        return Ok(needs_managed_network.then_some(network.spec));
    }
    Err(Error::conflict(format!("another process has removed or changed network `{name}`"))
        .with_hint(format!("try again, or see `{}`", command!("netpipe network show", name))))
}

/// Returns whether `record` has just taken settings from its network. Those that it keeps from
/// `previous` may be outdated, which is drift and no race.
pub(super) fn has_newly_inherited_network_settings(
    record: &AttachmentRecord,
    previous: Option<&AttachmentRecord>,
) -> bool {
    let earlier = previous.and_then(|previous| previous.inherited.as_ref());
    record
        .inherited
        .as_ref()
        .is_some_and(|now| earlier.is_none_or(|earlier| earlier.settings != now.settings))
}

/// Returns whether the network is still managed, and still has the record's tenant and link.
fn network_still_matches_attachment(network: &NetworkRecord, record: &AttachmentRecord) -> bool {
    let spec = &network.spec;
    let is_in_subnet =
        |address: &IpNetwork| spec.subnets.iter().any(|subnet| subnet.contains(address.ip()));
    let has_same_link = match &spec.bridge {
        Some(bridge) => *bridge == record.link && spec.vlan == record.access_vlan(),
        None => {
            // A network without a bridge is routed, and its attachments record the router's link to
            // the host, which is named after the tenant's number (`router`).
            let uplink = network.router.map(names::host_uplink_ifname);
            uplink.as_ref() == Some(&record.link) && record.addresses.iter().all(is_in_subnet)
        }
    };
    spec.is_managed() && spec.tenant == record.tenant && has_same_link
}

fn split_steps_at_first_match(
    steps: &[Step],
    predicate: impl Fn(&Step) -> bool,
) -> (&[Step], &[Step]) {
    steps.split_at(steps.iter().position(predicate).unwrap_or(steps.len()))
}

/// Activates a pending record.
///
/// If the record replaces an attachment, the routes and sysctls that the old attachment had saved
/// for restoring first go to the target's other attachments. VLAN filtering that is no longer
/// needed is turned off.
pub fn activate_record(ctx: &Context, pending: &AttachmentRecord) -> Result<AttachmentRecord> {
    if let Some(before) = &pending.replaces {
        displaced_config::hand_saved_settings_to_sibling_links(ctx, before)?;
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

/// Undoes a reservation: restores the previous record and frees the newly reserved addresses, or
/// deletes the record of a new attachment.
fn undo_record_and_ip_reservation(
    ctx: &Context,
    reservation: &AttachmentReservation<'_>,
) -> Result<()> {
    let pending = reservation.pending;
    let registry = ctx.registry()?;
    // Read the record again, because it may have been activated before the failure.
    let Some(stored) = registry.attachment(&pending.owner)? else {
        return Ok(());
    };
    let Some(previous) = reservation.previous else {
        return registry.delete_attachment(&stored);
    };

    registry.update_attachment(&stored, previous)?;
    let mut new_addresses: Vec<_> = stored.addresses_of_both_link_ends().copied().collect();
    new_addresses.retain(|ip| reservation.new_ips.contains(&ip.ip()));
    registry.free_ips_no_longer_in_attachment(pending, &new_addresses)
}
