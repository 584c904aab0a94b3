//! The checks of `netpipe status` for the agent and its DNS server. A repair that keeps failing
//! would otherwise be visible only in the agent's log.

use std::time::Duration;

use crate::fabric::NO_AGENT_MESSAGE;
use crate::finding::{Finding, FindingCode};
use netpipe_base::{Error, unix_now_secs};
use netpipe_context::Context;
use netpipe_context::agent::{self, DnsControlRequest, UnrepairedProblemReport};
use netpipe_host::setup::{SetupPaths, systemd, units::AGENT_UNIT};
use netpipe_reconcile::ObjectKind;
use netpipe_spec::escape_and_truncate;
use netpipe_tenants::lookup;

/// The timeout for a query to the agent, which waits up to a second for each container engine
/// before it responds.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

const CHECK_NAME: &str = "agent";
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

/// Checks the agent and its DNS server, and adds the agent's pauses, failed repairs and warnings.
/// `has_store` says whether the store could be opened.
pub fn check_agent_and_dns(ctx: &Context, paths: &SetupPaths, has_store: bool) -> Vec<Finding> {
    let status = match agent::query_status_with_timeout(&ctx.state_dir, QUERY_TIMEOUT) {
        Ok(status) => status,
        Err(error) => return vec![explain_unresponsive_agent(ctx, paths, has_store, &error)],
    };

    let process = format!("process {}", status.pid);
    let mut findings = vec![check_agent_uses_same_store(ctx, &process, &status.store)];
    if status.dns && !is_dns_server_responding(ctx) {
        let detail = "the DNS server does not respond, so containers resolve no names";
        let fix = "systemctl restart netpipe-dns";
        findings.push(FindingCode::DnsDown.finding("", detail).with_fix(fix));
    }

    for pause in status.paused {
        let paused_object = match &pause.name {
            Some(name) => format!("`{}`", escape_and_truncate(name)),
            None => "this host".to_owned(),
        };
        let detail = format!("the repairs of {paused_object} are paused");
        let finding = FindingCode::AgentPaused.finding(pause.name.unwrap_or_default(), detail);
        findings.push(finding.with_fix("netpipe agent resume"));
    }

    // While the store is unreachable, skip the agent's report of that, because the outage has its
    // own finding.
    let is_online = has_store && !ctx.records.is_offline();
    for problem in status.problems {
        if is_online || problem.kind != "store" {
            findings.push(failed_repair_finding(problem));
        }
    }
    for warning in status.warnings {
        let code = FindingCode::AgentWarning
            .pick_other_code_if(warning.kind == "dns", FindingCode::DnsDown);
        findings.push(report_to_finding(code, warning, AGENT_LOG_HINT));
    }
    findings
}

/// Returns the finding for an agent that does not answer. That is a problem only if the agent's
/// process exists, or if the host needs an agent.
fn explain_unresponsive_agent(
    ctx: &Context,
    paths: &SetupPaths,
    has_store: bool,
    error: &Error,
) -> Finding {
    if agent::running_pid(&ctx.state_dir).is_some() {
        let detail = "the agent hangs, so containers may fail to start";
        let fix = "systemctl restart netpipe-agent";
        return FindingCode::AgentHangs.finding("", detail).with_fix(fix);
    }

    let has_tenants =
        || lookup::read_managed_networks(ctx).is_ok_and(|networks| !networks.tenants.is_empty());
    // The host needs an agent if `netpipe setup` has installed its unit, or if there are tenants.
    let needs_agent =
        paths.effective_unit_file(AGENT_UNIT).exists() || (has_store && has_tenants());
    let fix = error.hints().join("; ");

    if needs_agent {
        FindingCode::AgentDown.finding("", NO_AGENT_MESSAGE).with_fix(fix)
    } else if paths.is_host && systemd::is_init_system() {
        FindingCode::HostSetup
            .finding(CHECK_NAME, "this host is not set up")
            .with_fix("netpipe setup")
    } else {
        Finding::info(CHECK_NAME, error.to_string()).with_fix(fix).with_shown_even_if_ok()
    }
}

/// Checks that the agent uses the same store as this command. `process` describes the agent for
/// messages, and `store` is the store that the agent reports, or empty if unknown.
fn check_agent_uses_same_store(ctx: &Context, process: &str, store: &str) -> Finding {
    if store.is_empty() || store == ctx.settings.describe_store() {
        return Finding::ok(CHECK_NAME, process).with_shown_even_if_ok();
    }

    let detail = format!("{process} uses another store: {store}");
    let fix = "options and variables override the settings: see this shell's, and the agent's in \
                   `systemctl cat netpipe-agent`";
    FindingCode::AgentOtherStore.finding("", detail).with_fix(fix)
}

fn is_dns_server_responding(ctx: &Context) -> bool {
    let state_dir = ctx.state_dir.clone();
    let query_identity =
        move || agent::call_dns_control_socket(&state_dir, &DnsControlRequest::Identity);
    run_in_thread_with_timeout(query_identity)
        .flatten()
        .is_some_and(|identity| !identity.is_empty())
}

fn failed_repair_finding(mut problem: UnrepairedProblemReport) -> Finding {
    problem.detail = format!("the agent cannot repair {}: {}", problem.name, problem.detail);
    // `netpipe check --repair` can retry an object that has a record. For any other problem, the
    // agent's log is the place to look.
    let is_recorded = ObjectKind::ALL.iter().any(|kind| kind.as_str() == problem.kind);
    let fix = if is_recorded { REPAIR_HINT } else { AGENT_LOG_HINT };
    report_to_finding(FindingCode::RepairFailed, problem, fix)
}

/// Converts a problem or warning that the agent reports into a finding. If the agent has seen the
/// problem for long enough, the finding is marked as confirmed (`has_lasted`). Problems with the
/// store are never marked, so they are checked again.
fn report_to_finding(
    code: FindingCode,
    report: UnrepairedProblemReport,
    default_fix: &str,
) -> Finding {
    let counts_from = report.since + code.definition().min_duration.as_secs();
    Finding {
        has_lasted: report.kind != "store" && counts_from < unix_now_secs(),
        fix: Some(report.hint.unwrap_or_else(|| default_fix.into())),
        ..code.finding(report.name, report.detail)
    }
}
