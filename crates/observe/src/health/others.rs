//! Asks the agents of the other hosts for their findings, and gives this host's answer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::this_host::{self, Extent};
use crate::fabric;
use crate::finding::{Code, Finding, Status, write_briefly};
use crate::host_list;
use netpipe_base::{Error, Result};
use netpipe_context::records::question::Subject;
use netpipe_context::{Context, Purpose};
use netpipe_host::setup::Places;
use netpipe_registry::host::AgentRecord;
use netpipe_registry::record::{VERSION, decode, encode};
use netpipe_spec::shown;

/// How long a host that no packet reaches is waited for. If only its tunnel is blocked, its answer has the cause.
const BRIEFLY: Duration = Duration::from_millis(1400);

/// The most findings in an answer.
const MOST: usize = 64;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Answer {
    version: u32,
    checks: Vec<Finding>,
    /// The faults of the host's own tunnels to the others.
    #[serde(serialize_with = "write_briefly")]
    tunnels: Vec<Finding>,
}

pub(super) fn await_thread<T>(thread: thread::ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    let crashed = |_| Err(Error::failed("the examination has crashed"));
    thread.join().unwrap_or_else(crashed)
}

/// Writes this host's findings to the store, for the hosts that have asked.
pub fn answer(ctx: &Context) -> Result<()> {
    let (settings, interrupt) = (&*ctx.settings, &ctx.interrupt);
    let probe =
        || fabric::faults_of_tunnels(&settings.context(Purpose::Report, interrupt.clone())?);
    let mut answer = thread::scope(|scope| {
        let probing = scope.spawn(probe);
        let mut checks = this_host::examine(ctx, &Places::of_host(), true, Extent::Full);
        let probed = Finding::of_check("fabric", await_thread(probing)).into_iter();
        let (tunnels, failed): (_, Vec<_>) = probed.partition(|it| it.host.is_some());
        checks.extend(failed);
        Answer {
            version: VERSION,
            checks,
            tunnels,
        }
    });
    answer.checks.retain(Finding::is_wrong);
    answer.checks.sort_by_key(|it| it.is_risk);
    answer.checks.truncate(MOST);
    ctx.records.answer(Subject::Health, encode(&answer)?)
}

/// Each other host, with its agent if one runs, and its answer if it has given one.
#[derive(Default)]
pub struct Answers(BTreeMap<String, (Option<AgentRecord>, Option<Answer>)>);

fn cannot_answer(agent: &AgentRecord) -> bool {
    let release = &agent.release;
    release.is_empty() || release.starts_with("0.2.") || release.starts_with("0.3.")
}

/// `silent` gets the hosts that no packet reaches, once that is known.
pub fn ask(ctx: &Context, silent: &OnceLock<BTreeSet<String>>) -> Result<Answers> {
    let began = Instant::now();
    if !ctx.records.is_shared() || ctx.records.current()?.is_none() {
        return ctx.records.outage().map_or(Ok(Answers::default()), Err);
    }
    let mut agents = host_list::list(ctx)?;
    agents.remove(&ctx.host);
    let able = agents
        .iter()
        .filter(|(_, agent)| agent.as_ref().is_some_and(|it| !cannot_answer(it)));
    let hosts = able.map(|(name, _)| name.clone()).collect();
    let is_lost = |host: &str| {
        began.elapsed() > BRIEFLY && silent.get().is_some_and(|all| all.contains(host))
    };
    let values = ctx
        .records
        .ask_unless(Subject::Health, &hosts, &ctx.interrupt, &is_lost)?;
    let with_answer = |(name, agent): (String, Option<AgentRecord>)| {
        let key = Subject::Health.answer_key(&name);
        let answer = values.get(&name).and_then(|value| decode(&key, value).ok());
        (name, (agent, answer))
    };
    Ok(Answers(agents.into_iter().map(with_answer).collect()))
}

impl Answers {
    pub fn list_answering(&self) -> impl Iterator<Item = &String> {
        let all = self.0.iter();
        all.filter_map(|(host, it)| it.1.is_some().then_some(host))
    }

    /// The findings of each other host, without those that repeat the `faults` that this host has found itself.
    pub fn findings(self, own: &str, faults: &[Finding]) -> Vec<Vec<Finding>> {
        let is_known = |host: &str| faults.iter().any(|it| it.host.as_deref() == Some(host));
        let mut all = Vec::new();
        for (host, (agent, answer)) in self.0 {
            let mut found = Vec::new();
            match answer {
                Some(answer) => {
                    found = answer.checks;
                    let uncoded = found.iter_mut().filter(|it| it.code == Some(Code::Other));
                    uncoded.for_each(|it| it.subject.insert_str(0, &it.check));
                    for mut it in answer.tunnels {
                        it.subject = it.host.take().unwrap_or_default();
                        it.detail = format!("to host `{}`, {}", shown(&it.subject), it.detail);
                        if it.subject != own && !is_known(&it.subject) && !is_known(&host) {
                            found.push(it);
                        }
                    }
                }
                None if agent.as_ref().is_some_and(cannot_answer) => {
                    let detail =
                        "it runs an earlier release of netpipe, which does not report its problems";
                    let fix = "upgrade netpipe, or run `netpipe doctor`";
                    found.push(Code::AgentOutdated.about("", detail).fix(fix));
                }
                None if is_known(&host) => {}
                None => {
                    let detail = "its agent does not answer: the host or the agent is down or hangs, or cannot reach the store";
                    let code = Code::AgentDown.or_if(agent.is_some(), Code::AgentHangs);
                    found.push(code.about("", detail).fix("netpipe status"));
                }
            }
            all.push(Vec::from_iter(found.into_iter().map(|it| Finding {
                fix: Some(match it.remedy() {
                    // A tunnel's remedy names the end that has to change.
                    own if it.check == "tunnels"
                        && (own.starts_with("on ") || own.contains("; on `")) =>
                    {
                        own.to_string()
                    }
                    remedy => format!("on {}: {remedy}", shown(&host)),
                }),
                // This host still works.
                status: Status::Warn,
                ..it.of_host(&host)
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
        let all = Answers([("h2".into(), (None, Some(answer)))].into())
            .findings("h1", &[])
            .concat();
        assert!(all.iter().all(|it| it.code == Some(Code::Other)));
        let seen = Vec::from_iter(all.iter().map(|it| (&*it.check, it.is_problem())));
        assert_eq!(
            seen,
            [("engine", false), ("engine", true), ("fabric", true)]
        );
        assert_eq!(
            (&*all[2].detail, all[2].remedy()),
            ("to host `h3`, lost", "on h2: ping")
        );
    }

    #[test]
    fn an_answer_has_the_fields_that_release_0_4_0_needs() {
        let all = || vec![Code::PacketsLost.about("", "lost").of_host("h3")];
        let sent = json!(Answer {
            version: VERSION,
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
