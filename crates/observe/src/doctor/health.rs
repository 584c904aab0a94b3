//! The one judgement of health, which `status`, `doctor`, `check`, `top` and `fabric status` show.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use super::this_host::{self, Records};
use super::{Check, Status, fabric as of_fabric, others, services};
use crate::fabric;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, HostOptions, Purpose};
use netpipe_host::setup::Places;

pub struct Health {
    /// The fabric as this host sees it, if it is in one.
    pub fabric: Option<Result<fabric::Status>>,
    /// All other findings, of all hosts.
    pub checks: Vec<Check>,
}

impl Health {
    /// Examines this host, probes the other hosts and asks their agents, all at the same time, so that a dead host
    /// costs one timeout.
    pub fn judge(ctx: &Context, places: &Places, records: Records) -> Self {
        let (settings, interrupt, silent) = (&*ctx.settings, &ctx.interrupt, OnceLock::new());
        let open = || settings.context(Purpose::Report, interrupt.clone());
        let probe = || {
            let own = settings.membership.as_ref()?;
            let found = open().and_then(|ctx| fabric::status(&ctx, own, None, Duration::ZERO));
            let hosts = found.iter().flat_map(|it| &it.hosts);
            let lost = hosts.filter(|host| host.probe.is_some_and(|it| !it.small));
            silent.get_or_init(|| lost.map(|host| host.name.clone()).collect());
            Some(found)
        };
        thread::scope(|scope| {
            let probing = scope.spawn(probe);
            let asking = scope.spawn(|| others::ask(&open()?, &silent));
            let mut checks = match ctx.records.kv().map(drop) {
                Ok(()) => examine(ctx, places, records),
                Err(error) => {
                    let mut all = this_host::examine(ctx, places, false, Records::Skip);
                    all.push(Check::of_error("store", Status::Bad, &error));
                    all
                }
            };
            let crashed = || Error::failed("the examination has crashed");
            let fabric = probing.join().unwrap_or_else(|_| Some(Err(crashed())));
            let faults = fabric.iter().flatten().flat_map(|it| &it.faults);
            // Each thread has its own connection, and a slow store may answer only some of them.
            let is_explained = checks.iter().any(|it| it.status == Status::Bad)
                || fabric.iter().flatten().any(|it| !it.store_answers);
            let answers = asking.join().unwrap_or_else(|_| Err(crashed()));
            match ctx.records.outage().map_or(answers, Err) {
                Ok(answers) => checks.extend(answers.checks(&ctx.host, &Vec::from_iter(faults))),
                Err(_) if is_explained => {}
                Err(error) => {
                    let error = error.while_doing("cannot ask the other hosts");
                    let fix = "run `netpipe status` on each manager";
                    checks.push(Check::warn("store", error.to_string()).fix(fix));
                }
            }
            Self { fabric, checks }
        })
    }

    /// The same, after new managers have taken up their role. `ctx` is replaced if that has changed the store's addresses.
    pub fn settled(options: &HostOptions, ctx: &mut Context, places: &Places) -> Result<Self> {
        let end = Instant::now() + fabric::PROMOTION;
        // The agents may restart just after a look without faults, so only a whole judgement ends the wait.
        loop {
            let health = Self::judge(ctx, places, Records::Compare);
            let found = health.fabric.as_ref().and_then(|it| it.as_ref().ok());
            if Instant::now() > end || !found.is_some_and(|it| fabric::is_settling(ctx, it)) {
                return Ok(health);
            }
            ctx.interrupt.pause(Duration::from_millis(500))?;
            *ctx = options.context(Purpose::Report, ctx.interrupt.clone())?;
        }
    }

    /// Each problem with its remedy, for a command that has just changed or compared this host's records.
    pub fn warnings(ctx: &Context) -> Vec<String> {
        let all = Self::judge(ctx, &Places::of_host(), Records::Skip).problems();
        let text = |it: &Check| format!("{}; {}", it.seen_from(&ctx.host), it.remedy());
        all.iter().map(text).collect()
    }

    /// Each problem once, even if several checks have found it.
    pub fn problems(&self) -> Vec<Check> {
        let (mut all, mut seen) = (self.all(), BTreeSet::new());
        all.retain(|it| it.is_problem() && seen.insert((it.host.clone(), it.detail.clone())));
        all
    }

    /// All findings, those about the fabric first.
    pub fn all(&self) -> Vec<Check> {
        let of_fabric = self.fabric.iter().flat_map(of_fabric::checks);
        of_fabric.chain(self.checks.iter().cloned()).collect()
    }
}

/// The findings about this host, and about the things that all hosts share.
fn examine(ctx: &Context, places: &Places, records: Records) -> Vec<Check> {
    let mut all = this_host::examine(ctx, places, true, records);
    match ctx.records.outage() {
        // The faults of the fabric have the ways back.
        Some(_) if ctx.membership.is_some() => {}
        Some(error) => all.push(Check::of_error("store", Status::Bad, &error)),
        None => {
            all.extend(services::examine(ctx));
            all.extend(super::projects::examine(ctx));
            all.extend(of_fabric::guards(ctx));
        }
    }
    all
}
