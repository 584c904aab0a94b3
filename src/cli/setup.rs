//! The `netpipe setup` command, which installs or removes the host's settings, engine hooks and
//! systemd units.
//!
//! Installing and undoing first build a `SetupPlan`, with one step for each file, so a dry run can
//! print the steps without running them. The manual pages and shell completions, "man files" below,
//! are handled here instead, because they are rendered from the clap definition.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use netpipe_base::{Error, Result, command, path_word};
use netpipe_console::GlobalOptions;
use netpipe_console::output::ConsolePrinter;
use netpipe_context::records::RecordStore;
use netpipe_context::settings_file::KvServeSettings;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_host::setup::man_pages::{self, COMPLETION_FILES, InstalledHelpFiles};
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
/// /etc/netpipe/compose.yaml, the sidecar for Compose hooks. Installs manual pages, shell
/// completions and the schema of topology files in /usr/local/share, unless a package provides them.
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
  netpipe setup --kv https://10.0.0.1:2379 --kv-cacert ca.crt \\
      --kv-cert client.crt --kv-key client.key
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
    #[arg(long, value_name = "DIR", default_value = "/", env = "NETPIPE_SETUP_ROOT")]
    root: PathBuf,
    /// With --member: the options of the member, as for `netpipe kv serve`
    #[arg(last = true, requires = "member", value_name = "OPTION")]
    options: Vec<String>,
}

impl SetupCommand {
    pub fn run(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        // clap accepts `--all` only together with `--undo`.
        if self.all {
            return self.uninstall(global, out);
        }

        let paths = SetupPaths::under_root(&self.root);
        // A rollback without root would ask systemd to restore services that were never touched.
        if paths.is_host && !self.dry_run {
            netpipe_sys::capability::require_root()?;
        }

        let interrupt = Interrupt::install_handlers()?;
        if self.undo {
            self.undo_setup(global, &paths, &interrupt, out)
        } else {
            self.install(global, &paths, interrupt, out)
        }
    }

    fn install(
        &self,
        global: &GlobalOptions,
        paths: &SetupPaths,
        interrupt: Interrupt,
        out: &ConsolePrinter,
    ) -> Result<()> {
        let plan = self.plan_install(global, paths, interrupt)?;
        let started_units = self.apply_plan(&plan, paths, out)?;
        let man_files = render_shell_help_files(paths);
        let man_steps = sync_man_and_completion_files(man_files, paths, self.dry_run, out);

        self.print_file_changes(&plan.steps, &man_steps, out);
        self.converge_if_store_moved(&plan, out);
        if !global.remote.kv.is_empty() && plan.count_moving_records().is_none() && !self.dry_run {
            update_nat_rules_blocking_store_access(&plan.ctx, out);
        }
        print_started_or_stopped_units("running", &started_units, out);
        self.print_advice_after_install(&plan, paths, out);
        Ok(())
    }

    fn undo_setup(
        &self,
        global: &GlobalOptions,
        paths: &SetupPaths,
        interrupt: &Interrupt,
        out: &ConsolePrinter,
    ) -> Result<()> {
        // netpipe mirrors its networks as Docker networks, which Docker can remove only while the
        // agent runs. Remove the unused ones first. Until `_mirroring_suspension` is dropped, the
        // agent does not recreate them.
        let _mirroring_suspension = if self.should_start_or_stop_systemd_units(paths)
            && systemd::is_init_system()
        {
            // This preliminary plan is built only to get its `Context`.
            let preliminary_plan = SetupPlan::plan_undo(global, paths.clone(), interrupt.clone())?;
            // Ignore Docker's errors here: they must not prevent the undo, which reports the
            // networks that remain.
            mirrored_network::suspend_mirroring_and_remove_unused(&preliminary_plan.ctx).ok()
        } else {
            None
        };

        let plan = SetupPlan::plan_undo(global, paths.clone(), interrupt.clone())?;
        warn_if_undo_unblocks_engine_dns(&plan.ctx, out);
        let stopped_units = self.apply_plan(&plan, paths, out)?;
        let man_steps = remove_man_files(paths, self.dry_run, out);

        self.print_file_changes(&plan.steps, &man_steps, out);
        print_started_or_stopped_units("stopped", &stopped_units, out);
        if !self.dry_run {
            print_next_steps(out, &plan.steps);
        }
        Ok(())
    }

    /// Returns whether this command should start or stop units, provided that the host has systemd.
    fn should_start_or_stop_systemd_units(&self, paths: &SetupPaths) -> bool {
        // `is_host` is false when `--root` points at another directory, such as that of a package
        // being built.
        paths.is_host && !self.no_start && !self.dry_run
    }

    /// Changes the files and units, except in a dry run, and returns the units that were started or
    /// stopped. Prints the pending warnings even if that fails.
    fn apply_plan(
        &self,
        plan: &SetupPlan,
        paths: &SetupPaths,
        out: &ConsolePrinter,
    ) -> Result<Vec<&'static str>> {
        let result = if self.dry_run {
            Ok(Vec::new())
        } else {
            let use_systemd =
                self.should_start_or_stop_systemd_units(paths) && systemd::is_init_system();
            plan.run(use_systemd)
        };
        for warning in plan.ctx.take_warnings() {
            out.print_warning(&warning);
        }
        result
    }

    /// Builds the plan for an installation, after checking the options that the plan itself does
    /// not check.
    fn plan_install(
        &self,
        global: &GlobalOptions,
        paths: &SetupPaths,
        interrupt: Interrupt,
    ) -> Result<SetupPlan> {
        if self.docker_runtime {
            require_runc_wrapper_file_exists()?;
        }

        let member = if self.member { Some(parse_kv_serve_settings(&self.options)?) } else { None };
        SetupPlan::new(global, member.as_ref(), self.docker_runtime, paths.clone(), interrupt)
    }

    fn print_advice_after_install(
        &self,
        plan: &SetupPlan,
        paths: &SetupPaths,
        out: &ConsolePrinter,
    ) {
        let should_start_units = self.should_start_or_stop_systemd_units(paths);
        if should_start_units && !systemd::is_init_system() {
            let member = if plan.has_member { "`netpipe kv serve` and " } else { "" };
            out.print_line(&format!(
                "next: without systemd, keep {member}`{}` running, from before the engines start",
                command!("netpipe agent --docker-plugin", systemd::DOCKER_PLUGIN_SOCKET)
            ));
        }

        if !self.dry_run {
            print_next_steps(out, &plan.steps);
        }
        // Do not print the engine's CDI support with `--json`, whose output has no field for it. A
        // missing engine is not an error, because packages are built without an engine.
        if !out.is_json() {
            print_engine_cdi_support(&plan.ctx, out);
        }

        if should_start_units {
            out.print_line(if plan.has_networks {
                "next: check this host with `netpipe doctor`"
            } else {
                "next: netpipe network add shop, and then docker run --network shop IMAGE"
            });
        }
    }

    /// If the setup moves this host's records to another store, reports the move and, except in a
    /// dry run, updates the host's networks from the new store.
    fn converge_if_store_moved(&self, plan: &SetupPlan, out: &ConsolePrinter) {
        let Some(count) = plan.count_moving_records() else {
            return;
        };
        if self.dry_run {
            return out
                .print_line(&format!("to move: this host's records ({count}), to the new store"));
        }
        out.print_line(&format!("moved: this host's records ({count}), to the new store"));

        // The store gives each tenant a number, and the new store may have chosen other numbers. So
        // bring the host's networks in line with the new records.
        let new_store =
            RecordStore::open(plan.ctx.records.config().clone(), StoreAccessMode::Claim);
        let ctx = plan.ctx.with_record_store(new_store, Interrupt::default());
        let converge_result = netpipe_tenants::converge(&ctx, ConvergeScope::Host);
        ctx.records.refresh_local_copy(&converge_result);

        for warning in ctx.take_warnings() {
            out.print_warning(&warning);
        }
        if let Err(error) = converge_result {
            out.print_warning(&format!(
                "cannot update the host: {error}; run `netpipe check --repair`"
            ));
        }
    }

    /// Runs `setup --undo --all`, which removes everything except netpipe's programs.
    fn uninstall(&self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        let paths = SetupPaths::under_root(&self.root);
        let warn = |text: &str| {
            out.print_warning(text);
        };
        let uninstaller = Uninstaller::new(global, paths.clone())?;

        let mut removals = uninstaller.describe_removals(&warn)?;
        // A dry run of the removal shows whether any man files are installed.
        let list_only = true;
        if !remove_man_files(&paths, list_only, out).is_empty() {
            removals.push("the manual pages and completions".into());
        }

        for removal in &removals {
            out.print_line(&format!("to remove: {removal}"));
        }
        if self.dry_run {
            out.print_json(&json!({ "done": [], "would": removals }));
            return Ok(());
        }

        if !self.yes {
            confirm_uninstall(out)?;
        }

        let steps = uninstaller.run(&Interrupt::install_handlers()?, &warn)?;
        remove_man_files(&paths, self.dry_run, out);
        let report = json!({ "done": removals, "would": [] });
        out.print_json_or_line(&report, "removed: everything but netpipe's programs");

        print_next_steps(out, &steps);
        if man_pages::is_installed_by_package(&paths) {
            out.print_line("next: apt purge netpipe");
        } else if let Ok(program) = std::env::current_exe() {
            out.print_line(&format!(
                "next: {}",
                command!("rm", path_word(&program), format!("{}-member", path_word(&program)))
            ));
        }
        Ok(())
    }

    fn print_file_changes(
        &self,
        plan_steps: &[SetupFileStep],
        man_steps: &[SetupFileStep],
        out: &ConsolePrinter,
    ) {
        let steps: Vec<_> = plan_steps.iter().chain(man_steps).collect();
        out.print_json(&steps);
        for step in steps {
            self.print_file_change(out, step);
        }
    }

    fn print_file_change(&self, out: &ConsolePrinter, step: &SetupFileStep) {
        let verb = match (step.change, self.dry_run) {
            (SetupFileChangeKind::Written, true) => "to write",
            (SetupFileChangeKind::Written, false) => "written",
            (SetupFileChangeKind::Removed, true) => "to remove",
            (SetupFileChangeKind::Removed, false) => "removed",
            (SetupFileChangeKind::Unchanged, _) => "unchanged",
            (SetupFileChangeKind::Kept, _) => "kept",
        };
        let path = step.path.display();
        out.print_line(&format!("{verb}: {path}"));

        if !self.undo && is_edited_unit_file(step) {
            out.print_warning(&format!(
                "`{path}` was edited, so it was not updated: move the changes into `systemctl \
                 edit`, delete the file, and run `netpipe setup` again"
            ));
        }
    }
}

fn is_edited_unit_file(step: &SetupFileStep) -> bool {
    // `Kept` means that the file was left as it is. A symlink in place of a unit's file does not
    // count as an edit.
    let is_unit = step.path.iter().any(|part| part == "systemd");
    step.change == SetupFileChangeKind::Kept && is_unit && !step.path.is_symlink()
}

/// Updates NAT, whose rules have the store's endpoints. These can change while the records stay.
fn update_nat_rules_blocking_store_access(ctx: &Context, out: &ConsolePrinter) {
    if !netpipe_host::nat_undo::state_file_exists(ctx) {
        return;
    }

    let store = RecordStore::open(ctx.records.config().clone(), StoreAccessMode::Claim);
    let ctx = ctx.with_record_store(store, Interrupt::default());
    // A store that lacks the host's networks is no reason to take NAT down.
    let networks = netpipe_tenants::lookup::read_managed_networks(&ctx);
    if networks.is_ok_and(|networks| networks.nat_config().is_needed()) {
        netpipe_tenants::sync_nat_with_host_routing(&ctx);
    }
    for warning in ctx.take_warnings() {
        out.print_warning(&warning);
    }
}

fn print_started_or_stopped_units(state: &str, units: &[&str], out: &ConsolePrinter) {
    if !units.is_empty() {
        out.print_line(&format!("{state}: {}", units.join(" ")));
    }
}

fn confirm_uninstall(out: &ConsolePrinter) -> Result<()> {
    if !out.is_interactive() {
        let message = "nothing was removed, because there is no terminal to ask for confirmation";
        return Err(Error::usage(message)
            .with_hint("to remove all of it: netpipe setup --undo --all --yes"));
    }
    if !ConsolePrinter::prompt_yes_no("This cannot be undone. Remove all of it?") {
        return Err(Error::failed("nothing was removed"));
    }
    Ok(())
}

/// Warns if netpipe blocks the container engine's DNS server for any running container.
/// `setup --undo` lifts that block, and the engine then sends netpipe's names to public DNS
/// servers.
fn warn_if_undo_unblocks_engine_dns(ctx: &Context, out: &ConsolePrinter) {
    let blocks = netpipe_host::dns::fallback::FallbackDnsBlockSymlinkDir::new(&ctx.state_dir);
    // Each block is tracked under the kernel's cookie for the container's network namespace.
    let has_blocked_containers = !blocks.tracked_netns_cookies().is_empty();
    if has_blocked_containers {
        out.print_warning(
            "running containers get their engines' DNS back, which asks public servers for \
             netpipe's names",
        );
    }
}

/// Renders the manual pages and completions to install. Returns an empty set if a package provides
/// them.
pub(super) fn render_shell_help_files(paths: &SetupPaths) -> Result<InstalledHelpFiles> {
    if man_pages::is_installed_by_package(paths) {
        return Ok(InstalledHelpFiles::default());
    }

    let render_script = |(name, path, _)| Ok((path, super::completions::generate_script(name)?));
    Ok(InstalledHelpFiles {
        pages: super::man::render_all_pages()?,
        scripts: COMPLETION_FILES.into_iter().map(render_script).collect::<Result<_>>()?,
    })
}

/// Installs the manual pages and completions, and removes obsolete ones. A failure is only a
/// warning, because the host works without these files.
pub(super) fn sync_man_and_completion_files(
    man_files: Result<InstalledHelpFiles>,
    paths: &SetupPaths,
    dry_run: bool,
    out: &ConsolePrinter,
) -> Vec<SetupFileStep> {
    let result = man_files.and_then(|files| files.install(paths, dry_run));
    result.unwrap_or_else(|error| {
        out.print_warning(&format!("{error}; `netpipe man` shows the manual pages"));
        Vec::new()
    })
}

fn remove_man_files(paths: &SetupPaths, dry_run: bool, out: &ConsolePrinter) -> Vec<SetupFileStep> {
    // Installing an empty set makes every installed file obsolete.
    let no_files = InstalledHelpFiles::default();
    sync_man_and_completion_files(Ok(no_files), paths, dry_run, out)
}

/// Converts options of `netpipe kv serve` into the store member's settings, making paths absolute.
#[cfg(feature = "cluster")]
fn parse_kv_serve_settings(args: &[String]) -> Result<KvServeSettings> {
    use netpipe_context::settings_file::{is_path_option, parse_kv_serve_option};

    let flags = netpipe_kv_cli::member::parse_args_to_raw_flags(args)?;
    netpipe_kv_cli::member::reject_flags_that_refuse_peers(&flags)?;
    flags
        .into_iter()
        .map(|(key, value)| match std::path::absolute(&value) {
            Ok(path) if is_path_option(key) => {
                parse_kv_serve_option(key, &path.to_string_lossy().into())
            }
            _ => parse_kv_serve_option(key, &value.into()),
        })
        .collect()
}

#[cfg(not(feature = "cluster"))]
fn parse_kv_serve_settings(_args: &[String]) -> Result<KvServeSettings> {
    Err(Error::usage("this netpipe was built without members"))
}

/// Fails if the `netpipe-runc` link is missing, so that Docker's settings never name a nonexistent
/// runtime.
fn require_runc_wrapper_file_exists() -> Result<()> {
    let runtime =
        DockerRuntimeEntry::runtime_entry_beside_program(&runc_wrapper::current_exe_path()?);
    if runtime.path().exists() {
        return Ok(());
    }

    let path = runtime.path().display();
    Err(Error::not_found(format!("`{path}` does not exist"))
        .with_hint(format!("make it a link to this program: {}", command!("ln -s netpipe", path))))
}

/// Prints whether this host's container engine supports CDI (Container Device Interface) devices.
/// Prints nothing if the engine cannot be queried.
fn print_engine_cdi_support(ctx: &Context, out: &ConsolePrinter) {
    let Ok(engine_info) =
        ctx.connect_engine().and_then(|mut engine| engine.query_info(&ctx.interrupt))
    else {
        return;
    };

    let (support, advice) = setup::describe_engine_cdi_support(&engine_info);
    out.print_line(&match advice {
        Some(advice) => format!("{support}: {advice}"),
        None => support,
    });
}

fn print_next_steps(out: &ConsolePrinter, steps: &[SetupFileStep]) {
    let change_of = |suffix: &str| {
        let step = steps.iter().find(|step| step.path.ends_with(suffix));
        step.map(|step| step.change)
    };

    // Without the device file of the Container Device Interface (CDI), engines no longer know
    // netpipe's devices.
    if change_of("cdi/netpipe.json") == Some(SetupFileChangeKind::Removed) {
        out.print_line(
            "containers with `--device netpipe/net=…` can no longer start (`unresolvable CDI \
             devices`): recreate them without that option, or run `netpipe setup` again",
        );
    }
    if change_of("docker/daemon.json") == Some(SetupFileChangeKind::Written) {
        out.print_line("next: systemctl reload docker");
    }
}
