//! The one judgement of health: of `status`, `doctor`, `check`, `top`, `fabric status`, `fabric upgrade` and the metrics.

mod access_lists;
mod agent;
mod bridges;
mod certificates;
mod compose_hooks;
mod compose_projects;
mod conntrack;
mod containers;
mod debounce;
mod exits;
mod fabric;
mod firewall;
pub(crate) mod host_kernel;
mod listening_ports;
mod network_managers;
mod ports;
mod remote_hosts;
mod services;
mod setup;
pub(crate) mod store;
mod store_capacity;
mod this_host;
mod tunnels;
mod uplinks;

pub use debounce::ProblemDebouncer;
pub use remote_hosts::run_checks_and_publish_findings;
pub use this_host::HealthCheckScope;

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use crate::fabric::{
    FabricStatus, START_MEMBERS_HINT, VOTER_PROMOTION_TIMEOUT,
    is_store_restore_or_voter_change_recent, probe_hosts_and_collect_status,
    probe_store_and_explain_tls_failure,
};
use crate::finding::{Finding, FindingCode};
use crate::service::AllServicesStatus;
use netpipe_base::Result;
use netpipe_context::{Context, HostGlobalOptions, ResolvedHostOptions, StoreAccessMode};
use netpipe_host::setup::SetupPaths;
use netpipe_sys::signal::Interrupt;
use remote_hosts::{HealthResponses, join_thread};

pub struct HealthReport {
    /// The fabric as this host sees it, if it is in one.
    pub fabric: Option<Result<FabricStatus>>,
    /// All findings, those about the fabric first.
    pub findings: Vec<Finding>,
    /// Empty without the store.
    pub services: AllServicesStatus,
}

impl HealthReport {
    /// Examines this host, probes the other hosts and asks their agents, all at the same time, so that a dead host
    /// costs one timeout.
    pub fn collect(ctx: &Context, paths: &SetupPaths, extent: HealthCheckScope) -> Self {
        let settings = &*ctx.settings;
        let interrupt = &ctx.interrupt;
        let silent = &OnceLock::new();
        let open = || settings.build_context(StoreAccessMode::Report, interrupt.clone());
        let probe = |own| {
            let found = probe_hosts_and_collect_status(&open()?, own, None, Duration::ZERO)?;
            let hosts = found.hosts.iter();
            let lost = hosts.filter(|host| host.probe.is_some_and(|it| !it.small));
            silent.get_or_init(|| lost.map(|host| host.name.clone()).collect());
            Ok(found)
        };
        let ((own, services), probed, answers) = thread::scope(|scope| {
            let membership = settings.membership.as_deref();
            let probing = membership.map(|own| scope.spawn(move || probe(own)));
            let asking = scope.spawn(|| match extent {
                HealthCheckScope::OwnView => Ok(HealthResponses::default()),
                _ => remote_hosts::request_health_from_agents(&open()?, silent),
            });
            // A member that is off would delay each command that only adds warnings.
            let remote = ctx
                .records
                .shared_store_config()
                .filter(|_| extent != HealthCheckScope::WithoutRecords);
            let inspecting = remote.map(|it| scope.spawn(|| it.access.fetch_certs_and_quotas()));
            let (mut own, services) = check_host_and_shared_state(ctx, paths, extent);

            let members = inspecting.and_then(|it| it.join().ok()).unwrap_or_default();
            own.extend(store_capacity::check_quota_usage(ctx, &members));
            own.extend(certificates::check_store_server_expiry(ctx, &members));
            (
                (own, services),
                probing.map(join_thread),
                join_thread(asking),
            )
        });
        let mut sources = vec![
            probed.iter().flat_map(fabric::status_to_findings).collect(),
            own,
        ];
        let faults = probed.iter().flatten().next().map(|it| &it.faults[..]);
        let examined = answers.iter().flat_map(HealthResponses::responding_hosts);
        let examined = Vec::from_iter(examined.chain([&ctx.host]).cloned().map(Some));
        // Each thread has its own connection, and a slow store may answer only some of them.
        match ctx.records.outage_error().map_or(answers, Err) {
            Ok(answers) => sources
                .extend(answers.into_findings_per_host(&ctx.host, faults.unwrap_or_default())),
            Err(_) if probed.iter().flatten().any(|it| !it.store_answers) => {}
            Err(error) => {
                let error = error.with_prefix("cannot ask the other hosts");
                let fix = "run `netpipe status` on each manager";
                sources.push(vec![
                    FindingCode::CheckFailed
                        .finding_from_error("store", &error)
                        .with_fix(fix),
                ]);
            }
        }
        // One source may have several findings about a subject. A later source only repeats them.
        let fabric = probed;
        let mut findings = Vec::new();
        for mut found in sources {
            let known = BTreeSet::from_iter(findings.iter().map(Finding::id));
            found.retain(|it| it.code.is_none() || !known.contains(&it.id()));
            findings.extend(found);
        }
        tunnels::downgrade_unproven_silent_tunnels(&mut findings, examined);
        Self {
            fabric,
            findings,
            services,
        }
    }

    /// The same, after new managers have taken up their role. `ctx` is replaced if that has changed the store's addresses.
    pub fn collect_when_settled(
        options: &HostGlobalOptions,
        ctx: &mut Context,
        paths: &SetupPaths,
    ) -> Result<Self> {
        let deadline =
            (ctx.interrupt).retry_timer(VOTER_PROMOTION_TIMEOUT, Duration::from_millis(500));
        // The agents may restart just after a look without faults, so only a whole judgement ends the wait.
        loop {
            let health = Self::collect(ctx, paths, HealthCheckScope::Full);
            let found = health.fabric.as_ref().and_then(|it| it.as_ref().ok());
            let found = found.filter(|_| health.findings.iter().any(Finding::is_problem));
            if !found.is_some_and(|it| is_store_restore_or_voter_change_recent(ctx, it))
                || !deadline.sleep_before_retry()?
            {
                return Ok(health);
            }
            *ctx = options.build_context(StoreAccessMode::Report, ctx.interrupt.clone())?;
        }
    }

    /// Looks again until a problem has lasted long enough to count, or all have passed. Each look replaces `ctx`, which
    /// remembers what it has read.
    pub fn recheck_until_confirmed(
        mut self,
        ctx: &mut Context,
        extent: HealthCheckScope,
    ) -> Result<Self> {
        let began = Instant::now();
        let mut ages = ProblemDebouncer::default();
        while let Some(pause) = ages.record_check_round(&mut self.findings, began.elapsed()) {
            ctx.interrupt.sleep_for(pause)?;
            *ctx = (ctx.settings).build_context(StoreAccessMode::Report, ctx.interrupt.clone())?;
            self = Self::collect(ctx, &SetupPaths::for_this_host(), extent);
        }
        Ok(self)
    }

    /// The causes of a confirmed judgement, for a program that keeps running.
    pub fn collect_confirmed_findings(
        settings: &ResolvedHostOptions,
        extent: HealthCheckScope,
    ) -> Vec<Finding> {
        let ctx = settings.build_context(StoreAccessMode::Report, Interrupt::default());
        let health = ctx.and_then(|mut ctx| {
            Self::collect(&ctx, &SetupPaths::for_this_host(), extent)
                .recheck_until_confirmed(&mut ctx, extent)
        });
        Finding::from_check_result("host", health.map(|it| it.root_causes()))
    }

    /// Each problem with its remedy, for a command that has just changed or compared this host's records.
    pub fn collect_problem_messages(ctx: &Context) -> Vec<String> {
        let all = Self::collect(
            ctx,
            &SetupPaths::for_this_host(),
            HealthCheckScope::WithoutRecords,
        )
        .root_causes();
        let text = |it: &Finding| {
            format!(
                "{}; {}",
                it.detail_with_remote_host(&ctx.host),
                it.fix_hint()
            )
        };
        all.iter().filter(|it| it.is_problem()).map(text).collect()
    }

    /// The findings that no other one explains.
    pub fn root_causes(&self) -> Vec<Finding> {
        let mut all = self.findings.clone();
        all.retain(|one| !self.findings.iter().any(|it| it.is_cause_of(one)));
        // The lists of all replicas on all hosts name the same missing client.
        let lists = [FindingCode::ListMistake, FindingCode::ListDoubtful];
        let mut seen = BTreeSet::new();
        all.retain(|it| {
            !lists.map(Some).contains(&it.code) || seen.insert((it.code, it.subject.clone()))
        });
        all
    }
}

/// The findings about this host, and about the things that all hosts share.
fn check_host_and_shared_state(
    ctx: &Context,
    paths: &SetupPaths,
    extent: HealthCheckScope,
) -> (Vec<Finding>, AllServicesStatus) {
    let failure = ctx.records.kv().err();
    let mut read = AllServicesStatus::default();
    let mut all = this_host::run_all_checks(ctx, paths, failure.is_none(), extent);
    match (failure, ctx.records.outage_error()) {
        // The faults of the fabric have the remedy.
        (None, Some(_)) if ctx.membership.is_some() => {}
        (None, Some(error)) => {
            let refusal = ctx
                .records
                .shared_store_config()
                .and_then(|it| probe_store_and_explain_tls_failure(it, &ctx.host));
            let (detail, fix) =
                refusal.unwrap_or_else(|| (error.to_string(), START_MEMBERS_HINT.into()));
            all.push(FindingCode::StoreFailed.finding("", detail).with_fix(fix));
        }
        (Some(error), _) => all.push(FindingCode::StoreFailed.finding_from_error("", &error)),
        (None, None) => {
            let found = AllServicesStatus::read(ctx).map(|it| read = it);
            let found = found.map(|()| services::check_backends_and_drained_hosts(&read));
            all.extend(Finding::from_check_result("services", found));
            all.extend(Finding::from_check_result(
                "projects",
                compose_projects::check_service_name_clashes(ctx),
            ));
            all.extend(Finding::from_check_result(
                "fabric",
                fabric::find_old_hosts_and_ip_reuse_blocks(ctx),
            ));
        }
    }
    (all, read)
}
