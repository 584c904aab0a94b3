//! The agent renews each DHCP lease that no process of its own holds, with a thread for each attachment.
//!
//! A thread starts from the times in the record, so the agent may end and start at any moment.

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use super::Work;
use crate::inbox::Key;
use crate::queue::{GATHER, Outcome};
use crate::status::Subject;
use netpipe_attach::dhcp::hold;
use netpipe_attach::dhcp::holding::{
    Holder, Holding, find_link_index, needs_engine, without_engine,
};
use netpipe_base::{Context as _, Error, Kind, Result, locked};
use netpipe_context::agent::{Event, What};
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::{Context, Purpose};
use netpipe_reconcile::Id;
use netpipe_registry::lease::Lease;
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::Place;
use netpipe_sys::procfile;

/// The pause after a thread has failed: a server may repeat an answer that cannot be used.
const AFTER_FAILURE: Duration = Duration::from_secs(5);

/// The attachments that ask for leases, each with its thread if it has one.
#[derive(Default)]
pub struct Memory(Mutex<BTreeMap<Id, Option<Thread>>>);

/// The thread ends when this is dropped.
struct Thread {
    record: AttachmentRecord,
    _stop: UnixStream,
    /// Disconnected once the thread has ended.
    alive: mpsc::Receiver<Result<()>>,
}

impl Thread {
    fn works_for(&self, record: &AttachmentRecord) -> bool {
        let (was, is) = (&self.record, record);
        // A repair that found no server leaves its lease due at once.
        let is_newly_due = |lease: &Lease| lease.rebind == 0 && !was.leasing.leases.contains(lease);
        matches!(self.alive.try_recv(), Err(mpsc::TryRecvError::Empty))
            && (was.netns_cookie, was.mac) == (is.netns_cookie, is.mac)
            && (&was.leasing.asks, &was.leasing.told) == (&is.leasing.asks, &is.leasing.told)
            && !is.leasing.leases.iter().any(is_newly_due)
    }
}

/// Adds the key for the leases of an object that asks for some, or did so.
pub(super) fn notice(work: &Work, id: &Id, record: Option<&AttachmentRecord>) {
    let asks = record.is_some_and(|record| !record.leasing.asks.is_empty());
    if asks || locked(&work.memory.leases.0).contains_key(id) {
        work.inbox.add(Key::Leases(id.clone()), Duration::ZERO);
    }
}

/// Starts or ends the thread of an attachment. A pause does not count here: a lease would run out in it.
pub(super) fn assign(work: &Work, id: &Id, subject: &mut Subject) -> Result<Outcome> {
    let ctx = work.reader(None)?;
    let object = id.find(&ctx)?;
    let threads = || locked(&work.memory.leases.0);
    let before = threads().remove(id).flatten();
    let record = object.as_ref().and_then(|object| object.attachment());
    let Some(record) = record.filter(|record| record.leasing.needs_renewal()) else {
        return Ok(Outcome::Done);
    };
    subject.label = format!("leases of {} {}", record.owner.target, record.owner.ifname);
    subject.owner = Some(record.owner.clone());
    let has_holder = hold::holder(&ctx, &record.owner).is_some();
    let kept = before.filter(|thread| !has_holder && thread.works_for(record));
    let is_served = has_holder || kept.is_some();
    threads().insert(id.clone(), kept);
    if !is_served && let Some(place) = place(work, &ctx, record)? {
        let thread = start(work, id, place, record)?;
        threads().insert(id.clone(), Some(thread));
    }
    Ok(Outcome::Done)
}

/// The place of an attachment whose link is there. The repair of any other adds the key again.
fn place(work: &Work, ctx: &Context, record: &AttachmentRecord) -> Result<Option<Place>> {
    if record.is_unfinished() {
        return Ok(None);
    }
    let answers = |socket: &String| work.answers(ctx.engine_socket(socket).as_ref());
    let may_ask = !needs_engine(record) || record.engine.as_ref().is_some_and(answers);
    let place = match may_ask.then(|| target_state::of(ctx, record)) {
        Some(Ok(TargetState::Here(place))) => Some(*place),
        Some(Ok(_)) => None,
        Some(Err(_)) | None => without_engine(ctx, record)?,
    };
    let Some(place) = place else {
        return Ok(None);
    };
    let is_there = record.is_of(ctx.boot_id()?, place.netns.cookie()?)
        && find_link_index(&place, record)?.is_some();
    Ok(is_there.then_some(place))
}

/// Returns once the thread's sockets are open, so that the queue backs off from a failure.
fn start(work: &Work, id: &Id, place: Place, record: &AttachmentRecord) -> Result<Thread> {
    // Each thread has about ten descriptors.
    procfile::raise_limit();
    let cannot = || "cannot start a thread for the leases".to_owned();
    let (stop, stopped) = UnixStream::pair().or_failed(cannot)?;
    stopped.set_nonblocking(true).or_failed(cannot)?;
    let (started, alive) = mpsc::channel();
    let (settings, interrupt) = (work.settings.clone(), work.interrupt.clone());
    let (inbox, reporter) = (work.inbox.clone(), work.reporter.clone());
    let (key, own) = (Key::Leases(id.clone()), record.clone());
    let renew = move || {
        let owner = own.owner.clone();
        let opened = settings
            .context(Purpose::RESTORE, interrupt)
            .and_then(|ctx| {
                let holding = Holding::start(&ctx, Holder::Agent(stopped), place, own)?;
                Ok((ctx, holding))
            });
        let (ctx, holding) = match opened {
            Ok(opened) => opened,
            Err(error) => return drop(started.send(Err(error))),
        };
        drop(started.send(Ok(())));
        let tell = |text: &str| tracing::info!(target = %owner.target, "{text}");
        let pause = match holding.run(&ctx, &tell) {
            Err(error) if !matches!(error.kind(), Kind::Interrupted(_)) => {
                let why = format!("cannot renew its leases: {error}");
                reporter.report(&Event::of_attachment(What::Warning, &owner, &why));
                AFTER_FAILURE
            }
            _ => GATHER,
        };
        drop(started);
        inbox.add(key, pause);
    };
    std::thread::Builder::new().spawn(renew).or_failed(cannot)?;
    alive.recv().map_err(|_| Error::failed(cannot()))??;
    Ok(Thread {
        record: record.clone(),
        _stop: stop,
        alive,
    })
}
