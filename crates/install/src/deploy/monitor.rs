//! Observes the fabric from this host, before and after another host is changed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::checks::KnownFabricHosts;
use super::host_facts;
use super::release::VERSION;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::{Context, HostGlobalOptions, StoreAccessMode};
use netpipe_fabric::not_in_fabric_error;
use netpipe_host::setup::SetupPaths;
use netpipe_observe::fabric::{
    FabricHostRole, FabricStatus, probe_hosts_and_collect_status, wait_for_settled_status,
};
use netpipe_observe::finding::{Finding, FindingCode, FindingId};
use netpipe_observe::health::{HealthCheckScope, HealthReport, ProblemDebouncer};
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::host;
use netpipe_sys::capability;
use netpipe_sys::signal::Interrupt;

/// How long the fabric must stay healthy, so that an agent that crashes soon after starting is
/// noticed.
pub const MIN_HEALTHY_DURATION: Duration = Duration::from_secs(3);

/// How long new managers may take to become voters, including the agent restarts that follow.
const VOTER_PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// How long an installer waits for a commit or rollback, in addition to the health check's timeout.
pub const COMMIT_TIMEOUT_MARGIN: Duration = Duration::from_secs(120);

/// Polls the fabric's state. It opens a new context for each check, because the store's addresses
/// change when its voters do.
pub struct FabricMonitor<'a> {
    pub options: &'a HostGlobalOptions,
    pub interrupt: &'a Interrupt,
}

pub fn finding_to_error(problem: &Finding) -> Error {
    Error::failed(problem.detail_with_remote_host("")).with_hint(problem.fix_hint())
}

impl FabricMonitor<'_> {
    pub fn open_context(&self) -> Result<Context> {
        capability::require_root()?;
        self.options
            .build_context(StoreAccessMode::Report, self.interrupt.clone())
    }

    pub fn read_known_hosts(&self) -> Result<KnownFabricHosts> {
        let ctx = self.open_context()?;
        let hosts = match ctx.membership {
            Some(_) => {
                let hosts = FabricHosts::read(ctx.records.kv()?)?.0.into_iter();
                hosts.map(|(name, (node, _))| (name, node.number)).collect()
            }
            None => BTreeMap::new(),
        };
        Ok(KnownFabricHosts {
            id: ctx
                .membership
                .as_ref()
                .map(|membership| membership.fabric.id),
            machine: host_facts::running_system_id(&ctx)?,
            name: ctx.host.clone(),
            hosts,
        })
    }

    /// Waits until any change to the store's voters has finished, and returns the fabric's status.
    pub fn wait_until_voters_settle(&self) -> Result<FabricStatus> {
        let ctx = self.open_context()?;
        let membership = ctx.membership.as_ref().ok_or_else(not_in_fabric_error)?;
        wait_for_settled_status(&ctx, membership, || self.open_context())
    }

    /// Waits until the fabric has had all its voters and no faults for `stable_for`, or until a
    /// timeout, and returns its status. Adding a third host triggers two promotions, which start
    /// after the join and restart every agent.
    pub fn wait_until_stable(&self, stable_for: Duration) -> Result<FabricStatus> {
        let stable_status = self.poll_until_ok(VOTER_PROMOTION_TIMEOUT, stable_for, |ctx| {
            let status = collect_fabric_status(ctx)?;
            let hosts = &status.hosts;
            let voters = hosts
                .iter()
                .filter(|host| host.role == FabricHostRole::Voter)
                .count();
            let candidates = hosts.iter().filter(|host| !host.behind_nat).count();
            let runs_embedded_store =
                matches!(&ctx.membership, Some(membership) if membership.etcd.is_none());

            let lacks_voters = runs_embedded_store && candidates >= 3 && voters < 3;
            if !status.faults.is_empty() || lacks_voters {
                return Err(Error::failed("the fabric is still changing"));
            }
            Ok(status)
        });
        stable_status.or_else(|_| {
            self.interrupt.fail_if_interrupted()?;
            self.wait_until_voters_settle()
        })
    }

    /// Repeats `check` until it has succeeded continuously for `stable_for`. Returns its last error
    /// after `timeout`.
    pub fn poll_until_ok<T>(
        &self,
        timeout: Duration,
        stable_for: Duration,
        mut check: impl FnMut(&Context) -> Result<T>,
    ) -> Result<T> {
        let timer = self.interrupt.retry_timer(timeout, POLL_INTERVAL);
        let mut ok_since = None;
        loop {
            match self.open_context().and_then(|ctx| check(&ctx)) {
                Ok(value) => {
                    let ok_for = ok_since.get_or_insert_with(Instant::now).elapsed();
                    if ok_for >= stable_for {
                        return Ok(value);
                    }
                    self.interrupt.sleep_for(POLL_INTERVAL)?;
                }
                Err(error) => {
                    if !timer.sleep_before_retry()? {
                        return Err(error);
                    }
                    ok_since = None;
                }
            }
        }
    }

    /// Waits until a new host's agent is running and packets reach the host. Returns the host's
    /// address.
    pub fn wait_until_joined(&self, name: &str, timeout: Duration) -> Result<std::net::IpAddr> {
        self.poll_until_ok(timeout, Duration::ZERO, |ctx| {
            let status = collect_fabric_status(ctx)?;
            let host = status
                .hosts
                .iter()
                .find(|host| host.name == name)
                .filter(|host| {
                    host.agent == Some(true) && host.probe.is_some_and(|probe| probe.small)
                });

            let concerns_host = |finding: &&Finding| finding.host.as_deref() == Some(name);
            let fault = status
                .faults
                .iter()
                .find(concerns_host)
                .or(status.faults.first());
            let not_listed_error =
                || Error::failed("it does not appear in `netpipe fabric status`");
            let error = fault.map_or_else(not_listed_error, finding_to_error);
            host.map(|host| host.address).ok_or(error)
        })
    }

    /// Waits until the host's agent runs this version, the fabric has no faults, and neither the
    /// host nor any service has a problem beyond `known_problems`. A starting container that is
    /// briefly missing from discovery does not count.
    pub fn wait_until_upgraded(
        &self,
        name: &str,
        known_problems: &[FindingId],
        timeout: Duration,
    ) -> Result<()> {
        let mut observation = None;
        let result = self.poll_until_ok(timeout, MIN_HEALTHY_DURATION, |ctx| {
            // `observation` tracks since when a container has been missing from discovery. Take it
            // out, so that it is reset if this check returns early with another problem, which may
            // have hidden such a container.
            let (started, mut debouncer) = observation
                .take()
                .unwrap_or((Instant::now(), ProblemDebouncer::default()));

            let health =
                HealthReport::collect(ctx, &SetupPaths::for_this_host(), HealthCheckScope::Full);
            let mut findings = health.findings;
            findings.retain(|finding| {
                finding.host.as_ref().is_none_or(|host| host == name) || finding.subject == name
            });
            retain_new_problems(&mut findings, known_problems);

            let faults = health.fabric.ok_or_else(not_in_fabric_error)??.faults;
            let other_problem = (findings.iter())
                .find(|finding| finding.code != Some(FindingCode::DiscoveryIncomplete));
            let fail_on =
                |problem: Option<&Finding>| problem.map(finding_to_error).map_or(Ok(()), Err);
            fail_on(faults.first().or(other_problem))?;

            let is_undecided = debouncer
                .record_check_round(&mut findings, started.elapsed())
                .is_some();
            let problem = findings.iter().find(|finding| finding.is_problem());
            observation = (is_undecided || problem.is_none()).then_some((started, debouncer));
            fail_on(problem)?;

            let agent = host::list_running_agents(ctx.records.kv()?)?.remove(name);
            let no_agent_error = Error::failed(format!("no agent of version {VERSION} runs there"));
            agent
                .filter(|agent| agent.release == VERSION)
                .ok_or(no_agent_error)
        });

        let seconds = timeout.as_secs();
        result.map(drop).map_err(|error| match error.kind() {
            ErrorKind::Interrupted(_) => error,
            _ => error.with_prefix(&format!("it is not healthy after {seconds} seconds")),
        })
    }
}

/// Removes the findings that are not problems, or that are among `known_problems`. Several problems
/// may share an id, so each known problem excuses only one finding.
fn retain_new_problems(findings: &mut Vec<Finding>, known_problems: &[FindingId]) {
    findings.retain(Finding::is_problem);
    for id in known_problems {
        if let Some(index) = findings.iter().position(|finding| *id == finding.id()) {
            findings.remove(index);
        }
    }
}

fn collect_fabric_status(ctx: &Context) -> Result<FabricStatus> {
    let membership = ctx.membership.as_ref().ok_or_else(not_in_fabric_error)?;
    probe_hosts_and_collect_status(ctx, membership, None, Duration::ZERO)
}
