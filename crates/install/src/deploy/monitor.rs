//! This host's view of the fabric, before and after another host is changed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::checks::Known;
use super::facts;
use super::release::VERSION;
use netpipe_base::{Error, Kind, Result};
use netpipe_context::{Context, HostOptions, Purpose};
use netpipe_fabric::no_fabric;
use netpipe_host::setup::Places;
use netpipe_observe::fabric::{Role, Status, settled_status, status};
use netpipe_observe::finding::{Code, Finding, FindingId};
use netpipe_observe::health::{Ages, Extent, Health};
use netpipe_registry::fabric::Hosts;
use netpipe_registry::host;
use netpipe_sys::capability;
use netpipe_sys::signal::Interrupt;

/// How long a fabric must stay healthy, so that an agent that crashes after its start is noticed.
pub const STEADY: Duration = Duration::from_secs(3);

/// How long new managers may take to vote, and the agents to restart afterwards.
const PROMOTIONS: Duration = Duration::from_secs(30);

const INTERVAL: Duration = Duration::from_millis(300);

/// The time that an installer waits for the outcome, beyond the time limit of the health check.
pub const MARGIN: Duration = Duration::from_secs(120);

/// Opens a new context for each look, because the store's addresses change with its voters.
pub struct FabricMonitor<'a> {
    pub options: &'a HostOptions,
    pub interrupt: &'a Interrupt,
}

pub fn error_of(problem: &Finding) -> Error {
    Error::failed(problem.seen_from("")).hint(problem.remedy())
}

impl FabricMonitor<'_> {
    pub fn context(&self) -> Result<Context> {
        capability::require_root()?;
        self.options
            .context(Purpose::Report, self.interrupt.clone())
    }

    pub fn known(&self) -> Result<Known> {
        let ctx = self.context()?;
        let hosts = match ctx.membership {
            Some(_) => {
                let all = Hosts::read(ctx.records.kv()?)?.0.into_iter();
                all.map(|(name, (node, _))| (name, node.number)).collect()
            }
            None => BTreeMap::new(),
        };
        Ok(Known {
            id: ctx.membership.as_ref().map(|own| own.fabric.id),
            machine: facts::machine(&ctx)?,
            name: ctx.host.clone(),
            hosts,
        })
    }

    /// The state of the fabric, after a change of its voters has finished.
    pub fn settled(&self) -> Result<Status> {
        let ctx = self.context()?;
        let own = ctx.membership.as_ref().ok_or_else(no_fabric)?;
        settled_status(&ctx, own, || self.context())
    }

    /// The state of the fabric once it has all its voters and no fault for the time `steady`, or else after a timeout.
    /// A third host causes two promotions, which start after its join and restart every agent.
    pub fn calm(&self, steady: Duration) -> Result<Status> {
        let calm = self.wait(PROMOTIONS, steady, |ctx| {
            let found = look(ctx)?;
            let hosts = &found.hosts;
            let voters = hosts.iter().filter(|it| it.role == Role::Voter).count();
            let candidates = hosts.iter().filter(|it| !it.behind_nat).count();
            let has_members = matches!(&ctx.membership, Some(own) if own.etcd.is_none());
            if !found.faults.is_empty() || has_members && candidates >= 3 && voters < 3 {
                return Err(Error::failed("the fabric is still changing"));
            }
            Ok(found)
        });
        calm.or_else(|_| self.interrupt.check().and_then(|()| self.settled()))
    }

    /// Repeats `look` until it has succeeded for the time `steady`. Returns its last error after the timeout.
    pub fn wait<T>(
        &self,
        timeout: Duration,
        steady: Duration,
        mut look: impl FnMut(&Context) -> Result<T>,
    ) -> Result<T> {
        let (deadline, mut since) = (self.interrupt.deadline(timeout, INTERVAL), None);
        loop {
            match self.context().and_then(|ctx| look(&ctx)) {
                Ok(found) if since.get_or_insert_with(Instant::now).elapsed() >= steady => {
                    return Ok(found);
                }
                Ok(_) => self.interrupt.pause(INTERVAL)?,
                Err(error) if !deadline.wait()? => return Err(error),
                Err(_) => since = None,
            }
        }
    }

    /// Waits until a new host's agent runs and packets reach the host. Returns its address.
    pub fn await_joined(&self, name: &str, timeout: Duration) -> Result<std::net::IpAddr> {
        self.wait(timeout, Duration::ZERO, |ctx| {
            let found = look(ctx)?;
            let host = found.hosts.iter().find(|host| host.name == name);
            let host =
                host.filter(|it| it.agent == Some(true) && it.probe.is_some_and(|it| it.small));
            let is_its = |it: &&Finding| it.host.as_deref() == Some(name);
            let fault = found.faults.iter().find(is_its).or(found.faults.first());
            let unknown = || Error::failed("it does not appear in `netpipe fabric status`");
            let error = fault.map_or_else(unknown, error_of);
            host.map(|host| host.address).ok_or(error)
        })
    }

    /// Waits until a host's agent has this version, the fabric has no fault, and neither that host nor a service has
    /// a problem other than the `known` ones. Discovery lacks each starting container briefly, which does not count.
    pub fn await_upgraded(&self, name: &str, known: &[FindingId], timeout: Duration) -> Result<()> {
        let mut watch = None;
        let healthy = self.wait(timeout, STEADY, |ctx| {
            // A problem that counts starts the watch anew, because it may have hidden an unlisted container.
            let (began, mut ages) = watch.take().unwrap_or((Instant::now(), Ages::default()));
            let health = Health::judge(ctx, &Places::of_host(), Extent::Full);
            let (mut new, mut known) = (health.findings, known.to_vec());
            new.retain(|it| it.host.as_ref().is_none_or(|host| host == name) || it.subject == name);
            // Several problems may share an id, and each known one excuses only one.
            new.retain(|one| {
                let nth = known.iter().position(|it| *it == one.id());
                one.is_problem() && nth.map(|it| known.remove(it)).is_none()
            });
            let faults = health.fabric.ok_or_else(no_fabric)??.faults;
            let other = (new.iter()).find(|it| it.code != Some(Code::DiscoveryIncomplete));
            let refuse = |problem: Option<&Finding>| problem.map(error_of).map_or(Ok(()), Err);
            refuse(faults.first().or(other))?;
            let is_undecided = ages.note_look(&mut new, began.elapsed()).is_some();
            let problem = new.iter().find(|it| it.is_problem());
            watch = (is_undecided || problem.is_none()).then_some((began, ages));
            refuse(problem)?;
            let agent = host::agents(ctx.records.kv()?)?.remove(name);
            let missing = Error::failed(format!("no agent of version {VERSION} runs there"));
            agent.filter(|it| it.release == VERSION).ok_or(missing)
        });
        let seconds = timeout.as_secs();
        healthy.map(drop).map_err(|error| match error.kind() {
            Kind::Interrupted(_) => error,
            _ => error.while_doing(&format!("it is not healthy after {seconds} seconds")),
        })
    }
}

fn look(ctx: &Context) -> Result<Status> {
    let own = ctx.membership.as_ref().ok_or_else(no_fabric)?;
    status(ctx, own, None, Duration::ZERO)
}
