//! Watches the fabric from this host, to judge whether `netpipe fabric add` or
//! `netpipe fabric upgrade` has worked on another one.
//!
//! An installation that exits successfully proves little: the agent may crash a second later, or
//! packets may not reach the host. So the command polls from outside before it commits.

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

/// The number of voters that a fabric gets once it has that many hosts that are not behind NAT.
const VOTERS_FOR_REDUNDANCY: usize = 3;

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// How long an installer waits for a commit or rollback, in addition to the health check's timeout.
pub const COMMIT_TIMEOUT_MARGIN: Duration = Duration::from_secs(120);

/// Polls the fabric's state. It opens a new context for each check, because the store's addresses
/// change when its voters do.
pub struct FabricMonitor<'a> {
    pub options: &'a HostGlobalOptions,
    pub interrupt: &'a Interrupt,
}

/// Converts a finding to an error. The message names the finding's host, even if it is this one.
pub fn finding_to_error(problem: &Finding) -> Error {
    let no_local_host = "";
    Error::failed(problem.detail_prefixed_with_remote_host(no_local_host))
        .with_hint(problem.fix_hint())
}

impl FabricMonitor<'_> {
    pub fn open_context(&self) -> Result<Context> {
        capability::require_root()?;
        self.options.build_context(StoreAccessMode::Report, self.interrupt.clone())
    }

    /// Reads this host's identity, and the names and numbers of its fabric's hosts. The list is
    /// empty if this host is in no fabric.
    pub fn read_known_hosts(&self) -> Result<KnownFabricHosts> {
        let ctx = self.open_context()?;
        let hosts = match ctx.membership {
            Some(_) => {
                let FabricHosts(records) = FabricHosts::read(ctx.records.kv()?)?;
                records.into_iter().map(|(name, (node, _))| (name, node.number)).collect()
            }
            None => BTreeMap::new(),
        };
        Ok(KnownFabricHosts {
            id: ctx.membership.as_ref().map(|membership| membership.fabric.id),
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
            if !status.faults.is_empty() || has_pending_raft_voter_promotions(ctx, &status) {
                return Err(Error::failed("the fabric is still changing"));
            }
            Ok(status)
        });
        // A timeout is no error here: settle for the status once the voters are no longer changing.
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
        let timer = self.interrupt.new_interruptible_retry_timer(timeout, POLL_INTERVAL);
        // `ok_since` is the start of the current run of successes. The timeout is checked only
        // after a failure, so a run that has begun may outlast it.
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
            let host = status.hosts.iter().find(|host| host.name == name);
            if let Some(host) = host {
                let runs_agent = host.agent == Some(true);
                // `small` says whether a small ping has been answered, whatever happens to
                // full-sized packets.
                let answers_small_ping = host.probe.is_some_and(|probe| probe.small);
                if runs_agent && answers_small_ping {
                    return Ok(host.address);
                }
            }
            Err(explain_unfinished_join(&status, name))
        })
    }

    /// Waits until the agent of the host `name` runs this version, the fabric has no faults, and
    /// there is no problem beyond `known_problems`. Other hosts' problems do not count, nor does a
    /// starting container that is briefly missing from service discovery.
    pub fn wait_until_upgraded(
        &self,
        name: &str,
        known_problems: &[FindingId],
        timeout: Duration,
    ) -> Result<()> {
        let mut watch = UpgradeWatch { host_name: name, known_problems, observation: None };
        let result = self.poll_until_ok(timeout, MIN_HEALTHY_DURATION, |ctx| {
            watch.require_no_new_problem(ctx)?;
            require_upgraded_agent(ctx, name)
        });

        let seconds = timeout.as_secs();
        result.map_err(|error| match error.kind() {
            ErrorKind::Interrupted(_) => error,
            _ => error.with_prefix(&format!("it is not healthy after {seconds} seconds")),
        })
    }
}

struct UpgradeWatch<'a> {
    host_name: &'a str,
    known_problems: &'a [FindingId],
    /// How long containers have been missing from service discovery in the checks so far. `None`
    /// makes the next check start counting anew.
    observation: Option<DiscoveryObservation>,
}

struct DiscoveryObservation {
    started: Instant,
    debouncer: ProblemDebouncer,
}

impl UpgradeWatch<'_> {
    fn require_no_new_problem(&mut self, ctx: &Context) -> Result<()> {
        // Take `observation` out of `self`, so that an early return resets it. The problem that
        // causes such a return may have hidden that a container is missing from service discovery.
        let mut observation = self.observation.take().unwrap_or_else(|| DiscoveryObservation {
            started: Instant::now(),
            debouncer: ProblemDebouncer::default(),
        });

        let health =
            HealthReport::collect(ctx, &SetupPaths::for_this_host(), HealthCheckScope::Full);
        let mut findings = health.findings;
        findings.retain(|finding| self.finding_concerns_upgraded_host(finding));
        retain_new_problems(&mut findings, self.known_problems);

        // A fault, or any problem but incomplete discovery, fails the check at once.
        let fabric_status = health.fabric.ok_or_else(not_in_fabric_error)?;
        let faults = fabric_status?.faults;
        let other_problem =
            findings.iter().find(|finding| finding.code != Some(FindingCode::DiscoveryIncomplete));
        if let Some(problem) = faults.first().or(other_problem) {
            return Err(finding_to_error(problem));
        }

        // Only incomplete discovery can be left. The debouncer decides whether it has lasted long
        // enough to count, and returns a pause if it needs another round.
        let elapsed = observation.started.elapsed();
        let is_undecided = observation
            .debouncer
            .track_problems_and_choose_retry_delay(&mut findings, elapsed)
            .is_some();
        let problem = findings.iter().find(|finding| finding.is_problem());
        // Keep the observation for the next check, unless it has just confirmed a problem.
        if is_undecided || problem.is_none() {
            self.observation = Some(observation);
        }
        match problem {
            Some(problem) => Err(finding_to_error(problem)),
            None => Ok(()),
        }
    }

    /// Returns whether a finding concerns the upgraded host, or no particular host. The transport
    /// can be changed only after the upgrade, so it must not stop it.
    fn finding_concerns_upgraded_host(&self, finding: &Finding) -> bool {
        let name = self.host_name;
        let concerns_host =
            finding.host.as_ref().is_none_or(|host| host == name) || finding.subject == name;
        concerns_host && finding.code != Some(FindingCode::TransportUnconfirmed)
    }
}

fn require_upgraded_agent(ctx: &Context, name: &str) -> Result<()> {
    let agents = host::list_running_agents(ctx.records.kv()?)?;
    if agents.get(name).is_some_and(|agent| agent.release == VERSION) {
        return Ok(());
    }
    Err(Error::failed(format!("no agent of version {VERSION} runs there")))
}

/// Returns whether the fabric runs its own store, and has yet to promote hosts to voters.
fn has_pending_raft_voter_promotions(ctx: &Context, status: &FabricStatus) -> bool {
    let hosts = &status.hosts;
    let voters = hosts.iter().filter(|host| host.role == FabricHostRole::Voter).count();
    // A host behind NAT is no candidate for a vote.
    let candidates = hosts.iter().filter(|host| !host.behind_nat).count();
    let runs_embedded_store =
        matches!(&ctx.membership, Some(membership) if membership.etcd.is_none());
    runs_embedded_store && candidates >= VOTERS_FOR_REDUNDANCY && voters < VOTERS_FOR_REDUNDANCY
}

/// Returns the likeliest reason why the host `name` has not joined: its own fault, or else any.
fn explain_unfinished_join(status: &FabricStatus, name: &str) -> Error {
    let host_fault = status.faults.iter().find(|fault| fault.host.as_deref() == Some(name));
    match host_fault.or(status.faults.first()) {
        Some(fault) => finding_to_error(fault),
        None => Error::failed("it does not appear in `netpipe fabric status`"),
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
    let max_hosts = None;
    let timeout = Duration::ZERO;
    probe_hosts_and_collect_status(ctx, membership, max_hosts, timeout)
}
