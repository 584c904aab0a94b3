//! The work of a lease holder: it renews leases and applies the servers' changes.

use std::io::{ErrorKind, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use super::{change, drop_leases, kind_of, release_at, set_held};
use crate::inspect::find_own_link;
use netpipe_base::{Context as _, Error, Kind, Result, now};
use netpipe_context::records::membership::{File, Membership};
use netpipe_context::targets::site::Site;
use netpipe_context::{Context, Remote};
use netpipe_exec::dhcp::{asking, asking6, held4, held6};
use netpipe_plan::lease::client;
use netpipe_registry::lease::{Lease, LeaseKind};
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::place::Watch;
use netpipe_resolve::{Inside, Place};
use netpipe_spec::Target;
use netpipe_sys::dhcp::{Given, Given4};
use netpipe_sys::dhcp_keep::{Event, Keeper};
use netpipe_sys::monitor::LinkEvents;
use netpipe_sys::{link, router};

/// The pause before retrying an unreachable store.
const AWAY: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum End {
    Gone,
    /// The attachment was detached, or its link deleted.
    Detached,
    Stopped,
}

pub enum Holder {
    /// A process for this attachment alone. It releases the leases when a signal ends it.
    Process,
    /// A thread of the agent. It ends when the other end of this nonblocking socket is closed, and
    /// leaves the leases to its successor.
    Agent(UnixStream),
}

/// Whether the usual way to an attachment's namespace is to ask an engine.
pub fn needs_engine(record: &AttachmentRecord) -> bool {
    matches!(record.owner.target, Target::Container(_)) && record.sandbox.is_none()
}

/// A container's place, found by the cookie of its namespace. Its engine may have no socket, or keep the
/// container locked while it starts.
pub fn without_engine(ctx: &Context, record: &AttachmentRecord) -> Result<Option<Place>> {
    if !needs_engine(record) || record.boot_id != ctx.boot_id()? || record.is_unfinished() {
        return Ok(None);
    }
    Ok(Place::by_cookie(&record.owner.target, record.netns_cookie))
}

/// The index of the record's link in its target, which may have renamed the link.
pub fn find_link_index(place: &Place, record: &AttachmentRecord) -> Result<Option<u32>> {
    if let Ok(index) = link::index(&mut place.netlink()?, record.owner.ifname.as_str()) {
        return Ok(Some(index));
    }
    let (inside, _) = Inside::read(&place.netns, |_| Vec::new())?;
    Ok(find_own_link(record, &inside).map(|link| link.index))
}

/// The state of a running holder.
pub struct Holding {
    holder: Holder,
    place: Place,
    record: AttachmentRecord,
    link: u32,
    keeper: Keeper,
    target: Watch,
    links: LinkEvents,
}

impl Holding {
    pub fn start(
        ctx: &Context,
        holder: Holder,
        place: Place,
        record: AttachmentRecord,
    ) -> Result<Self> {
        let cannot = || format!("cannot watch `{}`", record.owner.target);
        let target = place.watch().or_failed(cannot)?;
        let dev = &record.owner.ifname;
        let links = place.netns.run(LinkEvents::subscribe)?.or_failed(cannot)?;
        let link = find_link_index(&place, &record)?
            .ok_or_else(|| Error::failed(format!("the link `{dev}` does not exist")))?;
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
            holder,
            place,
            record,
            link,
            keeper,
            target,
            links,
        })
    }

    /// Renews the leases until the target ends, the link goes, or the holder is stopped. `tell` gets
    /// one line for each event.
    pub fn run(mut self, ctx: &Context, tell: &dyn Fn(&str)) -> Result<End> {
        tell(&self.summary());
        let is_process = matches!(self.holder, Holder::Process);
        let ended = loop {
            match self.next(ctx, tell) {
                Ok(None) => {}
                Ok(Some(end)) => break Ok(end),
                Err(error) if is_process && matches!(error.kind(), Kind::Interrupted(_)) => {
                    ctx.interrupt.clear();
                    break Ok(End::Stopped);
                }
                Err(error) => break Err(error),
            }
        };
        let may_release = match ended {
            Ok(End::Detached) => false,
            // A server may give a released address away, and a container expects it back at its next start.
            Ok(End::Gone) => !matches!(self.record.owner.target, Target::Container(_)),
            Ok(End::Stopped) | Err(_) => is_process,
        };
        if may_release {
            with_store(ctx, |ctx| self.give_back(ctx))?;
        }
        ended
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
        let mut watched: Vec<BorrowedFd<'_>> = vec![self.target.as_fd(), self.links.as_fd()];
        if let Holder::Agent(stop) = &self.holder {
            watched.push(stop.as_fd());
        }
        let (netns, keeper, interrupt) = (&self.place.netns, &mut self.keeper, &ctx.interrupt);
        let event = netns.run(|| keeper.next(&watched, interrupt))??;
        let dev = self.record.owner.ifname.clone();
        match event {
            Event::Woken => return self.look(ctx),
            Event::Given4(given) => return self.apply4(ctx, given, tell),
            Event::Given6(given) => {
                return self.apply(ctx, &Given::V6(given), tell);
            }
            Event::Lost4 => patiently(ctx, tell, |ctx| self.lose(ctx, LeaseKind::Dhcp))?,
            Event::Lost6 => patiently(ctx, tell, |ctx| self.lose(ctx, LeaseKind::Dhcp6))?,
        }
        tell(&format!("{dev}: the lease ended, requesting another one"));
        Ok(None)
    }

    /// Checks that the target and the link still exist, and that the holder is still wanted.
    fn look(&mut self, ctx: &Context) -> Result<Option<End>> {
        self.target.forget();
        let cannot = || "cannot look at the links of the target".to_owned();
        self.links.forget().or_failed(cannot)?;
        if !self.place.is_current() {
            // A container that was found by one of its processes may outlive that process.
            let is_by_cookie = self.place.sandbox.is_some();
            let other = is_by_cookie.then(|| without_engine(ctx, &self.record));
            let Some(place) = other.transpose()?.flatten() else {
                return Ok(Some(End::Gone));
            };
            (self.target, self.place) = (place.watch().or_failed(cannot)?, place);
        }
        if let Holder::Agent(stop) = &mut self.holder
            && !stop
                .read(&mut [0])
                .is_err_and(|why| why.kind() == ErrorKind::WouldBlock)
        {
            return Ok(Some(End::Stopped));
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
        match self.apply(ctx, &Given::V4(given), tell) {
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
    fn apply(&mut self, ctx: &Context, given: &Given, tell: &dyn Fn(&str)) -> Result<Option<End>> {
        patiently(ctx, tell, |ctx| {
            let _lock = ctx.lock_target(&self.record.owner.target)?;
            if !self.recorded(ctx)? {
                return Ok(Some(End::Detached));
            }
            let mut site = Site::open(ctx, &self.place, |_| Vec::new())?;
            let before: Vec<_> = self.record.leasing.addresses().copied().collect();
            self.record = change(ctx, &mut site, &self.record, &[], Some(given.clone()))?;
            let is_same = self.record.leasing.addresses().eq(&before);
            let verb = if is_same { "renewed" } else { "changed" };
            let dev = &self.record.owner.ifname;
            for lease in self.record.leasing.of(kind_of(given)) {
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
            if matches!(self.holder, Holder::Agent(_)) && !self.record.leasing.is_released() {
                // Otherwise the record would look like one after `dhcp release`.
                self.record = set_held(ctx, &self.record, true)?;
            }
            let mut site = Site::open(ctx, &self.place, |_| Vec::new())?;
            self.record = drop_leases(ctx, &mut site, &self.record, &[kind], false)?;
        }
        Ok(())
    }

    /// Releases the leases through the namespace, which is still held open.
    fn give_back(&mut self, ctx: &Context) -> Result<()> {
        let _lock = ctx.lock_target(&self.record.owner.target)?;
        // A lease that nobody asked to hold waits for its target, which then gets the same address.
        let is_process = matches!(self.holder, Holder::Process);
        if self.recorded(ctx)? && (is_process || self.record.leasing.held) {
            self.record = release_at(ctx, &self.place, &self.record)?;
        }
        Ok(())
    }
}

/// Runs `work` on the shared store, or on the local copy while that is away. A holder outlives
/// outages, so it chooses each time.
fn with_store<T>(ctx: &Context, work: impl FnOnce(&Context) -> Result<T>) -> Result<T> {
    let mut config = ctx.records.config().clone();
    // A member on this host may have taken the embedded store over.
    config.remote = config.remote.or_else(|| Remote::of_host(&ctx.state_dir));
    // The host may have joined or left a fabric, and its voters change.
    let now = Membership::read(&ctx.state_dir)?;
    if config.fabric.is_some() != now.is_some()
        || now.as_ref().is_some_and(|own| own.etcd.is_none())
    {
        let remote = now.map(|own| own.remote(&ctx.state_dir, File::Certificate));
        config.remote = remote.transpose()?;
    }
    let records = netpipe_context::records::Records::open(config, ctx.records.purpose());
    let ctx = ctx.with_records(records, ctx.interrupt.clone());
    let done = work(&ctx);
    ctx.records.refresh_copy(&done);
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
