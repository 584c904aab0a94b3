//! Checks that the agent and its DNS server respond, and reports the problems that the agent has
//! found.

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

/// The timeout for a query to the agent, which waits up to a second for each container engine
/// before it responds.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

const REPAIR_HINT: &str = "remove that cause, then: netpipe check --repair";
const AGENT_LOG_HINT: &str = "journalctl -p warning -u netpipe-agent";

/// Runs `query` in a thread, and returns `None` if it does not finish within `QUERY_TIMEOUT`. The
/// usual timeouts of netpipe's clients are too long here: another host that waits for this host's
/// findings would give up first.
pub fn run_in_thread_with_timeout<T: Send + 'static>(
    query: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || drop(sender.send(query())));
    receiver.recv_timeout(QUERY_TIMEOUT).ok()
}

pub fn check_agent_and_dns(ctx: &Context, paths: &SetupPaths, has_store: bool) -> Vec<Finding> {
    let name = "agent";
    let state_dir = &ctx.state_dir;
    let has_tenants =
        || lookup::read_managed_networks(ctx).is_ok_and(|networks| !networks.tenants.is_empty());
    let mut status = match agent::query_status_with_timeout(state_dir, QUERY_TIMEOUT) {
        Ok(status) => status,
        Err(_) if agent::running_pid(state_dir).is_some() => {
            let detail = "the agent hangs, so containers may fail to start";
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
            let finding = FindingCode::HostSetup.finding(name, "this host is not set up");
            return vec![finding.with_fix("netpipe setup")];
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
    let mut findings = vec![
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

    let dns_state_dir = state_dir.clone();
    let query_dns = move || {
        agent::call_dns_server(&dns_state_dir, &DnsControlRequest::Identity)
            .filter(|identity| !identity.is_empty())
    };
    if status.dns
        && !agent::is_old_agent_serving_dns(state_dir)
        && run_in_thread_with_timeout(query_dns).flatten().is_none()
    {
        let detail = "the DNS server does not respond, so containers resolve no names";
        let fix = "systemctl restart netpipe-dns";
        findings.push(FindingCode::DnsDown.finding("", detail).with_fix(fix));
    }

    for pause in status.paused {
        let paused_object = pause
            .name
            .as_ref()
            .map(|name| format!("`{}`", escape_and_truncate(name)));
        let paused_object = paused_object.as_deref().unwrap_or("this host");
        let detail = format!("the repairs of {paused_object} are paused");
        let finding = FindingCode::AgentPaused.finding(pause.name.unwrap_or_default(), detail);
        findings.push(finding.with_fix("netpipe agent resume"));
    }

    let to_finding = |code: FindingCode, report: UnrepairedProblemReport, fix: &str| Finding {
        has_lasted: report.kind != "store"
            && report.since + code.definition().min_duration.as_secs() < unix_now_secs(),
        fix: report.hint.or_else(|| Some(fix.into())),
        ..code.finding(report.name, report.detail)
    };

    // Ignore the agent's store problem during an outage, which has its own finding.
    let is_online = has_store && !ctx.records.is_offline();
    status
        .problems
        .retain(|problem| is_online || problem.kind != "store");
    for mut problem in status.problems {
        problem.detail = format!(
            "the agent cannot repair {}: {}",
            problem.name, problem.detail
        );
        let is_recorded = ObjectKind::ALL
            .iter()
            .any(|kind| kind.as_str() == problem.kind);
        findings.push(to_finding(
            FindingCode::RepairFailed,
            problem,
            if is_recorded {
                REPAIR_HINT
            } else {
                AGENT_LOG_HINT
            },
        ));
    }
    for warning in status.warnings {
        let code =
            FindingCode::AgentWarning.replaced_if(warning.kind == "dns", FindingCode::DnsDown);
        findings.push(to_finding(code, warning, AGENT_LOG_HINT));
    }
    findings
}
