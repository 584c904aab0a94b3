//! What `setup` and `setup --undo` change, and how they do all of it or nothing.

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

pub struct SetupPlan {
    /// The host with the settings that it will have.
    pub ctx: Context,
    pub steps: Vec<SetupFileStep>,
    pub places: SetupPaths,
    is_undo: bool,
    pub has_member: bool,
    /// Whether there are networks, for which Podman may need files.
    pub has_networks: bool,
    /// The units that must start again because their settings change.
    outdated: Vec<&'static str>,
    store_move: Option<StoreMove>,
}

impl SetupPlan {
    /// Sets a host up. The `given` options, and `member`, replace those in its settings.
    pub fn new(
        given: &HostGlobalOptions,
        member: Option<&KvServeSettings>,
        adds_runtime: bool,
        paths: SetupPaths,
        interrupt: Interrupt,
    ) -> Result<Self> {
        let file = SettingsFile::load_from_root(&paths.root)?;
        let chosen = engine_socket::find_custom_socket_in_docker_config()
            .map(|socket| format!("unix://{}", socket.display()));
        let mut options = given
            .with_defaults_from(&file.options)
            .with_absolute_paths()?;
        options.engine = (given.engine.clone().or(chosen)).or(file.options.engine.clone());
        options.remote.require_password_in_file()?;
        let dropped = list_dropped_store_settings(given, &options, &file.options)?;
        let (ctx, former) = open_new_and_former_stores(&mut options, &file, &paths, interrupt)?;
        if !dropped.is_empty() {
            ctx.warn(format!(
                "settings of the former store are dropped: {}",
                dropped.join(", ")
            ));
        }
        let has_member = member.is_some() || file.member.is_some();
        let is_known = has_member || options.remote.is_same_store(&file.options.remote);
        let mut networks = list_networks_for_cdi(&ctx, &paths, is_known)?;
        let store_move = former.map(|former| StoreMove::plan(&ctx, former, &file, member));
        let store_move = store_move.transpose()?.flatten();
        if let Some(store_move) = &store_move {
            store_move.adjust_network_name_list(&mut networks);
        }
        let has_networks = !networks.is_empty() && !ctx.records.is_offline();

        // Below another root, the state directory leads to the settings.
        let state_dir = options.state_dir.iter().filter(|_| !paths.is_host);
        let words = state_dir.flat_map(|it| ["--state-dir".into(), it.display().to_string()]);
        let words: Vec<String> = words.collect();
        let program = runc_wrapper::current_exe_path()?;
        let text = settings::render_settings_file(&file, &options, member)?;
        let written = SettingsFile::parse(file.path.clone(), text.clone())?;
        let mut steps = vec![
            if file.text.as_ref() == Some(&text) {
                SetupFileStep::new(file.path.clone(), SetupFileChangeKind::Unchanged)
            } else {
                SetupFileStep::plan_write(file.path.clone(), text)?
            },
            SetupFileStep::plan_write(
                paths.cdi_spec_file(),
                cdi_devices::render_cdi_spec(&program, &words, networks),
            )?,
            SetupFileStep::plan_write(
                paths.oci_hook_file(),
                cdi_devices::render_podman_annotation_hook_json(&program, &words),
            )?,
        ];
        steps.extend(units::plan_unit_file_writes(&paths, &program, &words)?);
        steps.extend(compose_sidecar::plan_install(
            &ctx,
            &options,
            &paths,
            program.as_ref(),
        )?);
        steps.extend(docker_plugin_stub::plan_removal(&paths));
        let daemon = paths.docker_daemon_json();
        if adds_runtime
            || read_if_exists(&daemon).is_ok_and(|it| {
                it.as_deref()
                    .is_some_and(docker_daemon_json::has_netpipe_runtime)
            })
        {
            let with = DockerRuntimeEntry::new(&program, &words)
                .render_daemon_json(read_if_exists(&daemon)?);
            let with = with.map_err(|error| add_fix_file_hint(error, &daemon))?;
            steps.push(SetupFileStep::plan_write(daemon, with)?);
        }
        for exposed in
            permission_check::find_readable_keys_and_writable_paths(&written, &paths, &program)
        {
            ctx.warn(format!("{}: {}", exposed.what, exposed.fix));
        }
        let mut outdated = Vec::new();
        if options.name_value_pairs() != file.options.name_value_pairs() {
            outdated.extend([BOOT_UNIT, AGENT_UNIT]);
        }
        if written.member != file.member || options.state_dir != file.options.state_dir {
            outdated.push(MEMBER_UNIT);
        }
        Ok(Self {
            ctx,
            steps,
            places: paths,
            is_undo: false,
            has_member,
            has_networks,
            outdated,
            store_move,
        })
    }

    /// Undoes the setup. Packaged files stay, and so do settings: commands still need them.
    pub fn plan_undo(
        given: &HostGlobalOptions,
        paths: SetupPaths,
        interrupt: Interrupt,
    ) -> Result<Self> {
        // A mistake in the settings must not keep a package from being removed.
        let file = SettingsFile::load_from_root(&paths.root);
        let known = file
            .as_ref()
            .map(|file| given.with_defaults_from(&file.options));
        let options = known.as_ref().unwrap_or(given);
        let settings = ResolvedHostOptions {
            state_dir: options.state_dir_or_default(),
            engine: options.engine.clone(),
            host_name: Some(netpipe_sys::boot::read_hostname()?),
            ..ResolvedHostOptions::default()
        };
        let ctx = settings.build_context(StoreAccessMode::Claim, interrupt)?;
        let path = paths.root.join(settings_file::SETTINGS_FILE);
        let is_blank =
            |text: Option<String>| text.is_none_or(|text| settings::has_only_header(&text));
        let mut steps = vec![
            if read_if_exists(&path).is_ok_and(is_blank) {
                SetupFileStep::plan_remove(path)
            } else {
                SetupFileStep::new(path, SetupFileChangeKind::Kept)
            },
            SetupFileStep::plan_remove(paths.cdi_spec_file()),
            SetupFileStep::plan_remove(paths.oci_hook_file()),
        ];
        let podman = PodmanNetworkDirs::detect_under_root(&paths.root);
        // Podman cannot stop a container without its network and that network's plugin.
        let is_idle =
            |link: &PathBuf| link.is_symlink() && podman.read_netpipe_networks().is_empty();
        steps.extend(
            podman
                .plugin_symlink_path()
                .filter(is_idle)
                .map(SetupFileStep::plan_remove),
        );
        steps.extend(units::plan_unit_file_removal(&paths)?);
        steps.extend(compose_sidecar::plan_removal(&paths));
        steps.extend(docker_plugin_stub::plan_write_if_docker_networks_remain(
            &ctx, &paths,
        )?);
        let daemon = paths.docker_daemon_json();
        if let Some(text) = read_if_exists(&daemon)? {
            let without = docker_daemon_json::render_without_runtime(&text)
                .map_err(|it| add_fix_file_hint(it, &daemon))?;
            steps.push(if without == text {
                SetupFileStep::new(daemon, SetupFileChangeKind::Unchanged)
            } else {
                SetupFileStep::plan_write(daemon, without)?
            });
        }
        Ok(Self {
            ctx,
            steps,
            places: paths,
            is_undo: true,
            has_member: true,
            has_networks: false,
            outdated: Vec::new(),
            store_move: None,
        })
    }

    /// Undoes the setup, and also removes the settings and Podman's networks, which no container uses any more.
    pub fn plan_undo_all(
        given: &HostGlobalOptions,
        paths: SetupPaths,
        interrupt: Interrupt,
    ) -> Result<Self> {
        let mut plan = Self::plan_undo(given, paths, interrupt)?;
        let places = &plan.places;
        let podman = PodmanNetworkDirs::detect_under_root(&plan.places.root);
        let mut paths = vec![places.root.join(settings_file::SETTINGS_FILE)];
        paths.extend(podman.read_netpipe_networks().into_keys());
        paths.extend(
            podman
                .plugin_symlink_path()
                .filter(|link| link.is_symlink()),
        );
        plan.steps.retain(|step| !paths.contains(&step.path));
        plan.steps
            .extend(paths.into_iter().map(SetupFileStep::plan_remove));
        plan.steps
            .extend(docker_plugin_stub::plan_removal_if_unused(
                &plan.ctx, places,
            ));
        Ok(plan)
    }

    /// The number of records that the host takes to a new store, if it moves.
    pub fn count_moving_records(&self) -> Option<usize> {
        self.store_move
            .as_ref()
            .map(StoreMove::count_records_to_move)
    }

    /// Runs all steps, and with `starts` has systemd start or stop the units, which it returns. A
    /// failure rolls all of it back.
    pub fn run(&self, starts: bool) -> Result<Vec<&'static str>> {
        let state_dir = &self.ctx.state_dir;
        let is_host = self.places.is_host;
        let fallbacks = FallbackDnsBlockSymlinkDir::new(state_dir);
        let had_dns = fallbacks.is_active();
        if is_host && !self.is_undo && agent::is_old_agent_serving_dns(state_dir) {
            fallbacks.block_docker_dns_for_upgrade();
        }
        let units = match &self.store_move {
            Some(store_move) => store_move.run(&self.ctx, || self.run_steps(starts, had_dns))?,
            None => self.run_steps(starts, had_dns)?,
        };
        if self.is_undo && agent::running_pid(state_dir).is_none() {
            self.stop_dns_server(false);
        } else if starts
            && had_dns
            && fallbacks.is_active()
            && agent::dns_server_pid(state_dir).is_none()
        {
            let _ = systemd::run_systemctl(&["start"], &[DNS_UNIT]);
        }
        Ok(units)
    }

    /// This comes before a reload without the unit's file, after which systemd would never close the server's sockets.
    fn stop_dns_server(&self, stops_unit: bool) {
        if self.places.is_host {
            fallback::stop_dns_and_unblock_fallbacks(&self.ctx.state_dir);
            let _ = stops_unit.then(|| systemd::run_systemctl(&["stop"], &[DNS_UNIT]));
        }
    }

    fn run_steps(&self, starts: bool, had_dns: bool) -> Result<Vec<&'static str>> {
        let units = if starts {
            self.query_units()?
        } else {
            Vec::new()
        };
        let changing = || self.steps.iter().filter(|step| step.is_change());
        let before: Vec<_> = changing().map(|step| fs::read(&step.path).ok()).collect();
        let mut missing: Vec<PathBuf> = changing()
            .flat_map(|it| list_missing_parent_dirs(&it.path))
            .collect();
        missing.sort_by(|one, other| other.cmp(one));
        let noted = fs::read_link(cdi_devices::spec_symlink_path(&self.ctx.state_dir)).ok();
        let had_member = is_taken_over_by_member(&self.ctx.state_dir);
        let changed = |unit: &str| {
            self.outdated.contains(&unit) || changing().any(|step| step.path.ends_with(unit))
        };
        let done = match (starts, self.is_undo) {
            (false, _) => self.write_files(),
            (true, false) => self
                .write_files()
                .and_then(|()| systemd::enable_and_start_units(&units, changed)),
            (true, true) => systemd::stop_and_disable_units(&units)
                .map(|()| self.stop_dns_server(true))
                .and_then(|()| self.write_files())
                .and_then(|()| systemd::daemon_reload()),
        };
        let Err(error) = done else {
            if starts && !self.has_member && !is_taken_over_by_member(&self.ctx.state_dir) {
                // It would take the store over again at the next boot, with default options.
                systemd::disable_if_stopped(MEMBER_UNIT)
                    .unwrap_or_else(|why| self.ctx.warn(why.to_string()));
            }
            if changing().any(|step| step.path.ends_with("plugins/netpipe.json")) {
                let _ = fs::remove_dir(self.places.root.join("etc/docker/plugins"));
            }
            if self.is_undo {
                // It stays if it has keys or settings.
                let _ = fs::remove_dir(self.places.root.join("etc/netpipe"));
                let _ = self
                    .places
                    .podman_scopes_drop_in()
                    .parent()
                    .map(fs::remove_dir);
                let _ = self
                    .places
                    .log_format_drop_in()
                    .parent()
                    .map(fs::remove_dir);
            } else if self.has_networks {
                cdi_devices::sync_cdi_and_podman_networks_or_warn(&self.ctx);
            }
            return Ok(units.iter().map(|unit| unit.name).collect());
        };
        systemd::undo_start_and_enable(&units);
        if !had_dns {
            self.stop_dns_server(starts);
        }
        if !had_member && is_taken_over_by_member(&self.ctx.state_dir) {
            self.reclaim_embedded_store();
        }
        for (step, before) in changing().zip(&before) {
            let back = match before {
                _ if fs::read(&step.path).ok() == *before => Ok(()),
                Some(bytes) => write_atomically(&step.path, bytes),
                None => remove_if_exists(&step.path),
            };
            if let Err(why) = back {
                let path = step.path.display();
                self.ctx.warn(format!("`{path}` is not as it was: {why}"));
            }
        }
        if noted.is_none_or(|path| path == self.places.cdi_spec_file()) {
            let _ = cdi_devices::update_spec_symlink_and_copy(&self.ctx, &self.places);
        }
        // Directories that are not empty by now stay.
        missing.iter().for_each(|path| drop(fs::remove_dir(path)));
        if starts && let Err(why) = systemd::restore_unit_states(&units, changed) {
            self.ctx
                .warn(format!("the services are not as they were: {why}"));
        }
        Err(error.with_hint("nothing was changed"))
    }

    /// Gives the host its store back from a member that has just taken it over. Only the program of
    /// members can read their files.
    fn reclaim_embedded_store(&self) {
        let mut command = Command::new(runc_wrapper::current_exe_path().unwrap_or_default());
        command
            .args(["kv", "take-back", "--state-dir"])
            .arg(&self.ctx.state_dir);
        if !command.output().is_ok_and(|ended| ended.status.success()) {
            let text = "the member has taken this host's store over: netpipe kv take-back";
            self.ctx.warn(text.into());
        }
    }

    /// The units that this host runs, as they are now.
    fn query_units(&self) -> Result<Vec<UnitStatus>> {
        let names = UNIT_TEMPLATES.into_iter().map(|(name, _)| name);
        let names =
            names.filter(|name| *name != DNS_UNIT && (self.has_member || *name != MEMBER_UNIT));
        let mut units = names.map(UnitStatus::query).collect::<Result<Vec<_>>>()?;
        for unit in units.extract_if(.., |unit| unit.is_masked()) {
            let name = unit.name;
            self.ctx
                .warn(format!("{name} is masked: systemctl unmask {name}"));
        }
        Ok(units)
    }

    fn write_files(&self) -> Result<()> {
        // The agent would restore the file of devices before its note is gone.
        let lock = cdi_devices::spec_path_under_saved_setup_root(&self.ctx)
            .map(|_| cdi_devices::lock_spec_file(&self.ctx));
        let _lock = lock.transpose()?;
        self.steps.iter().try_for_each(SetupFileStep::apply)?;
        cdi_devices::update_spec_symlink_and_copy(&self.ctx, &self.places)
    }
}

/// The networks that get devices. A store that the host has not used yet must answer, which finds a
/// mistyped address; otherwise the agent brings the devices up to date when it does.
fn list_networks_for_cdi(
    ctx: &Context,
    paths: &SetupPaths,
    is_known: bool,
) -> Result<Vec<NetworkName>> {
    match ctx.registry().and_then(|registry| registry.networks()) {
        Ok(all) => Ok(all.into_iter().map(|(name, _)| name).collect()),
        Err(error) if is_known && error.kind() == ErrorKind::Unreachable => {
            Ok(cdi_devices::read_networks_in_spec(&paths.cdi_spec_file()))
        }
        Err(error) => Err(error),
    }
}

/// The settings that go with a former store. The same store may only have a new address, and without
/// its prefix it would be another registry.
fn list_dropped_store_settings(
    given: &HostGlobalOptions,
    new: &HostGlobalOptions,
    old: &HostGlobalOptions,
) -> Result<Vec<&'static str>> {
    let pairs = new
        .name_value_pairs()
        .into_iter()
        .zip(old.name_value_pairs());
    let gone = pairs.filter(|((_, new), (_, old))| new.is_none() && old.is_some());
    let gone = gone
        .map(|((key, _), _)| key)
        .filter(|key| key.starts_with("kv-"));
    let gone: Vec<_> = gone
        .filter(|_| !new.remote.is_same_store(&old.remote))
        .collect();
    let is_told = given.remote.kv_prefix.is_some() || given.remote.is_embedded();
    match &old.remote.kv_prefix {
        Some(prefix) if gone.contains(&"kv-prefix") && !is_told => Err(Error::usage(format!(
            "the former store has the prefix `{}`, and the new one is given none",
            escape_and_truncate(prefix)
        ))
        .with_hint("pass --kv-prefix too; '' is for none")),
        _ => Ok(gone),
    }
}

/// The host with its new store, and with the former one if that differs. Adds the host's name to the options.
fn open_new_and_former_stores(
    options: &mut HostGlobalOptions,
    file: &SettingsFile,
    paths: &SetupPaths,
    interrupt: Interrupt,
) -> Result<(Context, Option<Context>)> {
    let mut ctx = options
        .to_settings_with_fabric()?
        .build_context(StoreAccessMode::Report, interrupt.clone())?;
    ctx.require_supported_kernel()?;
    // An image is for many hosts, so it gets neither this one's name nor its records.
    if !paths.is_host && options.state_dir.is_none() {
        return Ok((ctx, None));
    }

    // Records and links keep the host's name, whatever the kernel calls it later.
    let former = open_former_store(&ctx, options, file);
    if let Some(former) = former.as_ref().filter(|_| options.host_name.is_none())
        && former
            .records
            .kv()
            .and_then(host::list_host_names)
            .is_ok_and(|names| names.contains(&former.host))
    {
        options.host_name = Some(former.host.clone());
        ctx = options
            .to_settings_with_fabric()?
            .build_context(StoreAccessMode::Report, interrupt)?;
    }
    if !ctx.records.config().saves_host_name {
        options.host_name = Some(ctx.host.clone());
    }
    Ok((ctx, former))
}

fn add_fix_file_hint(error: Error, path: &Path) -> Error {
    error.with_hint(format!("mend `{}` first", path.display()))
}

/// Completes the setup of a running agent's host: the file of settings where an earlier release has set
/// it up, and the note of the devices where that file names a new state directory.
pub fn ensure_settings_file_and_cdi_symlink(
    ctx: &Context,
    given: &HostGlobalOptions,
) -> Result<()> {
    let file = given.read_settings_file()?;
    let places =
        SetupPaths::under_root(&settings_file::resolve_setup_root(given.custom_state_dir()));
    let is_noted = cdi_devices::spec_symlink_path(&ctx.state_dir).is_symlink();
    if file.text.is_some() && !is_noted && places.cdi_spec_file().exists() {
        let _lock = cdi_devices::lock_spec_file(ctx)?;
        return cdi_devices::update_spec_symlink_and_copy(ctx, &places);
    }
    // Without options there is nothing to save, and an editor may just be replacing the file.
    if file.text.is_some() || file.places.keys().all(|key| key == "state-dir") {
        return Ok(());
    }
    let _lock = cdi_devices::lock_spec_file(ctx)?;
    if file.path.exists() {
        Ok(())
    } else {
        write_atomically(
            &file.path,
            settings::render_settings_file(&file, &file.options, None)?,
        )
    }
}
