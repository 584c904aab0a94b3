//! The agent renews each DHCP lease that no process of its own holds, with a thread for each attachment.
//!
//! A thread starts from the times in the record, so the agent may end and start at any moment.

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use super::AgentSharedResources;
use crate::inbox::WorkKey;
use crate::queue::{EVENT_COALESCE_DELAY, WorkOutcome};
use crate::status::WorkSubject;
use netpipe_attach::dhcp::renewer::{
    LeaseRenewer, RenewerMode, find_link_index, find_target_by_netns_cookie, needs_engine_lookup,
};
use netpipe_attach::dhcp::renewer_process;
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _, lock_ignoring_poison};
use netpipe_context::agent::{AgentEvent, AgentEventKind};
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_lookup::ResolvedTarget;
use netpipe_reconcile::ObjectId;
use netpipe_registry::lease::AddressLease;
use netpipe_registry::record::AttachmentRecord;
use netpipe_sys::procfile;

/// The pause after a thread has failed: a server may repeat an answer that cannot be used.
const FAILURE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The attachments that ask for leases, each with its thread if it has one.
#[derive(Default)]
pub struct DhcpRenewerThreads(Mutex<BTreeMap<ObjectId, Option<RenewerThread>>>);

/// The thread ends when this is dropped.
struct RenewerThread {
    record: AttachmentRecord,
    _stop: UnixStream,
    /// Disconnected once the thread has ended.
    alive: mpsc::Receiver<Result<()>>,
}

impl RenewerThread {
    fn is_current_for(&self, record: &AttachmentRecord) -> bool {
        let was = &self.record;
        let is = record;
        // A repair that found no server leaves its lease due at once.
        let is_newly_due =
            |lease: &AddressLease| lease.rebind == 0 && !was.leasing.leases.contains(lease);
        matches!(self.alive.try_recv(), Err(mpsc::TryRecvError::Empty))
            && (was.netns_cookie, was.mac) == (is.netns_cookie, is.mac)
            && (&was.leasing.asks, &was.leasing.told) == (&is.leasing.asks, &is.leasing.told)
            && !is.leasing.leases.iter().any(is_newly_due)
    }
}

/// Adds the key for the leases of an object that asks for some, or did so.
pub(super) fn queue_if_using_dhcp(
    shared: &AgentSharedResources,
    id: &ObjectId,
    record: Option<&AttachmentRecord>,
) {
    let asks = record.is_some_and(|record| !record.leasing.asks.is_empty());
    if asks || lock_ignoring_poison(&shared.memory.leases.0).contains_key(id) {
        shared
            .inbox
            .add(WorkKey::Leases(id.clone()), Duration::ZERO);
    }
}

/// Starts or ends the thread of an attachment. A pause does not count here: a lease would run out in it.
pub(super) fn start_or_stop_renewer(
    shared: &AgentSharedResources,
    id: &ObjectId,
    subject: &mut WorkSubject,
) -> Result<WorkOutcome> {
    let ctx = shared.open_read_context(None)?;
    let object = id.load_object(&ctx)?;
    let threads = || lock_ignoring_poison(&shared.memory.leases.0);
    let before = threads().remove(id).flatten();
    let record = object
        .as_ref()
        .and_then(|object| object.attachment_record());
    let Some(record) = record.filter(|record| record.leasing.needs_renewal()) else {
        return Ok(WorkOutcome::Done);
    };
    subject.label = format!("leases of {} {}", record.owner.target, record.owner.ifname);
    subject.owner = Some(record.owner.clone());
    let has_holder = renewer_process::find_renewer_pid(&ctx, &record.owner).is_some();
    let kept = before.filter(|thread| !has_holder && thread.is_current_for(record));
    let is_served = has_holder || kept.is_some();
    threads().insert(id.clone(), kept);
    if !is_served && let Some(place) = resolve_target_if_link_exists(shared, &ctx, record)? {
        let thread = spawn_renewer_thread(shared, id, place, record)?;
        threads().insert(id.clone(), Some(thread));
    }
    Ok(WorkOutcome::Done)
}

/// The place of an attachment whose link is there. The repair of any other adds the key again.
fn resolve_target_if_link_exists(
    shared: &AgentSharedResources,
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<ResolvedTarget>> {
    if record.is_unfinished() {
        return Ok(None);
    }
    let answers = |socket: &String| {
        shared.probe_engine_or_queue_recheck(ctx.resolve_engine_socket(socket).as_ref())
    };
    let may_ask = !needs_engine_lookup(record) || record.engine.as_ref().is_some_and(answers);
    let place = match may_ask.then(|| target_state::query_for_record(ctx, record)) {
        Some(Ok(TargetState::Here(place))) => Some(*place),
        Some(Ok(_)) => None,
        Some(Err(_)) | None => find_target_by_netns_cookie(ctx, record)?,
    };
    let Some(place) = place else {
        return Ok(None);
    };
    let is_there = record.is_in_netns(ctx.boot_id()?, place.netns.cookie()?)
        && find_link_index(&place, record)?.is_some();
    Ok(is_there.then_some(place))
}

/// Returns once the thread's sockets are open, so that the queue backs off from a failure.
fn spawn_renewer_thread(
    shared: &AgentSharedResources,
    id: &ObjectId,
    resolved_target: ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<RenewerThread> {
    // Each thread has about ten descriptors.
    procfile::raise_fd_limit();
    let cannot = || "cannot start a thread for the leases".to_owned();
    let (stop, stopped) = UnixStream::pair().or_fail_with(cannot)?;
    stopped.set_nonblocking(true).or_fail_with(cannot)?;
    let (started, alive) = mpsc::channel();
    let settings = shared.settings.clone();
    let interrupt = shared.interrupt.clone();
    let inbox = shared.inbox.clone();
    let reporter = shared.reporter.clone();
    let key = WorkKey::Leases(id.clone());
    let own = record.clone();
    let renew = move || {
        let owner = own.owner.clone();
        let opened = settings
            .build_context(StoreAccessMode::RESTORE, interrupt)
            .and_then(|ctx| {
                let holding =
                    LeaseRenewer::start(&ctx, RenewerMode::Agent(stopped), resolved_target, own)?;
                Ok((ctx, holding))
            });
        let (ctx, holding) = match opened {
            Ok(opened) => opened,
            Err(error) => return drop(started.send(Err(error))),
        };
        drop(started.send(Ok(())));
        let tell = |text: &str| tracing::info!(target = %owner.target, "{text}");
        let pause = match holding.run_renewal_loop(&ctx, &tell) {
            Err(error) if !matches!(error.kind(), ErrorKind::Interrupted(_)) => {
                let why = format!("cannot renew its leases: {error}");
                reporter.emit_event(&AgentEvent::for_attachment(
                    AgentEventKind::Warning,
                    &owner,
                    &why,
                ));
                FAILURE_RETRY_DELAY
            }
            _ => EVENT_COALESCE_DELAY,
        };
        drop(started);
        inbox.add(key, pause);
    };
    std::thread::Builder::new()
        .spawn(renew)
        .or_fail_with(cannot)?;
    alive.recv().map_err(|_| Error::failed(cannot()))??;
    Ok(RenewerThread {
        record: record.clone(),
        _stop: stop,
        alive,
    })
}
