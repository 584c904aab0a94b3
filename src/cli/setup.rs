//! `netpipe setup`

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use netpipe_base::{Error, Result};
use netpipe_console::Global;
use netpipe_console::output::Output;
use netpipe_context::records::Records;
use netpipe_context::settings_file::MemberSettings;
use netpipe_context::{Context, Purpose};
use netpipe_engines::docker::kept;
use netpipe_host::setup::manual::{self, Manual, SHELLS};
use netpipe_host::setup::{self, Change, Places, Plan, Runtime, Step, runtime, systemd};
use netpipe_install::uninstall::Uninstall;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::Scope;

/// Set up this host: install the settings, container engine hooks and systemd units
///
/// Saves the global options in /etc/netpipe/netpipe.toml, which every command, hook, plugin and
/// service reads. Writes the device file (CDI) for Docker and Podman, and Podman's hook for
/// annotations, so that containers are connected before their programs start. Writes
/// /etc/netpipe/compose.yaml, the sidecar for Compose hooks. Installs manual pages
/// and shell completions in /usr/local/share, unless a package provides them.
///
/// Enables and starts three systemd units. netpipe-boot restores bridges, tunnels and routes
/// before the engines start. netpipe-agent repairs the host's networks automatically, and starts
/// netpipe-dns. netpipe-drain drains the host before a shutdown.
///
/// You can run the command again at any time. Settings that you do not specify stay unchanged. If
/// --kv names another store, the host's records come along; a conflict there changes nothing.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Older engines:
  Docker 25 to 28.1 supports devices only with `\"features\": {\"cdi\": true}` in daemon.json.
  Before 25, use --docker-runtime: `docker run --runtime netpipe` then applies the labels.

Settings:
  The file is TOML. Its keys are the global options without the dashes, such as
  kv = [\"https://10.0.0.1:2379\"], and its table [member] has those of `netpipe kv serve`.
  Options and environment variables override the file. A running agent applies changes.

Examples:
  netpipe setup
  netpipe setup --kv https://10.0.0.1:2379 --kv-cacert ca.crt --kv-cert client.crt --kv-key client.key
  netpipe setup --member -- --listen-client http://127.0.0.1:2379
  netpipe setup --docker-runtime
  netpipe setup --undo
  netpipe setup --undo --all")]
pub struct Setup {
    /// Stop the units and remove the files that setup wrote, but keep the settings; containers with a netpipe device then
    /// no longer start
    #[arg(long)]
    undo: bool,
    /// With --undo: uninstall completely, including all networks, links, records and settings
    ///
    /// The host also leaves its fabric. netpipe lists everything that it will remove, and asks for
    /// confirmation. Containers keep running, without netpipe's links.
    #[arg(long, requires = "undo", conflicts_with = "no_start")]
    all: bool,
    /// With --all: do not ask for confirmation
    #[arg(long, requires = "all")]
    yes: bool,
    /// Print the files and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Only write or remove files; do not start or stop systemd units
    #[arg(long)]
    no_start: bool,
    /// Also add the runtime `netpipe` to Docker's settings
    #[arg(long)]
    docker_runtime: bool,
    /// Run a member of the shared store on this host, as the systemd unit netpipe-member
    #[arg(long, conflicts_with = "undo")]
    member: bool,
    /// Write below this directory instead of /, for packages and images
    #[arg(
        long,
        value_name = "DIR",
        default_value = "/",
        env = "NETPIPE_SETUP_ROOT"
    )]
    root: PathBuf,
    /// With --member: the options of the member, as for `netpipe kv serve`
    #[arg(last = true, requires = "member", value_name = "OPTION")]
    options: Vec<String>,
}

impl Setup {
    pub fn run(self, global: &Global, out: &Output) -> Result<()> {
        if self.all {
            return self.uninstall(global, out);
        }
        let (places, interrupt) = (Places::below(&self.root), Interrupt::install()?);
        let manages = places.is_host && !self.no_start && !self.dry_run;
        let mut _suspended = None;
        let plan = if self.undo {
            let plan = || Plan::undo(global, places.clone(), interrupt.clone());
            if manages && systemd::runs() {
                // A Docker that fails must not prevent the undo, which names the networks that are left.
                _suspended = kept::remove_idle(&plan()?.ctx).ok();
            }
            plan()?
        } else {
            if self.docker_runtime {
                has_runtime()?;
            }
            let member = self.member.then(|| member(&self.options)).transpose()?;
            Plan::new(
                global,
                member.as_ref(),
                self.docker_runtime,
                places.clone(),
                interrupt,
            )?
        };
        if self.undo
            && !netpipe_host::dns::fallback::Fallbacks::of(&plan.ctx.state_dir)
                .cookies()
                .is_empty()
        {
            out.warn("running containers get their engines' DNS back, which asks public servers for netpipe's names");
        }
        let units = match self.dry_run {
            true => Ok(Vec::new()),
            false => plan.run(manages && systemd::runs()),
        };
        plan.ctx.warnings().iter().for_each(|text| out.warn(text));
        let units = units?;
        let wanted = match self.undo {
            true => Ok(Manual::default()),
            false => manual(&places),
        };
        let manual = bring(wanted, &places, self.dry_run, out);
        let steps = || plan.steps.iter().chain(&manual);
        out.json(&steps().collect::<Vec<_>>());
        steps().for_each(|step| self.tell(out, step));
        self.finish_move(&plan, out);
        if !units.is_empty() {
            let state = if self.undo { "stopped" } else { "running" };
            out.line(&format!("{state}: {}", units.join(" ")));
        }
        if manages && !self.undo && !systemd::runs() {
            let member = if plan.has_member {
                "`netpipe kv serve` and "
            } else {
                ""
            };
            out.line(&format!(
                "next: without systemd, keep {member}`netpipe agent --docker-plugin \
                 {}` running, from before the engines start",
                systemd::PLUGIN
            ));
        }
        if !self.dry_run {
            next(out, &plan.steps);
        }
        // JSON has no place for it, and packages are made without an engine.
        if !self.undo && !out.is_json() {
            offered(&plan.ctx, out);
        }
        if manages && !self.undo {
            out.line(match plan.has_networks {
                true => "next: check this host with `netpipe doctor`",
                false => "next: netpipe network add shop, and then docker run --network shop IMAGE",
            });
        }
        Ok(())
    }

    fn finish_move(&self, plan: &Plan, out: &Output) {
        let Some(count) = plan.count_moving_records() else {
            return;
        };
        if self.dry_run {
            return out.line(&format!(
                "to move: this host's records ({count}), to the new store"
            ));
        }
        out.line(&format!(
            "moved: this host's records ({count}), to the new store"
        ));

        // Tenants may have other numbers in the new store.
        let records = Records::open(plan.ctx.records.config().clone(), Purpose::Claim);
        let ctx = plan.ctx.with_records(records, Interrupt::default());
        let followed = netpipe_tenants::converge(&ctx, Scope::Host);
        ctx.records.refresh_copy(&followed);
        ctx.warnings().iter().for_each(|text| out.warn(text));
        if let Err(error) = followed {
            out.warn(&format!(
                "the host did not follow: {error}; run `netpipe check --repair`"
            ));
        }
    }

    /// `--undo --all`
    fn uninstall(&self, global: &Global, out: &Output) -> Result<()> {
        let (places, warn) = (Places::below(&self.root), |text: &str| out.warn(text));
        let uninstall = Uninstall::new(global, places.clone())?;
        let mut all = uninstall.list(&warn)?;
        if !bring(Ok(Manual::default()), &places, true, out).is_empty() {
            all.push("the manual pages and completions".into());
        }
        all.iter()
            .for_each(|one| out.line(&format!("to remove: {one}")));
        if self.dry_run {
            out.json(&json!({ "done": [], "would": all }));
            return Ok(());
        }
        if !self.yes && !out.can_ask() {
            let why = "nothing was removed, because there is no terminal to ask for confirmation";
            return Err(
                Error::usage(why).hint("to remove all of it: netpipe setup --undo --all --yes")
            );
        }
        if !self.yes && !Output::confirm("This cannot be undone. Remove all of it?") {
            return Err(Error::failed("nothing was removed"));
        }
        let steps = uninstall.run(&Interrupt::install()?, &warn)?;
        bring(Ok(Manual::default()), &places, false, out);
        let report = json!({ "done": all, "would": [] });
        out.both(&report, "removed: everything but netpipe's programs");
        next(out, &steps);
        if manual::is_packaged(&places) {
            out.line("next: apt purge netpipe");
        } else if let Ok(program) = std::env::current_exe() {
            out.line(&format!("next: rm {0} {0}-member", program.display()));
        }
        Ok(())
    }

    fn tell(&self, out: &Output, step: &Step) {
        let word = match (step.change, self.dry_run) {
            (Change::Written, true) => "to write",
            (Change::Written, false) => "written",
            (Change::Removed, true) => "to remove",
            (Change::Removed, false) => "removed",
            (Change::Unchanged, _) => "unchanged",
            (Change::Kept, _) => "kept",
        };
        let path = step.path.display();
        out.line(&format!("{word}: {path}"));
        let is_unit = step.path.iter().any(|part| part == "systemd");
        if step.change == Change::Kept && is_unit && !self.undo && !step.path.is_symlink() {
            out.warn(&format!(
                "`{path}` was edited, so it was not updated: move the changes into `systemctl \
                 edit`, delete the file, and run `netpipe setup` again"
            ));
        }
    }
}

/// The manual pages and completions that a host is to have.
pub(super) fn manual(places: &Places) -> Result<Manual> {
    if manual::is_packaged(places) {
        return Ok(Manual::default());
    }
    let script = |(shell, path)| Ok((path, super::completions::script(shell)?));
    Ok(Manual {
        pages: super::man::pages()?,
        scripts: SHELLS.into_iter().map(script).collect::<Result<_>>()?,
    })
}

/// Installs them. The host works without them, so a failure is a warning.
pub(super) fn bring(
    wanted: Result<Manual>,
    places: &Places,
    dry_run: bool,
    out: &Output,
) -> Vec<Step> {
    let done = wanted.and_then(|wanted| wanted.install(places, dry_run));
    done.unwrap_or_else(|error| {
        out.warn(&format!("{error}; `netpipe man` shows the manual pages"));
        Vec::new()
    })
}

/// The settings for a member with these options of `netpipe kv serve`.
#[cfg(feature = "cluster")]
fn member(words: &[String]) -> Result<MemberSettings> {
    use netpipe_context::settings_file::{is_path, member_option};

    let given = netpipe_kv::member::flags(words)?.into_iter();
    let full = given.map(|(key, value)| match std::path::absolute(&value) {
        Ok(path) if is_path(key) => member_option(key, &path.to_string_lossy().into()),
        _ => member_option(key, &value.into()),
    });
    full.collect()
}

#[cfg(not(feature = "cluster"))]
fn member(_words: &[String]) -> Result<MemberSettings> {
    Err(Error::usage("this netpipe was built without members"))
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

/// The remaining steps by hand.
fn next(out: &Output, steps: &[Step]) {
    let change = |end: &str| {
        let step = steps.iter().find(|step| step.path.ends_with(end));
        step.map(|step| step.change)
    };
    if change("cdi/netpipe.json") == Some(Change::Removed) {
        out.line(
            "containers with `--device netpipe/net=…` can no longer start (`unresolvable CDI \
             devices`): recreate them without that option, or run `netpipe setup` again",
        );
    }
    if change("docker/daemon.json") == Some(Change::Written) {
        out.line("next: systemctl reload docker");
    }
}
