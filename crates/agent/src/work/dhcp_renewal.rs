//! Renews containers' DHCP leases in the agent, with one thread for each attachment that has no
//! *renewer process* of its own.
//!
//! A thread takes its timers from the attachment's record, so the agent may stop and start at any
//! moment. When the record changes, as after the container's restart, the thread is replaced.
//!
//! The threads share the agent's inotify instance: a change of a namespace file queues the lease
//! check, which wakes the thread.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::os::unix::net::UnixStream;
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use super::AgentSharedResources;
use crate::inbox::WorkKey;
use crate::queue::{EVENT_COALESCE_DELAY, WorkOutcome};
use crate::status::{AgentReporter, WorkSubject};
use netpipe_attach::dhcp::renewer::{
    LeaseRenewer, RenewerMode, find_link_index, find_target_by_netns_cookie, needs_engine_lookup,
};
use netpipe_attach::dhcp::renewer_process;
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _, lock_ignoring_poison};
use netpipe_context::agent::{AgentEvent, AgentEventKind};
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_lookup::ResolvedTarget;
use netpipe_reconcile::{ObjectId, WatchKey};
use netpipe_registry::lease::AddressLease;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};

/// The delay before restarting a failed thread, because a DHCP server may keep sending an unusable
/// reply.
const FAILURE_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct DhcpRenewerThreads {
    /// The attachments that use DHCP, each with its renewer thread if the agent runs one.
    by_attachment: Mutex<BTreeMap<ObjectId, Option<RenewerThread>>>,
}

/// A handle to a renewer thread, which stops when the handle is dropped.
struct RenewerThread {
    /// The attachment record with which the thread was started.
    record: AttachmentRecord,
    /// One end of a socket pair. A byte makes the thread check its target, and the thread stops
    /// when it sees this end close.
    socket: UnixStream,
    /// Receives the thread's startup result, and disconnects once the thread has exited.
    alive: mpsc::Receiver<Result<()>>,
}

impl RenewerThread {
    /// Returns whether the thread still runs, and was started for the same link and DHCP request as
    /// `record`.
    fn is_running_for_same_link_and_request(&self, record: &AttachmentRecord) -> bool {
        let old = &self.record;
        let new = record;
        // A repair that found no DHCP server marks its lease as due immediately, with a `rebind`
        // time of 0. The running thread has the old timers, so it must be replaced.
        let is_newly_due =
            |lease: &AddressLease| lease.rebind == 0 && !old.leasing.leases.contains(lease);

        let is_alive = matches!(self.alive.try_recv(), Err(mpsc::TryRecvError::Empty));
        let is_same_link = old.netns_cookie == new.netns_cookie && old.mac == new.mac;
        let is_same_request = old.leasing.requested_kinds == new.leasing.requested_kinds
            && old.leasing.options == new.leasing.options;
        is_alive && is_same_link && is_same_request && !new.leasing.leases.iter().any(is_newly_due)
    }
}

/// Enqueues the lease check for an object that uses DHCP, or used to.
pub(super) fn queue_lease_check_if_using_dhcp(
    shared: &AgentSharedResources,
    id: &ObjectId,
    record: Option<&AttachmentRecord>,
) {
    let uses_dhcp = record.is_some_and(|record| !record.leasing.requested_kinds.is_empty());
    if uses_dhcp || lock_ignoring_poison(&shared.memory.leases.by_attachment).contains_key(id) {
        shared.inbox.add(WorkKey::Leases(id.clone()), Duration::ZERO);
    }
}

/// Starts or stops the thread that renews an attachment's DHCP leases. Also runs while the agent is
/// paused, because a lease could otherwise expire.
pub(super) fn start_or_stop_renewer(
    shared: &AgentSharedResources,
    id: &ObjectId,
    subject: &mut WorkSubject,
) -> Result<WorkOutcome> {
    let ctx = shared.open_read_context(None)?;
    let object = id.load_object(&ctx)?;
    let threads = || lock_ignoring_poison(&shared.memory.leases.by_attachment);
    let previous = threads().remove(id).flatten();

    let record = object.as_ref().and_then(|object| object.attachment_record());
    // The attachment is gone, or has no lease to renew. Returning drops `previous`, which stops its
    // thread.
    let Some(record) = record.filter(|record| record.leasing.needs_periodic_dhcp_renewal()) else {
        shared.inbox.unsubscribe(&WorkKey::Leases(id.clone()));
        return Ok(WorkOutcome::Done);
    };

    subject.label = format!("leases of {} {}", record.owner.target, record.owner.ifname);
    subject.owner = Some(record.owner.clone());

    // Keep the previous thread if it still fits the record; dropping it stops it.
    let has_renewer_process = renewer_process::find_renewer_pid(&ctx, &record.owner).is_some();
    let kept = previous.filter(|thread| {
        !has_renewer_process && thread.is_running_for_same_link_and_request(record)
    });
    let is_renewed = has_renewer_process || kept.is_some();
    threads().insert(id.clone(), kept);
    if !is_renewed
        && let Some(resolved_target) = resolve_target_if_link_exists(shared, &ctx, record)?
    {
        let thread = spawn_renewer_thread(shared, id, resolved_target, record)?;
        threads().insert(id.clone(), Some(thread));
    }

    // Wake a new thread too, because its namespace file may have gone before the subscription. The
    // write fails only if the thread has ended, or has wakeups to read.
    if let Some(Some(thread)) = threads().get_mut(id) {
        let _ = thread.socket.write(&[0]);
    }
    Ok(WorkOutcome::Done)
}

/// Resolves an attachment's target, or returns `None` if its link is missing. Repairing the link
/// enqueues the lease check again.
fn resolve_target_if_link_exists(
    shared: &AgentSharedResources,
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<ResolvedTarget>> {
    if record.is_unfinished() {
        return Ok(None);
    }

    let Some(resolved_target) = find_running_target(shared, ctx, record)? else {
        return Ok(None);
    };

    let link_exists = record.is_in_netns(ctx.boot_id()?, resolved_target.netns.cookie()?)
        && find_link_index(&resolved_target, record)?.is_some();
    Ok(link_exists.then_some(resolved_target))
}

/// Finds an attachment's target through its engine, or by its namespace cookie if the engine cannot
/// tell. Returns `None` if the target is not running.
fn find_running_target(
    shared: &AgentSharedResources,
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<ResolvedTarget>> {
    let engine_responds = |socket: &String| {
        shared.check_engine_usable_or_queue_probe(ctx.resolve_engine_socket(socket).as_ref())
    };
    let may_query =
        !needs_engine_lookup(record) || record.engine.as_ref().is_some_and(engine_responds);
    if !may_query {
        return find_target_by_netns_cookie(ctx, record);
    }

    match target_state::query_for_record(ctx, record) {
        Ok(TargetState::Here(resolved_target)) => Ok(Some(*resolved_target)),
        Ok(_) => Ok(None),
        Err(_) => find_target_by_netns_cookie(ctx, record),
    }
}

/// Reports the `result` of a renewal loop if it is a failure. Returns how long to wait before the
/// attachment is checked again.
fn report_renewal_error_and_choose_delay<T>(
    reporter: &AgentReporter,
    owner: &AttachmentId,
    result: Result<T>,
) -> Duration {
    match result {
        Err(error) if !matches!(error.kind(), ErrorKind::Interrupted(_)) => {
            let message = format!("cannot renew its leases: {error}");
            reporter.emit_event(&AgentEvent::for_attachment(
                AgentEventKind::Warning,
                owner,
                &message,
            ));
            FAILURE_RETRY_DELAY
        }
        _ => EVENT_COALESCE_DELAY,
    }
}

/// Spawns a renewer thread. Returns only once the thread's sockets are open, so that the queue
/// backs off after a failure.
fn spawn_renewer_thread(
    shared: &AgentSharedResources,
    id: &ObjectId,
    resolved_target: ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<RenewerThread> {
    let context = || "cannot start a thread for the leases".to_owned();
    let (socket, thread_socket) = UnixStream::pair().or_fail_with(context)?;
    socket.set_nonblocking(true).or_fail_with(context)?;
    thread_socket.set_nonblocking(true).or_fail_with(context)?;
    let (startup_tx, startup_rx) = mpsc::channel();

    let settings = shared.settings.clone();
    let interrupt = shared.interrupt.clone();
    let inbox = shared.inbox.clone();
    let reporter = shared.reporter.clone();
    let key = WorkKey::Leases(id.clone());
    let netns_file = resolved_target.netns_path().filter(|_| resolved_target.pid().is_none());
    shared.subscribe_key_to_topics(key.clone(), Vec::from_iter(netns_file.map(WatchKey::File)));

    let thread_record = record.clone();
    let renew = move || {
        let owner = thread_record.owner.clone();
        let opened = settings.build_context(StoreAccessMode::RESTORE, interrupt).and_then(|ctx| {
            let renewer = LeaseRenewer::start(
                &ctx,
                RenewerMode::Agent(thread_socket),
                resolved_target,
                thread_record,
            )?;
            Ok((ctx, renewer))
        });
        let (ctx, renewer) = match opened {
            Ok(opened) => opened,
            Err(error) => return drop(startup_tx.send(Err(error))),
        };
        drop(startup_tx.send(Ok(())));

        let log = |text: &str| tracing::info!(target = %owner.target, "{text}");
        let delay = report_renewal_error_and_choose_delay(
            &reporter,
            &owner,
            renewer.run_renewal_loop(&ctx, &log),
        );
        // Disconnect the channel first, so that the check sees that this thread has ended.
        drop(startup_tx);
        inbox.add(key, delay);
    };

    std::thread::Builder::new().spawn(renew).or_fail_with(context)?;
    let startup_result = startup_rx.recv().map_err(|_| Error::failed(context()))?;
    startup_result?;
    Ok(RenewerThread { record: record.clone(), socket, alive: startup_rx })
}
