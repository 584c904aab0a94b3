//! The containers of a Compose project, and the sidecar that runs its hooks.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::models::ExecInspectResponse;
use bollard::query_parameters::EventsOptions;
use futures_util::StreamExt;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::time::{Instant, timeout_at};

use crate::api::{
    EngineApiClient, EngineApiError, EngineApiResult, build_query_filter_map, format_unix_timestamp,
};
use crate::engine::EngineClient;
use crate::runc_init::is_full_container_id;
use netpipe_base::{Error, Result};
use netpipe_spec::ComposeName;
use netpipe_spec::Mac;
use netpipe_spec::labels::{
    COMPOSE_HASH_LABEL, COMPOSE_PROJECT_LABEL, compose_project_and_service, is_one_off,
};
use netpipe_spec::topology::find_mac_address;
use netpipe_sys::host_mount_namespace;
use netpipe_sys::signal::Interrupt;

/// Lists entries such as `web:service_started:false`, with commas between them.
const DEPENDS_ON_LABEL: &str = "com.docker.compose.depends_on";

/// Lists the absolute paths of the project's files, with commas between them.
const CONFIG_FILES_LABEL: &str = "com.docker.compose.project.config_files";

/// A container that Compose has created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProjectContainer {
    pub id: String,
    pub name: String,
    pub service: ComposeName,
    pub is_running: bool,
    /// Whether `docker compose run` has created it.
    pub is_one_off: bool,
}

/// The container in which this process runs.
#[derive(Debug, Clone)]
pub struct OwnSidecarContainer {
    pub id: String,
    pub project: ComposeName,
    pub service: ComposeName,
    pub config_hash: String,
    pub is_one_off: bool,
    /// In nanoseconds since 1970.
    pub started: u64,
    pub dependencies: Vec<ComposeName>,
    /// The project's files, on the machine where Compose has run.
    pub files: Vec<PathBuf>,
    health_check: Option<String>,
}

/// How a sidecar's list of hooks has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SidecarHooksOutcome {
    NoneRan,
    /// No more than `commands` hooks have run. Health checks count too, because a hook may look like one.
    Succeeded {
        commands: usize,
    },
    /// With the hook's command.
    Failed(String),
}

/// Engines mount these files from a directory that is named after the container.
fn find_own_container_id() -> Option<String> {
    let files = ["/etc/hostname", "/etc/hosts", "/etc/resolv.conf"].map(Path::new);
    let mut all = host_mount_namespace::list_own_container_mounts().ok()?;
    all.retain(|mount| files.contains(&mount.point.as_path()));

    let parts = all.iter().flat_map(|mount| mount.root.iter().rev());
    parts
        .filter_map(|part| part.to_str())
        .find(|part| is_full_container_id(part))
        .map(Into::into)
}

/// Compose creates a replacement under the name `OLDID_NAME`, and renames it before its start.
fn strip_old_id_name_prefix(name: &str) -> &str {
    match name.split_once('_') {
        Some((id, rest)) if id.len() == 12 && id.bytes().all(|it| it.is_ascii_hexdigit()) => rest,
        _ => name,
    }
}

impl EngineClient {
    /// The containers of a project, running or not: replicas in the order of their numbers, then one-off jobs.
    pub fn list_project_containers(
        &mut self,
        project: &ComposeName,
        interrupt: &Interrupt,
    ) -> Result<Vec<ProjectContainer>> {
        let label = format!("{COMPOSE_PROJECT_LABEL}={project}");
        let mut containers = Vec::new();
        for mut listed in self.list_containers(&[("label", &[&label])], interrupt)? {
            // An image can carry any of Compose's labels.
            self.remove_image_labels(&mut listed.labels, interrupt)?;
            let names = compose_project_and_service(&listed.labels)
                .filter(|_| listed.labels.contains_key(COMPOSE_HASH_LABEL));
            let Some((_, service)) = names else { continue };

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

        containers.sort_by_key(|it| {
            (
                it.is_one_off,
                it.name.len(),
                it.name.clone(),
                !it.is_running,
            )
        });
        Ok(containers)
    }

    /// None if Compose has not created this process's container.
    pub fn find_own_sidecar(
        &mut self,
        interrupt: &Interrupt,
    ) -> Result<Option<OwnSidecarContainer>> {
        let id = find_own_container_id().ok_or_else(|| {
            Error::failed("cannot determine the ID of the sidecar's container")
                .with_hint("do not mount a file at /etc/hostname in the sidecar")
        })?;
        let found =
            self.run_request(&id, interrupt, async |api| api.inspect_container(&id).await)?;
        let config = found.config.unwrap_or_default();
        let labels = BTreeMap::from_iter(config.labels.unwrap_or_default());
        let Some(((project, service), hash)) =
            compose_project_and_service(&labels).zip(labels.get(COMPOSE_HASH_LABEL))
        else {
            return Ok(None);
        };

        let started = found.state.and_then(|state| {
            let time = OffsetDateTime::parse(&state.started_at?, &Rfc3339).ok()?;
            time.unix_timestamp_nanos().try_into().ok()
        });
        let dependencies = labels
            .get(DEPENDS_ON_LABEL)
            .into_iter()
            .flat_map(|text| text.split(','));
        let health_check = config
            .healthcheck
            .and_then(|check| Some(check.test?.get(1..)?.join(" ")));
        Ok(Some(OwnSidecarContainer {
            id,
            project,
            service,
            config_hash: hash.clone(),
            is_one_off: is_one_off(&labels),
            started: started
                .ok_or_else(|| Error::failed("the engine does not say when the sidecar started"))?,
            dependencies: dependencies
                .filter_map(|entry| entry.split(':').next()?.parse().ok())
                .collect(),
            files: labels
                .get(CONFIG_FILES_LABEL)
                .into_iter()
                .flat_map(|text| text.split(','))
                .map(Into::into)
                .collect(),
            health_check: health_check.filter(|command| !command.is_empty()),
        }))
    }

    /// Waits until a hook fails, or none has run for the time `quiet`. Compose does not mark the last hook.
    pub fn wait_for_compose_hooks(
        &mut self,
        sidecar: &OwnSidecarContainer,
        quiet: Duration,
        interrupt: &Interrupt,
        on_hook: &dyn Fn(),
    ) -> Result<SidecarHooksOutcome> {
        self.run_request(&sidecar.id, interrupt, async |api| {
            wait_for_hook_execs(api, sidecar, quiet, on_hook).await
        })
    }
}

async fn wait_for_hook_execs(
    api: &mut EngineApiClient,
    sidecar: &OwnSidecarContainer,
    quiet: Duration,
    on_hook: &dyn Fn(),
) -> EngineApiResult<SidecarHooksOutcome> {
    let options = EventsOptions {
        since: Some(format_unix_timestamp(Duration::from_nanos(sidecar.started))),
        until: None,
        filters: build_query_filter_map(&[("type", &["container"]), ("container", &[&sidecar.id])]),
    };
    let mut messages = api.stream_events(options).await?;
    // The commands of the hooks that have not ended, by their exec IDs.
    let mut running = BTreeMap::<String, String>::new();
    let mut has_hooks = false;
    let mut commands = 0;
    let mut deadline = Instant::now() + quiet;

    loop {
        let Ok(message) = timeout_at(deadline, messages.next()).await else {
            if running.is_empty() {
                return Ok(if has_hooks {
                    SidecarHooksOutcome::Succeeded { commands }
                } else {
                    SidecarHooksOutcome::NoneRan
                });
            }
            // A command that could not start has no `exec_die`.
            for (id, command) in std::mem::take(&mut running) {
                let exec = inspect_exec(api, &id).await?;
                if exec.running == Some(true) {
                    running.insert(id, command);
                } else if exec.exit_code != Some(0) {
                    return Ok(SidecarHooksOutcome::Failed(command));
                }
            }
            deadline = Instant::now() + quiet;
            continue;
        };

        let message = message.ok_or(EngineApiError::Silent)??;
        let action = message.action.unwrap_or_default();
        let mut attributes = message
            .actor
            .and_then(|actor| actor.attributes)
            .unwrap_or_default();
        let id = attributes.remove("execID").unwrap_or_default();

        if let Some(command) = action.strip_prefix("exec_create: ").map(str::trim_end) {
            commands += 1;
            let is_check = sidecar
                .health_check
                .as_ref()
                .is_some_and(|check| command.ends_with(check.trim_end()));
            if is_check {
                continue;
            }
            // Unlike a hook, a command of `docker compose exec` has an input.
            let exec = inspect_exec(api, &id).await?;
            if exec.open_stdin == Some(true) {
                continue;
            }
            on_hook();
            running.insert(id, command.to_owned());
            has_hooks = true;
        } else if action == "exec_die" {
            let Some(command) = running.remove(&id) else {
                continue;
            };
            if attributes.get("exitCode").is_none_or(|code| code != "0") {
                return Ok(SidecarHooksOutcome::Failed(command));
            }
        } else if !matches!(action.as_str(), "exec" | "exec_died") {
            // Those two are Podman's, which name no command and only prolong the wait.
            continue;
        }
        deadline = Instant::now() + quiet;
    }
}

/// All fields are empty if the engine has forgotten the command.
async fn inspect_exec(api: &mut EngineApiClient, id: &str) -> EngineApiResult<ExecInspectResponse> {
    match api
        .request_object(async |client| client.inspect_exec(id).await)
        .await
    {
        Err(fault) if fault.is_not_found() => Ok(ExecInspectResponse::default()),
        answer => answer,
    }
}

/// The `mac_address` in the files of a container's Compose project, if they are on this host.
pub fn read_mac_from_compose_files(labels: &BTreeMap<String, String>) -> Option<Mac> {
    const MAX_COMPOSE_FILE_BYTES: u64 = 1 << 20;
    let (_, service) = netpipe_spec::labels::compose_project_and_service(labels)?;
    let paths = labels
        .get(CONFIG_FILES_LABEL)?
        .split(',')
        .take(16)
        .map(Path::new);
    let files = paths.filter(|path| path.is_absolute() && path.is_file());
    let read = |path| {
        String::from_utf8(netpipe_base::file::read_first_bytes(path, MAX_COMPOSE_FILE_BYTES).ok()?)
            .ok()
    };
    find_mac_address(&Vec::from_iter(files.filter_map(read)), &service)
}

#[cfg(test)]
mod tests {
    use super::strip_old_id_name_prefix;

    #[test]
    fn a_replacement_has_the_name_that_it_will_get() {
        assert_eq!(
            strip_old_id_name_prefix("0123456789ab_shop-web-1"),
            "shop-web-1"
        );
        assert_eq!(strip_old_id_name_prefix("beef_web_1"), "beef_web_1");
    }
}
