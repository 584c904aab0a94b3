//! The agent's reactions to events.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::time::{Duration, Instant};

use super::docker::{Later, Since};
use super::others::{Others, Services};
use super::retries::Retries;
use super::{Contexts, GRACE, Told};
use crate::error::{Kind, Result};
use crate::observe::list;
use crate::ops::attachment::check::Checker;
use crate::ops::attachment::inspect::drift::Drift;
use crate::ops::context::links;
use crate::ops::docker::{holder, ipam, network};
use crate::ops::host::bridge::{port, repair};
use crate::ops::host::tunnel;
use crate::ops::{Context, setup};
use crate::plan::kind::bridge::is_bridges;
use crate::reconcile::gc;
use crate::registry::record::{AttachmentRecord, Owner};
use crate::resolve::awake;
use crate::resolve::events::Event as News;
use crate::spec::{IfName, MARK, Target};

/// The pause before a shared store is asked again that did not answer.
const AWAY: Duration = Duration::from_secs(10);

/// A container that was removed, at which engine, and when its addresses are free.
type Removed = (Instant, String, String);

pub(super) struct Work<'a> {
    contexts: Contexts<'a>,
    pub(super) tell: &'a dyn Fn(Told),
    /// Called between two records, for an engine that hangs takes seconds for each.
    alive: &'a dyn Fn(),
    removed: VecDeque<Removed>,
    /// When a shared store is asked again that did not answer.
    again: Cell<Option<Instant>>,
    retries: Retries,
    pub(super) later: Later,
    pub(super) services: Services,
}

impl<'a> Work<'a> {
    pub(super) fn new(
        contexts: Contexts<'a>,
        tell: &'a dyn Fn(Told),
        alive: &'a dyn Fn(),
        others: Option<Box<dyn Others>>,
    ) -> Self {
        Self {
            contexts,
            tell,
            alive,
            removed: VecDeque::new(),
            again: Cell::new(None),
            retries: Retries::default(),
            later: Later::default(),
            services: Services::new(others),
        }
    }

    /// When something is to be done next that no event tells of.
    pub(super) fn due(&self) -> Option<Instant> {
        let freed = self.removed.front().map(|(at, ..)| *at);
        let all = freed.into_iter().chain(self.again.get());
        all.chain(self.retries.next())
            .chain(self.later.next())
            .chain(self.services.next())
            .min()
    }

    /// Opens the store, which is enough for a shared one to get what was changed while it did not
    /// answer. Another host may have registered networks there.
    pub(super) fn catch_up(&self) {
        let result = self.with(None, |ctx| {
            ctx.kv()?;
            setup::refresh(ctx);
            Ok(())
        });
        self.note(result);
    }

    pub(super) fn on_time(&mut self) {
        self.release_removed();
        if self.again.get().is_some_and(|at| at <= Instant::now()) {
            self.again.set(None);
            self.catch_up();
        }
        self.catch_up_with_docker();
        self.announce();
        for (owner, engine) in self.retries.due() {
            let result = self.with(engine.as_deref(), |ctx| {
                match ctx.registry()?.attachment(&owner)? {
                    Some(record) => self.put_right(ctx, vec![record]),
                    None => self.retries.forget(&owner),
                }
                Ok(())
            });
            self.note(result);
        }
    }

    pub(super) fn on_engine(&mut self, socket: &Path, news: News) {
        let engine = socket.display().to_string();
        ipam::docker_answers();
        self.services.have_changed(Some(&engine));
        match news {
            News::Connected => {
                (self.tell)(Told::of_engine("connected", &engine));
                // What Docker has disconnected meanwhile is not to be put right.
                self.settle_all(&engine);
                self.each(&engine, |_| true, true);
                self.collect_held(&engine, &[]);
                self.later.resume(&engine);
            }
            News::Started { id, name } => {
                let target = Target::Container(name);
                let is_its = |record: &AttachmentRecord| {
                    let peer = record.peer.as_ref().map(|peer| &peer.target);
                    record.container.as_ref() == Some(&id)
                        || record.owner.target == target
                        || peer == Some(&target)
                };
                self.each(&engine, is_its, false);
                self.settle(&engine, &id, Since::Start);
            }
            News::Changed { id } => self.settle_running(&engine, &id),
            News::Joined { id } if ipam::has_given() => self.settle_running(&engine, &id),
            News::Joined { .. } | News::Stopped => {}
            News::Gone => self.later.suspend(&engine),
            News::Removed { id } => self.removed.push_back((Instant::now() + GRACE, engine, id)),
        }
    }

    /// Frees what containers had that were removed a while ago, and have not come back.
    fn release_removed(&mut self) {
        let mut again = Vec::new();
        while let Some((_, engine, id)) =
            self.removed.pop_front_if(|(at, ..)| *at <= Instant::now())
        {
            let mut is_done = true;
            let result = self.with(Some(&engine), |ctx| {
                let mut records = ctx.registry()?.attachments()?.records;
                records.retain(|record| record.container.as_ref() == Some(&id));
                is_done = self.collect(ctx, &records);
                holder::forget(ctx, &id)
            });
            if !is_done {
                again.push((Instant::now() + GRACE, engine, id));
            }
            self.note(result);
        }
        self.removed.extend(again);
    }

    /// Makes links again that somebody deleted, unless that was netpipe, or their target has ended.
    pub(super) fn on_deleted(&self, aliases: Option<&[String]>) {
        let any = |is: fn(&str) -> bool| {
            aliases.is_none_or(|aliases| aliases.iter().any(|alias| is(alias)))
        };
        if !any(|alias| alias.starts_with(MARK)) {
            return;
        }
        let was_bridge = any(is_bridges);
        let mut lost: BTreeMap<_, Vec<AttachmentRecord>> = BTreeMap::new();
        let result = self.with(None, |ctx| {
            if was_bridge {
                self.note(self.restore_bridges(ctx));
            }
            let host = links::list(&mut ctx.host_netlink()?)?;
            let host = list::by_name(&host);
            for record in ctx.registry()?.attachments()?.records {
                let is_lost = aliases.is_none_or(|aliases| aliases.contains(&record.mark()))
                    || was_bridge && list::is_unplugged(&record, &host);
                if is_lost && has_namespace(ctx, &record) {
                    let engine = record.engine.clone();
                    lost.entry(engine).or_default().push(record);
                }
            }
            Ok(())
        });
        self.note(result);
        // Only the engine that has a container can say whether it still runs.
        for (engine, records) in lost {
            let result = self.with(engine.as_deref(), |ctx| {
                self.put_right(ctx, records);
                Ok(())
            });
            self.note(result);
        }
    }

    /// Makes bridges again that somebody deleted, with the ports that are no attachments.
    fn restore_bridges(&self, ctx: &Context) -> Result<()> {
        let host = links::list(&mut ctx.host_netlink()?)?;
        let host = list::by_name(&host);
        let recorded = repair::check(ctx, false, None)?.into_iter().flatten();
        let mut gone: Vec<IfName> = recorded.map(|one| one.name).collect();
        gone.retain(|name| !host.contains_key(name.as_str()));
        if gone.is_empty() {
            return Ok(());
        }
        let bridges = repair::check(ctx, true, Some(&gone))?;
        let bridges = bridges.into_iter().flatten();
        let bridges = bridges.map(|one| (format!("bridge {}", one.name), one.drift, one.repair));
        let (tunnels, _) = tunnel::check(ctx, true)?;
        let tunnels = tunnels.into_iter();
        let tunnels = tunnels.map(|one| (format!("tunnel {}", one.name), one.drift, one.repair));
        let ports = port::check(ctx, true)?.into_iter().flatten();
        let ports = ports.map(|one| (format!("port {}", one.record.nic), one.drift, one.repair));
        for (what, drift, repair) in bridges.chain(tunnels).chain(ports) {
            let (event, why) = match repair {
                None => continue,
                Some(Ok(())) => ("repaired", drift.join("; ")),
                Some(Err(error)) => ("failed", error.to_string()),
            };
            (self.tell)(Told::of_agent(event, format!("{what}: {why}")));
        }
        Ok(())
    }

    /// Puts right the attachments of an engine's containers that are meant, and frees those of
    /// containers that are gone if `all` are looked at.
    fn each(&self, engine: &str, is_meant: impl Fn(&AttachmentRecord) -> bool, all: bool) {
        let result = self.with(Some(engine), |ctx| {
            let address = ctx.engine()?.address();
            let is_own = |target: &Target, engine: Option<&String>| {
                matches!(target, Target::Container(_)) && engine.is_none_or(|made| *made == address)
            };
            let is_near =
                |record: &AttachmentRecord| is_own(&record.owner.target, record.engine.as_ref());
            let mut records = ctx.registry()?.attachments()?.records;
            records.retain(|record| {
                let far = record.peer.as_ref();
                let is_far = far.is_some_and(|far| is_own(&far.target, far.engine.as_ref()));
                (is_near(record) || is_far) && is_meant(record)
            });
            if all {
                let boot = ctx.boot_id()?;
                let mut near: Vec<_> = records.iter().filter(|one| is_near(one)).cloned().collect();
                // An engine that connects its containers itself gives them the same addresses after a
                // boot.
                near.retain(|one| {
                    one.sandbox.is_none() || one.boot_id == boot || network::is_dockers(one)
                });
                self.collect(ctx, &near);
            }
            self.put_right(ctx, records);
            Ok(())
        });
        self.note(result);
    }

    fn put_right(&self, ctx: &Context, records: Vec<AttachmentRecord>) {
        let mut checker = Checker::new(ctx);
        for record in records {
            (self.alive)();
            let owner = record.owner.clone();
            let (drift, repair) = match checker.check(record, true) {
                Ok(checked) => (checked.drift, checked.repair),
                Err(error) => (Vec::new(), Some(Err(error))),
            };
            if matches!(repair, None | Some(Ok(()))) {
                self.retries.forget(&owner);
            }
            match repair {
                None => {}
                // It could only not be seen for a moment.
                Some(Ok(())) if matches!(drift.as_slice(), [Drift::Unseen(_)]) => {}
                Some(Ok(())) => {
                    let drift: Vec<String> = drift.iter().map(ToString::to_string).collect();
                    let detail = (!drift.is_empty()).then(|| drift.join("; "));
                    (self.tell)(Told::of("repaired", &owner, detail));
                }
                Some(Err(error)) => match self.is_meant(ctx, &owner) {
                    true => {
                        (self.tell)(Told::of("failed", &owner, Some(error.to_string())));
                        let engine = ctx.engine().ok().map(|engine| engine.address());
                        self.retries.failed(&owner, engine);
                    }
                    false => {
                        tracing::debug!(%error, %owner, "left alone");
                        self.retries.forget(&owner);
                    }
                },
            }
        }
    }

    /// Whether there is something to put right: not if somebody has detached it, or its target has
    /// ended.
    fn is_meant(&self, ctx: &Context, owner: &Owner) -> bool {
        let record = ctx
            .registry()
            .and_then(|registry| registry.attachment(owner));
        let place = || ctx.place(&owner.target, None);
        record.is_ok_and(|record| record.is_some()) && place().is_ok_and(|place| place.is_current())
    }

    /// Frees what attachments have whose targets are gone; whether all could be looked at.
    fn collect(&self, ctx: &Context, records: &[AttachmentRecord]) -> bool {
        for record in records {
            (self.alive)();
            match gc::one(ctx, record) {
                Ok(None) => {}
                Ok(Some(done)) => {
                    let why = done.trim_start_matches("released, ").to_owned();
                    (self.tell)(Told::of("released", &record.owner, Some(why)));
                }
                // It would be silent once for every container.
                Err(error) if error.kind() == Kind::Unreachable => return false,
                Err(error) => tracing::debug!(%error, owner = %record.owner, "left alone"),
            }
        }
        true
    }

    /// Does a piece of work, unless it is for an engine that sleeps: its containers are looked at once
    /// it is connected again.
    pub(super) fn with(
        &self,
        engine: Option<&str>,
        work: impl FnOnce(&Context) -> Result<()>,
    ) -> Result<()> {
        if engine.is_some_and(|socket| awake::is_asleep(Path::new(socket))) {
            return Ok(());
        }
        let ctx = (self.contexts)(engine.map(|socket| format!("unix://{socket}")))?;
        let done = work(&ctx);
        ctx.keep_copy(&done);
        for warning in ctx.warnings() {
            (self.tell)(Told::of_agent("warning", warning));
        }
        if ctx.silence().is_some() {
            self.again.set(Some(Instant::now() + AWAY));
        }
        done
    }

    pub(super) fn note(&self, result: Result<()>) {
        if let Err(error) = result
            && !matches!(error.kind(), Kind::Interrupted(_))
        {
            (self.tell)(Told::of_agent("failed", error.to_string()));
        }
    }
}

/// Whether the namespace is there in which a container had its link: with it, the link went too.
pub(super) fn has_namespace(ctx: &Context, record: &AttachmentRecord) -> bool {
    let is_container = matches!(record.owner.target, Target::Container(_));
    !is_container || ctx.namespaces().contains_key(&record.netns_cookie)
}
