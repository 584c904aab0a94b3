//! `netpipe setup`: installs the files through which engines and systemd call netpipe.

mod daemon;
pub mod devices;
pub mod files;
mod places;
pub mod runtime;

pub use daemon::{NAME as RUNTIME, Runtime};
pub use devices::refresh;
pub use places::{Places, program_in};

use std::fs;
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::Context;
use crate::error::{Context as _, Error, Result};
use crate::resolve::abilities::{Abilities, Devices};
use crate::resolve::endpoint;
use files::{missing_above, read, remove, replace};

const UNITS: [(&str, &str); 3] = [
    ("netpipe-boot.service", include_str!("netpipe-boot.service")),
    ("netpipe-agent.socket", include_str!("netpipe-agent.socket")),
    (
        "netpipe-agent.service",
        include_str!("netpipe-agent.service"),
    ),
];

/// The program's path in the packaged units.
const PACKAGED: &str = "/usr/bin/netpipe";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Change {
    Written,
    Unchanged,
    Removed,
}

/// A file and the change to it.
#[derive(Debug, Clone, Serialize)]
pub struct Step {
    pub path: PathBuf,
    pub change: Change,
    #[serde(skip)]
    text: String,
}

impl Step {
    fn write(path: PathBuf, text: String) -> Result<Self> {
        let is_so = read(&path)?.is_some_and(|before| before == text);
        let change = if is_so {
            Change::Unchanged
        } else {
            Change::Written
        };
        Ok(Self { path, change, text })
    }

    fn remove(path: PathBuf) -> Self {
        let change = if path.exists() {
            Change::Removed
        } else {
            Change::Unchanged
        };
        Self {
            path,
            change,
            text: String::new(),
        }
    }

    fn run(&self) -> Result<()> {
        match self.change {
            Change::Written => replace(&self.path, &self.text),
            Change::Removed => remove(&self.path),
            Change::Unchanged => Ok(()),
        }
    }
}

/// The steps that set up this host.
pub fn steps(ctx: &Context, places: &Places) -> Result<Vec<Step>> {
    let program = runtime::program()?;
    let options = options(ctx)?;
    let with_engine = |engine: Option<String>| {
        let engine = engine.into_iter().flat_map(|url| ["--engine".into(), url]);
        options.iter().cloned().chain(engine).collect::<Vec<_>>()
    };
    let chosen = || Some(format!("unix://{}", endpoint::chosen()?.display()));
    let of_docker = with_engine(ctx.engine.clone().or_else(chosen));
    // An explicit engine counts as Docker unless its URL contains `podman`.
    let is_podman = |url: &String| url.contains("podman");
    let of_podman = with_engine(ctx.engine.clone().filter(is_podman));
    let networks = ctx
        .registry()?
        .networks()?
        .into_iter()
        .map(|(name, _)| name);
    let mut steps = vec![
        Step::write(
            places.devices(),
            devices::cdi(&program, &of_docker, networks)?,
        )?,
        Step::write(places.hook(), devices::podman(&program, &of_podman)?)?,
    ];
    let of_agent = with_engine(
        ctx.engine
            .clone()
            .or_else(chosen)
            .filter(|url| is_unusual(url)),
    );
    steps.extend(units(places, &command(&program, &of_agent))?);
    if let Some(daemon) = &places.daemon {
        let with = Runtime::new(&program, &of_docker).added_to(read(daemon)?);
        let with = with.map_err(|error| in_file(error, daemon))?;
        steps.push(Step::write(daemon.clone(), with)?);
    }
    Ok(steps)
}

/// Whether the agent needs `--engine` for this URL. By default it follows all the usual sockets.
fn is_unusual(url: &str) -> bool {
    let path = Path::new(url.trim_start_matches("unix://"));
    endpoint::all(None).is_ok_and(|usual| usual.iter().all(|socket| socket != path))
}

fn units(places: &Places, command: &str) -> Result<Vec<Step>> {
    let steps = UNITS.map(|(name, text)| {
        let text = text.replace(PACKAGED, command);
        // Do not duplicate an identical packaged unit.
        let (own, packaged) = (places.unit(name), places.packaged_unit(name));
        let is_packaged = !own.exists() && read(&packaged)?.as_ref() == Some(&text);
        Step::write(if is_packaged { packaged } else { own }, text)
    });
    steps.into_iter().collect()
}

/// The steps that undo the setup. Packaged files stay.
pub fn undoing(places: &Places) -> Result<Vec<Step>> {
    let mut steps = vec![Step::remove(places.devices()), Step::remove(places.hook())];
    steps.extend(UNITS.map(|(name, _)| Step::remove(places.unit(name))));
    if let Some(daemon) = &places.daemon
        && let Some(text) = read(daemon)?
    {
        let without = daemon::without_runtime(&text).map_err(|error| in_file(error, daemon))?;
        steps.push(Step::write(daemon.clone(), without)?);
    }
    Ok(steps)
}

fn in_file(error: Error, path: &Path) -> Error {
    error.hint(format!("mend `{}` first", path.display()))
}

/// The command line for systemd units.
fn command(program: &Path, options: &[String]) -> String {
    let program = in_unit(&program.display().to_string());
    let options = options.iter().map(|word| in_unit(word));
    let words: Vec<String> = std::iter::once(program).chain(options).collect();
    words.join(" ")
}

/// Quotes a word for a unit file (systemd.service(5), "Command lines").
fn in_unit(word: &str) -> String {
    let mut text = String::with_capacity(word.len());
    for c in word.chars() {
        match c {
            '%' | '$' => text.extend([c, c]),
            '"' | '\'' | '\\' => text.extend(['\\', c]),
            _ => text.push(c),
        }
    }
    match word.is_empty() || word.contains(char::is_whitespace) {
        true => format!("\"{text}\""),
        false => text,
    }
}

/// Runs all steps, or rolls all of them back.
pub fn run(ctx: &Context, places: &Places, steps: &[Step]) -> Result<()> {
    // The agent would restore the file of devices before its note is gone.
    let _lock = devices::path(ctx).map(|_| devices::lock(ctx)).transpose()?;
    let before = steps.iter().map(|step| read(&step.path));
    let before: Vec<Option<String>> = before.collect::<Result<_>>()?;
    let missing: Vec<PathBuf> = steps.iter().flat_map(|s| missing_above(&s.path)).collect();
    let done = steps.iter().try_for_each(Step::run);
    let Err(error) = done.and_then(|()| devices::note(ctx, places)) else {
        return Ok(());
    };
    for (step, before) in steps.iter().zip(&before) {
        let back = match (read(&step.path), before) {
            (Ok(now), before) if now == *before => Ok(()),
            (_, Some(text)) => replace(&step.path, text),
            (_, None) => remove(&step.path),
        };
        if let Err(why) = back {
            ctx.warn(format!("`{}` is not as it was: {why}", step.path.display()));
        }
    }
    // Directories that are not empty by now stay.
    missing.iter().for_each(|path| drop(fs::remove_dir(path)));
    Err(error)
}

/// Describes how an engine's containers can request links, with advice if setup is missing.
pub fn offered(engine: &Abilities) -> (String, Option<&'static str>) {
    let name = engine.name();
    match engine.devices() {
        Devices::In(_) => (format!("{name} takes `--device netpipe/net=NETWORK`"), None),
        Devices::Off => (
            format!("{name} takes devices only if its settings say so"),
            Some(
                "put `\"features\": {\"cdi\": true}` into /etc/docker/daemon.json, or use \
                 `netpipe setup --docker-runtime`",
            ),
        ),
        Devices::Unknown => (
            format!("{name} takes no devices, but a runtime"),
            Some("netpipe setup --docker-runtime"),
        ),
    }
}

const FILE: &str = "netpipe.json";

/// The options, except the engine, that give a hook or service the configuration of this command.
fn options(ctx: &Context) -> Result<Vec<String>> {
    let state_dir =
        std::path::absolute(&ctx.state_dir).or_failed(|| "cannot find the state".into())?;
    let mut options = Vec::new();
    if state_dir != Path::new("/var/lib/netpipe") {
        options.extend(["--state-dir".to_owned(), state_dir.display().to_string()]);
    }
    if !ctx.notes_host {
        options.extend(["--host-name".to_owned(), ctx.host.clone()]);
    }
    if let Some(ovs_db) = &ctx.ovs_db {
        options.extend(["--ovs-db".to_owned(), ovs_db.to_string()]);
    }
    let remote = ctx
        .remote
        .as_ref()
        .filter(|_| super::Remote::of_host(&ctx.state_dir).is_none());
    if let Some(remote) = remote {
        if remote.password().is_some() {
            return Err(
                Error::usage("engines and services cannot tell the store a password")
                    .hint("give --kv-cert and --kv-key, whose names a user can have"),
            );
        }
        let words = remote.words()?.into_iter();
        options.extend(words.map(|word| word.to_string_lossy().into_owned()));
    }
    Ok(options)
}
