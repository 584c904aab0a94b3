//! The findings that only a host itself can make.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use super::{
    Check, Status, connections, exits, firewall, host, managers, ports, services, setup, store,
    tunnels, uplinks,
};
use netpipe_attach::access::{Doubt, labels::unguarded, unknown_clients};
use netpipe_base::Result;
use netpipe_containers::{Engine, awake};
use netpipe_context::Context;
use netpipe_context::agent::Problem;
use netpipe_host::setup::{Places, systemd};
use netpipe_reconcile::{Diff, Finding, Remedy, Scope};
use netpipe_registry::note::Note;
use netpipe_spec::listed;
use netpipe_sys::ovsdb;
use netpipe_sys::signal::Interrupt;

/// A difference that does not last this long is a container that starts, or one that the agent is repairing.
const PASSING: Duration = Duration::from_millis(300);

/// It exists if Docker is meant to run.
const ENABLED: &str = "/etc/systemd/system/multi-user.target.wants/docker.service";

/// Whether this host's records are compared with its kernel. `check` has done that itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Records {
    Compare,
    Skip,
}

/// `has_store` tells whether the records can be read, if only from the local copy.
pub fn examine(ctx: &Context, places: &Places, has_store: bool, records: Records) -> Vec<Check> {
    let is_online = has_store && !ctx.records.is_offline();
    let mut all = store::disk(&ctx.state_dir);
    let (engine, scope) = engine(ctx);
    let answers = engine.status == Status::Ok;
    all.push(engine.essential());
    let installed = setup::examine(ctx, places, answers);
    all.extend(installed.into_iter().map(Check::risk));
    let (agent, mut unrepaired) = setup::agent(ctx, places, has_store);
    all.extend(agent);
    if records == Records::Compare && has_store {
        all.extend(differences(ctx, scope, &unrepaired));
        all.extend(tunnels::examine(ctx));
        all.extend(exits::examine(ctx));
        all.extend(ports::closed_to_ipv6(ctx));
        all.extend(ports::bound_by_others(ctx).unwrap_or_default());
        let unknown = is_online.then(|| unknown_clients(ctx, None).unwrap_or_default());
        let fix = "correct the list (for a label, recreate the container), or start the container that it names";
        let check = |it: Doubt| {
            Check::warn("access lists", it.text)
                .fix(fix)
                .risk_if(!it.is_mistake)
        };
        all.extend(unknown.into_iter().flatten().map(check));
    }
    // The store's outage has a finding of its own.
    unrepaired.retain(|it| is_online || it.kind != "store");
    all.extend(unrepaired.into_iter().map(|it| {
        let detail = format!("the agent cannot repair {}: {}", it.name, it.detail);
        Check::warn("agent", detail).fix("netpipe check --repair")
    }));
    let labels = answers.then(|| unguarded(ctx, None).unwrap_or_default());
    let check = |it: Doubt| {
        Check::warn("access labels", it.text)
            .risk_if(!it.is_mistake)
            .fix("correct its labels or networks, and recreate the container")
    };
    all.extend(labels.into_iter().flatten().map(check));
    all.extend((answers && is_online).then(|| stopped(ctx)).flatten());
    all.push(switch(ctx));
    let risks = [managers::examine(ctx), host::settings(), host::neighbours()];
    all.extend(risks.into_iter().flatten().map(Check::risk));
    all.extend(firewall::examine(ctx, has_store));
    all.extend(uplinks::examine(ctx, has_store));
    all.extend(connections::examine(ctx, has_store));
    all.extend(is_online.then(|| services::unlisted(ctx)).flatten());
    all.into_iter().map(|it| it.of_host(&ctx.host)).collect()
}

/// One finding for each kind of thing that `check` would report, unless the agent has explained it.
fn differences(ctx: &Context, scope: Scope<'_>, explained: &[Problem]) -> Vec<Check> {
    let look = || {
        let mut all = netpipe_reconcile::check(ctx, scope, false, |_, _| {})?;
        all.retain(|one| !one.diff.lines.is_empty());
        all.retain(|one| explained.iter().all(|it| it.name != one.object.label()));
        Ok(all)
    };
    let lasting = look().and_then(|first: Vec<Finding>| {
        if first.is_empty() {
            return Ok(first);
        }
        ctx.interrupt.pause(PASSING)?;
        let mut second = look()?;
        second.retain(|one| first.iter().any(|it| it.object.key() == one.object.key()));
        Ok(second)
    });
    let all = match lasting {
        Ok(all) => all,
        Err(error) => return vec![Check::of_error("records", Status::Warn, &error)],
    };
    // An administrator has stopped the container, or released its lease.
    let is_meant = |diff: &Diff| diff.may_be_meant || matches!(diff.remedy, Some(Remedy::Start(_)));
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for one in all {
        kinds
            .entry((one.kind, is_meant(&one.diff)))
            .or_default()
            .push(one);
    }
    let check = |all: Vec<Finding>| {
        let (label, diff) = (all[0].object.label(), &all[0].diff);
        let more =
            (all.len() > 1).then(|| format!(" (and {} more: see `netpipe check`)", all.len() - 1));
        let detail = format!("{label}: {}{}", diff.lines[0], more.unwrap_or_default());
        let fix = diff.remedy.as_ref().and_then(Remedy::hint);
        Check::warn("records", detail)
            .fix(fix.unwrap_or_else(|| "netpipe check".into()))
            .risk_if(is_meant(diff))
    };
    kinds.into_values().map(check).collect()
}

/// Docker's stopped containers have no attachment, but the notes of their addresses name them.
fn stopped(ctx: &Context) -> Option<Check> {
    let (taken, mut engine) = (ctx.registry().ok()?.taken(None).ok()?, ctx.engine().ok()?);
    let names = taken
        .iter()
        .filter_map(|(_, _, held)| match Note::from(held.note.as_deref()?) {
            Note::Docker(host, holder) if host == ctx.host && !holder.uses => Some(holder.name),
            _ => None,
        });
    // A removed container keeps its address for a moment.
    let is_stopped = |name: &String| {
        engine
            .container(name, &ctx.interrupt)
            .is_ok_and(|it| it.pid.is_none())
    };
    let names = Vec::from_iter(
        BTreeSet::from_iter(names)
            .into_iter()
            .filter(is_stopped)
            .take(8),
    );
    let detail = format!("stopped containers do not answer: {}", listed(&names));
    let fix = format!("if they are needed: docker start {}", names.join(" "));
    (!names.is_empty()).then(|| Check::warn("containers", detail).fix(fix).risk())
}

/// The engine's finding, and the records that can be compared without waking or awaiting it.
fn engine(ctx: &Context) -> (Check, Scope<'static>) {
    let is_optional = !systemd::runs() || !Path::new(ENABLED).exists();
    let failed = |error| Check::of_error("engine", Status::Warn, &error);
    match ctx.engine() {
        // Podman needs no socket, and targets such as netns:NAME need no engine.
        Err(error) => (failed(error).risk_if(is_optional), Scope::All),
        Ok(engine) if awake::is_asleep(engine.address().as_ref()) => {
            let check = Check::warn("engine", "Docker is stopped").fix("systemctl start docker");
            (check.risk_if(is_optional), Scope::Host)
        }
        Ok(engine) => match version(engine.address()) {
            Some(Ok(version)) => (Check::ok("engine", version), Scope::All),
            Some(Err(error)) => (failed(error), Scope::Host),
            None => {
                let check = Check::warn("engine", "the container engine hangs");
                let fix = "restart it, as in: systemctl restart docker";
                (check.fix(fix), Scope::Host)
            }
        },
    }
}

/// None if the engine does not answer in time. Its client would wait longer than another host waits for this one.
fn version(socket: String) -> Option<Result<String>> {
    let (tell, ended) = mpsc::channel();
    let ask = move || Engine::connect(Some(&socket))?.version(&Interrupt::default());
    std::thread::spawn(move || drop(tell.send(ask())));
    ended.recv_timeout(Duration::from_secs(3)).ok()
}

const NAME: &str = "Open vSwitch";

/// Checks that Open vSwitch's database answers, and lists its datapath types.
fn switch(ctx: &Context) -> Check {
    if !ctx.has_switch() {
        let detail = format!("none at `{}`", ctx.ovs_db());
        return Check::info(NAME, detail);
    }
    let facts = ctx.switch().and_then(|mut db| ovsdb::facts(&mut db, ""));
    match facts.map(|it| it.datapath_types) {
        Ok(types) if types.is_empty() => {
            let detail = "its database answers, but ovs-vswitchd has never run with it";
            Check::warn(NAME, detail).fix("start ovs-vswitchd")
        }
        Ok(types) => Check::ok(NAME, format!("datapaths: {}", types.join(", "))),
        Err(error) => Check::of_error(NAME, Status::Warn, &error),
    }
}
