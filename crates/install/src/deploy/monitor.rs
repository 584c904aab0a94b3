//! This host's view of the fabric, before and after another host is changed.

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

/// How long a fabric must stay healthy, so that an agent that crashes after its start is noticed.
pub const MIN_HEALTHY_DURATION: Duration = Duration::from_secs(3);

/// How long new managers may take to vote, and the agents to restart afterwards.
const VOTER_PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The time that an installer waits for the outcome, beyond the time limit of the health check.
pub const COMMIT_TIMEOUT_MARGIN: Duration = Duration::from_secs(120);

/// Opens a new context for each look, because the store's addresses change with its voters.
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
                let all = FabricHosts::read(ctx.records.kv()?)?.0.into_iter();
                all.map(|(name, (node, _))| (name, node.number)).collect()
            }
            None => BTreeMap::new(),
        };
        Ok(KnownFabricHosts {
            id: ctx.membership.as_ref().map(|own| own.fabric.id),
            machine: host_facts::running_system_id(&ctx)?,
            name: ctx.host.clone(),
            hosts,
        })
    }

    /// The state of the fabric, after a change of its voters has finished.
    pub fn wait_until_voters_settle(&self) -> Result<FabricStatus> {
        let ctx = self.open_context()?;
        let own = ctx.membership.as_ref().ok_or_else(not_in_fabric_error)?;
        wait_for_settled_status(&ctx, own, || self.open_context())
    }

    /// The state of the fabric once it has all its voters and no fault for the time `steady`, or else after a timeout.
    /// A third host causes two promotions, which start after its join and restart every agent.
    pub fn wait_until_stable(&self, steady: Duration) -> Result<FabricStatus> {
        let calm = self.poll_until_ok(VOTER_PROMOTION_TIMEOUT, steady, |ctx| {
            let found = collect_fabric_status(ctx)?;
            let hosts = &found.hosts;
            let voters = hosts
                .iter()
                .filter(|it| it.role == FabricHostRole::Voter)
                .count();
            let candidates = hosts.iter().filter(|it| !it.behind_nat).count();
            let has_members = matches!(&ctx.membership, Some(own) if own.etcd.is_none());
            if !found.faults.is_empty() || has_members && candidates >= 3 && voters < 3 {
                return Err(Error::failed("the fabric is still changing"));
            }
            Ok(found)
        });
        calm.or_else(|_| {
            self.interrupt
                .fail_if_interrupted()
                .and_then(|()| self.wait_until_voters_settle())
        })
    }

    /// Repeats `look` until it has succeeded for the time `steady`. Returns its last error after the timeout.
    pub fn poll_until_ok<T>(
        &self,
        timeout: Duration,
        steady: Duration,
        mut look: impl FnMut(&Context) -> Result<T>,
    ) -> Result<T> {
        let deadline = self.interrupt.retry_timer(timeout, POLL_INTERVAL);
        let mut since = None;
        loop {
            match self.open_context().and_then(|ctx| look(&ctx)) {
                Ok(found) if since.get_or_insert_with(Instant::now).elapsed() >= steady => {
                    return Ok(found);
                }
                Ok(_) => self.interrupt.sleep_for(POLL_INTERVAL)?,
                Err(error) if !deadline.sleep_before_retry()? => return Err(error),
                Err(_) => since = None,
            }
        }
    }

    /// Waits until a new host's agent runs and packets reach the host. Returns its address.
    pub fn wait_until_joined(&self, name: &str, timeout: Duration) -> Result<std::net::IpAddr> {
        self.poll_until_ok(timeout, Duration::ZERO, |ctx| {
            let found = collect_fabric_status(ctx)?;
            let host = found.hosts.iter().find(|host| host.name == name);
            let host =
                host.filter(|it| it.agent == Some(true) && it.probe.is_some_and(|it| it.small));
            let is_its = |it: &&Finding| it.host.as_deref() == Some(name);
            let fault = found.faults.iter().find(is_its).or(found.faults.first());
            let unknown = || Error::failed("it does not appear in `netpipe fabric status`");
            let error = fault.map_or_else(unknown, finding_to_error);
            host.map(|host| host.address).ok_or(error)
        })
    }

    /// Waits until a host's agent has this version, the fabric has no fault, and neither that host nor a service has
    /// a problem other than the `known` ones. Discovery lacks each starting container briefly, which does not count.
    pub fn wait_until_upgraded(
        &self,
        name: &str,
        known: &[FindingId],
        timeout: Duration,
    ) -> Result<()> {
        let mut watch = None;
        let healthy = self.poll_until_ok(timeout, MIN_HEALTHY_DURATION, |ctx| {
            // A problem that counts starts the watch anew, because it may have hidden an unlisted container.
            let (began, mut ages) = watch
                .take()
                .unwrap_or((Instant::now(), ProblemDebouncer::default()));
            let health =
                HealthReport::collect(ctx, &SetupPaths::for_this_host(), HealthCheckScope::Full);
            let mut new = health.findings;
            let mut known = known.to_vec();
            new.retain(|it| it.host.as_ref().is_none_or(|host| host == name) || it.subject == name);
            // Several problems may share an id, and each known one excuses only one.
            new.retain(|one| {
                let nth = known.iter().position(|it| *it == one.id());
                one.is_problem() && nth.map(|it| known.remove(it)).is_none()
            });
            let faults = health.fabric.ok_or_else(not_in_fabric_error)??.faults;
            let other = (new.iter()).find(|it| it.code != Some(FindingCode::DiscoveryIncomplete));
            let refuse =
                |problem: Option<&Finding>| problem.map(finding_to_error).map_or(Ok(()), Err);
            refuse(faults.first().or(other))?;
            let is_undecided = ages.record_check_round(&mut new, began.elapsed()).is_some();
            let problem = new.iter().find(|it| it.is_problem());
            watch = (is_undecided || problem.is_none()).then_some((began, ages));
            refuse(problem)?;
            let agent = host::list_running_agents(ctx.records.kv()?)?.remove(name);
            let missing = Error::failed(format!("no agent of version {VERSION} runs there"));
            agent.filter(|it| it.release == VERSION).ok_or(missing)
        });
        let seconds = timeout.as_secs();
        healthy.map(drop).map_err(|error| match error.kind() {
            ErrorKind::Interrupted(_) => error,
            _ => error.with_prefix(&format!("it is not healthy after {seconds} seconds")),
        })
    }
}

fn collect_fabric_status(ctx: &Context) -> Result<FabricStatus> {
    let own = ctx.membership.as_ref().ok_or_else(not_in_fabric_error)?;
    probe_hosts_and_collect_status(ctx, own, None, Duration::ZERO)
}
