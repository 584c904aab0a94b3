//! The lease holder: a process that renews leases, applies the servers' changes, and releases the
//! leases when its target ends or it is stopped.

use std::ffi::OsString;
use std::io::{BufRead, BufReader, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use super::{drop_leases, meant, release_at, running_record, take};
use crate::error::{Context as _, Error, Kind, Result};
use crate::exec::dhcp::{asking, asking6, held4, held6};
use crate::ops::context::messages::while_doing;
use crate::ops::targets::site::Site;
use crate::ops::{Context, PASSWORD};
use crate::plan::lease::client;
use crate::registry::lease::{Lease, LeaseKind, now};
use crate::registry::record::{AttachmentRecord, Owner};
use crate::resolve::Place;
use crate::resolve::place::Watch;
use crate::spec::Attachment;
use crate::sys::dhcp::{Given, Given4};
use crate::sys::dhcp_keep::{Event, Keeper};
use crate::sys::lock::{self, OwnLock};
use crate::sys::monitor::LinkEvents;
use crate::sys::{link, process, router};

/// The lock class of holders.
const CLASS: &str = "hold";

/// The pause before retrying an unreachable store.
const AWAY: Duration = Duration::from_secs(5);

/// How long a holder may take to exit once its link is gone.
const LAST_WORDS: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum End {
    Gone,
    /// The attachment was detached, or its link deleted.
    Detached,
    Stopped,
}

/// The process id of an attachment's lease holder.
pub fn holder(ctx: &Context, owner: &Owner) -> Option<u32> {
    let text = lock::holder(&ctx.state_dir, CLASS, &owner.to_string())?;
    text.trim().parse().ok()
}

/// The file that this process has open for writing, and closes when it ends.
pub fn lock_file(ctx: &Context, owner: &Owner) -> std::path::PathBuf {
    lock::own_path(&ctx.state_dir, CLASS, &owner.to_string())
}

/// Takes the holder's lock for an attachment.
pub fn claim(ctx: &Context, owner: &Owner) -> Result<OwnLock> {
    let name = owner.to_string();
    lock::try_take_own(&ctx.state_dir, CLASS, &name)?.ok_or_else(|| {
        let who = holder(ctx, owner).map_or_else(String::new, |pid| format!(" (process {pid})"));
        Error::conflict(format!(
            "another netpipe process renews the leases of `{}` of `{}`{who}",
            owner.ifname, owner.target
        ))
        .hint("stop that process first")
    })
}

/// Renews an attachment's leases until its target ends, it is detached, or a signal arrives; then
/// they are released. `tell` gets one line for each event.
pub fn hold(ctx: &Context, owner: &Owner, tell: &dyn Fn(&str)) -> Result<End> {
    let doing = format!("cannot hold the leases of `{}`", owner.target);
    while_doing(&doing, || held(ctx, owner, tell))
}

/// Starts a background holder, and records that one is needed after restarts too. Returns its
/// process id once it is running.
pub fn background(ctx: &Context, owner: &Owner) -> Result<u32> {
    let registry = ctx.registry()?;
    let is_held = registry
        .attachment(owner)?
        .is_some_and(|record| record.leasing.held);
    let pid = match holder(ctx, owner).filter(|_| is_held) {
        Some(pid) => pid,
        None => start(ctx, owner)?,
    };
    let _lock = ctx.lock_target(&owner.target)?;
    if let Some(record) = registry.attachment(owner)?.filter(|one| !one.leasing.held) {
        let mut held = record.clone();
        held.leasing.held = true;
        registry.update(&record, &held)?;
    }
    Ok(pid)
}

/// Whether the background process that should renew the leases of an attachment is missing.
pub fn is_missing(ctx: &Context, record: &AttachmentRecord) -> bool {
    record.leasing.held && holder(ctx, &record.owner).is_none()
}

/// Restarts the holder of a repaired attachment if it has exited. For a new link (`is_new`), first
/// waits for the old link's holder to exit.
pub fn resume(ctx: &Context, owner: &Owner, is_new: bool) -> Result<()> {
    let record = ctx.registry()?.attachment(owner)?;
    if !record.as_ref().is_some_and(|record| record.leasing.held) {
        return Ok(());
    }
    let nobody = match is_new {
        true => await_nobody(ctx, owner)?,
        false => holder(ctx, owner).is_none(),
    };
    match nobody {
        // A command and the agent may both start one; either will do.
        true => match start(ctx, owner) {
            Err(error) if holder(ctx, owner).is_none() => Err(error),
            _ => Ok(()),
        },
        false => Ok(()),
    }
}

/// Restarts the holder after a failed replacement was rolled back. Errors are only warnings, since
/// the replacement's error is the one to report.
pub fn resume_replaced(ctx: &Context, request: &Attachment) {
    let records = ctx
        .recorded(&request.target)
        .and_then(|target| ctx.registry()?.of_target(&target));
    let mut records = records.unwrap_or_default();
    let asked = request.ifname.as_ref();
    records.retain(|record| asked.is_none_or(|asked| *asked == record.owner.ifname));
    for record in records {
        if let Err(error) = resume(ctx, &record.owner, true) {
            let ifname = &record.owner.ifname;
            ctx.warn(format!(
                "no process renews the leases of `{ifname}`: {error}"
            ));
        }
    }
}

fn start(ctx: &Context, owner: &Owner) -> Result<u32> {
    let words = words(ctx, owner)?;
    let cannot = || "cannot start a process in the background".to_owned();
    let mut child = process::start_again(&words, password(ctx)).or_failed(cannot)?;
    if ctx.starting.is_some() {
        // Do not wait: the holder queries the engine, which answers only once the container runs.
        return Ok(child.id());
    }
    // Its first line of output means that it is running; without one it has exited.
    let mut line = String::new();
    if let Some(out) = child.stdout.take() {
        BufReader::new(out).read_line(&mut line).or_failed(cannot)?;
    }
    if !line.is_empty() {
        return Ok(child.id());
    }
    let mut why = String::new();
    if let Some(mut err) = child.stderr.take() {
        err.read_to_string(&mut why).or_failed(cannot)?;
    }
    child.wait().or_failed(cannot)?;
    let why = why.lines().next().unwrap_or_default();
    let why = why.trim_start_matches("error: ");
    Err(Error::failed(match why.is_empty() {
        true => cannot(),
        false => why.to_owned(),
    }))
}

/// The store's password as an environment variable, since command lines are public.
fn password(ctx: &Context) -> Option<(&str, &str)> {
    Some((PASSWORD, ctx.remote.as_ref()?.password()?))
}

/// The holder's command line, with this context's global options.
fn words(ctx: &Context, owner: &Owner) -> Result<Vec<OsString>> {
    // The holder has another working directory.
    let state_dir = std::path::absolute(&ctx.state_dir)
        .or_failed(|| format!("cannot find `{}`", ctx.state_dir.display()))?;
    let mut words: Vec<OsString> = vec!["--state-dir".into(), state_dir.into()];
    words.extend(["--host-name".into(), ctx.host.clone().into()]);
    if let Some(engine) = &ctx.engine {
        words.extend(["--engine".into(), engine.into()]);
    }
    if let Some(ovs_db) = &ctx.ovs_db {
        words.extend(["--ovs-db".into(), ovs_db.to_string().into()]);
    }
    if let Some(remote) = &ctx.remote {
        words.extend(remote.words()?);
    } else if ctx.is_embedded {
        words.extend(["--kv".into(), crate::ops::context::EMBEDDED.into()]);
    }
    words.extend(["dhcp".into(), "hold".into(), "--".into()]);
    words.push(owner.target.to_string().into());
    words.push(owner.ifname.as_str().into());
    Ok(words)
}

/// Waits for the holder of a vanished link to exit, as it does after a replacement or a restart.
/// Returns whether there is no holder now.
pub fn await_nobody(ctx: &Context, owner: &Owner) -> Result<bool> {
    let end = Instant::now() + LAST_WORDS;
    while holder(ctx, owner).is_some() {
        if Instant::now() > end {
            return Ok(false);
        }
        ctx.interrupt.pause(Duration::from_millis(20))?;
    }
    Ok(true)
}

fn held(ctx: &Context, owner: &Owner, tell: &dyn Fn(&str)) -> Result<End> {
    let _claim = claim(ctx, owner)?;
    let (place, record) = running_record(ctx, owner)?;
    meant(&record)?;
    let mut holding = Holding::start(ctx, &place, record)?;
    tell(&holding.summary());
    let ended = loop {
        match holding.next(ctx, tell) {
            Ok(None) => {}
            Ok(Some(end)) => break Ok(end),
            Err(error) if matches!(error.kind(), Kind::Interrupted(_)) => {
                ctx.interrupt.clear();
                break Ok(End::Stopped);
            }
            Err(error) => break Err(error),
        }
    };
    if !matches!(ended, Ok(End::Detached)) {
        with_store(ctx, |ctx| holding.give_back(ctx))?;
    }
    ended
}

/// The state of a running holder.
struct Holding<'a> {
    place: &'a Place,
    record: AttachmentRecord,
    link: u32,
    keeper: Keeper,
    target: Watch,
    links: LinkEvents,
}

impl<'a> Holding<'a> {
    fn start(ctx: &Context, place: &'a Place, record: AttachmentRecord) -> Result<Self> {
        let cannot = || format!("cannot watch `{}`", record.owner.target);
        let target = place.watch().or_failed(cannot)?;
        let dev = &record.owner.ifname;
        let links = place.netns.run(LinkEvents::subscribe)?.or_failed(cannot)?;
        let mut netlink = place.netlink()?;
        let link = link::index(&mut netlink, dev.as_str())
            .or_failed(|| format!("cannot look up the link `{dev}`"))?;
        let client = client(&record);
        let asks = |kind| record.leasing.asks.contains(&kind);
        let valid = |kind| {
            let all = record.leasing.of(kind);
            all.filter(|lease| !lease.is_over(now()))
        };
        let v4 = asks(LeaseKind::Dhcp).then(|| {
            let held = valid(LeaseKind::Dhcp).find_map(held4);
            (asking(&client, dev, link), held)
        });
        let interrupt = &ctx.interrupt;
        let keeper = place.netns.run(|| {
            let v6 = match asks(LeaseKind::Dhcp6) {
                true => {
                    let end = Instant::now() + Duration::from_secs(10);
                    let source = router::await_link_local(link, end, interrupt)?;
                    let held = valid(LeaseKind::Dhcp6).find_map(held6);
                    Some((asking6(&client, link, source), held))
                }
                false => None,
            };
            Keeper::start(v4, v6)
        })??;
        Ok(Self {
            place,
            record,
            link,
            keeper,
            target,
            links,
        })
    }

    fn summary(&self) -> String {
        let owner = &self.record.owner;
        let each = self.record.leasing.leases.iter();
        let each: Vec<_> = each.map(|lease| lease.address.to_string()).collect();
        format!(
            "holding: {} {} with {}",
            owner.target,
            owner.ifname,
            match each.is_empty() {
                true => "nothing yet".to_owned(),
                false => each.join(","),
            }
        )
    }

    /// Waits for the next event and handles it.
    fn next(&mut self, ctx: &Context, tell: &dyn Fn(&str)) -> Result<Option<End>> {
        let Self {
            place,
            keeper,
            target,
            links,
            ..
        } = self;
        let watched: [BorrowedFd<'_>; 2] = [target.as_fd(), links.as_fd()];
        let interrupt = &ctx.interrupt;
        let event = place.netns.run(|| keeper.next(&watched, interrupt))??;
        let dev = self.record.owner.ifname.clone();
        match event {
            Event::Woken => return self.look(),
            Event::Given4(given) => return self.apply4(ctx, given, tell),
            Event::Given6(given) => {
                return self.apply(ctx, (LeaseKind::Dhcp6, &Given::V6(given)), tell);
            }
            Event::Lost4 => patiently(ctx, tell, |ctx| self.lose(ctx, LeaseKind::Dhcp))?,
            Event::Lost6 => patiently(ctx, tell, |ctx| self.lose(ctx, LeaseKind::Dhcp6))?,
        }
        tell(&format!("{dev}: the lease ended, requesting another one"));
        Ok(None)
    }

    /// Checks that the target and the link still exist.
    fn look(&mut self) -> Result<Option<End>> {
        self.target.forget();
        let cannot = || "cannot look at the links of the target".to_owned();
        self.links.forget().or_failed(cannot)?;
        if !self.place.is_current() {
            return Ok(Some(End::Gone));
        }
        let mut netlink = self.place.netlink()?;
        let found = link::get_by_index(&mut netlink, self.link).or_failed(cannot)?;
        Ok(found.is_none().then_some(End::Detached))
    }

    /// Reloads the record, and returns whether it is still the held one.
    fn recorded(&mut self, ctx: &Context) -> Result<bool> {
        match ctx.registry()?.attachment(&self.record.owner)? {
            Some(now) if !now.is_unfinished() && now.netns_cookie == self.record.netns_cookie => {
                self.record = now;
                Ok(true)
            }
            _ => Ok(false),
        }
    }

    /// Applies a DHCPv4 lease. If its address is in use, another is requested, and the keeper
    /// continues with the final one.
    fn apply4(&mut self, ctx: &Context, given: Given4, tell: &dyn Fn(&str)) -> Result<Option<End>> {
        let address = given.address;
        match self.apply(ctx, (LeaseKind::Dhcp, &Given::V4(given)), tell) {
            // The address may be free by the time the server offers it again.
            Err(error) if error.kind() == Kind::Conflict => {
                tell(&error.to_string());
                self.keeper.keep4(None)?;
                return Ok(None);
            }
            Ok(None) => {}
            ended => return ended,
        }
        let held = self.record.leasing.of(LeaseKind::Dhcp).find_map(held4);
        if held.is_some_and(|held| held.address != address) {
            self.keeper.keep4(held)?;
        }
        Ok(None)
    }

    /// Records new leases, waiting for the store if need be, because no other process renews them.
    fn apply(
        &mut self,
        ctx: &Context,
        (kind, given): (LeaseKind, &Given),
        tell: &dyn Fn(&str),
    ) -> Result<Option<End>> {
        patiently(ctx, tell, |ctx| {
            let _lock = ctx.lock_target(&self.record.owner.target)?;
            if !self.recorded(ctx)? {
                return Ok(Some(End::Detached));
            }
            let mut site = Site::open(ctx, self.place, |_| Vec::new())?;
            let before: Vec<_> = self.record.leasing.addresses().copied().collect();
            self.record = take(ctx, &mut site, &self.record, given.clone())?;
            let is_same = self.record.leasing.addresses().eq(&before);
            let verb = if is_same { "renewed" } else { "changed" };
            let dev = &self.record.owner.ifname;
            for lease in self.record.leasing.of(kind) {
                let (ip, seconds) = (lease.address.ip(), lease.seconds);
                tell(&format!("{verb}: {dev}: {ip} for {seconds} s"));
            }
            ctx.warnings().iter().for_each(|warning| tell(warning));
            Ok(None)
        })
    }

    fn lose(&mut self, ctx: &Context, kind: LeaseKind) -> Result<()> {
        let _lock = ctx.lock_target(&self.record.owner.target)?;
        let kept = |record: &AttachmentRecord| record.leasing.of(kind).find_map(held4);
        let had = kept(&self.record).map(|held| held.address);
        if self.recorded(ctx)? {
            let valid = |lease: &&Lease| !lease.is_over(now());
            let now = self.record.leasing.of(kind).filter(valid).find_map(held4);
            if let Some(other) = now.filter(|held| Some(held.address) != had) {
                // Another process renewed it meanwhile and got a different address.
                return self.keeper.keep4(Some(other));
            }
            let mut site = Site::open(ctx, self.place, |_| Vec::new())?;
            self.record = drop_leases(ctx, &mut site, &self.record, &[kind], false)?;
        }
        Ok(())
    }

    /// Releases the leases through the namespace, which is still held open.
    fn give_back(&mut self, ctx: &Context) -> Result<()> {
        let _lock = ctx.lock_target(&self.record.owner.target)?;
        if self.recorded(ctx)? {
            self.record = release_at(ctx, self.place, &self.record)?;
        }
        Ok(())
    }
}

/// Runs `work` on the store. A holder that started on the local copy outlives the outage, so it
/// tries the shared store again each time.
fn with_store<T>(ctx: &Context, work: impl FnOnce(&Context) -> Result<T>) -> Result<T> {
    if ctx.silence().is_none() {
        return work(ctx);
    }
    let ctx = ctx.anew(ctx.interrupt.clone())?;
    let done = work(&ctx);
    ctx.keep_copy(&done);
    done
}

/// Repeats an operation until the store answers and no other process works on the target.
fn patiently<T>(
    ctx: &Context,
    tell: &dyn Fn(&str),
    mut work: impl FnMut(&Context) -> Result<T>,
) -> Result<T> {
    loop {
        match with_store(ctx, &mut work) {
            Err(error) if error.kind() == Kind::Unreachable => {
                tell(&format!("trying again: {error}"));
                ctx.interrupt.pause(AWAY)?;
            }
            done => return done,
        }
    }
}
