//! Checks the files of `netpipe setup`. Containers attached by hand need none of them, so only a
//! broken file is a fault, not a missing one.

use std::path::Path;
use std::process::{Command, Stdio};

use super::{Check, Status};
use crate::ops::Context;
use crate::ops::context::agent;
use crate::ops::setup::{self, Places};
use crate::resolve::Abilities;
use crate::resolve::abilities::Devices;

const SETUP: &str = "netpipe setup";
const DEVICES: &str = "engine devices";

/// `answers` is false if the engine did not respond, which saves a second timeout.
pub fn examine(ctx: &Context, root: &Path, answers: bool) -> Vec<Check> {
    let places = Places::below(root, false);
    let mut all = vec![
        file("devices", &places.devices()),
        file("Podman hook", &places.hook()),
    ];
    let services = places.services();
    all.extend(services.iter().map(|(name, path)| file(name, path)));
    all.push(agent(ctx, services.iter().any(|(_, path)| path.exists())));
    if !answers {
        return all;
    }
    let engine = ctx.engine();
    match engine.and_then(|mut engine| engine.abilities(&ctx.interrupt)) {
        Ok(engine) => {
            all.push(devices(&engine, &places));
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
        Ok(None) => Check::new(name, Status::Info, format!("there is no {shown}")).fix(SETUP),
        Ok(Some(program)) if program.exists() => Check::new(name, Status::Ok, format!("{shown}")),
        Ok(Some(program)) => {
            let program = program.display();
            let detail = format!("{shown} names {program}, which is not there");
            Check::new(name, Status::Warn, detail).fix(SETUP)
        }
        Err(error) => Check::of_error(name, Status::Warn, &error).fix(SETUP),
    }
}

fn agent(ctx: &Context, is_wanted: bool) -> Check {
    let name = "agent";
    match agent::status(&ctx.state_dir) {
        Ok(status) => Check::new(name, Status::Ok, format!("process {}", status.pid)),
        Err(error) if is_wanted => Check::of_error(name, Status::Warn, &error),
        Err(error) => Check::of_error(name, Status::Info, &error),
    }
}

/// Checks that the engine reads netpipe's CDI file.
fn devices(engine: &Abilities, places: &Places) -> Check {
    let (offer, more) = setup::offered(engine);
    if let Some(more) = more {
        return Check::new(DEVICES, Status::Info, offer).fix(more);
    }
    let file = places.devices();
    let own = file.parent().and_then(|path| path.canonicalize().ok());
    let Devices::In(read) = engine.devices() else {
        return Check::new(DEVICES, Status::Ok, offer);
    };
    let is_read = |path: &Path| path.canonicalize().ok() == own;
    if own.is_none() || read.iter().any(|path| is_read(path)) {
        return Check::new(DEVICES, Status::Ok, offer);
    }
    let read: Vec<_> = read.iter().map(|path| path.display().to_string()).collect();
    let detail = format!(
        "{} reads devices only in {}",
        engine.name(),
        read.join(", ")
    );
    Check::new(DEVICES, Status::Warn, detail).fix(format!(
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
        return Some(Check::new(name, Status::Info, detail).fix(fix));
    };
    let shown = program.display();
    let mut version = Command::new(program);
    version.arg("--version").stdin(Stdio::null());
    Some(match version.output() {
        Ok(ended) if ended.status.success() => Check::new(name, Status::Ok, format!("{shown}")),
        Ok(ended) => {
            let said = String::from_utf8_lossy(&ended.stderr);
            let said = said.lines().next().unwrap_or("it fails").to_owned();
            Check::new(name, Status::Warn, format!("{shown}: {said}"))
                .fix("install runc, or name the runtime in NETPIPE_RUNTIME")
        }
        Err(error) => Check::new(name, Status::Warn, format!("cannot run {shown}: {error}"))
            .fix("netpipe setup --docker-runtime && systemctl reload docker"),
    })
}
