//! Checks that the agent and its DNS server answer, and passes on what the agent itself has found.

use std::time::Duration;

use crate::fabric::NO_AGENT;
use crate::finding::{Code, Finding};
use netpipe_base::now;
use netpipe_context::Context;
use netpipe_context::agent::{self, DnsRequest, Problem};
use netpipe_host::setup::{Places, systemd, units::AGENT};
use netpipe_reconcile::Kind;
use netpipe_spec::shown;
use netpipe_tenants::lookup;

/// The agent asks each engine for a second before it answers.
const TIMEOUT: Duration = Duration::from_secs(3);

const REPAIR: &str = "remove that cause, then: netpipe check --repair";
const LOG: &str = "journalctl -p warning -u netpipe-agent";

/// None if there is no answer in time. The usual clients would wait longer than another host waits for this one.
pub fn ask_briefly<T: Send + 'static>(ask: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (tell, ended) = std::sync::mpsc::channel();
    std::thread::spawn(move || drop(tell.send(ask())));
    ended.recv_timeout(TIMEOUT).ok()
}

pub fn examine(ctx: &Context, places: &Places, has_store: bool) -> Vec<Finding> {
    let (name, state_dir) = ("agent", &ctx.state_dir);
    let has_tenants = || lookup::networks(ctx).is_ok_and(|it| !it.tenants.is_empty());
    let mut status = match agent::status_within(state_dir, TIMEOUT) {
        Ok(status) => status,
        Err(_) if agent::process(state_dir).is_some() => {
            let detail = "the agent hangs, so the starts of containers may fail";
            let fix = "systemctl restart netpipe-agent";
            return vec![Code::AgentHangs.about("", detail).fix(fix)];
        }
        Err(error) if places.unit_in_use(AGENT).exists() || has_store && has_tenants() => {
            let fix = error.hints().join("; ");
            return vec![Code::AgentDown.about("", NO_AGENT).fix(fix)];
        }
        Err(_) if places.is_host && systemd::runs() => {
            let found = Code::HostSetup.about(name, "this host is not set up");
            return vec![found.fix("netpipe setup")];
        }
        Err(error) => {
            let fix = error.hints().join("; ");
            return vec![Finding::info(name, error.to_string()).fix(fix).essential()];
        }
    };
    let (process, store) = (format!("process {}", status.pid), status.store);
    let mut all = vec![match store.is_empty() || store == ctx.settings.store() {
        true => Finding::ok(name, process).essential(),
        false => Code::AgentOtherStore
            .about("", format!("{process} uses another store: {store}"))
            .fix(
                "options and variables override the settings: see this shell's, and the agent's in \
             `systemctl cat netpipe-agent`",
            ),
    }];
    let own = state_dir.clone();
    let ask_dns = move || agent::ask_dns(&own, &DnsRequest::Identity).filter(|it| !it.is_empty());
    if status.dns && !agent::has_builtin_dns(state_dir) && ask_briefly(ask_dns).flatten().is_none()
    {
        let detail = "the DNS server does not answer, so containers resolve no names";
        let fix = "systemctl restart netpipe-dns";
        all.push(Code::DnsDown.about("", detail).fix(fix));
    }
    for pause in status.paused {
        let thing = pause.name.as_ref().map(|it| format!("`{}`", shown(it)));
        let thing = thing.as_deref().unwrap_or("this host");
        let detail = format!("the repairs of {thing} are paused");
        let found = Code::AgentPaused.about(pause.name.unwrap_or_default(), detail);
        all.push(found.fix("netpipe agent resume"));
    }
    let convert = |code: Code, it: Problem, fix: &str| Finding {
        has_lasted: it.kind != "store" && it.since + code.rule().lasts.as_secs() < now(),
        fix: it.hint.or_else(|| Some(fix.into())),
        ..code.about(it.name, it.detail)
    };
    // The store's outage has a finding of its own, and the agent notices its end a moment late.
    let is_online = has_store && !ctx.records.is_offline();
    status.problems.retain(|it| is_online || it.kind != "store");
    for mut it in status.problems {
        it.detail = format!("the agent cannot repair {}: {}", it.name, it.detail);
        let is_recorded = Kind::ALL.iter().any(|kind| kind.word() == it.kind);
        all.push(convert(
            Code::RepairFailed,
            it,
            if is_recorded { REPAIR } else { LOG },
        ));
    }
    for it in status.warnings {
        let code = Code::AgentWarning.or_if(it.kind == "dns", Code::DnsDown);
        all.push(convert(code, it, LOG));
    }
    all
}
