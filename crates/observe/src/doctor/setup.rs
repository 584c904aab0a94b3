//! Checks the files of `netpipe setup`. Containers attached by hand need none of them, so only a
//! broken file is a fault, not a missing one.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::{Check, Status};
use crate::fabric::NO_AGENT;
use netpipe_containers::Abilities;
use netpipe_containers::abilities::Devices;
use netpipe_context::Context;
use netpipe_context::agent::{self, Problem};
use netpipe_context::settings_file::SettingsFile;
use netpipe_host::setup::systemd::{self, Unit};
use netpipe_host::setup::units::{AGENT, BOOT, DRAIN, MEMBER, SOCKET};
use netpipe_host::setup::{self, Places, devices, files};
use netpipe_spec::shown;
use netpipe_tenants::lookup;

/// The agent asks each engine for a second before it answers.
const PATIENCE: Duration = Duration::from_secs(3);

const SETUP: &str = "netpipe setup";
const DEVICES: &str = "engine devices";

/// `answers` is false if the engine did not respond, which saves a second timeout.
pub fn examine(ctx: &Context, places: &Places, answers: bool) -> Vec<Check> {
    let mut all = vec![
        if_current(ctx, &places.devices(), file("devices", &places.devices())),
        file("Podman hook", &places.hook()),
    ];
    let has_member = SettingsFile::below(&places.root).is_ok_and(|it| it.member.is_some());
    all.extend(services(places, has_member));
    if !answers {
        return all;
    }
    let engine = ctx.engine();
    match engine.and_then(|mut engine| engine.abilities(&ctx.interrupt)) {
        Ok(engine) if engine.is_snap() => {
            let detail = "Docker's snap cannot run netpipe, so `--device netpipe/net=…` and the label `netpipe.attach` do not work";
            all.push(
                Check::warn(DEVICES, detail).fix(
                    "use `--network NAME` or `netpipe attach`, or install Docker's own packages",
                ),
            );
        }
        Ok(engine) => {
            all.push(devices(&engine, places));
            all.extend(runtime(&engine));
        }
        Err(error) => all.push(Check::of_error(DEVICES, Status::Warn, &error)),
    }
    all
}

/// Checks that the file and the program that it names exist.
fn file(name: &str, path: &Path) -> Check {
    let shown = path.display();
    match setup::program_in(path) {
        Ok(None) => Check::info(name, format!("there is no {shown}")).fix(SETUP),
        Ok(Some(_)) if !files::is_closed(path) => {
            Check::warn(name, format!("other users can write {shown}")).fix(SETUP)
        }
        Ok(Some(_)) if has_options(path) => {
            let detail = format!("{shown} has options of its own, which override the settings");
            Check::warn(name, detail).fix(SETUP)
        }
        Ok(Some(program)) if program.exists() => Check::ok(name, format!("{shown}")),
        Ok(Some(program)) => {
            let program = program.display();
            let detail = format!("{shown} names {program}, which is not there");
            Check::warn(name, detail).fix(SETUP)
        }
        Err(error) => Check::of_error(name, Status::Warn, &error).fix(SETUP),
    }
}

/// Whether a file is of a release that knew no settings.
fn has_options(path: &Path) -> bool {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    ["--kv", "--host-name", "--ovs-db"]
        .iter()
        .any(|it| text.contains(it))
}

/// The units' files, and where systemd runs, its word on them.
fn services(places: &Places, has_member: bool) -> Vec<Check> {
    let asks = places.is_host && systemd::runs();
    let check = |name: &'static str| {
        let path = places.unit_in_use(name);
        let unit = match asks.then(|| Unit::ask(name)).transpose() {
            Ok(unit) => unit,
            Err(error) => return Some(Check::of_error(name, Status::Warn, &error)),
        };
        let is_used = |unit: &Unit| unit.is_enabled() || unit.active != "inactive";
        if name == MEMBER && !has_member && !unit.as_ref().is_some_and(is_used) {
            return None;
        }
        let of_file = (name != SOCKET).then(|| file(name, &path));
        match unit.filter(|unit| unit.load != "not-found") {
            Some(unit) if unit.is_masked() => Some(judged(&unit)),
            Some(unit) => of_file
                .filter(|it| it.status == Status::Warn)
                .or(Some(judged(&unit))),
            None => of_file,
        }
    };
    [MEMBER, BOOT, SOCKET, AGENT, DRAIN]
        .into_iter()
        .filter_map(check)
        .collect()
}

fn judged(unit: &Unit) -> Check {
    let name = unit.name;
    let state = format!("{}, {}", unit.file, unit.active);
    let (more, fix) = match unit {
        _ if unit.is_masked() => ("", format!("systemctl unmask {name} && {SETUP}")),
        _ if !unit.is_active() && unit.active != "inactive" => (
            "",
            format!("fix the error that `journalctl -e -u {name}` says, and run `{SETUP}`"),
        ),
        _ if !unit.is_active() || !unit.is_enabled() => ("", SETUP.into()),
        _ if unit.is_outdated && name == SOCKET => (", but its file was deleted", SETUP.into()),
        _ if unit.is_outdated => (", with a program that was replaced", SETUP.into()),
        _ if unit.needs_reload => (", and its file has changed", SETUP.into()),
        _ => return Check::ok(name, state),
    };
    Check::warn(name, format!("{name} is {state}{more}")).fix(fix)
}

/// The findings about the agent, and the things that it cannot repair.
pub fn agent(ctx: &Context, places: &Places, has_store: bool) -> (Vec<Check>, Vec<Problem>) {
    let name = "agent";
    let status = match agent::status_within(&ctx.state_dir, PATIENCE) {
        Ok(status) => status,
        Err(_) if agent::process(&ctx.state_dir).is_some() => {
            let detail = "the agent hangs, so the starts of containers may fail";
            let check = Check::warn(name, detail).fix("systemctl restart netpipe-agent");
            return (vec![check], Vec::new());
        }
        Err(error) => {
            let has_tenants = || lookup::networks(ctx).is_ok_and(|it| !it.tenants.is_empty());
            let is_wanted = places.unit_in_use(AGENT).exists() || has_store && has_tenants();
            let mut check = Check::of_error(name, Status::Info, &error).essential();
            if is_wanted {
                (check.status, check.detail) = (Status::Warn, NO_AGENT.into());
            } else if places.is_host && systemd::runs() {
                check = Check::warn(name, "this host is not set up")
                    .fix(SETUP)
                    .risk();
            }
            return (vec![check], Vec::new());
        }
    };
    let (process, store) = (format!("process {}", status.pid), status.store);
    let mut all = vec![match store.is_empty() || store == ctx.settings.store() {
        true => Check::ok(name, process).essential(),
        false => Check::warn(name, format!("{process} uses another store: {store}")).fix(
            "options and variables override the settings: see this shell's, and the agent's in \
             `systemctl cat netpipe-agent`",
        ),
    }];
    let has_own = status.dns && !agent::has_builtin_dns(&ctx.state_dir);
    if has_own
        && agent::insist_on_dns::<serde_json::Value>(&ctx.state_dir, &agent::DnsRequest::Identity)
            .is_none()
    {
        let detail = "the DNS server does not answer, so containers resolve no names";
        all.push(Check::warn("dns", detail).fix("systemctl restart netpipe-dns"));
    }
    all.extend(status.paused.into_iter().map(|pause| {
        let thing = pause
            .name
            .map_or("this host".into(), |it| format!("`{}`", shown(&it)));
        let detail = format!("the repairs of {thing} are paused");
        Check::warn(name, detail).fix("netpipe agent resume").risk()
    }));
    (all, status.problems)
}

/// Checks that the engine reads netpipe's CDI file.
fn devices(engine: &Abilities, places: &Places) -> Check {
    let (offer, more) = setup::offered(engine);
    if let Some(more) = more {
        return Check::info(DEVICES, offer).fix(more);
    }
    let file = places.devices();
    let own = file.parent().and_then(|path| path.canonicalize().ok());
    let Devices::In(read) = engine.devices() else {
        return Check::ok(DEVICES, offer);
    };
    let is_read = |path: &Path| path.canonicalize().ok() == own;
    if own.is_none() || read.iter().any(|path| is_read(path)) {
        return Check::ok(DEVICES, offer);
    }
    let read: Vec<_> = read.iter().map(|path| path.display().to_string()).collect();
    let detail = format!(
        "{} reads devices only in {}",
        engine.name(),
        read.join(", ")
    );
    Check::warn(DEVICES, detail).fix(format!(
        "add the directory of {} to `cdi-spec-dirs` in /etc/docker/daemon.json",
        file.display()
    ))
}

/// Checks that netpipe's runtime is configured in Docker and can be run. Podman needs none.
fn runtime(engine: &Abilities) -> Option<Check> {
    if engine.is_podman() {
        return None;
    }
    let name = "Docker runtime";
    let Some(program) = engine.runtime(setup::RUNTIME) else {
        let detail = "not in Docker's settings: needed only where Docker takes no devices";
        let fix = "netpipe setup --docker-runtime && systemctl reload docker";
        return Some(Check::info(name, detail).fix(fix));
    };
    let shown = program.display();
    let mut version = Command::new(program);
    version.arg("--version").stdin(Stdio::null());
    Some(match version.output() {
        Ok(ended) if ended.status.success() => Check::ok(name, format!("{shown}")),
        Ok(ended) => {
            let said = String::from_utf8_lossy(&ended.stderr);
            let said = said.lines().next().unwrap_or("it fails").to_owned();
            Check::warn(name, format!("{shown}: {said}"))
                .fix("install runc, or name the runtime in NETPIPE_RUNTIME")
        }
        Err(error) => Check::warn(name, format!("cannot run {shown}: {error}"))
            .fix("netpipe setup --docker-runtime && systemctl reload docker"),
    })
}

/// The check of the file at `path`, changed to a warning if it is ok but out of date.
fn if_current(ctx: &Context, path: &Path, check: Check) -> Check {
    // Without the store there is nothing to compare with, and another check says so.
    let is_outdated = || devices::outdated(ctx, path).is_ok_and(|wanted| wanted.is_some());
    if check.status != Status::Ok || !is_outdated() {
        return check;
    }
    let detail = format!("{} does not have the current networks", path.display());
    Check::warn(check.check, detail)
        .fix("run `netpipe check --host --repair`; a running agent keeps it current")
}
