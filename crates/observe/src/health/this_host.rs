//! The findings that only a host itself can make.

use std::collections::BTreeMap;
use std::path::Path;

use super::{
    agent, bridges, certificates, connections, containers, exits, firewall, host, lists, managers,
    ports, services, setup, store, tunnels, uplinks,
};
use crate::finding::{Code, Finding, Status};
use netpipe_base::Result;
use netpipe_containers::{Engine, awake};
use netpipe_context::Context;
use netpipe_host::setup::{Places, systemd};
use netpipe_reconcile::{Remedy, Scope};
use netpipe_spec::Target;
use netpipe_sys::ovsdb;
use netpipe_sys::signal::Interrupt;

/// It exists if Docker is meant to run.
const ENABLED: &str = "/etc/systemd/system/multi-user.target.wants/docker.service";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    Full,
    /// This host's records are not compared with its kernel, because the caller has done that.
    WithoutRecords,
    /// The other hosts are probed, but their agents are not asked.
    OwnView,
}

/// `has_store` tells whether the records can be read, if only from the local copy. A check is left out only if it
/// needs something that has a finding of its own.
pub fn examine(ctx: &Context, places: &Places, has_store: bool, extent: Extent) -> Vec<Finding> {
    let is_online = has_store && !ctx.records.is_offline();
    let compares = has_store && extent != Extent::WithoutRecords;
    let mut all = store::disk(&ctx.state_dir);
    all.extend(certificates::check_files(ctx));
    let (engine, scope) = engine(ctx);
    let answers = engine.status == Status::Ok;
    all.push(engine.essential());
    all.extend(setup::examine(ctx, places, answers));
    all.extend(agent::examine(ctx, places, has_store));
    let has_containers = answers && has_store;
    if has_containers {
        all.extend(Finding::of_check("containers", containers::examine(ctx)));
    }
    if compares {
        all.extend(Finding::of_check("records", differences(ctx, scope, &all)));
    }
    let has_dns = all.iter().all(|it| it.code != Some(Code::DnsDown));
    let mut run = |name, is_due: bool, check: fn(&Context) -> Result<Vec<Finding>>| {
        if is_due {
            all.extend(Finding::of_check(name, check(ctx)));
        }
    };
    run("bridges", true, bridges::examine);
    run("tunnels", compares, tunnels::examine);
    run("exit", compares, exits::examine);
    run("ports", compares, ports::examine);
    run("access lists", compares && is_online, lists::check_entries);
    run("access labels", has_containers, lists::check_labels);
    run("access labels", has_store, lists::find_unknown_labels);
    run("containers", has_store, containers::find_disconnected);
    run("denied traffic", is_online && has_dns, lists::find_denials);
    run("network manager", has_store, managers::examine);
    run("uplinks", has_store, uplinks::examine);
    run("connections", has_store, connections::examine);
    run("discovery", is_online, services::unlisted);
    let firewall = firewall::examine(ctx, has_store);
    all.extend(Finding::of_check("firewall", firewall));
    all.push(switch(ctx));
    all.extend(host::settings().into_iter().chain(host::neighbours()));
    all.into_iter().map(|it| it.of_host(&ctx.host)).collect()
}

/// One finding for each kind of thing that `check` would report, without the things that have a `known` problem.
fn differences(ctx: &Context, scope: Scope<'_>, known: &[Finding]) -> Result<Vec<Finding>> {
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for one in netpipe_reconcile::check(ctx, scope, false, |_, _| {})? {
        let (is_passing, label, diff) = (one.is_passing(), one.object.label(), one.diff);
        let target = one.object.attachment().map(|it| &it.owner.target);
        // A container that has failed is known, so a person has stopped or removed this one.
        let is_unused = match diff.remedy {
            Some(Remedy::Start(_)) => true,
            Some(Remedy::Prune) => matches!(target, Some(Target::Container(_))),
            _ => is_passing || diff.may_be_meant,
        };
        let name = target.filter(|_| is_unused).map(ToString::to_string);
        let is_cause = |it: &Finding| it.subject == label || Some(&it.subject) == name.as_ref();
        if !diff.lines.is_empty() && !known.iter().any(|it| it.is_problem() && is_cause(it)) {
            let key = (
                one.kind,
                Code::LinkDiffers.or_if(is_unused, Code::LinkUnused),
            );
            // A repair of the whole host would also undo the routes of unrelated VPN containers.
            let fix = match (&diff.remedy, target) {
                (Some(Remedy::Repair), Some(target)) => {
                    Some(format!("`netpipe check {target} --repair` restores it"))
                }
                (remedy, _) => remedy.as_ref().and_then(Remedy::hint),
            };
            kinds.entry(key).or_default().push((label, diff, fix));
        }
    }
    let all = kinds.into_iter().map(|((_, code), all)| {
        let ((label, diff, fix), more) = (&all[0], all.len() - 1);
        let more = (more > 0).then(|| format!(" (and {more} more: see `netpipe check`)"));
        let detail = format!("{label}: {}{}", diff.lines[0], more.unwrap_or_default());
        let fix = fix.as_deref().unwrap_or("netpipe check");
        code.about(label, detail).fix(fix)
    });
    Ok(all.collect())
}

/// The engine's finding, and the records that can be compared without waking or awaiting it.
fn engine(ctx: &Context) -> (Finding, Scope<'static>) {
    // Podman needs no socket, and targets such as netns:NAME need no engine.
    let is_optional = !systemd::runs() || !Path::new(ENABLED).exists();
    let absent = Code::EngineDown.or_if(is_optional, Code::EngineAbsent);
    match ctx.engine() {
        Err(error) => (absent.of_error("", &error), Scope::All),
        Ok(engine) if awake::is_asleep(engine.address().as_ref()) => {
            let found = absent.about("", "Docker is stopped");
            (found.fix("systemctl start docker"), Scope::Host)
        }
        Ok(engine) => match version(engine.address()) {
            Some(Ok(version)) => (Finding::ok("engine", version), Scope::All),
            Some(Err(error)) => (Code::EngineDown.of_error("", &error), Scope::Host),
            None => {
                let found = Code::EngineDown.about("", "the container engine hangs");
                let fix = "restart it, as in: systemctl restart docker";
                (found.fix(fix), Scope::Host)
            }
        },
    }
}

fn version(socket: String) -> Option<Result<String>> {
    agent::ask_briefly(move || Engine::connect(Some(&socket))?.version(&Interrupt::default()))
}

const NAME: &str = "Open vSwitch";

/// Checks that Open vSwitch's database answers, and lists its datapath types.
fn switch(ctx: &Context) -> Finding {
    if !ctx.has_switch() {
        let detail = format!("none at `{}`", ctx.ovs_db());
        return Finding::info(NAME, detail);
    }
    let facts = ctx.switch().and_then(|mut db| ovsdb::facts(&mut db, ""));
    match facts.map(|it| it.datapath_types) {
        Ok(types) if types.is_empty() => {
            let detail = "its database answers, but ovs-vswitchd has never run with it";
            Code::SwitchDown.about("", detail).fix("start ovs-vswitchd")
        }
        Ok(types) => Finding::ok(NAME, format!("datapaths: {}", types.join(", "))),
        Err(error) => Code::SwitchDown.of_error("", &error),
    }
}
