//! Asks the agents of the other hosts for their findings, and gives this host's answer.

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

/// How long a host that no packet reaches is waited for. If only its tunnel is blocked, its answer has the cause.
const UNREACHABLE_HOST_TIMEOUT: Duration = Duration::from_millis(1400);

/// The most findings in an answer.
const MAX_FINDINGS_PER_RESPONSE: usize = 64;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct HealthResponse {
    version: u32,
    checks: Vec<Finding>,
    /// The faults of the host's own tunnels to the others.
    #[serde(serialize_with = "serialize_as_brief_json")]
    tunnels: Vec<Finding>,
}

pub(super) fn join_thread<T>(thread: thread::ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    let crashed = |_| Err(Error::failed("the examination has crashed"));
    thread.join().unwrap_or_else(crashed)
}

/// Writes this host's findings to the store, for the hosts that have asked.
pub fn run_checks_and_publish_findings(ctx: &Context) -> Result<()> {
    let settings = &*ctx.settings;
    let interrupt = &ctx.interrupt;
    let probe = || {
        fabric::find_tunnel_faults(
            &settings.build_context(StoreAccessMode::Report, interrupt.clone())?,
        )
    };
    let mut answer = thread::scope(|scope| {
        let probing = scope.spawn(probe);
        let mut checks = this_host::run_all_checks(
            ctx,
            &SetupPaths::for_this_host(),
            true,
            HealthCheckScope::Full,
        );
        let probed = Finding::from_check_result("fabric", join_thread(probing)).into_iter();
        let (tunnels, failed): (_, Vec<_>) = probed.partition(|it| it.host.is_some());
        checks.extend(failed);
        HealthResponse {
            version: RECORD_VERSION,
            checks,
            tunnels,
        }
    });
    answer.checks.retain(Finding::is_problem_or_warning);
    answer.checks.sort_by_key(|it| it.is_risk);
    answer.checks.truncate(MAX_FINDINGS_PER_RESPONSE);
    ctx.records
        .publish_query_response(HostQueryKind::Health, encode(&answer)?)
}

/// Each other host, with its agent if one runs, and its answer if it has given one.
#[derive(Default)]
pub struct HealthResponses(BTreeMap<String, (Option<AgentRecord>, Option<HealthResponse>)>);

fn is_too_old_to_respond(agent: &AgentRecord) -> bool {
    let release = &agent.release;
    release.is_empty() || release.starts_with("0.2.") || release.starts_with("0.3.")
}

/// `silent` gets the hosts that no packet reaches, once that is known.
pub fn request_health_from_agents(
    ctx: &Context,
    silent: &OnceLock<BTreeSet<String>>,
) -> Result<HealthResponses> {
    let began = Instant::now();
    if !ctx.records.is_shared() || ctx.records.up_to_date_registry()?.is_none() {
        return ctx
            .records
            .outage_error()
            .map_or(Ok(HealthResponses::default()), Err);
    }
    let mut agents = host_list::list_with_agents(ctx)?;
    agents.remove(&ctx.host);
    let able = agents
        .iter()
        .filter(|(_, agent)| agent.as_ref().is_some_and(|it| !is_too_old_to_respond(it)));
    let hosts = able.map(|(name, _)| name.clone()).collect();
    let is_lost = |host: &str| {
        began.elapsed() > UNREACHABLE_HOST_TIMEOUT
            && silent.get().is_some_and(|all| all.contains(host))
    };
    let values = ctx.records.publish_query_and_wait_unless_lost(
        HostQueryKind::Health,
        &hosts,
        &ctx.interrupt,
        &is_lost,
    )?;
    let with_answer = |(name, agent): (String, Option<AgentRecord>)| {
        let key = HostQueryKind::Health.response_key(&name);
        let answer = values.get(&name).and_then(|value| decode(&key, value).ok());
        (name, (agent, answer))
    };
    Ok(HealthResponses(
        agents.into_iter().map(with_answer).collect(),
    ))
}

impl HealthResponses {
    pub fn responding_hosts(&self) -> impl Iterator<Item = &String> {
        let all = self.0.iter();
        all.filter_map(|(host, it)| it.1.is_some().then_some(host))
    }

    /// The findings of each other host, without those that repeat the `faults` that this host has found itself.
    pub fn into_findings_per_host(self, own: &str, faults: &[Finding]) -> Vec<Vec<Finding>> {
        let is_known = |host: &str| faults.iter().any(|it| it.host.as_deref() == Some(host));
        let mut all = Vec::new();
        for (host, (agent, answer)) in self.0 {
            let mut found = Vec::new();
            match answer {
                Some(answer) => {
                    found = answer.checks;
                    let uncoded = found
                        .iter_mut()
                        .filter(|it| it.code == Some(FindingCode::Other));
                    uncoded.for_each(|it| it.subject.insert_str(0, &it.check));
                    for mut it in answer.tunnels {
                        it.subject = it.host.take().unwrap_or_default();
                        it.detail = format!(
                            "to host `{}`, {}",
                            escape_and_truncate(&it.subject),
                            it.detail
                        );
                        if it.subject != own && !is_known(&it.subject) && !is_known(&host) {
                            found.push(it);
                        }
                    }
                }
                None if agent.as_ref().is_some_and(is_too_old_to_respond) => {
                    let detail =
                        "it runs an earlier release of netpipe, which does not report its problems";
                    let fix = "upgrade netpipe, or run `netpipe doctor`";
                    found.push(FindingCode::AgentOutdated.finding("", detail).with_fix(fix));
                }
                None if is_known(&host) => {}
                None => {
                    let detail = "its agent does not answer: the host or the agent is down or hangs, or cannot reach the store";
                    let code = FindingCode::AgentDown
                        .replaced_if(agent.is_some(), FindingCode::AgentHangs);
                    found.push(code.finding("", detail).with_fix("netpipe status"));
                }
            }
            all.push(Vec::from_iter(found.into_iter().map(|it| Finding {
                fix: Some(match it.fix_hint() {
                    // A tunnel's remedy names the end that has to change.
                    own if it.check == "tunnels"
                        && (own.starts_with("on ") || own.contains("; on `")) =>
                    {
                        own.to_string()
                    }
                    remedy => format!("on {}: {remedy}", escape_and_truncate(&host)),
                }),
                // This host still works.
                status: FindingStatus::Warn,
                ..it.with_default_host(&host)
            })));
        }
        all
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
        let answer = from_value(json!({"checks": [old, later], "tunnels": [tunnel]})).unwrap();
        let all = HealthResponses([("h2".into(), (None, Some(answer)))].into())
            .into_findings_per_host("h1", &[])
            .concat();
        assert!(all.iter().all(|it| it.code == Some(FindingCode::Other)));
        let seen = Vec::from_iter(all.iter().map(|it| (&*it.check, it.is_problem())));
        assert_eq!(
            seen,
            [("engine", false), ("engine", true), ("fabric", true)]
        );
        assert_eq!(
            (&*all[2].detail, all[2].fix_hint()),
            ("to host `h3`, lost", "on h2: ping")
        );
    }

    #[test]
    fn an_answer_has_the_fields_that_release_0_4_0_needs() {
        let all = || {
            vec![
                FindingCode::PacketsLost
                    .finding("", "lost")
                    .with_default_host("h3"),
            ]
        };
        let sent = json!(HealthResponse {
            version: RECORD_VERSION,
            checks: all(),
            tunnels: all()
        });
        for (list, names) in [
            ("checks", "check status detail matters risk"),
            ("tunnels", "host what hint"),
        ] {
            assert!(
                names.split(' ').all(|it| !sent[list][0][it].is_null()),
                "{sent}"
            );
        }
    }
}
