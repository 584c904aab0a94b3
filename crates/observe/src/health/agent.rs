//! Checks that the agent and its DNS server answer, and passes on what the agent itself has found.

use std::time::Duration;

use crate::fabric::NO_AGENT_MESSAGE;
use crate::finding::{Finding, FindingCode};
use netpipe_base::unix_now_secs;
use netpipe_context::Context;
use netpipe_context::agent::{self, DnsControlRequest, UnrepairedProblemReport};
use netpipe_host::setup::{SetupPaths, systemd, units::AGENT_UNIT};
use netpipe_reconcile::ObjectKind;
use netpipe_spec::escape_and_truncate;
use netpipe_tenants::lookup;

/// The agent asks each engine for a second before it answers.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

const REPAIR_HINT: &str = "remove that cause, then: netpipe check --repair";
const AGENT_LOG_HINT: &str = "journalctl -p warning -u netpipe-agent";

/// None if there is no answer in time. The usual clients would wait longer than another host waits for this one.
pub fn run_in_thread_with_timeout<T: Send + 'static>(
    ask: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (tell, ended) = std::sync::mpsc::channel();
    std::thread::spawn(move || drop(tell.send(ask())));
    ended.recv_timeout(QUERY_TIMEOUT).ok()
}

pub fn check_agent_and_dns(ctx: &Context, paths: &SetupPaths, has_store: bool) -> Vec<Finding> {
    let name = "agent";
    let state_dir = &ctx.state_dir;
    let has_tenants = || lookup::read_managed_networks(ctx).is_ok_and(|it| !it.tenants.is_empty());
    let mut status = match agent::query_status_with_timeout(state_dir, QUERY_TIMEOUT) {
        Ok(status) => status,
        Err(_) if agent::running_pid(state_dir).is_some() => {
            let detail = "the agent hangs, so the starts of containers may fail";
            let fix = "systemctl restart netpipe-agent";
            return vec![FindingCode::AgentHangs.finding("", detail).with_fix(fix)];
        }
        Err(error)
            if paths.effective_unit_file(AGENT_UNIT).exists() || has_store && has_tenants() =>
        {
            let fix = error.hints().join("; ");
            return vec![
                FindingCode::AgentDown
                    .finding("", NO_AGENT_MESSAGE)
                    .with_fix(fix),
            ];
        }
        Err(_) if paths.is_host && systemd::is_init_system() => {
            let found = FindingCode::HostSetup.finding(name, "this host is not set up");
            return vec![found.with_fix("netpipe setup")];
        }
        Err(error) => {
            let fix = error.hints().join("; ");
            return vec![
                Finding::info(name, error.to_string())
                    .with_fix(fix)
                    .always_shown(),
            ];
        }
    };
    let process = format!("process {}", status.pid);
    let store = status.store;
    let mut all = vec![
        if store.is_empty() || store == ctx.settings.describe_store() {
            Finding::ok(name, process).always_shown()
        } else {
            FindingCode::AgentOtherStore
            .finding("", format!("{process} uses another store: {store}"))
            .with_fix(
                "options and variables override the settings: see this shell's, and the agent's in \
             `systemctl cat netpipe-agent`",
            )
        },
    ];
    let own = state_dir.clone();
    let ask_dns = move || {
        agent::call_dns_server(&own, &DnsControlRequest::Identity).filter(|it| !it.is_empty())
    };
    if status.dns
        && !agent::is_old_agent_serving_dns(state_dir)
        && run_in_thread_with_timeout(ask_dns).flatten().is_none()
    {
        let detail = "the DNS server does not answer, so containers resolve no names";
        let fix = "systemctl restart netpipe-dns";
        all.push(FindingCode::DnsDown.finding("", detail).with_fix(fix));
    }
    for pause in status.paused {
        let thing = pause
            .name
            .as_ref()
            .map(|it| format!("`{}`", escape_and_truncate(it)));
        let thing = thing.as_deref().unwrap_or("this host");
        let detail = format!("the repairs of {thing} are paused");
        let found = FindingCode::AgentPaused.finding(pause.name.unwrap_or_default(), detail);
        all.push(found.with_fix("netpipe agent resume"));
    }
    let convert = |code: FindingCode, it: UnrepairedProblemReport, fix: &str| Finding {
        has_lasted: it.kind != "store"
            && it.since + code.definition().lasts.as_secs() < unix_now_secs(),
        fix: it.hint.or_else(|| Some(fix.into())),
        ..code.finding(it.name, it.detail)
    };
    // The store's outage has a finding of its own, and the agent notices its end a moment late.
    let is_online = has_store && !ctx.records.is_offline();
    status.problems.retain(|it| is_online || it.kind != "store");
    for mut it in status.problems {
        it.detail = format!("the agent cannot repair {}: {}", it.name, it.detail);
        let is_recorded = ObjectKind::ALL.iter().any(|kind| kind.as_str() == it.kind);
        all.push(convert(
            FindingCode::RepairFailed,
            it,
            if is_recorded {
                REPAIR_HINT
            } else {
                AGENT_LOG_HINT
            },
        ));
    }
    for it in status.warnings {
        let code = FindingCode::AgentWarning.replaced_if(it.kind == "dns", FindingCode::DnsDown);
        all.push(convert(code, it, AGENT_LOG_HINT));
    }
    all
}
