//! `netpipe setup`

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use netpipe_base::{Error, Result};
use netpipe_console::GlobalOptions;
use netpipe_console::output::ConsolePrinter;
use netpipe_context::records::RecordStore;
use netpipe_context::settings_file::KvServeSettings;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_host::setup::man_pages::{self, ManPagesAndCompletions, SHELL_COMPLETION_PATHS};
use netpipe_host::setup::{
    self, DockerRuntimeEntry, SetupFileChangeKind, SetupFileStep, SetupPaths, SetupPlan,
    runc_wrapper, systemd,
};
use netpipe_install::uninstall::Uninstaller;
use netpipe_plugins::docker::mirrored_network;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::ConvergeScope;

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
pub struct SetupCommand {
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

impl SetupCommand {
    pub fn run(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        if self.all {
            return self.uninstall(global, out);
        }
        let places = SetupPaths::under_root(&self.root);
        let interrupt = Interrupt::install_handlers()?;
        let manages = places.is_host && !self.no_start && !self.dry_run;
        let mut _suspended = None;
        let plan = if self.undo {
            let plan = || SetupPlan::plan_undo(global, places.clone(), interrupt.clone());
            if manages && systemd::is_init_system() {
                // A Docker that fails must not prevent the undo, which names the networks that are left.
                _suspended = mirrored_network::suspend_and_remove_unused(&plan()?.ctx).ok();
            }
            plan()?
        } else {
            if self.docker_runtime {
                require_runc_wrapper_file_exists()?;
            }
            let member = self
                .member
                .then(|| parse_kv_serve_settings(&self.options))
                .transpose()?;
            SetupPlan::new(
                global,
                member.as_ref(),
                self.docker_runtime,
                places.clone(),
                interrupt,
            )?
        };
        if self.undo
            && !netpipe_host::dns::fallback::FallbackDnsBlockSymlinkDir::new(&plan.ctx.state_dir)
                .tracked_netns_cookies()
                .is_empty()
        {
            out.print_warning("running containers get their engines' DNS back, which asks public servers for netpipe's names");
        }
        let units = if self.dry_run {
            Ok(Vec::new())
        } else {
            plan.run(manages && systemd::is_init_system())
        };
        plan.ctx
            .take_warnings()
            .iter()
            .for_each(|text| out.print_warning(text));
        let units = units?;
        let wanted = if self.undo {
            Ok(ManPagesAndCompletions::default())
        } else {
            render_man_and_completions(&places)
        };
        let manual = sync_man_and_completion_files(wanted, &places, self.dry_run, out);
        let steps = || plan.steps.iter().chain(&manual);
        out.print_json(&steps().collect::<Vec<_>>());
        steps().for_each(|step| self.print_file_change(out, step));
        self.converge_if_store_moved(&plan, out);
        if !units.is_empty() {
            let state = if self.undo { "stopped" } else { "running" };
            out.print_line(&format!("{state}: {}", units.join(" ")));
        }
        if manages && !self.undo && !systemd::is_init_system() {
            let member = if plan.has_member {
                "`netpipe kv serve` and "
            } else {
                ""
            };
            out.print_line(&format!(
                "next: without systemd, keep {member}`netpipe agent --docker-plugin \
                 {}` running, from before the engines start",
                systemd::DOCKER_PLUGIN_SOCKET
            ));
        }
        if !self.dry_run {
            print_next_steps(out, &plan.steps);
        }
        // JSON has no place for it, and packages are made without an engine.
        if !self.undo && !out.is_json() {
            print_engine_cdi_support(&plan.ctx, out);
        }
        if manages && !self.undo {
            out.print_line(if plan.has_networks {
                "next: check this host with `netpipe doctor`"
            } else {
                "next: netpipe network add shop, and then docker run --network shop IMAGE"
            });
        }
        Ok(())
    }

    fn converge_if_store_moved(&self, plan: &SetupPlan, out: &ConsolePrinter) {
        let Some(count) = plan.count_moving_records() else {
            return;
        };
        if self.dry_run {
            return out.print_line(&format!(
                "to move: this host's records ({count}), to the new store"
            ));
        }
        out.print_line(&format!(
            "moved: this host's records ({count}), to the new store"
        ));

        // Tenants may have other numbers in the new store.
        let records = RecordStore::open(plan.ctx.records.config().clone(), StoreAccessMode::Claim);
        let ctx = plan.ctx.with_record_store(records, Interrupt::default());
        let followed = netpipe_tenants::converge(&ctx, ConvergeScope::Host);
        ctx.records.refresh_local_copy(&followed);
        ctx.take_warnings()
            .iter()
            .for_each(|text| out.print_warning(text));
        if let Err(error) = followed {
            out.print_warning(&format!(
                "the host did not follow: {error}; run `netpipe check --repair`"
            ));
        }
    }

    /// `--undo --all`
    fn uninstall(&self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        let places = SetupPaths::under_root(&self.root);
        let warn = |text: &str| {
            out.print_warning(text);
        };
        let uninstall = Uninstaller::new(global, places.clone())?;
        let mut all = uninstall.describe_removals(&warn)?;
        if !sync_man_and_completion_files(Ok(ManPagesAndCompletions::default()), &places, true, out)
            .is_empty()
        {
            all.push("the manual pages and completions".into());
        }
        all.iter()
            .for_each(|one| out.print_line(&format!("to remove: {one}")));
        if self.dry_run {
            out.print_json(&json!({ "done": [], "would": all }));
            return Ok(());
        }
        if !self.yes && !out.is_interactive() {
            let why = "nothing was removed, because there is no terminal to ask for confirmation";
            return Err(Error::usage(why)
                .with_hint("to remove all of it: netpipe setup --undo --all --yes"));
        }
        if !self.yes && !ConsolePrinter::prompt_yes_no("This cannot be undone. Remove all of it?") {
            return Err(Error::failed("nothing was removed"));
        }
        let steps = uninstall.run(&Interrupt::install_handlers()?, &warn)?;
        sync_man_and_completion_files(Ok(ManPagesAndCompletions::default()), &places, false, out);
        let report = json!({ "done": all, "would": [] });
        out.print_json_or_line(&report, "removed: everything but netpipe's programs");
        print_next_steps(out, &steps);
        if man_pages::is_installed_by_package(&places) {
            out.print_line("next: apt purge netpipe");
        } else if let Ok(program) = std::env::current_exe() {
            out.print_line(&format!("next: rm {0} {0}-member", program.display()));
        }
        Ok(())
    }

    fn print_file_change(&self, out: &ConsolePrinter, step: &SetupFileStep) {
        let word = match (step.change, self.dry_run) {
            (SetupFileChangeKind::Written, true) => "to write",
            (SetupFileChangeKind::Written, false) => "written",
            (SetupFileChangeKind::Removed, true) => "to remove",
            (SetupFileChangeKind::Removed, false) => "removed",
            (SetupFileChangeKind::Unchanged, _) => "unchanged",
            (SetupFileChangeKind::Kept, _) => "kept",
        };
        let path = step.path.display();
        out.print_line(&format!("{word}: {path}"));
        let is_unit = step.path.iter().any(|part| part == "systemd");
        if step.change == SetupFileChangeKind::Kept
            && is_unit
            && !self.undo
            && !step.path.is_symlink()
        {
            out.print_warning(&format!(
                "`{path}` was edited, so it was not updated: move the changes into `systemctl \
                 edit`, delete the file, and run `netpipe setup` again"
            ));
        }
    }
}

/// The manual pages and completions that a host is to have.
pub(super) fn render_man_and_completions(paths: &SetupPaths) -> Result<ManPagesAndCompletions> {
    if man_pages::is_installed_by_package(paths) {
        return Ok(ManPagesAndCompletions::default());
    }
    let script = |(shell, path)| Ok((path, super::completions::generate_script(shell)?));
    Ok(ManPagesAndCompletions {
        pages: super::man::render_all_pages()?,
        scripts: SHELL_COMPLETION_PATHS
            .into_iter()
            .map(script)
            .collect::<Result<_>>()?,
    })
}

/// Installs them. The host works without them, so a failure is a warning.
pub(super) fn sync_man_and_completion_files(
    wanted: Result<ManPagesAndCompletions>,
    paths: &SetupPaths,
    dry_run: bool,
    out: &ConsolePrinter,
) -> Vec<SetupFileStep> {
    let done = wanted.and_then(|wanted| wanted.install(paths, dry_run));
    done.unwrap_or_else(|error| {
        out.print_warning(&format!("{error}; `netpipe man` shows the manual pages"));
        Vec::new()
    })
}

/// The settings for a member with these options of `netpipe kv serve`.
#[cfg(feature = "cluster")]
fn parse_kv_serve_settings(words: &[String]) -> Result<KvServeSettings> {
    use netpipe_context::settings_file::{is_path_option, parse_kv_serve_option};

    let given = netpipe_kv_cli::member::parse_args_to_raw_flags(words)?.into_iter();
    let full = given.map(|(key, value)| match std::path::absolute(&value) {
        Ok(path) if is_path_option(key) => {
            parse_kv_serve_option(key, &path.to_string_lossy().into())
        }
        _ => parse_kv_serve_option(key, &value.into()),
    });
    full.collect()
}

#[cfg(not(feature = "cluster"))]
fn parse_kv_serve_settings(_words: &[String]) -> Result<KvServeSettings> {
    Err(Error::usage("this netpipe was built without members"))
}

/// Refuses to name a runtime in Docker's settings that is not there.
fn require_runc_wrapper_file_exists() -> Result<()> {
    let runtime = DockerRuntimeEntry::next_to_program(&runc_wrapper::current_exe_path()?);
    if runtime.path().exists() {
        return Ok(());
    }
    let path = runtime.path().display();
    Err(
        Error::not_found(format!("there is no `{path}`")).with_hint(format!(
            "make it a link to this program: ln -s netpipe {path}"
        )),
    )
}

/// The support of this host's container engine for the devices, if there is an engine.
fn print_engine_cdi_support(ctx: &Context, out: &ConsolePrinter) {
    let engine = ctx.connect_engine();
    let Ok(engine) = engine.and_then(|mut engine| engine.query_info(&ctx.interrupt)) else {
        return;
    };
    let (offer, more) = setup::describe_engine_cdi_support(&engine);
    out.print_line(&match more {
        Some(more) => format!("{offer}: {more}"),
        None => offer,
    });
}

/// The remaining steps by hand.
fn print_next_steps(out: &ConsolePrinter, steps: &[SetupFileStep]) {
    let change = |end: &str| {
        let step = steps.iter().find(|step| step.path.ends_with(end));
        step.map(|step| step.change)
    };
    if change("cdi/netpipe.json") == Some(SetupFileChangeKind::Removed) {
        out.print_line(
            "containers with `--device netpipe/net=…` can no longer start (`unresolvable CDI \
             devices`): recreate them without that option, or run `netpipe setup` again",
        );
    }
    if change("docker/daemon.json") == Some(SetupFileChangeKind::Written) {
        out.print_line("next: systemctl reload docker");
    }
}
