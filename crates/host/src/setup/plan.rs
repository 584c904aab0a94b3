//! The core of `netpipe setup` and `netpipe setup --undo`: works out what has to change, and
//! changes it all or nothing.
//!
//! `SetupPlan::new` merges the command line with the saved settings, and compares each file that
//! netpipe needs with what is on disk. `plan_undo` does the reverse. A half-finished setup could
//! keep containers from starting, so a plan is carried out in layers:
//! - `run` moves the host's records if it changes stores, and looks after the DNS server.
//! - `run_steps` saves the files' old contents, and puts them back if, say, the agent fails to
//!   start.
//! - `apply_changes` writes the files, and starts or stops the systemd units, such as that of
//!   netpipe's daemon, the *agent*.
//!
//! A setup can also change where the host keeps its records. By default that is a local file, the
//! *embedded store*. With `netpipe setup --kv http://192.0.2.9:2379`, the host switches to a shared
//! store, and its records have to move there first. The host may also run a *member*, a
//! `netpipe kv serve` server that takes over the embedded store and shares it with other hosts. A
//! rollback then has to take the store back from that server.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::files::{list_missing_parent_dirs, read_if_exists, remove_if_exists, write_atomically};
use super::podman::PodmanNetworkDirs;
use super::store_move::{StoreMove, open_former_store};
use super::systemd::{self, UnitStatus};
use super::units::{self, AGENT_UNIT, BOOT_UNIT, DNS_UNIT, MEMBER_UNIT, UNIT_TEMPLATES};
use super::{
    DockerRuntimeEntry, SetupFileChangeKind, SetupFileStep, SetupPaths, cdi_devices,
    compose_sidecar, docker_daemon_json, docker_plugin_stub, permission_check, runc_wrapper,
    settings,
};
use crate::dns::fallback::{self, FallbackDnsBlockSymlinkDir};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_containers::engine_socket;
use netpipe_context::settings_file::{self, KvServeSettings, SettingsFile};
use netpipe_context::{Context, HostGlobalOptions, ResolvedHostOptions, StoreAccessMode, agent};
use netpipe_registry::host;
use netpipe_spec::{NetworkName, escape_and_truncate};
use netpipe_store::local::takeover::is_taken_over_by_member;
use netpipe_sys::signal::Interrupt;

/// Everything that one run of `netpipe setup` will change. A dry run prints it, and `run` applies
/// it.
pub struct SetupPlan {
    /// The context with the settings that the host will have after the setup.
    pub ctx: Context,
    pub steps: Vec<SetupFileStep>,
    pub paths: SetupPaths,
    is_undo: bool,
    /// Whether the host runs a `kv serve` server. Always true for an undo, so that the server's
    /// unit is stopped too.
    pub has_member: bool,
    /// Whether the store is reachable and has networks, for which Podman may need files.
    pub has_networks: bool,
    /// The systemd units that must be restarted because their settings change.
    units_to_restart: Vec<&'static str>,
    /// The transfer of the host's records, if the host changes stores.
    store_move: Option<StoreMove>,
}

/// What a failed setup needs in order to restore the host.
struct StateBeforeSetup {
    /// The old contents of each file that changes, in the order of the steps. `None` if the file
    /// was missing or unreadable.
    file_contents: Vec<Option<Vec<u8>>>,
    /// The directories that the setup has to create, children before their parents.
    missing_dirs: Vec<PathBuf>,
    /// The target of the symbolic link to the CDI file.
    spec_link: Option<PathBuf>,
    /// Whether a `kv serve` server had already taken over the embedded store.
    had_member: bool,
    /// Whether the host was already using netpipe's DNS server.
    had_dns: bool,
}

impl SetupPlan {
    /// Plans setting up a host. `cli_options` and `member`, the settings of its `kv serve` server,
    /// replace the corresponding entries of its settings file. `adds_runtime` requests netpipe's
    /// runtime in Docker's daemon.json.
    pub fn new(
        cli_options: &HostGlobalOptions,
        member: Option<&KvServeSettings>,
        adds_runtime: bool,
        paths: SetupPaths,
        interrupt: Interrupt,
    ) -> Result<Self> {
        // Merge the command line into the saved settings. If the result names another store, both
        // the new and the former store are opened.
        let saved_file = SettingsFile::load_from_root(&paths.root)?;
        let mut options = merge_options(cli_options, &saved_file)?;

        let dropped_settings =
            list_dropped_store_settings(cli_options, &options, &saved_file.options)?;
        let OpenedStores { ctx, former } =
            open_new_and_former_stores(&mut options, &saved_file, &paths, interrupt)?;
        if !dropped_settings.is_empty() {
            ctx.warn(format!(
                "settings of the former store are dropped: {}",
                dropped_settings.join(", ")
            ));
        }

        // Find out which networks the store will have, including those that move there with the host.
        let has_member = member.is_some() || saved_file.member.is_some();
        // An unreachable store is no error if the host has used it before, or if the host runs a
        // member (a `kv serve` server), which this setup may have yet to start.
        let is_known_store = has_member || options.remote.is_same_store(&saved_file.options.remote);
        let mut networks = list_networks_for_cdi(&ctx, &paths, is_known_store)?;
        let store_move = match former {
            Some(former) => StoreMove::plan(&ctx, former, &saved_file, member)?,
            None => None,
        };
        if let Some(store_move) = &store_move {
            store_move.adjust_network_name_list(&mut networks);
        }
        let has_networks = !networks.is_empty() && !ctx.records.is_offline();

        // Plan the files: first the settings, and then those through which other programs run
        // netpipe.
        let program = runc_wrapper::current_exe_path()?;
        let new_text = settings::render_settings_file(&saved_file, &options, member)?;
        let new_file = SettingsFile::parse(saved_file.path.clone(), new_text.clone())?;
        let mut steps = vec![plan_settings_file(&saved_file, new_text)?];
        steps.extend(plan_integration_files(
            &ctx,
            &options,
            &paths,
            &program,
            networks,
            adds_runtime,
        )?);
        warn_of_insecure_files(&ctx, &new_file, &paths, &program);

        Ok(Self {
            ctx,
            steps,
            paths,
            is_undo: false,
            has_member,
            has_networks,
            units_to_restart: list_units_with_changed_settings(&saved_file, &options, &new_file),
            store_move,
        })
    }

    /// Plans undoing the setup. Packaged files stay. A settings file that has settings stays too,
    /// because commands still need it.
    pub fn plan_undo(
        cli_options: &HostGlobalOptions,
        paths: SetupPaths,
        interrupt: Interrupt,
    ) -> Result<Self> {
        // Ignore errors in the settings file: they must not prevent removing the package.
        let file = SettingsFile::load_from_root(&paths.root);
        let merged_options = file
            .as_ref()
            .map(|file| cli_options.with_defaults_from(&file.options));
        let options = merged_options.as_ref().unwrap_or(cli_options);
        // Build a context without any shared store or fabric, from just the state directory, the
        // engine and the host's name.
        let settings = ResolvedHostOptions {
            state_dir: options.state_dir_or_default(),
            engine: options.engine.clone(),
            host_name: Some(netpipe_sys::boot::read_hostname()?),
            ..ResolvedHostOptions::default()
        };
        let ctx = settings.build_context(StoreAccessMode::Claim, interrupt)?;

        // Plan removing each file that a setup may have written. If Docker networks still use
        // netpipe, also write a stub plugin file, so that Docker does not wait for the plugin at
        // boot.
        let mut steps = vec![
            plan_settings_file_removal(&paths),
            SetupFileStep::plan_remove(paths.cdi_spec_file()),
            SetupFileStep::plan_remove(paths.oci_hook_file()),
        ];
        steps.extend(plan_podman_plugin_removal(&paths));
        steps.extend(units::plan_unit_file_removal(&paths)?);
        steps.extend(compose_sidecar::plan_removal(&paths));
        steps.extend(docker_plugin_stub::plan_write_if_docker_networks_remain(
            &ctx, &paths,
        )?);
        steps.extend(plan_docker_runtime_removal(&paths)?);

        Ok(Self {
            ctx,
            steps,
            paths,
            is_undo: true,
            has_member: true,
            has_networks: false,
            units_to_restart: Vec::new(),
            store_move: None,
        })
    }

    /// Plans undoing the setup for an uninstall. Unlike `plan_undo`, this also removes the settings
    /// and the Podman networks whose driver is netpipe.
    pub fn plan_undo_all(
        cli_options: &HostGlobalOptions,
        paths: SetupPaths,
        interrupt: Interrupt,
    ) -> Result<Self> {
        let mut plan = Self::plan_undo(cli_options, paths, interrupt)?;
        let setup_paths = &plan.paths;
        let podman = PodmanNetworkDirs::detect_under_root(&plan.paths.root);
        let mut removed_paths = vec![setup_paths.root.join(settings_file::SETTINGS_FILE)];
        removed_paths.extend(podman.read_netpipe_networks().into_keys());
        removed_paths.extend(
            podman
                .plugin_symlink_path()
                .filter(|link| link.is_symlink()),
        );

        // The ordinary undo may have planned to keep some of these paths, so replace those steps.
        plan.steps
            .retain(|step| !removed_paths.contains(&step.path));
        plan.steps
            .extend(removed_paths.into_iter().map(SetupFileStep::plan_remove));
        plan.steps
            .extend(docker_plugin_stub::plan_removal_if_unused(
                &plan.ctx,
                setup_paths,
            ));
        Ok(plan)
    }

    /// Returns the number of records that the host takes to a new store, or `None` if it does not
    /// change stores.
    pub fn count_moving_records(&self) -> Option<usize> {
        self.store_move
            .as_ref()
            .map(StoreMove::count_records_to_move)
    }

    /// Runs all steps. With `use_systemd`, also starts or stops the units, and returns their names.
    /// After a failure, restores the files and units as far as possible.
    pub fn run(&self, use_systemd: bool) -> Result<Vec<&'static str>> {
        let state_dir = &self.ctx.state_dir;
        let is_host = self.paths.is_host;
        // Note whether the host uses netpipe's DNS server, before the steps can change that.
        let fallbacks = FallbackDnsBlockSymlinkDir::new(state_dir);
        let had_dns = fallbacks.is_active();
        // An agent of an old release lets DNS queries fall back to Docker's server when it stops,
        // as it will during this upgrade. Have the containers drop such queries instead, so that
        // they retry.
        if is_host && !self.is_undo && agent::is_old_agent_serving_dns(state_dir) {
            fallbacks.block_docker_dns_for_upgrade();
        }

        // If the host changes stores, the steps run as part of the move.
        let units = match &self.store_move {
            Some(store_move) => {
                store_move.run(&self.ctx, || self.run_steps(use_systemd, had_dns))?
            }
            None => self.run_steps(use_systemd, had_dns)?,
        };

        if self.is_undo && agent::running_pid(state_dir).is_none() {
            // No agent is left that would stop the DNS server.
            self.stop_dns_server();
        } else if use_systemd && had_dns {
            // The host was using netpipe's DNS and still is, but no server is running after the
            // changes. Start its unit.
            let has_dns_server_stopped =
                fallbacks.is_active() && agent::dns_server_pid(state_dir).is_none();
            if has_dns_server_stopped {
                let _ = systemd::run_systemctl(&["start"], &[DNS_UNIT]);
            }
        }
        Ok(units)
    }

    /// Stops netpipe's DNS server, unless the plan is for another system's root.
    fn stop_dns_server(&self) {
        if self.paths.is_host {
            fallback::stop_dns_and_unblock_fallbacks(&self.ctx.state_dir);
        }
    }

    /// Stops the DNS server's systemd unit. Call this before systemd is reloaded without the unit's
    /// file: after that, systemd would never close the server's sockets.
    fn stop_dns_unit(&self) {
        if self.paths.is_host {
            let _ = systemd::run_systemctl(&["stop"], &[DNS_UNIT]);
        }
    }

    /// Applies the plan, and rolls back if that fails. Returns the names of the affected units.
    fn run_steps(&self, use_systemd: bool, had_dns: bool) -> Result<Vec<&'static str>> {
        let units = if use_systemd {
            self.query_units()?
        } else {
            Vec::new()
        };
        let before = self.read_state_before_changes(had_dns);

        if let Err(error) = self.apply_changes(&units, use_systemd) {
            self.roll_back(&before, &units, use_systemd);
            return Err(error.with_hint("nothing was changed"));
        }

        self.clean_up_after_success(use_systemd);
        Ok(units.iter().map(|unit| unit.name).collect())
    }

    fn changing_steps(&self) -> impl Iterator<Item = &SetupFileStep> {
        self.steps.iter().filter(|step| step.is_change())
    }

    /// Returns whether a unit's settings or its file change.
    fn needs_restart(&self, unit: &str) -> bool {
        self.units_to_restart.contains(&unit)
            || self.changing_steps().any(|step| step.path.ends_with(unit))
    }

    fn read_state_before_changes(&self, had_dns: bool) -> StateBeforeSetup {
        let file_contents = self
            .changing_steps()
            .map(|step| fs::read(&step.path).ok())
            .collect();
        let mut missing_dirs: Vec<PathBuf> = self
            .changing_steps()
            .flat_map(|step| list_missing_parent_dirs(&step.path))
            .collect();
        // In reverse order, each directory sorts before its parent.
        missing_dirs.sort_by(|a, b| b.cmp(a));

        let state_dir = &self.ctx.state_dir;
        StateBeforeSetup {
            file_contents,
            missing_dirs,
            spec_link: fs::read_link(cdi_devices::spec_symlink_path(state_dir)).ok(),
            had_member: is_taken_over_by_member(state_dir),
            had_dns,
        }
    }

    /// Writes the files. With `use_systemd`, also starts the units, or stops them for an undo.
    fn apply_changes(&self, units: &[UnitStatus], use_systemd: bool) -> Result<()> {
        if !use_systemd {
            return self.write_files();
        }

        if self.is_undo {
            systemd::stop_and_disable_units(units)?;
            self.stop_dns_server();
            self.stop_dns_unit();
            self.write_files()?;
            systemd::daemon_reload()
        } else {
            self.write_files()?;
            systemd::enable_and_start_units(units, |unit| self.needs_restart(unit))
        }
    }

    /// Tidies up once the changes have succeeded. Failures here do not fail the setup.
    fn clean_up_after_success(&self, use_systemd: bool) {
        if use_systemd && !self.has_member && !is_taken_over_by_member(&self.ctx.state_dir) {
            // Disable the unused unit of the `kv serve` server. Otherwise the server would take
            // over the embedded store again at the next boot, with default options.
            if let Err(error) = systemd::disable_if_stopped(MEMBER_UNIT) {
                self.ctx.warn(error.to_string());
            }
        }

        self.remove_emptied_dirs();
        // Podman's network files are not among the steps, so write them now.
        if !self.is_undo && self.has_networks {
            cdi_devices::sync_cdi_and_podman_networks_or_warn(&self.ctx);
        }
    }

    /// Removes the directories that the changes have left empty. Removing one that still has files,
    /// such as keys or settings, fails as intended.
    fn remove_emptied_dirs(&self) {
        let changes_docker_plugin = self
            .changing_steps()
            .any(|step| step.path.ends_with("plugins/netpipe.json"));
        if changes_docker_plugin {
            let _ = fs::remove_dir(self.paths.root.join("etc/docker/plugins"));
        }

        if self.is_undo {
            let _ = fs::remove_dir(self.paths.root.join("etc/netpipe"));
            for drop_in in [
                self.paths.podman_scopes_drop_in(),
                self.paths.log_format_drop_in(),
            ] {
                let _ = drop_in.parent().map(fs::remove_dir);
            }
        }
    }

    /// Restores the services and files after a failure. Warns about what cannot be restored.
    fn roll_back(&self, before: &StateBeforeSetup, units: &[UnitStatus], use_systemd: bool) {
        // First stop what this setup has started, then put the files back, and finally return the
        // units to their old states.
        systemd::undo_start_and_enable(units);
        if !before.had_dns {
            self.stop_dns_server();
            if use_systemd {
                self.stop_dns_unit();
            }
        }
        // The `kv serve` server that this setup started has already imported the embedded store.
        if !before.had_member && is_taken_over_by_member(&self.ctx.state_dir) {
            self.reclaim_embedded_store();
        }

        self.restore_files(before);

        if use_systemd {
            let result = systemd::restore_unit_states(units, |unit| self.needs_restart(unit));
            if let Err(error) = result {
                self.ctx
                    .warn(format!("cannot restore the services: {error}"));
            }
        }
    }

    /// Puts back the old contents of the files that the steps have changed, and deletes the new
    /// ones.
    fn restore_files(&self, before: &StateBeforeSetup) {
        for (step, old_contents) in self.changing_steps().zip(&before.file_contents) {
            if fs::read(&step.path).ok() == *old_contents {
                continue;
            }
            let result = match old_contents {
                Some(bytes) => write_atomically(&step.path, bytes),
                None => remove_if_exists(&step.path),
            };
            if let Err(error) = result {
                let path = step.path.display();
                self.ctx.warn(format!("cannot restore `{path}`: {error}"));
            }
        }

        // Bring the link to the CDI file and its backup in line with the restored file, unless the
        // link belonged to the setup of another root.
        let old_spec_link = before.spec_link.as_ref();
        if old_spec_link.is_none_or(|path| *path == self.paths.cdi_spec_file()) {
            let _ = cdi_devices::update_spec_symlink_and_copy(&self.ctx, &self.paths);
        }
        // Remove the directories that the setup created, except those that are no longer empty.
        for path in &before.missing_dirs {
            let _ = fs::remove_dir(path);
        }
    }

    /// Reclaims the host's embedded store from a `kv serve` server that has just taken it over.
    /// Runs `kv take-back` as a subprocess, because only the server's program can read its files.
    fn reclaim_embedded_store(&self) {
        let mut command = Command::new(runc_wrapper::current_exe_path().unwrap_or_default());
        command
            .args(["kv", "take-back", "--state-dir"])
            .arg(&self.ctx.state_dir);
        if !command.output().is_ok_and(|output| output.status.success()) {
            let text = "the member has taken this host's store over: netpipe kv take-back";
            self.ctx.warn(text.into());
        }
    }

    /// Queries the current state of the units that this host runs, except the DNS server's. Warns
    /// about masked units and leaves them out.
    fn query_units(&self) -> Result<Vec<UnitStatus>> {
        let mut units = UNIT_TEMPLATES
            .into_iter()
            .map(|(name, _)| name)
            .filter(|name| *name != DNS_UNIT && (self.has_member || *name != MEMBER_UNIT))
            .map(UnitStatus::query)
            .collect::<Result<Vec<_>>>()?;
        for unit in units.extract_if(.., |unit| unit.is_masked()) {
            let name = unit.name;
            self.ctx
                .warn(format!("{name} is masked: systemctl unmask {name}"));
        }
        Ok(units)
    }

    fn write_files(&self) -> Result<()> {
        // Hold the CDI file's lock. During an undo, the agent could otherwise restore the deleted
        // file before the symbolic link to it is removed.
        let is_set_up = cdi_devices::spec_path_under_saved_setup_root(&self.ctx).is_some();
        let _lock = if is_set_up {
            Some(cdi_devices::lock_spec_file(&self.ctx)?)
        } else {
            None
        };

        for step in &self.steps {
            step.apply()?;
        }
        cdi_devices::update_spec_symlink_and_copy(&self.ctx, &self.paths)
    }
}

/// Returns the saved options, overridden by the command line. The container engine comes from the
/// command line, or else from Docker's configuration, or else from the saved options.
fn merge_options(
    cli_options: &HostGlobalOptions,
    file: &SettingsFile,
) -> Result<HostGlobalOptions> {
    let docker_config_engine = engine_socket::find_custom_socket_in_docker_config()
        .map(|socket| format!("unix://{}", socket.display()));
    let mut options = cli_options
        .with_defaults_from(&file.options)
        .with_absolute_paths()?;
    options.engine = cli_options
        .engine
        .clone()
        .or(docker_config_engine)
        .or(file.options.engine.clone());
    options.remote.require_password_in_file()?;
    Ok(options)
}

/// Plans writing the settings file, unless it has `new_text` already.
fn plan_settings_file(file: &SettingsFile, new_text: String) -> Result<SetupFileStep> {
    let path = file.path.clone();
    if file.text.as_ref() == Some(&new_text) {
        return Ok(SetupFileStep::new(path, SetupFileChangeKind::Unchanged));
    }
    SetupFileStep::plan_write(path, new_text)
}

/// Plans the files through which systemd, Docker, Podman and Compose run `program`.
fn plan_integration_files(
    ctx: &Context,
    options: &HostGlobalOptions,
    paths: &SetupPaths,
    program: &Path,
    networks: Vec<NetworkName>,
    adds_runtime: bool,
) -> Result<Vec<SetupFileStep>> {
    // Under another root, pass `--state-dir` to the hooks, because they find the settings through
    // the state directory.
    let hook_options: Vec<String> = match &options.state_dir {
        Some(dir) if !paths.is_host => vec!["--state-dir".into(), dir.display().to_string()],
        _ => Vec::new(),
    };

    let cdi_spec = cdi_devices::render_cdi_spec(program, &hook_options, networks);
    let podman_hook = cdi_devices::render_podman_annotation_hook_json(program, &hook_options);
    let mut steps = vec![
        SetupFileStep::plan_write(paths.cdi_spec_file(), cdi_spec)?,
        SetupFileStep::plan_write(paths.oci_hook_file(), podman_hook)?,
    ];
    steps.extend(units::plan_unit_file_writes(paths, program, &hook_options)?);
    steps.extend(compose_sidecar::plan_install(ctx, options, paths, program)?);
    steps.extend(docker_plugin_stub::plan_removal(paths));
    steps.extend(plan_docker_runtime(
        paths,
        program,
        &hook_options,
        adds_runtime,
    )?);
    Ok(steps)
}

fn warn_of_insecure_files(ctx: &Context, file: &SettingsFile, paths: &SetupPaths, program: &Path) {
    for warning in permission_check::find_readable_keys_and_writable_paths(file, paths, program) {
        ctx.warn(format!("{}: {}", warning.problem, warning.fix));
    }
}

/// Lists the units that must restart to pick up `new_options` and the `kv serve` settings of
/// `new_file`.
fn list_units_with_changed_settings(
    old_file: &SettingsFile,
    new_options: &HostGlobalOptions,
    new_file: &SettingsFile,
) -> Vec<&'static str> {
    let mut units = Vec::new();
    if new_options.name_value_pairs() != old_file.options.name_value_pairs() {
        units.extend([BOOT_UNIT, AGENT_UNIT]);
    }
    if new_file.member != old_file.member || new_options.state_dir != old_file.options.state_dir {
        units.push(MEMBER_UNIT);
    }
    units
}

/// Plans removing the settings file, unless it has settings or cannot be read.
fn plan_settings_file_removal(paths: &SetupPaths) -> SetupFileStep {
    let path = paths.root.join(settings_file::SETTINGS_FILE);
    let is_blank = |text: Option<String>| text.is_none_or(|text| settings::has_only_header(&text));
    if read_if_exists(&path).is_ok_and(is_blank) {
        SetupFileStep::plan_remove(path)
    } else {
        SetupFileStep::new(path, SetupFileChangeKind::Kept)
    }
}

/// Plans removing the link to netpipe's Podman plugin, unless netpipe networks remain: Podman cannot
/// stop a container without its network's plugin.
fn plan_podman_plugin_removal(paths: &SetupPaths) -> Option<SetupFileStep> {
    let podman = PodmanNetworkDirs::detect_under_root(&paths.root);
    let link = podman.plugin_symlink_path()?;
    let is_removable = link.is_symlink() && podman.read_netpipe_networks().is_empty();
    is_removable.then(|| SetupFileStep::plan_remove(link))
}

/// Plans removing netpipe's runtime from Docker's daemon.json. Returns `None` if that file is missing.
fn plan_docker_runtime_removal(paths: &SetupPaths) -> Result<Option<SetupFileStep>> {
    let path = paths.docker_daemon_json();
    let Some(text) = read_if_exists(&path)? else {
        return Ok(None);
    };

    let without_runtime = docker_daemon_json::render_without_runtime(&text)
        .map_err(|error| add_fix_file_hint(error, &path))?;
    if without_runtime == text {
        return Ok(Some(SetupFileStep::new(
            path,
            SetupFileChangeKind::Unchanged,
        )));
    }
    SetupFileStep::plan_write(path, without_runtime).map(Some)
}

/// Plans writing netpipe's runtime to Docker's daemon.json, if the user requests that or the file
/// already has the runtime.
fn plan_docker_runtime(
    paths: &SetupPaths,
    program: &Path,
    hook_options: &[String],
    is_requested: bool,
) -> Result<Option<SetupFileStep>> {
    let path = paths.docker_daemon_json();
    // A file that cannot be read is an error only if the runtime has to be written, so the result
    // is checked later.
    let read_result = read_if_exists(&path);
    let has_runtime =
        matches!(&read_result, Ok(Some(text)) if docker_daemon_json::has_netpipe_runtime(text));
    if !is_requested && !has_runtime {
        return Ok(None);
    }

    let new_text = DockerRuntimeEntry::new(program, hook_options)
        .render_daemon_json(read_result?)
        .map_err(|error| add_fix_file_hint(error, &path))?;
    SetupFileStep::plan_write(path, new_text).map(Some)
}

/// Lists the networks that get CDI devices. If the store is unreachable and `is_known_store` is
/// set, returns those already in the CDI file, which the agent updates later. Any other store must
/// be reachable, which catches a mistyped address.
fn list_networks_for_cdi(
    ctx: &Context,
    paths: &SetupPaths,
    is_known_store: bool,
) -> Result<Vec<NetworkName>> {
    match ctx.registry().and_then(|registry| registry.networks()) {
        Ok(networks) => Ok(networks.into_iter().map(|(name, _)| name).collect()),
        Err(error) if is_known_store && error.kind() == ErrorKind::Unreachable => {
            Ok(cdi_devices::read_networks_in_spec(&paths.cdi_spec_file()))
        }
        Err(error) => Err(error),
    }
}

/// Lists the `kv-*` settings that are dropped because the host changes stores. Fails if the key
/// prefix would be dropped implicitly: the store may only have a new address, and without the
/// prefix the host would not find its records.
fn list_dropped_store_settings(
    cli_options: &HostGlobalOptions,
    new_options: &HostGlobalOptions,
    old_options: &HostGlobalOptions,
) -> Result<Vec<&'static str>> {
    if new_options.remote.is_same_store(&old_options.remote) {
        return Ok(Vec::new());
    }

    // Both lists name the same options in the same order. Find those that had a value, and have
    // none now.
    let mut dropped = Vec::new();
    let pairs = new_options
        .name_value_pairs()
        .into_iter()
        .zip(old_options.name_value_pairs());
    for ((key, new_value), (_, old_value)) in pairs {
        if key.starts_with("kv-") && old_value.is_some() && new_value.is_none() {
            dropped.push(key);
        }
    }

    // Losing the prefix is intended if the user has passed `--kv-prefix`, or returns to the
    // embedded store.
    let is_prefix_explicit =
        cli_options.remote.kv_prefix.is_some() || cli_options.remote.is_embedded();
    match &old_options.remote.kv_prefix {
        Some(prefix) if dropped.contains(&"kv-prefix") && !is_prefix_explicit => {
            Err(Error::usage(format!(
                "the former store has the prefix `{}`, and none is specified for the new one",
                escape_and_truncate(prefix)
            ))
            .with_hint("pass --kv-prefix too; '' means no prefix"))
        }
        _ => Ok(dropped),
    }
}

/// The stores that a setup deals with.
struct OpenedStores {
    /// A context for the store that the host will use.
    ctx: Context,
    /// A context for the store that the host has used so far, if that differs.
    former: Option<Context>,
}

/// Opens the host's new and former stores. Adds the host's name to `options` if the settings file
/// must save it.
fn open_new_and_former_stores(
    options: &mut HostGlobalOptions,
    file: &SettingsFile,
    paths: &SetupPaths,
    interrupt: Interrupt,
) -> Result<OpenedStores> {
    let mut ctx = build_context(options, interrupt.clone())?;
    ctx.require_supported_kernel()?;
    // A system image is used by many hosts, so it gets neither this host's name nor its records.
    if !paths.is_host && options.state_dir.is_none() {
        return Ok(OpenedStores { ctx, former: None });
    }

    // Keep the host name that records and links already have, even if the kernel's host name
    // changes later. The context must then be built again, with that name.
    let former = open_former_store(&ctx, options, file);
    if options.host_name.is_none()
        && let Some(former) = &former
        && store_knows_host(former)
    {
        options.host_name = Some(former.host.clone());
        ctx = build_context(options, interrupt)?;
    }

    // If the store does not save the host's name by itself, the settings file must.
    if !ctx.records.config().saves_host_name {
        options.host_name = Some(ctx.host.clone());
    }
    Ok(OpenedStores { ctx, former })
}

fn build_context(options: &HostGlobalOptions, interrupt: Interrupt) -> Result<Context> {
    options
        .to_settings_with_fabric()?
        .build_context(StoreAccessMode::Report, interrupt)
}

/// Returns whether the store of `ctx` can be read, and lists the host of `ctx`.
fn store_knows_host(ctx: &Context) -> bool {
    let host_names = ctx.records.kv().and_then(host::list_host_names);
    host_names.is_ok_and(|names| names.contains(&ctx.host))
}

fn add_fix_file_hint(error: Error, path: &Path) -> Error {
    error.with_hint(format!("mend `{}` first", path.display()))
}

/// Completes the setup of a host whose agent is running. Writes the settings file if an earlier
/// release set the host up. Creates the symbolic link to the CDI file if the settings name a new
/// state directory.
pub fn ensure_settings_file_and_cdi_symlink(
    ctx: &Context,
    cli_options: &HostGlobalOptions,
) -> Result<()> {
    let file = cli_options.read_settings_file()?;
    if file.text.is_some() {
        ensure_cdi_symlink(ctx, cli_options)
    } else {
        write_missing_settings_file(ctx, &file)
    }
}

/// Links the state directory to the CDI file, if that file exists and the link does not.
fn ensure_cdi_symlink(ctx: &Context, cli_options: &HostGlobalOptions) -> Result<()> {
    let root = settings_file::resolve_setup_root(cli_options.custom_state_dir());
    let paths = SetupPaths::under_root(&root);
    let has_spec_symlink = cdi_devices::spec_symlink_path(&ctx.state_dir).is_symlink();
    if has_spec_symlink || !paths.cdi_spec_file().exists() {
        return Ok(());
    }

    let _lock = cdi_devices::lock_spec_file(ctx)?;
    cdi_devices::update_spec_symlink_and_copy(ctx, &paths)
}

/// Saves the options of a host that has no settings file.
fn write_missing_settings_file(ctx: &Context, file: &SettingsFile) -> Result<()> {
    // If there is no option to save other than the state directory, the file may only be missing
    // because an editor is replacing it.
    if file.option_sources.keys().all(|key| key == "state-dir") {
        return Ok(());
    }

    let _lock = cdi_devices::lock_spec_file(ctx)?;
    // Another process may have written the file while this one waited for the lock.
    if file.path.exists() {
        return Ok(());
    }
    let member = None;
    write_atomically(
        &file.path,
        settings::render_settings_file(file, &file.options, member)?,
    )
}
