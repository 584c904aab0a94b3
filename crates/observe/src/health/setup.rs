//! Checks the files of `netpipe setup`. Containers attached by hand need none of them, so only a
//! broken file is a fault, not a missing one.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::finding::{Code, Finding, Status};
use netpipe_containers::Abilities;
use netpipe_containers::abilities::Devices;
use netpipe_context::Context;
use netpipe_context::settings_file::SettingsFile;
use netpipe_host::setup::systemd::{self, Unit};
use netpipe_host::setup::units::{AGENT, BOOT, DRAIN, MEMBER, SOCKET};
use netpipe_host::setup::{self, Places, devices, files};

const SETUP: &str = "netpipe setup";
const DEVICES: &str = "engine devices";

/// `answers` is false if the engine did not respond, which saves a second timeout.
pub fn examine(ctx: &Context, places: &Places, answers: bool) -> Vec<Finding> {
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
                Code::HostSetup.about(DEVICES, detail).fix(
                    "use `--network NAME` or `netpipe attach`, or install Docker's own packages",
                ),
            );
        }
        Ok(engine) => {
            all.push(devices(&engine, places));
            all.extend(runtime(&engine));
        }
        Err(error) => all.push(Code::HostSetup.of_error(DEVICES, &error)),
    }
    all
}

/// Checks that the file and the program that it names exist.
fn file(name: &str, path: &Path) -> Finding {
    let shown = path.display();
    match setup::program_in(path) {
        Ok(None) => Finding::info(name, format!("there is no {shown}")).fix(SETUP),
        Ok(Some(_)) if !files::is_closed(path) => Code::HostSetup
            .about(name, format!("other users can write {shown}"))
            .fix(SETUP),
        Ok(Some(_)) if has_options(path) => {
            let detail = format!("{shown} has options of its own, which override the settings");
            Code::HostSetup.about(name, detail).fix(SETUP)
        }
        Ok(Some(program)) if program.exists() => Finding::ok(name, format!("{shown}")),
        Ok(Some(program)) => {
            let program = program.display();
            let detail = format!("{shown} names {program}, which is not there");
            Code::HostSetup.about(name, detail).fix(SETUP)
        }
        Err(error) => Code::HostSetup.of_error(name, &error).fix(SETUP),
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
fn services(places: &Places, has_member: bool) -> Vec<Finding> {
    let asks = places.is_host && systemd::runs();
    let check = |name: &'static str| {
        let path = places.unit_in_use(name);
        let unit = match asks.then(|| Unit::ask(name)).transpose() {
            Ok(unit) => unit,
            Err(error) => return Some(Code::HostSetup.of_error(name, &error)),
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

fn judged(unit: &Unit) -> Finding {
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
        _ => return Finding::ok(name, state),
    };
    Code::HostSetup
        .about(name, format!("{name} is {state}{more}"))
        .fix(fix)
}

/// Checks that the engine reads netpipe's CDI file.
fn devices(engine: &Abilities, places: &Places) -> Finding {
    let (offer, more) = setup::offered(engine);
    if let Some(more) = more {
        return Finding::info(DEVICES, offer).fix(more);
    }
    let file = places.devices();
    let own = file.parent().and_then(|path| path.canonicalize().ok());
    let Devices::In(read) = engine.devices() else {
        return Finding::ok(DEVICES, offer);
    };
    let is_read = |path: &Path| path.canonicalize().ok() == own;
    if own.is_none() || read.iter().any(|path| is_read(path)) {
        return Finding::ok(DEVICES, offer);
    }
    let read: Vec<_> = read.iter().map(|path| path.display().to_string()).collect();
    let detail = format!(
        "{} reads devices only in {}",
        engine.name(),
        read.join(", ")
    );
    Code::HostSetup.about(DEVICES, detail).fix(format!(
        "add the directory of {} to `cdi-spec-dirs` in /etc/docker/daemon.json",
        file.display()
    ))
}

/// Checks that netpipe's runtime is configured in Docker and can be run. Podman needs none.
fn runtime(engine: &Abilities) -> Option<Finding> {
    if engine.is_podman() {
        return None;
    }
    let name = "Docker runtime";
    let Some(program) = engine.runtime(setup::RUNTIME) else {
        let detail = "not in Docker's settings: needed only where Docker takes no devices";
        let fix = "netpipe setup --docker-runtime && systemctl reload docker";
        return Some(Finding::info(name, detail).fix(fix));
    };
    let shown = program.display();
    let mut version = Command::new(program);
    version.arg("--version").stdin(Stdio::null());
    Some(match version.output() {
        Ok(ended) if ended.status.success() => Finding::ok(name, format!("{shown}")),
        Ok(ended) => {
            let said = String::from_utf8_lossy(&ended.stderr);
            let said = said.lines().next().unwrap_or("it fails").to_owned();
            Code::HostSetup
                .about(name, format!("{shown}: {said}"))
                .fix("install runc, or name the runtime in NETPIPE_RUNTIME")
        }
        Err(error) => Code::HostSetup
            .about(name, format!("cannot run {shown}: {error}"))
            .fix("netpipe setup --docker-runtime && systemctl reload docker"),
    })
}

/// The check of the file at `path`, changed to a warning if it is ok but out of date.
fn if_current(ctx: &Context, path: &Path, check: Finding) -> Finding {
    // Without the store there is nothing to compare with, and another check says so.
    let is_outdated = || devices::outdated(ctx, path).is_ok_and(|wanted| wanted.is_some());
    if check.status != Status::Ok || !is_outdated() {
        return check;
    }
    let detail = format!("{} does not have the current networks", path.display());
    Code::HostSetup
        .about(check.check, detail)
        .fix("run `netpipe check --host --repair`; a running agent keeps it current")
}
