//! Asks the agents of the other hosts for their findings, and gives this host's answer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::this_host::{self, Records};
use super::{Check, Status};
use crate::fabric::{self, Fault};
use crate::host_list;
use netpipe_base::Result;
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
    checks: Vec<Check>,
    /// The faults of the host's own tunnels to the others.
    tunnels: Vec<Fault>,
}

/// Writes this host's findings to the store, for the hosts that have asked.
pub fn answer(ctx: &Context) -> Result<()> {
    let (settings, interrupt) = (&*ctx.settings, &ctx.interrupt);
    let probe =
        || fabric::faults_of_tunnels(&settings.context(Purpose::Report, interrupt.clone())?);
    let mut answer = thread::scope(|scope| {
        let probing = scope.spawn(probe);
        Answer {
            version: VERSION,
            checks: this_host::examine(ctx, &Places::of_host(), true, Records::Compare),
            tunnels: probing.join().ok().and_then(Result::ok).unwrap_or_default(),
        }
    });
    answer.checks.retain(Check::is_wrong);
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
    /// The findings of the other hosts, without those that repeat the `faults` that this host has found itself.
    pub fn checks(self, own: &str, faults: &[&Fault]) -> Vec<Check> {
        let is_known = |host: &str| faults.iter().any(|it| it.host == host);
        let mut all = Vec::new();
        for (host, (agent, answer)) in self.0 {
            let mut found = Vec::new();
            match answer {
                Some(answer) => {
                    found = answer.checks;
                    let is_new =
                        |it: &Fault| it.host != own && !is_known(&it.host) && !is_known(&host);
                    found.extend(answer.tunnels.into_iter().filter(is_new).map(|it| {
                        let detail = format!("to host `{}`, {}", shown(&it.host), it.what);
                        Check::warn("fabric", detail).fix(it.hint)
                    }));
                }
                None if agent.as_ref().is_some_and(cannot_answer) => {
                    let detail =
                        "it runs an earlier release of netpipe, which does not report its problems";
                    let fix = "upgrade netpipe, or run `netpipe doctor`";
                    found.push(Check::warn("agent", detail).fix(fix));
                }
                None if is_known(&host) => {}
                None => {
                    let detail = "its agent does not answer: the host or the agent is down or hangs, or cannot reach the store";
                    found.push(Check::warn("agent", detail).fix("netpipe status"));
                }
            }
            all.extend(found.into_iter().map(|check| Check {
                fix: Some(match check.remedy() {
                    // A tunnel's remedy names the end that has to change.
                    own if own.starts_with("on `") => own.to_string(),
                    remedy => format!("on {}: {remedy}", shown(&host)),
                }),
                // This host still works.
                status: Status::Warn,
                ..check.of_host(&host)
            }));
        }
        all
    }
}
