//! Lists the containers of a Compose project, and follows the hooks that Compose runs in its sidecar.
//!
//! The engine sees each hook as an exec. Health checks and `docker compose exec` are execs too, and
//! have to be told apart from hooks.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use bollard::models::{ContainerState, EventMessage, ExecInspectResponse, HealthConfig};
use bollard::query_parameters::EventsOptions;
use futures_util::StreamExt;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::time::{Instant, timeout_at};

use crate::api::{
    EngineApiClient, EngineApiError, EngineApiResult, build_query_filter_map, format_unix_timestamp,
};
use crate::compose_config::DeclaredHook;
use crate::engine::EngineClient;
use crate::runc_init::is_full_container_id;
use netpipe_base::{Error, Result};
use netpipe_spec::ComposeName;
use netpipe_spec::Mac;
use netpipe_spec::labels::{
    COMPOSE_HASH_LABEL, COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL, compose_project_and_service,
    is_one_off,
};
use netpipe_spec::topology::find_mac_address;
use netpipe_sys::host_mount_namespace;
use netpipe_sys::signal::Interrupt;

/// The label with a service's dependencies: comma-separated entries such as
/// `web:service_started:false`.
const DEPENDS_ON_LABEL: &str = "com.docker.compose.depends_on";

/// The label with the comma-separated absolute paths of the project's Compose files.
const CONFIG_FILES_LABEL: &str = "com.docker.compose.project.config_files";

const WORKING_DIR_LABEL: &str = "com.docker.compose.project.working_dir";

/// The wait after the last declared hook, in which a further hook would show that this host's files
/// are not those that Compose has read.
const LAST_HOOK_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProjectContainer {
    pub id: String,
    pub name: String,
    pub service: ComposeName,
    /// Whether the container is running or paused.
    pub is_running: bool,
    /// Whether `docker compose run` created the container.
    pub is_one_off: bool,
}

#[derive(Debug, Clone)]
pub struct OwnSidecarContainer {
    pub id: String,
    pub project: ComposeName,
    pub service: ComposeName,
    /// Compose's hash of the service's configuration.
    pub config_hash: String,
    pub is_one_off: bool,
    /// When the container started, in nanoseconds since the Unix epoch.
    pub started: u64,
    pub dependencies: Vec<String>,
    /// The paths of the project's Compose files, on the machine where Compose ran.
    pub files: Vec<String>,
    pub directory: Option<String>,
    /// The command of the container's health check, if it has one.
    health_check: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SidecarHooksOutcome {
    /// The hooks with these commands, which may be none, have succeeded.
    Succeeded(Vec<String>),
    /// The hook with this command failed.
    Failed(String),
}

/// How the hooks that have run relate to those in the project's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeclaredHooksRunStatus {
    All,
    /// The last ones are missing.
    Partial {
        declared: usize,
    },
    /// The files cannot be read, or have other hooks.
    Unknown,
}

impl DeclaredHooksRunStatus {
    pub fn compare(commands: &[String], declared: Option<&[DeclaredHook]>) -> Self {
        let Some(declared) = declared.filter(|declared| commands.len() <= declared.len()) else {
            return Self::Unknown;
        };
        let mut pairs = declared.iter().zip(commands);
        if !pairs.all(|(hook, command)| hook.matches_command(command)) {
            Self::Unknown
        } else if commands.len() < declared.len() {
            Self::Partial { declared: declared.len() }
        } else {
            Self::All
        }
    }
}

impl EngineClient {
    pub fn has_host_network(&mut self, id: &str, interrupt: &Interrupt) -> Result<bool> {
        let inspected =
            self.run_request(id, interrupt, async |api| api.inspect_container(id).await)?;
        let mode = inspected.host_config.and_then(|config| config.network_mode);
        Ok(mode.as_deref() == Some("host"))
    }

    /// Lists a project's containers, running or not. They are sorted by name length and then name,
    /// which puts a service's replicas in numeric order. One-off jobs come last.
    pub fn list_project_containers(
        &mut self,
        project: &ComposeName,
        interrupt: &Interrupt,
    ) -> Result<Vec<ProjectContainer>> {
        let label = format!("{COMPOSE_PROJECT_LABEL}={project}");
        let mut containers = Vec::new();
        for mut listed in self.list_containers(&[("label", &[&label])], interrupt)? {
            // An image that Compose has built has some of Compose's labels, and passes them on to
            // any container that runs it. So remove the image's labels: only the container's own
            // labels show that Compose has created it.
            self.remove_image_labels(&mut listed.labels, interrupt)?;
            if !listed.labels.contains_key(COMPOSE_HASH_LABEL) {
                continue;
            }
            let Some((_, service)) = compose_project_and_service(&listed.labels) else {
                continue;
            };

            // When Compose recreates a container, the new one has a temporary name until shortly
            // before it starts.
            if listed.state == "created" {
                listed.name = strip_old_id_name_prefix(&listed.name).to_owned();
            }
            containers.push(ProjectContainer {
                is_running: matches!(listed.state.as_str(), "running" | "paused"),
                is_one_off: is_one_off(&listed.labels),
                id: listed.id,
                name: listed.name,
                service,
            });
        }

        containers.sort_by(|a, b| {
            let by_one_off = a.is_one_off.cmp(&b.is_one_off);
            let by_name = a.name.len().cmp(&b.name.len()).then(a.name.cmp(&b.name));
            // A container and its replacement have the same name, so put the running one first.
            let running_first = b.is_running.cmp(&a.is_running);
            by_one_off.then(by_name).then(running_first)
        });
        Ok(containers)
    }

    /// Inspects the container in which this process runs.
    ///
    /// # Errors
    /// A usage error if the container's labels name no Compose project that netpipe can record.
    pub fn find_own_sidecar(&mut self, interrupt: &Interrupt) -> Result<OwnSidecarContainer> {
        let id = require_own_container_id()?;
        let inspected =
            self.run_request(&id, interrupt, async |api| api.inspect_container(&id).await)?;
        let config = inspected.config.unwrap_or_default();
        let labels = BTreeMap::from_iter(config.labels.unwrap_or_default());
        let require_label = |name: &str| {
            labels.get(name).ok_or_else(|| {
                Error::usage("cannot run a hook: Docker Compose has not created this container")
                    .with_hint("start the sidecar with `docker compose up`")
            })
        };
        let config_hash = require_label(COMPOSE_HASH_LABEL)?;
        let project = require_label(COMPOSE_PROJECT_LABEL)?.parse()?;
        let service = require_label(COMPOSE_SERVICE_LABEL)?.parse()?;
        let started = inspected
            .state
            .and_then(parse_start_nanos)
            .ok_or_else(|| Error::failed("the engine does not report when the sidecar started"))?;

        Ok(OwnSidecarContainer {
            id,
            project,
            service,
            config_hash: config_hash.clone(),
            is_one_off: is_one_off(&labels),
            started,
            dependencies: parse_dependencies(&labels),
            files: split_comma_separated_label(&labels, CONFIG_FILES_LABEL)
                .into_iter()
                .map(String::from)
                .collect(),
            directory: labels.get(WORKING_DIR_LABEL).cloned(),
            health_check: config.healthcheck.and_then(parse_health_check_command),
        })
    }

    /// Returns whether this process in a sidecar descends from `docker compose exec` or `run`. Unlike a
    /// hook, those get an open input from the engine. The process's own input may be a here-document.
    pub fn is_own_session_interactive(&mut self, interrupt: &Interrupt) -> Result<bool> {
        // Each exec leads its own session, and the sidecar has the host's process IDs.
        let session = nix::unistd::getsid(None).map_or(-1, |pid| i64::from(pid.as_raw()));
        let id = require_own_container_id()?;
        self.run_request(&id, interrupt, async |api| {
            let inspected = api.inspect_container(&id).await?;
            for exec_id in inspected.exec_ids.unwrap_or_default() {
                let exec = inspect_exec(api, &exec_id).await?;
                if exec.pid == Some(session) {
                    return Ok(exec.open_stdin == Some(true));
                }
            }
            Ok(inspected.state.and_then(|state| state.pid) == Some(session)
                && inspected.config.and_then(|config| config.open_stdin) == Some(true))
        })
    }

    /// Waits until a hook fails, the `declared` hooks have run, or no hook has run for `quiet_period`.
    /// Calls `on_hook` when a hook starts.
    pub fn wait_for_compose_hooks(
        &mut self,
        sidecar: &OwnSidecarContainer,
        declared: Option<&[DeclaredHook]>,
        quiet_period: Duration,
        interrupt: &Interrupt,
        on_hook: &dyn Fn(),
    ) -> Result<SidecarHooksOutcome> {
        self.run_request(&sidecar.id, interrupt, async |api| {
            wait_for_hook_execs(api, sidecar, declared, quiet_period, on_hook).await
        })
    }
}

fn require_own_container_id() -> Result<String> {
    find_own_container_id().ok_or_else(|| {
        Error::failed("cannot determine the ID of the sidecar's container")
            .with_hint("do not mount a file at /etc/hostname in the sidecar")
    })
}

/// Finds the id of this process's container in its mount table. Engines mount /etc/hostname,
/// /etc/hosts and /etc/resolv.conf from a directory named after that id.
pub fn find_own_container_id() -> Option<String> {
    let files = ["/etc/hostname", "/etc/hosts", "/etc/resolv.conf"].map(Path::new);
    let mut mounts = host_mount_namespace::list_own_container_mounts().ok()?;
    mounts.retain(|mount| files.contains(&mount.point.as_path()));

    // A mount's `root` is the path of its source within that filesystem, such as
    // `/var/lib/docker/containers/<ID>/hostname`. Search that path from its end.
    mounts
        .iter()
        .flat_map(|mount| mount.root.iter().rev())
        .filter_map(|part| part.to_str())
        .find(|part| is_full_container_id(part))
        .map(Into::into)
}

/// Removes the `<OLD_ID>_` prefix from a container name. Compose creates a replacement container
/// under such a name, and renames it before starting it.
fn strip_old_id_name_prefix(name: &str) -> &str {
    match name.split_once('_') {
        Some((id, rest)) if id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
            rest
        }
        _ => name,
    }
}

fn parse_start_nanos(state: ContainerState) -> Option<u64> {
    let time = OffsetDateTime::parse(&state.started_at?, &Rfc3339).ok()?;
    time.unix_timestamp_nanos().try_into().ok()
}

fn split_comma_separated_label<'a>(
    labels: &'a BTreeMap<String, String>,
    name: &str,
) -> Vec<&'a str> {
    match labels.get(name) {
        Some(text) => text.split(',').collect(),
        None => Vec::new(),
    }
}

fn parse_dependencies(labels: &BTreeMap<String, String>) -> Vec<String> {
    split_comma_separated_label(labels, DEPENDS_ON_LABEL)
        .into_iter()
        .filter_map(|entry| entry.split(':').next().map(String::from))
        .collect()
}

fn parse_health_check_command(check: HealthConfig) -> Option<String> {
    // The first word is the kind of check, such as `CMD` or `CMD-SHELL`.
    let words = check.test?;
    let (_kind, arguments) = words.split_first()?;
    let command = arguments.join(" ");
    (!command.is_empty()).then_some(command)
}

async fn wait_for_hook_execs(
    api: &mut EngineApiClient,
    sidecar: &OwnSidecarContainer,
    declared: Option<&[DeclaredHook]>,
    quiet_period: Duration,
    on_hook: &dyn Fn(),
) -> EngineApiResult<SidecarHooksOutcome> {
    // Ask for past events too, back to the sidecar's start, because a hook may have run before this
    // subscription.
    let options = EventsOptions {
        since: Some(format_unix_timestamp(Duration::from_nanos(sidecar.started))),
        until: None,
        filters: build_query_filter_map(&[("type", &["container"]), ("container", &[&sidecar.id])]),
    };
    let mut messages = api.stream_events(options).await?;
    let mut hooks = HookTracker { declared, commands: Vec::new(), running: BTreeMap::new() };
    let mut deadline = hooks.choose_deadline_for_next_hook_event(quiet_period);

    loop {
        let progress = match timeout_at(deadline, messages.next()).await {
            Ok(Some(message)) => hooks.handle_event(api, sidecar, message?, on_hook).await?,
            Ok(None) => return Err(EngineApiError::NoResponse),
            // Nothing has happened for the whole quiet period. If a hook still seems to be running,
            // it is either slow or has failed without an event, so the engine is asked.
            Err(_quiet_period_over) => {
                if hooks.running.is_empty() {
                    return Ok(SidecarHooksOutcome::Succeeded(hooks.commands));
                }
                hooks.poll_running_hooks_for_failure(api).await?
            }
        };

        match progress {
            HookProgress::Unrelated => {}
            HookProgress::Active => {
                deadline = hooks.choose_deadline_for_next_hook_event(quiet_period);
            }
            HookProgress::Failed(command) => return Ok(SidecarHooksOutcome::Failed(command)),
        }
    }
}

enum HookProgress {
    /// The event is not about a hook, so the quiet period keeps running.
    Unrelated,
    /// A hook has started, is running or has succeeded, so the quiet period starts again.
    Active,
    Failed(String),
}

struct HookTracker<'d> {
    declared: Option<&'d [DeclaredHook]>,
    /// The commands of all hooks so far, in order.
    commands: Vec<String>,
    /// The commands of the hooks that are still running, by exec id.
    running: BTreeMap<String, String>,
}

impl HookTracker<'_> {
    fn choose_deadline_for_next_hook_event(&self, quiet_period: Duration) -> Instant {
        let has_finished = self.running.is_empty()
            && DeclaredHooksRunStatus::compare(&self.commands, self.declared)
                == DeclaredHooksRunStatus::All;
        Instant::now() + if has_finished { LAST_HOOK_DELAY } else { quiet_period }
    }

    async fn handle_event(
        &mut self,
        api: &mut EngineApiClient,
        sidecar: &OwnSidecarContainer,
        message: EventMessage,
        on_hook: &dyn Fn(),
    ) -> EngineApiResult<HookProgress> {
        let action = message.action.unwrap_or_default();
        let mut attributes = message.actor.and_then(|actor| actor.attributes).unwrap_or_default();
        let exec_id = attributes.remove("execID").unwrap_or_default();

        if let Some(command) = action.strip_prefix("exec_create: ").map(str::trim_end) {
            // A hook may have the same command as the health check.
            let next_hook = self.declared.and_then(|hooks| hooks.get(self.commands.len()));
            let is_next_hook = next_hook.is_some_and(|hook| hook.to_line() == command);
            if !is_next_hook && !is_hook_exec(api, sidecar, &exec_id, command).await? {
                return Ok(HookProgress::Unrelated);
            }

            on_hook();
            self.running.insert(exec_id, command.to_owned());
            self.commands.push(command.to_owned());
            return Ok(HookProgress::Active);
        }

        Ok(match action.as_str() {
            "exec_die" => {
                let has_succeeded = attributes.get("exitCode").is_some_and(|code| code == "0");
                self.record_hook_exec_exit(&exec_id, has_succeeded)
            }
            // These Podman events name no command, so they only extend the wait.
            "exec" | "exec_died" => HookProgress::Active,
            _ => HookProgress::Unrelated,
        })
    }

    /// Handles the end of an exec. An exec that was not tracked as a hook, such as a health check,
    /// is unrelated.
    fn record_hook_exec_exit(&mut self, exec_id: &str, has_succeeded: bool) -> HookProgress {
        match self.running.remove(exec_id) {
            Some(_) if has_succeeded => HookProgress::Active,
            Some(command) => HookProgress::Failed(command),
            None => HookProgress::Unrelated,
        }
    }

    /// Inspects each running hook, because a command that failed to start sends no `exec_die` event.
    async fn poll_running_hooks_for_failure(
        &mut self,
        api: &mut EngineApiClient,
    ) -> EngineApiResult<HookProgress> {
        // Empty `running`, and put back the hooks that are still at work. A hook that has stopped
        // without exit code 0 has failed, and so has one that the engine no longer knows.
        for (exec_id, command) in std::mem::take(&mut self.running) {
            let exec = inspect_exec(api, &exec_id).await?;
            if exec.running == Some(true) {
                self.running.insert(exec_id, command);
            } else if exec.exit_code != Some(0) {
                return Ok(HookProgress::Failed(command));
            }
        }
        Ok(HookProgress::Active)
    }
}

/// Returns whether an exec is a hook, rather than a health check or `docker compose exec`.
async fn is_hook_exec(
    api: &mut EngineApiClient,
    sidecar: &OwnSidecarContainer,
    id: &str,
    command: &str,
) -> EngineApiResult<bool> {
    // Compare just the end of the command, because the engine puts a shell such as `/bin/sh -c` in
    // front of a `CMD-SHELL` check.
    let is_health_check =
        sidecar.health_check.as_ref().is_some_and(|check| command.ends_with(check.trim_end()));
    if is_health_check {
        return Ok(false);
    }

    // Unlike hooks, the commands of `docker compose exec` have stdin open by default.
    let exec = inspect_exec(api, id).await?;
    Ok(exec.open_stdin != Some(true))
}

/// Inspects an exec. Returns an empty response if the engine no longer knows the exec.
async fn inspect_exec(api: &mut EngineApiClient, id: &str) -> EngineApiResult<ExecInspectResponse> {
    match api.request_json_object_with_timeout(async |client| client.inspect_exec(id).await).await {
        Err(error) if error.is_not_found() => Ok(ExecInspectResponse::default()),
        result => result,
    }
}

/// Reads the service's `mac_address` from the files of the container's Compose project, if those
/// files are on this host.
pub fn read_mac_from_compose_files(labels: &BTreeMap<String, String>) -> Option<Mac> {
    const MAX_COMPOSE_FILES: usize = 16;
    const MAX_COMPOSE_FILE_BYTES: u64 = 1 << 20;

    let (_, service) = netpipe_spec::labels::compose_project_and_service(labels)?;

    // The paths come from a container's label, so limit how much is read. Skip any path that is not
    // an absolute path to a regular file.
    let paths = labels.get(CONFIG_FILES_LABEL)?.split(',').take(MAX_COMPOSE_FILES).map(Path::new);
    let files = paths.filter(|path| path.is_absolute() && path.is_file());
    let read_file = |path| netpipe_base::file::read_text(path, MAX_COMPOSE_FILE_BYTES).ok();

    find_mac_address(&Vec::from_iter(files.filter_map(read_file)), &service)
}

#[cfg(test)]
mod tests {
    use super::strip_old_id_name_prefix;

    #[test]
    fn a_replacement_has_the_name_that_it_will_get() {
        assert_eq!(strip_old_id_name_prefix("0123456789ab_shop-web-1"), "shop-web-1");
        assert_eq!(strip_old_id_name_prefix("beef_web_1"), "beef_web_1");
    }
}
