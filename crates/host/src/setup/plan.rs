//! Works out what `netpipe setup` and `netpipe setup --undo` have to change. The module `apply`
//! carries the plan out.
//!
//! A setup can also move the host's records from the *embedded* store, a local file, to a shared
//! one. The host may run a member, which takes over the embedded store and shares it with other
//! hosts. A rollback then has to take the store back from that member.

use std::path::Path;

use super::files::read_if_exists;
use super::podman::PodmanNetworkDirs;
use super::store_move::{StoreMove, open_former_store};
use super::units::{self, AGENT_UNIT, BOOT_UNIT, MEMBER_UNIT};
use super::{
    DockerRuntimeEntry, SetupFileChangeKind, SetupFileStep, SetupPaths, cdi_devices,
    compose_sidecar, docker_daemon_json, docker_plugin_stub, permission_check, runc_wrapper,
    settings,
};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_containers::engine_socket;
use netpipe_context::settings_file::{self, KvServeSettings, SettingsFile};
use netpipe_context::{Context, HostGlobalOptions, ResolvedHostOptions, StoreAccessMode};
use netpipe_registry::host;
use netpipe_spec::{NetworkName, escape_and_truncate};
use netpipe_sys::signal::Interrupt;

/// Everything that one run of `netpipe setup` will change. A dry run prints it, and `run` applies
/// it.
pub struct SetupPlan {
    /// The context with the settings that the host will have after the setup.
    pub ctx: Context,
    pub steps: Vec<SetupFileStep>,
    pub paths: SetupPaths,
    pub(super) is_undo: bool,
    /// Whether the host runs a `kv serve` server. Always true for an undo, so that the server's
    /// unit is stopped too.
    pub has_member: bool,
    /// Whether the store is reachable and has networks, for which Podman may need files.
    pub has_networks: bool,
    /// The systemd units that must be restarted because their settings change.
    pub(super) units_to_restart: Vec<&'static str>,
    /// The transfer of the host's records, if the host changes stores.
    pub(super) store_move: Option<StoreMove>,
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

        // The networks include those that move to the store with the host.
        let has_member = member.is_some() || saved_file.member.is_some();
        // An unreachable store is no error if the host has used it before, or if the host runs a
        // member, which this setup may have yet to start.
        let is_known_store = has_member || options.remote.is_same_store(&saved_file.options.remote);
        let mut networks = list_networks_for_cdi(&ctx, &paths, is_known_store)?;
        let store_move = match former {
            Some(former) => StoreMove::plan(&ctx, former, &saved_file, member)?,
            None => None,
        };
        if let Some(store_move) = &store_move {
            store_move.predict_network_names_after_move(&mut networks);
        }
        let has_networks = !networks.is_empty() && !ctx.records.is_offline();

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
        let merged_options =
            file.as_ref().map(|file| cli_options.with_defaults_from(&file.options));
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

        // If Docker networks still use netpipe, a stub plugin file keeps Docker from waiting for
        // the plugin at boot.
        let mut steps = vec![
            plan_settings_file_removal(&paths),
            SetupFileStep::plan_remove(paths.cdi_spec_file()),
            SetupFileStep::plan_remove(paths.oci_hook_file()),
        ];
        steps.extend(plan_podman_plugin_removal(&paths));
        steps.extend(units::plan_unit_file_removal(&paths)?);
        steps.extend(compose_sidecar::plan_removal(&paths));
        steps.extend(docker_plugin_stub::plan_write_if_docker_networks_remain(&ctx, &paths)?);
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
    pub fn plan_setup_undo_for_uninstall(
        cli_options: &HostGlobalOptions,
        paths: SetupPaths,
        interrupt: Interrupt,
    ) -> Result<Self> {
        let mut plan = Self::plan_undo(cli_options, paths, interrupt)?;
        let setup_paths = &plan.paths;
        let podman = PodmanNetworkDirs::detect_under_root(&plan.paths.root);
        let mut removed_paths = vec![setup_paths.root.join(settings_file::SETTINGS_FILE)];
        removed_paths.extend(podman.read_netpipe_networks().into_keys());
        removed_paths.extend(podman.plugin_symlink_path().filter(|link| link.is_symlink()));

        // The ordinary undo may have planned to keep some of these paths, so replace those steps.
        plan.steps.retain(|step| !removed_paths.contains(&step.path));
        plan.steps.extend(removed_paths.into_iter().map(SetupFileStep::plan_remove));
        plan.steps.extend(docker_plugin_stub::plan_removal_if_unused(&plan.ctx, setup_paths));
        Ok(plan)
    }

    /// Returns the number of records that the host takes to a new store, or `None` if it does not
    /// change stores.
    pub fn count_moving_records(&self) -> Option<usize> {
        self.store_move.as_ref().map(StoreMove::count_records_to_move)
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
    let mut options = cli_options.with_defaults_from(&file.options).with_absolute_paths()?;
    options.engine =
        cli_options.engine.clone().or(docker_config_engine).or(file.options.engine.clone());
    options.remote.require_password_in_file()?;
    Ok(options)
}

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
    steps.extend(plan_docker_runtime(paths, program, &hook_options, adds_runtime)?);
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
    if new_options.list_option_names_and_values() != old_file.options.list_option_names_and_values()
    {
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
        return Ok(Some(SetupFileStep::new(path, SetupFileChangeKind::Unchanged)));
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
        .list_option_names_and_values()
        .into_iter()
        .zip(old_options.list_option_names_and_values());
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
    let former = open_former_store(&ctx, options, file)?;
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
    options.to_settings_with_fabric()?.build_context(StoreAccessMode::Report, interrupt)
}

fn store_knows_host(ctx: &Context) -> bool {
    let host_names = ctx.records.kv().and_then(host::list_host_names);
    host_names.is_ok_and(|names| names.contains(&ctx.host))
}

fn add_fix_file_hint(error: Error, path: &Path) -> Error {
    error.with_hint(format!("mend `{}` first", path.display()))
}
