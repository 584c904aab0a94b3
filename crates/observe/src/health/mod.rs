//! The one judgement of health: of `status`, `doctor`, `check`, `top`, `fabric status`, `fabric upgrade` and the metrics.

mod agent;
mod bridges;
mod capacity;
mod certificates;
mod connections;
mod containers;
mod exits;
mod fabric;
mod firewall;
mod hooks;
pub(crate) mod host;
mod lasting;
mod listening;
mod lists;
mod managers;
mod others;
mod ports;
mod projects;
mod services;
mod setup;
pub(crate) mod store;
mod this_host;
mod tunnels;
mod uplinks;

pub use lasting::Ages;
pub use others::answer;
pub use this_host::Extent;

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use crate::fabric::{PROMOTION, START_MEMBERS, Status, explain_tls_failure, is_settling, status};
use crate::finding::{Code, Finding};
use crate::service::Services;
use netpipe_base::Result;
use netpipe_context::{Context, HostOptions, Purpose, Settings};
use netpipe_host::setup::Places;
use netpipe_sys::signal::Interrupt;
use others::{Answers, await_thread};

pub struct Health {
    /// The fabric as this host sees it, if it is in one.
    pub fabric: Option<Result<Status>>,
    /// All findings, those about the fabric first.
    pub findings: Vec<Finding>,
    /// Empty without the store.
    pub services: Services,
}

impl Health {
    /// Examines this host, probes the other hosts and asks their agents, all at the same time, so that a dead host
    /// costs one timeout.
    pub fn judge(ctx: &Context, places: &Places, extent: Extent) -> Self {
        let (settings, interrupt, silent) = (&*ctx.settings, &ctx.interrupt, &OnceLock::new());
        let open = || settings.context(Purpose::Report, interrupt.clone());
        let probe = |own| {
            let found = status(&open()?, own, None, Duration::ZERO)?;
            let hosts = found.hosts.iter();
            let lost = hosts.filter(|host| host.probe.is_some_and(|it| !it.small));
            silent.get_or_init(|| lost.map(|host| host.name.clone()).collect());
            Ok(found)
        };
        let ((own, services), probed, answers) = thread::scope(|scope| {
            let membership = settings.membership.as_deref();
            let probing = membership.map(|own| scope.spawn(move || probe(own)));
            let asking = scope.spawn(|| match extent {
                Extent::OwnView => Ok(Answers::default()),
                _ => others::ask(&open()?, silent),
            });
            // A member that is off would delay each command that only adds warnings.
            let remote = ctx
                .records
                .remote()
                .filter(|_| extent != Extent::WithoutRecords);
            let inspecting = remote.map(|it| scope.spawn(|| it.access.inspect_members()));
            let (mut own, services) = examine(ctx, places, extent);

            let members = inspecting.and_then(|it| it.join().ok()).unwrap_or_default();
            own.extend(capacity::check_capacity(ctx, &members));
            own.extend(certificates::check_servers(ctx, &members));
            (
                (own, services),
                probing.map(await_thread),
                await_thread(asking),
            )
        });
        let mut sources = vec![probed.iter().flat_map(fabric::checks).collect(), own];
        let faults = probed.iter().flatten().next().map(|it| &it.faults[..]);
        let examined = answers.iter().flat_map(Answers::list_answering);
        let examined = Vec::from_iter(examined.chain([&ctx.host]).cloned().map(Some));
        // Each thread has its own connection, and a slow store may answer only some of them.
        match ctx.records.outage().map_or(answers, Err) {
            Ok(answers) => sources.extend(answers.findings(&ctx.host, faults.unwrap_or_default())),
            Err(_) if probed.iter().flatten().any(|it| !it.store_answers) => {}
            Err(error) => {
                let error = error.while_doing("cannot ask the other hosts");
                let fix = "run `netpipe status` on each manager";
                sources.push(vec![Code::CheckFailed.of_error("store", &error).fix(fix)]);
            }
        }
        // One source may have several findings about a subject. A later source only repeats them.
        let (fabric, mut findings) = (probed, Vec::new());
        for mut found in sources {
            let known = BTreeSet::from_iter(findings.iter().map(Finding::id));
            found.retain(|it| it.code.is_none() || !known.contains(&it.id()));
            findings.extend(found);
        }
        tunnels::excuse_silence(&mut findings, examined);
        Self {
            fabric,
            findings,
            services,
        }
    }

    /// The same, after new managers have taken up their role. `ctx` is replaced if that has changed the store's addresses.
    pub fn settled(options: &HostOptions, ctx: &mut Context, places: &Places) -> Result<Self> {
        let deadline = (ctx.interrupt).deadline(PROMOTION, Duration::from_millis(500));
        // The agents may restart just after a look without faults, so only a whole judgement ends the wait.
        loop {
            let health = Self::judge(ctx, places, Extent::Full);
            let found = health.fabric.as_ref().and_then(|it| it.as_ref().ok());
            let found = found.filter(|_| health.findings.iter().any(Finding::is_problem));
            if !found.is_some_and(|it| is_settling(ctx, it)) || !deadline.wait()? {
                return Ok(health);
            }
            *ctx = options.context(Purpose::Report, ctx.interrupt.clone())?;
        }
    }

    /// Looks again until a problem has lasted long enough to count, or all have passed. Each look replaces `ctx`, which
    /// remembers what it has read.
    pub fn confirm(mut self, ctx: &mut Context, extent: Extent) -> Result<Self> {
        let (began, mut ages) = (Instant::now(), Ages::default());
        while let Some(pause) = ages.note_look(&mut self.findings, began.elapsed()) {
            ctx.interrupt.pause(pause)?;
            *ctx = (ctx.settings).context(Purpose::Report, ctx.interrupt.clone())?;
            self = Self::judge(ctx, &Places::of_host(), extent);
        }
        Ok(self)
    }

    /// The causes of a confirmed judgement, for a program that keeps running.
    pub fn find_lasting(settings: &Settings, extent: Extent) -> Vec<Finding> {
        let ctx = settings.context(Purpose::Report, Interrupt::default());
        let health = ctx.and_then(|mut ctx| {
            Self::judge(&ctx, &Places::of_host(), extent).confirm(&mut ctx, extent)
        });
        Finding::of_check("host", health.map(|it| it.causes()))
    }

    /// Each problem with its remedy, for a command that has just changed or compared this host's records.
    pub fn warnings(ctx: &Context) -> Vec<String> {
        let all = Self::judge(ctx, &Places::of_host(), Extent::WithoutRecords).causes();
        let text = |it: &Finding| format!("{}; {}", it.seen_from(&ctx.host), it.remedy());
        all.iter().filter(|it| it.is_problem()).map(text).collect()
    }

    /// The findings that no other one explains.
    pub fn causes(&self) -> Vec<Finding> {
        let mut all = self.findings.clone();
        all.retain(|one| !self.findings.iter().any(|it| it.explains(one)));
        // The lists of all replicas on all hosts name the same missing client.
        let (lists, mut seen) = ([Code::ListMistake, Code::ListDoubtful], BTreeSet::new());
        all.retain(|it| {
            !lists.map(Some).contains(&it.code) || seen.insert((it.code, it.subject.clone()))
        });
        all
    }
}

/// The findings about this host, and about the things that all hosts share.
fn examine(ctx: &Context, places: &Places, extent: Extent) -> (Vec<Finding>, Services) {
    let (failure, mut read) = (ctx.records.kv().err(), Services::default());
    let mut all = this_host::examine(ctx, places, failure.is_none(), extent);
    match (failure, ctx.records.outage()) {
        // The faults of the fabric have the remedy.
        (None, Some(_)) if ctx.membership.is_some() => {}
        (None, Some(error)) => {
            let refusal = ctx
                .records
                .remote()
                .and_then(|it| explain_tls_failure(it, &ctx.host));
            let (detail, fix) =
                refusal.unwrap_or_else(|| (error.to_string(), START_MEMBERS.into()));
            all.push(Code::StoreFailed.about("", detail).fix(fix));
        }
        (Some(error), _) => all.push(Code::StoreFailed.of_error("", &error)),
        (None, None) => {
            let found = Services::read(ctx).map(|it| read = it);
            let found = found.map(|()| services::examine(&read));
            all.extend(Finding::of_check("services", found));
            all.extend(Finding::of_check("projects", projects::examine(ctx)));
            all.extend(Finding::of_check("fabric", fabric::guards(ctx)));
        }
    }
    (all, read)
}
