//! Lets `netpipe status` on one host collect the findings of all the others, whose agents answer a
//! query in the store. A host that does not answer is a finding in itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::this_host::{self, HealthCheckScope};
use crate::fabric;
use crate::finding::{Finding, FindingCode, FindingStatus, serialize_as_brief_json};
use crate::host_list;
use netpipe_base::{Error, Result};
use netpipe_context::records::host_query::HostQueryKind;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_host::setup::SetupPaths;
use netpipe_registry::host::AgentRecord;
use netpipe_registry::outdated_hosts::{is_release_outdated, outdated_host_error};
use netpipe_registry::record::{RECORD_VERSION, decode, encode};
use netpipe_spec::escape_and_truncate;

/// How long to wait for the health report of a host that the tunnel probes cannot reach. If only
/// its tunnel is blocked, the host can still respond through the store, and its report then names
/// the cause.
const UNREACHABLE_HOST_TIMEOUT: Duration = Duration::from_millis(1400);

const MAX_FINDINGS_PER_RESPONSE: usize = 64;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct PublishedFindings {
    version: u32,
    /// The problems and warnings of the responding host itself.
    checks: Vec<Finding>,
    /// The faults of the responding host's tunnels to the other hosts.
    #[serde(serialize_with = "serialize_as_brief_json")]
    tunnels: Vec<Finding>,
}

pub(super) fn join_thread<T>(thread: thread::ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    let crashed = |_| Err(Error::failed("the health check has crashed"));
    thread.join().unwrap_or_else(crashed)
}

/// Runs this host's checks and publishes the findings in the store, in response to other hosts'
/// queries.
pub fn run_checks_and_publish_findings(ctx: &Context) -> Result<()> {
    let settings = &*ctx.settings;
    let interrupt = &ctx.interrupt;
    let probe_tunnels = || {
        fabric::find_tunnel_faults(
            &settings.build_context(StoreAccessMode::Report, interrupt.clone())?,
        )
    };

    let mut response = thread::scope(|scope| {
        let probe_thread = scope.spawn(probe_tunnels);
        // The store works, because a query has just arrived through it.
        let has_store = true;
        let mut checks = this_host::run_all_checks(
            ctx,
            &SetupPaths::for_this_host(),
            has_store,
            HealthCheckScope::Full,
        );

        // The fault of a tunnel names the host at its other end. A finding without a host says that
        // the probe itself failed, which is a fault of this host.
        let mut tunnel_faults = Vec::new();
        for finding in Finding::from_check_result("fabric", join_thread(probe_thread)) {
            if finding.host.is_some() {
                tunnel_faults.push(finding);
            } else {
                checks.push(finding);
            }
        }
        PublishedFindings { version: RECORD_VERSION, checks, tunnels: tunnel_faults }
    });

    // If the response must be truncated, keep the problems rather than the warnings.
    response.checks.retain(Finding::is_problem_or_warning);
    response.checks.sort_by_key(|finding| finding.is_risk);
    response.checks.truncate(MAX_FINDINGS_PER_RESPONSE);
    ctx.records.publish_query_response(HostQueryKind::Health, encode(&response)?)
}

#[derive(Default)]
pub struct HealthResponses {
    by_host: BTreeMap<String, HostReply>,
}

/// What one host has answered, or why it has not.
enum HostReply {
    Findings(PublishedFindings),
    /// The host's agent runs an outdated release, so it was not asked.
    AgentTooOld,
    /// The host's agent is running, but sent no readable response in time.
    AgentSilent,
    /// No agent is running on the host, so it was not asked.
    NoAgent,
}

impl HostReply {
    fn new(agent: Option<&AgentRecord>, response: Option<PublishedFindings>) -> Self {
        if let Some(response) = response {
            return Self::Findings(response);
        }
        match agent {
            Some(agent) if is_release_outdated(&agent.release) => Self::AgentTooOld,
            Some(_) => Self::AgentSilent,
            None => Self::NoAgent,
        }
    }
}

/// Queries the other hosts' agents for their findings. Another thread fills `unreachable_hosts`
/// with the hosts that no probe reaches; the wait for those hosts ends after
/// `UNREACHABLE_HOST_TIMEOUT`.
pub fn request_health_from_agents(
    ctx: &Context,
    unreachable_hosts: &OnceLock<BTreeSet<String>>,
) -> Result<HealthResponses> {
    let started = Instant::now();
    let can_query = ctx.records.is_shared() && ctx.records.up_to_date_registry()?.is_some();
    // Without a shared store there are no other hosts, which is fine. A shared store that cannot be
    // reached is an error.
    if !can_query {
        return match ctx.records.outage_error() {
            Some(error) => Err(error),
            None => Ok(HealthResponses::default()),
        };
    }

    let mut agents = host_list::list_with_agents(ctx)?;
    agents.remove(&ctx.host);
    let hosts_to_query = agents
        .iter()
        .filter(|(_, agent)| {
            agent.as_ref().is_some_and(|agent| !is_release_outdated(&agent.release))
        })
        .map(|(name, _)| name.clone())
        .collect();

    // `unreachable_hosts` is not set until the probes have finished, so the closure reads it anew
    // on each call.
    let should_stop_waiting_for = |host: &str| {
        started.elapsed() > UNREACHABLE_HOST_TIMEOUT
            && unreachable_hosts.get().is_some_and(|hosts| hosts.contains(host))
    };
    let encoded_responses = ctx.records.query_hosts_and_await_those_not_lost(
        HostQueryKind::Health,
        &hosts_to_query,
        &ctx.interrupt,
        &should_stop_waiting_for,
    )?;

    // Every other host gets an entry, whether it was asked or not. A response that cannot be
    // decoded counts as none.
    let mut by_host = BTreeMap::new();
    for (name, agent) in agents {
        let key = HostQueryKind::Health.response_key(&name);
        let response = encoded_responses.get(&name).and_then(|value| decode(&key, value).ok());
        by_host.insert(name, HostReply::new(agent.as_ref(), response));
    }
    Ok(HealthResponses { by_host })
}

impl HealthResponses {
    pub fn responding_hosts(&self) -> impl Iterator<Item = &String> {
        self.by_host
            .iter()
            .filter(|(_, reply)| matches!(reply, HostReply::Findings(_)))
            .map(|(host, _)| host)
    }

    /// Returns a list of findings for each other host. `faults` are the fabric faults that this
    /// host has already found.
    ///
    /// To avoid duplicates, omits the faults of tunnels to `local_host`, which probes them itself,
    /// and of tunnels from or to a host in `faults`. A host in `faults` is also not reported for
    /// failing to respond.
    pub fn into_findings_per_host(self, local_host: &str, faults: &[Finding]) -> Vec<Vec<Finding>> {
        let has_known_fault =
            |host: &str| faults.iter().any(|finding| finding.host.as_deref() == Some(host));

        let mut per_host = Vec::new();
        for (host, reply) in self.by_host {
            let is_host_faulty = has_known_fault(&host);
            let findings = match reply {
                HostReply::Findings(response) => response.into_findings(|peer| {
                    peer == local_host || has_known_fault(peer) || is_host_faulty
                }),
                HostReply::AgentTooOld => vec![outdated_agent_finding(&host)],
                HostReply::AgentSilent | HostReply::NoAgent if is_host_faulty => Vec::new(),
                HostReply::AgentSilent => vec![no_response_finding(FindingCode::AgentHangs)],
                HostReply::NoAgent => vec![no_response_finding(FindingCode::AgentDown)],
            };

            per_host.push(
                findings
                    .into_iter()
                    .map(|finding| tag_finding_with_remote_host(finding, &host))
                    .collect(),
            );
        }
        per_host
    }
}

fn outdated_agent_finding(host: &str) -> Finding {
    FindingCode::AgentOutdated.finding_from_error("", &outdated_host_error(host))
}

fn no_response_finding(code: FindingCode) -> Finding {
    let detail = "its agent does not respond: the host or the agent is down or hangs, or cannot \
                  reach the store";
    code.finding("", detail).with_fix("netpipe status")
}

impl PublishedFindings {
    /// Returns the response's findings. Omits the faults of the tunnel to a peer if `is_redundant`
    /// returns true for the peer's name.
    fn into_findings(self, is_redundant: impl Fn(&str) -> bool) -> Vec<Finding> {
        // All unknown codes become `Other`, so tell their findings apart by prefixing the subject
        // with the check's name.
        let mut findings = self.checks;
        for finding in &mut findings {
            if finding.code == Some(FindingCode::Other) {
                finding.subject.insert_str(0, &finding.check);
            }
        }

        // In a tunnel's fault, `host` names the remote end of the tunnel. Move that name to
        // `subject`, because `host` will name the host that reported the fault.
        for mut finding in self.tunnels {
            let peer = finding.host.take().unwrap_or_default();
            if is_redundant(&peer) {
                continue;
            }
            finding.detail =
                format!("to host `{}`, {}", escape_and_truncate(&peer), finding.detail);
            finding.subject = peer;
            findings.push(finding);
        }
        findings
    }
}

/// Marks a finding as coming from `host`, and adds to the suggested fix that it must be run on that
/// host.
fn tag_finding_with_remote_host(finding: Finding, host: &str) -> Finding {
    let remedy = finding.fix_hint();
    // The fix for a tunnel may have to be run at either end, and then already says where.
    let names_its_host =
        finding.check == "tunnels" && (remedy.starts_with("on ") || remedy.contains("; on `"));
    let fix = if names_its_host {
        remedy.to_owned()
    } else {
        format!("on {}: {remedy}", escape_and_truncate(host))
    };

    Finding {
        fix: Some(fix),
        // Another host's problem is never fatal, because this host still works.
        status: FindingStatus::Warn,
        ..finding.with_default_host(host)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn the_answers_of_other_releases_keep_their_severity() {
        let old = json!({"check": "engine", "status": "warn", "detail": "d", "fix": null, "matters": true, "host": "h2", "risk": true});
        let mut later = old.clone();
        (later["code"], later["risk"]) = ("not-known-yet".into(), false.into());
        let tunnel = json!({"host": "h3", "what": "lost", "hint": "ping"});
        let response = from_value(json!({"checks": [old, later], "tunnels": [tunnel]})).unwrap();

        let by_host = [("h2".into(), HostReply::Findings(response))].into();
        let findings = HealthResponses { by_host }.into_findings_per_host("h1", &[]).concat();
        assert!(findings.iter().all(|finding| finding.code == Some(FindingCode::Other)));
        let summary =
            Vec::from_iter(findings.iter().map(|finding| (&*finding.check, finding.is_problem())));
        assert_eq!(summary, [("engine", false), ("engine", true), ("fabric", true)]);
        assert_eq!(
            (&*findings[2].detail, findings[2].fix_hint()),
            ("to host `h3`, lost", "on h2: ping")
        );
    }
}
