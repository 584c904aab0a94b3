//! `netpipe setup`

use std::path::{Path, PathBuf};

use clap::Args;

use super::Run;
use super::output::Output;
use crate::error::{Error, Result};
use crate::ops::Context;
use crate::ops::setup::{self, Change, Places, Runtime, Step, runtime};

/// Have container engines connect containers before their first instruction
///
/// Writes the file of devices for Docker and Podman (CDI), Podman's hook for annotations, and two
/// systemd services: netpipe-boot restores bridges, tunnels and routes before the engines start, and
/// netpipe-agent does what no hook can. `network add` and `network del` keep the devices up to date.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Docker before 28.2 has devices only with `\"features\": {\"cdi\": true}` in daemon.json (from 25), and
before 25 none: there, --docker-runtime adds an OCI runtime, and `docker run --runtime netpipe` obeys
the labels.

Examples:
  netpipe setup --dry-run
  netpipe setup
  netpipe setup --docker-runtime
  netpipe setup --undo")]
pub struct Setup {
    /// Remove what setup wrote
    #[arg(long)]
    undo: bool,
    /// Print the files and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Add the runtime `netpipe` to Docker's settings as well
    #[arg(long)]
    docker_runtime: bool,
    /// Write below this directory instead of /, for packages and images
    #[arg(
        long,
        value_name = "DIR",
        default_value = "/",
        env = "NETPIPE_SETUP_ROOT"
    )]
    root: PathBuf,
}

impl Run for Setup {
    // It makes no store for the networks that it reads: an image would bring it to many hosts.
    const ONLY_READS: bool = true;

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        if self.docker_runtime && !self.undo {
            has_runtime()?;
        }
        let places = Places::below(&self.root, self.docker_runtime || self.undo);
        let steps = match self.undo {
            true => setup::undoing(&places)?,
            false => setup::steps(ctx, &places)?,
        };
        if !self.dry_run {
            setup::run(ctx, &places, &steps)?;
        }
        out.json(&steps);
        for step in &steps {
            let word = match (step.change, self.dry_run) {
                (Change::Written, true) => "to write",
                (Change::Written, false) => "written",
                (Change::Removed, true) => "to remove",
                (Change::Removed, false) => "removed",
                (Change::Unchanged, _) => "unchanged",
            };
            out.line(&format!("{word}: {}", step.path.display()));
        }
        if !self.dry_run {
            self.next(out, &steps);
        }
        // JSON has no place for it, and packages are made without an engine.
        if !self.undo && !out.is_json() {
            offered(ctx, out);
        }
        Ok(())
    }
}

/// Refuses to name a runtime in Docker's settings that is not there.
fn has_runtime() -> Result<()> {
    let runtime = Runtime::beside(&runtime::program()?);
    if runtime.path().exists() {
        return Ok(());
    }
    let path = runtime.path().display();
    Err(
        Error::not_found(format!("there is no `{path}`")).hint(format!(
            "make it a link to this program: ln -s netpipe {path}"
        )),
    )
}

/// The support of this host's container engine for the devices, if there is an engine.
fn offered(ctx: &Context, out: &Output) {
    let engine = ctx.engine();
    let Ok(engine) = engine.and_then(|mut engine| engine.abilities(&ctx.interrupt)) else {
        return;
    };
    let (offer, more) = setup::offered(&engine);
    out.line(&match more {
        Some(more) => format!("{offer}: {more}"),
        None => offer,
    });
}

impl Setup {
    /// The remaining steps by hand: the administrator starts services.
    fn next(&self, out: &Output, steps: &[Step]) {
        let units = "netpipe-boot.service netpipe-agent.socket netpipe-agent.service";
        if self.root == Path::new("/") && Path::new("/run/systemd/system").exists() {
            out.line(&match self.undo {
                true => format!("next: systemctl disable --now {units}"),
                false => format!("next: systemctl daemon-reload && systemctl enable --now {units}"),
            });
        }
        let is_device = |step: &&Step| step.path.ends_with("cdi/netpipe.json");
        let devices = steps.iter().find(is_device).map(|step| step.change);
        if devices == Some(Change::Removed) {
            out.line(
                "containers with `--device netpipe/net=…` do not start any more (`unresolvable CDI \
                 devices`): create them anew without it, or run `netpipe setup` again",
            );
        }
        let mut changed = steps.iter().filter(|step| step.change != Change::Unchanged);
        if changed.any(|step| step.path.ends_with("docker/daemon.json")) {
            out.line("next: systemctl reload docker");
        }
    }
}
