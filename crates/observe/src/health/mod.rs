//! The health checks shared by `netpipe status`, `doctor`, `check`, `top`, `fabric status`, `fabric
//! upgrade` and the metrics.
//!
//! Much can be seen only locally, so each host examines itself: this host runs the submodules'
//! checks, and asks the other hosts' agents through the store to do the same.

mod access_lists;
mod agent;
mod blocked_vlans;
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
mod gateways;
pub(crate) mod host_kernel;
mod listening_ports;
mod lost_uplinks;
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
mod vlan_trunks;

pub use debounce::ProblemDebouncer;
pub use remote_hosts::run_checks_and_publish_findings;
pub use this_host::HealthCheckScope;

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use crate::fabric::{
    FabricStatus, START_MEMBERS_HINT, VOTER_PROMOTION_TIMEOUT, may_faults_clear_by_themselves,
    probe_all_hosts_once, probe_store_and_explain_tls_failure,
};
use crate::finding::{Finding, FindingCode};
use crate::service::AllServicesStatus;
use netpipe_base::{Error, Result};
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::{Context, HostGlobalOptions, ResolvedHostOptions, StoreAccessMode};
use netpipe_host::setup::SetupPaths;
use netpipe_sys::signal::Interrupt;
use remote_hosts::{HealthResponses, join_thread};

pub struct HealthReport {
    /// The fabric's status as this host sees it, or `None` if the host is in no fabric.
    pub fabric: Option<Result<FabricStatus>>,
    /// All findings, starting with the fabric's.
    pub findings: Vec<Finding>,
    /// The status of all services. Empty while the store is unreachable.
    pub services: AllServicesStatus,
}

#[derive(Default)]
struct LocalResults {
    findings: Vec<Finding>,
    /// Empty if the store does not work.
    services: AllServicesStatus,
}

impl HealthReport {
    /// Checks this host, probes the fabric's other hosts and, unless the scope is `OwnView`, queries
    /// their agents. These steps run concurrently, so that a dead host costs only one timeout.
    pub fn collect(ctx: &Context, paths: &SetupPaths, check_scope: HealthCheckScope) -> Self {
        let settings = &*ctx.settings;
        let interrupt = &ctx.interrupt;
        // Each thread needs a context of its own.
        let open_context = || settings.build_context(StoreAccessMode::Report, interrupt.clone());
        // The thread that probes the fabric stores the unreachable hosts here. The thread that
        // queries the agents then waits less long for those hosts.
        let unreachable_hosts = &OnceLock::new();

        let (local_results, fabric_status, responses) = thread::scope(|scope| {
            let probe_thread = settings.membership.as_deref().map(|membership| {
                scope.spawn(move || probe_fabric(&open_context()?, membership, unreachable_hosts))
            });
            let query_thread = scope.spawn(|| match check_scope {
                HealthCheckScope::OwnView => Ok(HealthResponses::default()),
                _ => remote_hosts::request_health_from_agents(&open_context()?, unreachable_hosts),
            });

            let local_results = check_host_and_store_members(ctx, paths, check_scope);
            let fabric_status = probe_thread.map(join_thread);
            (local_results, fabric_status, join_thread(query_thread))
        });
        Self::merge(ctx, fabric_status, local_results, responses)
    }

    /// Merges the findings: first the fabric's, then this host's, then those of the other hosts.
    fn merge(
        ctx: &Context,
        fabric_status: Option<Result<FabricStatus>>,
        local_results: LocalResults,
        responses: Result<HealthResponses>,
    ) -> Self {
        // The hosts that have checked themselves, in the form of `Finding::host`.
        let mut examined_hosts = Vec::new();
        if let Ok(responses) = &responses {
            examined_hosts.extend(responses.responding_hosts().map(|host| Some(host.clone())));
        }
        examined_hosts.push(Some(ctx.host.clone()));

        let fabric_findings = fabric_status.iter().flat_map(fabric::status_to_findings).collect();
        let probed_status = match &fabric_status {
            Some(Ok(status)) => Some(status),
            _ => None,
        };
        let mut finding_groups = vec![fabric_findings, local_results.findings];
        finding_groups.extend(group_remote_findings_by_host(ctx, responses, probed_status));

        let mut findings = concat_findings_dropping_repeats(finding_groups);
        // Whether a silent tunnel is a problem can depend on what the host at its other end
        // reports, so this comes after the merge.
        tunnels::downgrade_unproven_silent_tunnels(&mut findings, examined_hosts);
        Self { fabric: fabric_status, findings, services: local_results.services }
    }

    /// Runs `collect`, and retries for a while if its problems may be due to a new store or to
    /// managers that are becoming voters. `ctx` is rebuilt for each retry, because the store's
    /// addresses may change.
    pub fn run_checks_until_fabric_settles(
        options: &HostGlobalOptions,
        ctx: &mut Context,
        paths: &SetupPaths,
    ) -> Result<Self> {
        let retry_timer = (ctx.interrupt)
            .new_interruptible_retry_timer(VOTER_PROMOTION_TIMEOUT, Duration::from_millis(500));
        // Repeat the whole report, not only the fabric probe: the agents may restart just after a
        // probe without faults.
        loop {
            let health = Self::collect(ctx, paths, HealthCheckScope::Full);
            let is_settling = match &health.fabric {
                Some(Ok(status)) => {
                    health.findings.iter().any(Finding::is_problem)
                        && may_faults_clear_by_themselves(ctx, status)
                }
                _ => false,
            };
            if !is_settling || !retry_timer.sleep_before_retry()? {
                return Ok(health);
            }
            *ctx = options.build_context(StoreAccessMode::Report, ctx.interrupt.clone())?;
        }
    }

    /// Repeats the checks until a problem has lasted long enough to count, or all problems have
    /// cleared. Each round rebuilds `ctx`, because a context caches what it has read.
    pub fn recheck_until_problems_last_or_clear(
        mut self,
        ctx: &mut Context,
        check_scope: HealthCheckScope,
    ) -> Result<Self> {
        let started = Instant::now();
        let mut debouncer = ProblemDebouncer::default();
        while let Some(pause) =
            debouncer.track_problems_and_choose_retry_delay(&mut self.findings, started.elapsed())
        {
            ctx.interrupt.sleep_for(pause)?;
            *ctx = (ctx.settings).build_context(StoreAccessMode::Report, ctx.interrupt.clone())?;
            self = Self::collect(ctx, &SetupPaths::for_this_host(), check_scope);
        }
        Ok(self)
    }

    /// Repeats the checks until their problems are confirmed or have cleared, and returns the root
    /// causes. Meant for long-running programs.
    pub fn run_checks_for_persistent_findings(
        settings: &ResolvedHostOptions,
        check_scope: HealthCheckScope,
    ) -> Vec<Finding> {
        let ctx = settings.build_context(StoreAccessMode::Report, Interrupt::default());
        let health = ctx.and_then(|mut ctx| {
            Self::collect(&ctx, &SetupPaths::for_this_host(), check_scope)
                .recheck_until_problems_last_or_clear(&mut ctx, check_scope)
        });
        Finding::from_check_result("host", health.map(|report| report.root_causes()))
    }

    /// Runs the health checks, and returns a message with a fix for each problem. Does not compare
    /// the records with the kernel, because the calling command has just done that.
    pub fn collect_problem_messages(ctx: &Context) -> Vec<String> {
        let findings =
            Self::collect(ctx, &SetupPaths::for_this_host(), HealthCheckScope::WithoutRecords)
                .root_causes();
        let format_message = |finding: &Finding| {
            format!(
                "{}; {}",
                finding.detail_prefixed_with_remote_host(&ctx.host),
                finding.fix_hint()
            )
        };
        findings.iter().filter(|finding| finding.is_problem()).map(format_message).collect()
    }

    /// Returns the findings that no other finding explains, with each mistake in an access list
    /// only once.
    pub fn root_causes(&self) -> Vec<Finding> {
        // A finding is dropped if any other one explains it, even one that is dropped itself.
        let mut causes = self.findings.clone();
        causes.retain(|effect| !self.findings.iter().any(|cause| cause.is_cause_of(effect)));

        // Report an unknown client name only once, although the access lists of all replicas on all
        // hosts contain the name.
        let mut reported = BTreeSet::new();
        causes.retain(|finding| match finding.code {
            Some(FindingCode::ListMistake | FindingCode::ListDoubtful) => {
                reported.insert((finding.code, finding.subject.clone()))
            }
            _ => true,
        });
        causes
    }
}

/// Probes the fabric's other hosts, and puts those that do not answer into `unreachable_hosts`.
fn probe_fabric(
    ctx: &Context,
    membership: &FabricMembership,
    unreachable_hosts: &OnceLock<BTreeSet<String>>,
) -> Result<FabricStatus> {
    let status = probe_all_hosts_once(ctx, membership)?;
    let silent_hosts = status.hosts.iter().filter(|host| host.is_known_unreachable());
    unreachable_hosts.get_or_init(|| silent_hosts.map(|host| host.name.clone()).collect());
    Ok(status)
}

fn check_host_and_store_members(
    ctx: &Context,
    paths: &SetupPaths,
    check_scope: HealthCheckScope,
) -> LocalResults {
    // Do not query the store's members in the scope `WithoutRecords`. Commands that use this scope
    // only print the findings as warnings, and a member that is down would delay them.
    let store_config = match check_scope {
        HealthCheckScope::WithoutRecords => None,
        _ => ctx.records.shared_store_config(),
    };

    thread::scope(|scope| {
        let members_thread =
            store_config.map(|config| scope.spawn(|| config.access.fetch_member_health_reports()));
        let mut results = run_local_checks(ctx, paths, check_scope);

        let store_members =
            members_thread.and_then(|thread| thread.join().ok()).unwrap_or_default();
        results.findings.extend(store_capacity::check_quota_usage(ctx, &store_members));
        results.findings.extend(certificates::check_store_server_expiry(ctx, &store_members));
        results
    })
}

/// Returns the findings of the other hosts, one group for each host. If the hosts could not be
/// queried, returns a finding for that failure, unless the fabric's status already reports it.
fn group_remote_findings_by_host(
    ctx: &Context,
    responses: Result<HealthResponses>,
    fabric_status: Option<&FabricStatus>,
) -> Vec<Vec<Finding>> {
    // If this thread's store connection has had an outage, treat the query of the other hosts as
    // failed. Each thread has its own connection, so a slow store may respond to only some threads.
    let responses = match ctx.records.outage_error() {
        Some(error) => Err(error),
        None => responses,
    };

    match responses {
        Ok(responses) => {
            let faults = fabric_status.map(|status| &status.faults[..]);
            responses.into_findings_per_host(&ctx.host, faults.unwrap_or_default())
        }
        // The fabric's findings already say that the store is down, which explains why the query
        // failed.
        Err(_) if fabric_status.is_some_and(|status| !status.store_answers) => Vec::new(),
        Err(error) => {
            let error = error.with_prefix("cannot query the other hosts");
            let finding = FindingCode::CheckFailed
                .finding_from_error("store", &error)
                .with_fix("run `netpipe status` on each manager");
            vec![vec![finding]]
        }
    }
}

/// Concatenates the groups, dropping problems and warnings that an earlier group has already
/// reported. Within one group, several findings may share an ID.
fn concat_findings_dropping_repeats(groups: Vec<Vec<Finding>>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for mut group in groups {
        let known_ids = BTreeSet::from_iter(findings.iter().map(Finding::id));
        // A finding without a code is neither a problem nor a warning, and is kept.
        group.retain(|finding| finding.code.is_none() || !known_ids.contains(&finding.id()));
        findings.extend(group);
    }
    findings
}

/// Checks this host and, if the store works, the state that all hosts share.
fn run_local_checks(
    ctx: &Context,
    paths: &SetupPaths,
    check_scope: HealthCheckScope,
) -> LocalResults {
    let open_error = ctx.records.kv().err();
    let is_store_open = open_error.is_none();
    let mut results = LocalResults {
        findings: this_host::run_all_checks(ctx, paths, is_store_open, check_scope),
        ..LocalResults::default()
    };

    if let Some(error) = open_error {
        results.findings.push(FindingCode::StoreFailed.finding_from_error("", &error));
    } else if let Some(error) = ctx.records.outage_error() {
        // In a fabric, the fabric's findings report the outage with a fix. If the store has
        // answered the fabric's probe, `group_remote_findings_by_host` reports the outage instead.
        if ctx.membership.is_none() {
            results.findings.push(store_outage_finding(ctx, &error));
        }
    } else {
        append_cluster_wide_findings(ctx, &mut results);
    }
    results
}

/// Returns the finding for a shared store that does not respond, outside a fabric.
fn store_outage_finding(ctx: &Context, error: &Error) -> Finding {
    // A certificate problem is more specific than a store that is down, so it is ruled out first.
    if let Some(config) = ctx.records.shared_store_config()
        && let Some((detail, fix)) = probe_store_and_explain_tls_failure(config, &ctx.host)
    {
        return FindingCode::StoreFailed.finding("", detail).with_fix(fix);
    }
    FindingCode::StoreFailed.finding("", error.to_string()).with_fix(START_MEMBERS_HINT)
}

fn append_cluster_wide_findings(ctx: &Context, results: &mut LocalResults) {
    let service_findings = match AllServicesStatus::read(ctx) {
        Ok(status) => {
            results.services = status;
            Ok(services::check_backends_and_drained_hosts(&results.services))
        }
        Err(error) => Err(error),
    };

    let findings = &mut results.findings;
    findings.extend(Finding::from_check_result("services", service_findings));
    findings.extend(Finding::from_check_result(
        "projects",
        compose_projects::check_service_name_clashes(ctx),
    ));
    findings.extend(Finding::from_check_result(
        "fabric",
        fabric::find_traffic_blocked_by_ip_reuse(ctx),
    ));
}
