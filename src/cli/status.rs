//! The `netpipe status` command, which summarises the health of all hosts.
//!
//! A finding is either a problem or a warning, and only problems make the command fail. Some
//! problems are normal for a moment during a deployment, so they are checked again before they
//! count.

use std::io::IsTerminal as _;

use clap::Args;

use netpipe_base::{Error, Result, unix_now_secs};
use netpipe_console::GlobalOptions;
use netpipe_console::output::{ConsolePrinter, StatusColour, split_column_names};
use netpipe_context::StoreAccessMode;
use netpipe_host::setup::SetupPaths;
use netpipe_observe::fabric;
use netpipe_observe::finding::Finding;
use netpipe_observe::health::{HealthCheckScope, HealthReport};
use netpipe_observe::summary::{NetworkContainerCount, PerHostStatusRow, StatusSummary};
use netpipe_spec::{comma_list_or_dash, escape_and_truncate, join_with_commas};
use netpipe_sys::capability;
use netpipe_sys::signal::Interrupt;

const MAX_LISTED_ITEMS: usize = 8;

/// Show whether all is well on all hosts, and how to fix each problem
///
/// Shows the hosts, the store, the backup, the networks and the services. Each host's agent examines its own host and
/// its tunnels to the others, so you can run the command on any host. The command changes nothing.
///
/// The exit status is 1 if there is a problem. A problem that a deployment can cause for a moment counts only after it
/// has lasted, so the command may watch it for up to 30 seconds. A warning, such as a missing backup or a container
/// that you have stopped, does not change the exit status.
#[derive(Debug, Args)]
#[command(after_long_help = "\
JSON:
  ok                  false if there is a problem
  hosts               name, address, manager, drained, reachable, containers, problems
  store               place, answers, copies
  backup              saved_at, daily_at (seconds since 1970)
  networks            name, tenant, containers
  services            name, tenant, healthy, backends
  problems, warnings  code, subject, host, check, what, hint

Examples:
  netpipe status
  netpipe status --json | jq '.problems'")]
pub struct StatusCommand {}

impl StatusCommand {
    pub fn run(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        capability::require_root()?;
        netpipe_registry::attachment_list::enable_decode_cache();
        let mut settings = global.load_settings()?;
        fabric::set_store_timeout_by_probing_managers(&mut settings);
        let mut ctx = settings.build_context(StoreAccessMode::Report, Interrupt::default())?;

        let health = HealthReport::run_checks_until_fabric_settles(
            global,
            &mut ctx,
            &SetupPaths::for_this_host(),
        )?;
        // Print the notice only on a terminal, because cron would mail any output on stderr.
        if std::io::stderr().is_terminal() && health.findings.iter().any(Finding::is_problem) {
            ConsolePrinter::print_notice("checking whether the problems persist");
        }
        let health =
            health.recheck_until_problems_last_or_clear(&mut ctx, HealthCheckScope::Full)?;

        let summary = StatusSummary::read(&ctx, &health);
        print_summary(&summary, out);
        print_verdict(&summary, out)
    }
}

fn print_summary(summary: &StatusSummary, out: &ConsolePrinter) {
    out.print_json(summary);
    let rows = summary.hosts.iter().map(|host| format_host_row(host, summary, out));
    out.print_table(&split_column_names("HOST ADDRESS ROLE CONTAINERS STATE"), rows);

    out.print_line("");
    for (name, text) in format_store_and_network_summary(summary) {
        out.print_line(&format!("{:<9} {text}", format!("{name}:")));
    }

    out.print_line("");
    let problem_label = out.colourize(StatusColour::Bad, "problem");
    let warning_label = out.colourize(StatusColour::Warn, "warning");
    print_findings(&summary.problems, &problem_label, out);
    print_findings(&summary.warnings, &warning_label, out);
}

fn print_verdict(summary: &StatusSummary, out: &ConsolePrinter) -> Result<()> {
    match summary.problems.len() {
        0 => {}
        1 => return Err(Error::failed("there is 1 problem")),
        count => return Err(Error::failed(format!("there are {count} problems"))),
    }

    let ok = out.colourize(StatusColour::Good, "ok");
    let line = match summary.warnings.len() {
        0 => format!("{ok}: all is well"),
        count => format!("{ok}: no problems, {}", format_count_with_noun(count, "warning")),
    };
    out.print_line(&line);
    Ok(())
}

pub(super) fn format_count_with_noun(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn format_host_row(
    host: &PerHostStatusRow,
    summary: &StatusSummary,
    out: &ConsolePrinter,
) -> Vec<String> {
    // While the store is unreachable, only this host is examined, so other hosts' containers are
    // unknown.
    let was_probed = host.reachable.is_some();
    let are_containers_known = summary.store.answers || !was_probed;
    let state = if host.reachable == Some(false) {
        out.colourize(StatusColour::Bad, "unreachable")
    } else if host.problems > 0 {
        out.colourize(StatusColour::Bad, &format_count_with_noun(host.problems, "problem"))
    } else if !are_containers_known {
        "reachable".into()
    } else if host.drained {
        out.colourize(StatusColour::Warn, "drained")
    } else {
        out.colourize(StatusColour::Good, "ok")
    };

    let role = if host.manager { "manager" } else { "host" };
    let containers = comma_list_or_dash(are_containers_known.then_some(host.containers));
    vec![
        escape_and_truncate(&host.name),
        comma_list_or_dash(host.address),
        role.into(),
        containers,
        state,
    ]
}

fn format_store_and_network_summary(summary: &StatusSummary) -> Vec<(&'static str, String)> {
    let store = &summary.store;
    if !store.answers {
        return vec![("store", "does not respond".into())];
    }

    // `copies` names the hosts that have an up-to-date copy of the store. If there are none,
    // `place` says where the store is.
    let location = match &store.copies[..] {
        [] => store.place.clone(),
        copies => {
            format!("on {}", join_with_commas(copies.iter().map(|host| escape_and_truncate(host))))
        }
    };

    let mut lines = vec![("store", location)];
    if let Some(backups) = &summary.backup {
        let mut text = format!("last `fabric backup`: {}", format_time_ago(backups.saved_at));
        if backups.daily_at.is_some() {
            text = format!("{text}; this host's daily one: {}", format_time_ago(backups.daily_at));
        }
        lines.push(("backup", text));
    }

    let format_network = |network: &NetworkContainerCount| {
        format!("{} ({})", network.name, format_count_with_noun(network.containers, "container"))
    };
    lines.push(("networks", format_truncated_list(summary.networks.iter().map(format_network))));

    // List the services with unhealthy backends first, because the list may be truncated.
    let mut services = Vec::from_iter(&summary.services);
    services.sort_by_key(|service| service.healthy == service.backends);
    let services = services.iter().map(|service| {
        let name = &service.name;
        let tenant = &service.tenant;
        let healthy = service.healthy;
        format!("{name} in {tenant} ({healthy} of {} healthy)", service.backends)
    });
    lines.push(("services", format_truncated_list(services)));
    lines
}

fn format_truncated_list(items: impl ExactSizeIterator<Item = String>) -> String {
    let count = items.len();
    let listed = Vec::from_iter(items.take(MAX_LISTED_ITEMS)).join(", ");
    match count {
        0 => "none".into(),
        1..=MAX_LISTED_ITEMS => listed,
        _ => format!("{listed}, and {} more", count - MAX_LISTED_ITEMS),
    }
}

/// Formats the age of a Unix timestamp. `None` stands for a backup that was never made, and gives
/// `none`.
fn format_time_ago(timestamp: Option<u64>) -> String {
    let Some(timestamp) = timestamp else {
        return "none".into();
    };
    let minutes = unix_now_secs().saturating_sub(timestamp) / 60;
    let hours = minutes / 60;
    let days = hours / 24;

    if hours < 2 {
        format!("{} ago", format_count_with_noun(minutes as usize, "minute"))
    } else if days < 2 {
        format!("{hours} hours ago")
    } else {
        format!("{days} days ago")
    }
}

fn print_findings(findings: &[Finding], label: &str, out: &ConsolePrinter) {
    for finding in findings {
        let host = match &finding.host {
            Some(host) => escape_and_truncate(host) + ": ",
            None => String::new(),
        };
        out.print_line(&format!("{label}: {host}{}", finding.detail));
        let fix = finding.fix_hint().replace('\n', "\n       ");
        out.print_line(&format!("  fix: {fix}"));
    }
}
