//! `netpipe status`

use std::io::IsTerminal as _;

use clap::Args;

use netpipe_base::{Error, Result, now};
use netpipe_console::Global;
use netpipe_console::output::{Output, Tone, columns};
use netpipe_context::Purpose;
use netpipe_host::setup::Places;
use netpipe_observe::fabric;
use netpipe_observe::finding::Finding;
use netpipe_observe::health::{Extent, Health};
use netpipe_observe::summary::{Host, Network, Summary};
use netpipe_spec::{commas, listed, shown};
use netpipe_sys::capability;
use netpipe_sys::signal::Interrupt;

/// The most networks, and the most services, that are named.
const MOST: usize = 8;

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
pub struct Status {}

impl Status {
    pub fn run(self, global: &Global, out: &Output) -> Result<()> {
        capability::require_root()?;
        netpipe_registry::found::cache_decoding();
        let mut settings = global.settings()?;
        fabric::limit_wait_for_store(&mut settings);
        let mut ctx = settings.context(Purpose::Report, Interrupt::default())?;
        let health = Health::settled(global, &mut ctx, &Places::of_host())?;
        // Cron would mail this line.
        if std::io::stderr().is_terminal() && health.findings.iter().any(Finding::is_problem) {
            Output::notice("checking whether the problems last");
        }
        let health = health.confirm(&mut ctx, Extent::Full)?;
        let summary = Summary::read(&ctx, &health);
        out.json(&summary);
        let rows = summary.hosts.iter().map(|host| row(host, &summary, out));
        out.table(&columns("HOST ADDRESS ROLE CONTAINERS STATE"), rows);
        out.line("");
        for (name, text) in facts(&summary) {
            out.line(&format!("{:<9} {text}", format!("{name}:")));
        }
        out.line("");
        print(&summary.problems, &out.toned(Tone::Bad, "problem"), out);
        print(&summary.warnings, &out.toned(Tone::Warn, "warning"), out);
        let ok = out.toned(Tone::Good, "ok");
        match (summary.problems.len(), summary.warnings.len()) {
            (0, 0) => out.line(&format!("{ok}: all is well")),
            (0, count) => out.line(&format!("{ok}: no problems, {}", counted(count, "warning"))),
            (1, _) => return Err(Error::failed("there is 1 problem")),
            (count, _) => return Err(Error::failed(format!("there are {count} problems"))),
        }
        Ok(())
    }
}

pub(super) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn row(host: &Host, summary: &Summary, out: &Output) -> Vec<String> {
    // Without the store, only this host is examined, and only its containers are known.
    let is_known = summary.store.answers || host.reachable.is_none();
    let state = match host.problems {
        _ if host.reachable == Some(false) => out.toned(Tone::Bad, "unreachable"),
        0 if !is_known => "reachable".into(),
        0 if host.drained => out.toned(Tone::Warn, "drained"),
        0 => out.toned(Tone::Good, "ok"),
        count => out.toned(Tone::Bad, &counted(count, "problem")),
    };
    let role = if host.manager { "manager" } else { "host" };
    let containers = commas(is_known.then_some(host.containers));
    vec![
        shown(&host.name),
        commas(host.address),
        role.into(),
        containers,
        state,
    ]
}

fn facts(summary: &Summary) -> Vec<(&'static str, String)> {
    let store = &summary.store;
    let place = match &store.copies[..] {
        _ if !store.answers => return vec![("store", "does not answer".into())],
        [] => store.place.clone(),
        copies => format!("on {}", listed(copies.iter().map(|it| shown(it)))),
    };
    let mut all = vec![("store", place)];
    if let Some(backups) = &summary.backup {
        let mut text = format!("last `fabric backup`: {}", ago(backups.saved_at));
        if backups.daily_at.is_some() {
            text = format!("{text}; this host's daily one: {}", ago(backups.daily_at));
        }
        all.push(("backup", text));
    }
    let network = |it: &Network| format!("{} ({})", it.name, counted(it.containers, "container"));
    all.push(("networks", some(summary.networks.iter().map(network))));
    let mut services = Vec::from_iter(&summary.services);
    services.sort_by_key(|it| it.healthy == it.backends);
    let services = services.iter().map(|it| {
        let (name, tenant, healthy) = (&it.name, &it.tenant, it.healthy);
        format!("{name} in {tenant} ({healthy} of {} healthy)", it.backends)
    });
    all.push(("services", some(services)));
    all
}

fn some(all: impl ExactSizeIterator<Item = String>) -> String {
    let count = all.len();
    let named = Vec::from_iter(all.take(MOST)).join(", ");
    match count {
        0 => "none".into(),
        1..=MOST => named,
        _ => format!("{named}, and {} more", count - MOST),
    }
}

fn ago(at: Option<u64>) -> String {
    match at.map(|at| now().saturating_sub(at) / 60) {
        None => "none".into(),
        Some(minutes @ ..120) => format!("{} ago", counted(minutes as usize, "minute")),
        Some(minutes @ ..2880) => format!("{} hours ago", minutes / 60),
        Some(minutes) => format!("{} days ago", minutes / 1440),
    }
}

fn print(all: &[Finding], word: &str, out: &Output) {
    for one in all {
        let host = String::from_iter(one.host.iter().map(|it| shown(it) + ": "));
        out.line(&format!("{word}: {host}{}", one.detail));
        let fix = one.remedy().replace('\n', "\n       ");
        out.line(&format!("  fix: {fix}"));
    }
}
