//! Queries the other hosts' agents for their findings, and responds to their queries.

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
use netpipe_registry::record::{RECORD_VERSION, decode, encode};
use netpipe_spec::escape_and_truncate;

/// How long to wait for the health report of a host that the tunnel probes cannot reach. If only
/// its tunnel is blocked, the host can still respond through the store, and its report then names
/// the cause.
const UNREACHABLE_HOST_TIMEOUT: Duration = Duration::from_millis(1400);

/// The maximum number of findings in a response's `checks`.
const MAX_FINDINGS_PER_RESPONSE: usize = 64;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct HealthResponse {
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
    let probe = || {
        fabric::find_tunnel_faults(
            &settings.build_context(StoreAccessMode::Report, interrupt.clone())?,
        )
    };

    let mut response = thread::scope(|scope| {
        let probe_thread = scope.spawn(probe);
        let mut checks = this_host::run_all_checks(
            ctx,
            &SetupPaths::for_this_host(),
            // The `true` is `has_store`: a query has just arrived through the store.
            true,
            HealthCheckScope::Full,
        );
        let tunnel_findings =
            Finding::from_check_result("fabric", join_thread(probe_thread)).into_iter();
        let (tunnels, probe_failures): (_, Vec<_>) =
            tunnel_findings.partition(|finding| finding.host.is_some());
        checks.extend(probe_failures);
        HealthResponse {
            version: RECORD_VERSION,
            checks,
            tunnels,
        }
    });

    // If the response must be truncated, keep the problems rather than the warnings.
    response.checks.retain(Finding::is_problem_or_warning);
    response.checks.sort_by_key(|finding| finding.is_risk);
    response.checks.truncate(MAX_FINDINGS_PER_RESPONSE);
    ctx.records
        .publish_query_response(HostQueryKind::Health, encode(&response)?)
}

/// The result of querying the other hosts, by host name. Each entry has the agent's record if the
/// agent is running, and the host's response if it sent one.
#[derive(Default)]
pub struct HealthResponses(BTreeMap<String, (Option<AgentRecord>, Option<HealthResponse>)>);

fn is_too_old_to_respond(agent: &AgentRecord) -> bool {
    let release = &agent.release;
    release.is_empty() || release.starts_with("0.2.") || release.starts_with("0.3.")
}

/// Queries the other hosts' agents for their findings. Another thread fills `unreachable_hosts`
/// with the hosts that no probe reaches; the wait for those hosts ends after
/// `UNREACHABLE_HOST_TIMEOUT`.
pub fn request_health_from_agents(
    ctx: &Context,
    unreachable_hosts: &OnceLock<BTreeSet<String>>,
) -> Result<HealthResponses> {
    let started = Instant::now();
    if !ctx.records.is_shared() || ctx.records.up_to_date_registry()?.is_none() {
        return ctx
            .records
            .outage_error()
            .map_or(Ok(HealthResponses::default()), Err);
    }

    let mut agents = host_list::list_with_agents(ctx)?;
    agents.remove(&ctx.host);
    let hosts = agents
        .iter()
        .filter(|(_, agent)| {
            agent
                .as_ref()
                .is_some_and(|agent| !is_too_old_to_respond(agent))
        })
        .map(|(name, _)| name.clone())
        .collect();

    let is_lost = |host: &str| {
        started.elapsed() > UNREACHABLE_HOST_TIMEOUT
            && unreachable_hosts
                .get()
                .is_some_and(|hosts| hosts.contains(host))
    };
    let values = ctx.records.publish_query_and_wait_unless_lost(
        HostQueryKind::Health,
        &hosts,
        &ctx.interrupt,
        &is_lost,
    )?;

    let with_response = |(name, agent): (String, Option<AgentRecord>)| {
        let key = HostQueryKind::Health.response_key(&name);
        let response = values.get(&name).and_then(|value| decode(&key, value).ok());
        (name, (agent, response))
    };
    Ok(HealthResponses(
        agents.into_iter().map(with_response).collect(),
    ))
}

impl HealthResponses {
    pub fn responding_hosts(&self) -> impl Iterator<Item = &String> {
        self.0
            .iter()
            .filter_map(|(host, (_, response))| response.is_some().then_some(host))
    }

    /// Returns a list of findings for each other host. `faults` are the fabric faults that this
    /// host has already found.
    ///
    /// To avoid duplicates, omits the faults of tunnels to `local_host`, which probes them itself,
    /// and of tunnels from or to a host in `faults`. A host in `faults` is also not reported for
    /// failing to respond.
    pub fn into_findings_per_host(self, local_host: &str, faults: &[Finding]) -> Vec<Vec<Finding>> {
        let has_known_fault = |host: &str| {
            faults
                .iter()
                .any(|finding| finding.host.as_deref() == Some(host))
        };

        let mut per_host = Vec::new();
        for (host, (agent, response)) in self.0 {
            let findings = match response {
                Some(response) => response.into_findings(|peer| {
                    peer == local_host || has_known_fault(peer) || has_known_fault(&host)
                }),
                None if agent.as_ref().is_some_and(is_too_old_to_respond) => {
                    let detail =
                        "it runs an earlier release of netpipe, which does not report its problems";
                    let fix = "upgrade netpipe, or run `netpipe doctor`";
                    vec![FindingCode::AgentOutdated.finding("", detail).with_fix(fix)]
                }
                None if has_known_fault(&host) => Vec::new(),
                None => {
                    let detail = "its agent does not respond: the host or the agent is down or hangs, or \
                                          cannot reach the store";
                    let code = FindingCode::AgentDown
                        .replaced_if(agent.is_some(), FindingCode::AgentHangs);
                    vec![code.finding("", detail).with_fix("netpipe status")]
                }
            };

            per_host.push(
                findings
                    .into_iter()
                    .map(|finding| attribute_to_remote_host(finding, &host))
                    .collect(),
            );
        }
        per_host
    }
}

impl HealthResponse {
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
            finding.detail = format!(
                "to host `{}`, {}",
                escape_and_truncate(&peer),
                finding.detail
            );
            finding.subject = peer;
            findings.push(finding);
        }
        findings
    }
}

/// Marks a finding as coming from `host`, and adds to the suggested fix that it must be run on that
/// host.
fn attribute_to_remote_host(finding: Finding, host: &str) -> Finding {
    let remedy = finding.fix_hint();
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

        let findings = HealthResponses([("h2".into(), (None, Some(response)))].into())
            .into_findings_per_host("h1", &[])
            .concat();
        assert!(
            findings
                .iter()
                .all(|finding| finding.code == Some(FindingCode::Other))
        );
        let summary = Vec::from_iter(
            findings
                .iter()
                .map(|finding| (&*finding.check, finding.is_problem())),
        );
        assert_eq!(
            summary,
            [("engine", false), ("engine", true), ("fabric", true)]
        );
        assert_eq!(
            (&*findings[2].detail, findings[2].fix_hint()),
            ("to host `h3`, lost", "on h2: ping")
        );
    }

    #[test]
    fn an_answer_has_the_fields_that_release_0_4_0_needs() {
        let findings = || {
            vec![
                FindingCode::PacketsLost
                    .finding("", "lost")
                    .with_default_host("h3"),
            ]
        };
        let sent = json!(HealthResponse {
            version: RECORD_VERSION,
            checks: findings(),
            tunnels: findings()
        });

        for (list, names) in [
            ("checks", "check status detail matters risk"),
            ("tunnels", "host what hint"),
        ] {
            assert!(
                names.split(' ').all(|name| !sent[list][0][name].is_null()),
                "{sent}"
            );
        }
    }
}
