//! Reads a container that is currently starting from its engine's files, because the engine keeps
//! it locked until netpipe's OCI hook has finished. The mounts in its bundle's `config.json` lead
//! to the engine's data directory.

mod docker;
mod network_aliases;
mod podman;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde::de::DeserializeOwned;

pub use docker::read_labels_of_starting_containers;

use crate::container::Container;
use crate::engine_socket;
use crate::runc_init::is_full_container_id;
use crate::volumes::mount_likely_holds_data;
use netpipe_base::{Error, Result, ResultExt, file};
use netpipe_spec::escape_and_truncate;
use netpipe_spec::labels::is_netpipe_label;
use netpipe_sys::netns::Netns;
use netpipe_sys::procfile;

/// The maximum size of a container's JSON file, and of the state that an OCI runtime passes to a
/// hook.
pub const MAX_CONTAINER_JSON_BYTES: u64 = 16 << 20;

/// A container that is currently starting, as read from its engine's files, and the location of the
/// engine's other containers.
#[derive(Debug, Clone)]
pub struct StartingContainer {
    pub container: Container,
    /// The names of the networks that the container requests through netpipe's CDI devices.
    pub devices: Vec<String>,
    /// Whether the container is known never to have run before, and so cannot have been attached
    /// under any name. Always false for Podman.
    pub is_new: bool,
    /// Whether the container is in a network that uses Docker's embedded DNS server.
    pub uses_docker_dns: bool,
    /// Whether Docker makes the container share another container's network namespace.
    pub shares_network: bool,
    pub network_aliases: network_aliases::NetworkAliases,
    containers_dir: EngineContainersDir,
}

#[derive(Debug, Clone)]
enum EngineContainersDir {
    Docker(PathBuf),
    Podman(PathBuf),
}

impl StartingContainer {
    /// Parses the state from an OCI runtime, and reads the container's files from the engine's
    /// directory.
    pub fn from_oci_state_json(state_json: &[u8]) -> Result<Self> {
        let state: OciState = serde_json::from_slice(state_json)
            .or_fail_with(|| "invalid container state".into())
            .map_err(|error| error.with_hint(CALLED_BY_ENGINES_HINT))?;
        // A hook runs once the container's process exists. A state without a PID or a full id
        // therefore suggests that someone has run the command by hand.
        if state.pid == 0 || !is_full_container_id(&state.id) {
            let id = escape_and_truncate(&state.id);
            return Err(Error::failed(format!("container `{id}` has no process"))
                .with_hint(CALLED_BY_ENGINES_HINT));
        }

        let config: OciConfig = read_json(&state.bundle.join("config.json"))?;
        Self::from_engine_files(&state, config)
    }

    /// Finds the Docker container for which this network namespace was created. Returns `None` if
    /// there is no such container, or on any error.
    pub fn find_by_netns_or_none(netns: &Netns) -> Option<Self> {
        Self::find_by_netns(netns).ok().flatten()
    }

    /// Finds the Docker container for which this network namespace was created. Returns `None` if
    /// no such container has a process in it.
    pub fn find_by_netns(netns: &Netns) -> Result<Option<Self>> {
        let pids = list_pids_descending()?;
        let host_netns = Netns::current()?;

        // Try the highest PIDs first, because a starting container's process is among the newest.
        // Several processes may be in the namespace, such as a running container's children and
        // sidecars.
        for pid in pids {
            if !netns.is_at_path(&proc_pid_path(pid, "ns/net")) {
                continue;
            }
            // Skip a process that was not started by containerd's shim, such as a child of the
            // container's program.
            let Some((id, bundle)) = find_oci_bundle_of_pid(pid, &host_netns) else {
                continue;
            };
            let config: OciConfig = read_json(&bundle.join("config.json"))?;
            // This container merely shares the namespace, which was created for another one.
            if config.joins_existing_netns() {
                continue;
            }

            let state = OciState {
                id,
                pid: read_init_pid(&bundle).unwrap_or(pid),
                bundle,
                annotations: config.annotations.clone(),
            };
            return Self::from_engine_files(&state, config).map(Some);
        }
        Ok(None)
    }

    fn from_engine_files(state: &OciState, config: OciConfig) -> Result<Self> {
        let mut starting = match docker::find_container_dir(&state.id, &config) {
            Some(directory) => docker::read_starting_container(state, &config, &directory)?,
            None => podman::read_starting_container(state, &config)?,
        };

        // The rest comes from the OCI configuration, and is the same for both engines. Each of
        // netpipe's CDI devices shows up there as a `createRuntime` hook.
        starting.container.has_volume = config.mounts.iter().any(OciMount::is_writable_data_volume);
        starting.container.described_in = Some(starting.containers_dir().to_owned());
        starting.devices = config
            .hooks
            .create_runtime
            .into_iter()
            .filter_map(|hook| parse_network_name_from_oci_hook(&hook))
            .collect();
        Ok(starting)
    }

    /// Recounts a Podman container's networks from its interfaces, ignoring the `excluded` names.
    pub fn update_network_count_from_interfaces(&mut self, excluded: &[&str]) {
        if let Some(pid) = self.container.pid {
            self.container.networks = podman::count_interfaces_excluding(pid, excluded);
        }
    }

    /// Returns the file that Docker mounts as /etc/hosts, unless the user mounts a different file.
    pub fn docker_hosts_file(&self) -> PathBuf {
        self.containers_dir().join(&self.container.id).join("hosts")
    }

    pub fn is_docker(&self) -> bool {
        matches!(self.containers_dir, EngineContainersDir::Docker(_))
    }

    /// Returns the URL of the container's engine: `configured_url` if it is for that engine, and
    /// otherwise the engine's default socket. A URL counts as Podman's if it contains `podman`, and
    /// as Docker's otherwise. The check is needed because both engines read the same CDI file, and
    /// so pass the same URL.
    pub fn engine_url(&self, configured_url: Option<String>) -> String {
        let default_socket = match self.containers_dir {
            EngineContainersDir::Docker(_) => engine_socket::DOCKER_SOCKET,
            EngineContainersDir::Podman(_) => engine_socket::PODMAN_SOCKET,
        };
        let is_for_this_engine = |url: &String| {
            let is_docker_url = !url.contains("podman");
            is_docker_url == self.is_docker()
        };
        configured_url
            .filter(is_for_this_engine)
            .unwrap_or_else(|| format!("unix://{default_socket}"))
    }

    pub(super) fn containers_dir(&self) -> &Path {
        let (EngineContainersDir::Docker(directory) | EngineContainersDir::Podman(directory)) =
            &self.containers_dir;
        directory
    }

    /// Finds a container of the same engine by name or id, using only the engine's files.
    pub fn find_container(&self, name: &str) -> Result<Container> {
        // The starting container itself has been read already, with its labels and its new PID.
        if name == self.container.name || name == self.container.id {
            return Ok(self.container.clone());
        }

        let container = find_container_on_disk(self.containers_dir(), name)?;
        let not_found =
            || Error::not_found(format!("no such container: {}", escape_and_truncate(name)));
        container.ok_or_else(not_found)
    }
}

/// The container state that an OCI runtime passes to a hook (runtime-spec, runtime.md).
#[derive(Debug, Deserialize)]
struct OciState {
    id: String,
    #[serde(default)]
    pid: u32,
    bundle: PathBuf,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

/// A container's OCI runtime configuration (runtime-spec, config.md).
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct OciConfig {
    hostname: Option<String>,
    mounts: Vec<OciMount>,
    hooks: OciHooks,
    root: OciRootfs,
    annotations: BTreeMap<String, String>,
    linux: OciLinuxConfig,
    process: OciProcess,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct OciProcess {
    capabilities: OciCapabilities,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct OciCapabilities {
    /// The bounding set: the capabilities that the container's processes can gain at most.
    bounding: Option<Vec<String>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct OciLinuxConfig {
    namespaces: Vec<OciNamespace>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct OciNamespace {
    #[serde(rename = "type")]
    kind: String,
    /// The path of the namespace to join; empty if a new namespace is created.
    path: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct OciRootfs {
    path: PathBuf,
}

impl OciConfig {
    /// Returns all ancestor directories of the container's root file system and mount sources. The
    /// engine's data directory is normally among them, whatever the user has mounted.
    fn mount_source_ancestors(&self) -> impl Iterator<Item = &Path> {
        let sources = self.mounts.iter().map(|mount| &mount.source);
        std::iter::once(&self.root.path)
            .chain(sources)
            .filter(|path| path.is_absolute())
            .flat_map(|path| path.ancestors())
    }

    fn joins_existing_netns(&self) -> bool {
        self.linux
            .namespaces
            .iter()
            .any(|namespace| namespace.kind == "network" && !namespace.path.is_empty())
    }

    fn resolv_conf_mount_source_path(&self) -> Option<&Path> {
        // Search from the end, because a later mount at the same path covers an earlier one.
        self.mounts
            .iter()
            .rfind(|mount| mount.destination == Path::new("/etc/resolv.conf"))
            .map(|mount| mount.source.as_path())
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct OciMount {
    source: PathBuf,
    /// The mount point in the container. Podman's named volumes use the key `dest`, and have no
    /// source.
    #[serde(alias = "dest")]
    destination: PathBuf,
    options: Vec<String>,
}

impl OciMount {
    /// Returns whether the mount looks like a place where the container keeps data: it is writable,
    /// no `tmpfs`, and at a path that likely holds data.
    pub(super) fn is_writable_data_volume(&self) -> bool {
        // The option `rro` means recursively read-only.
        let is_writable = !self.options.iter().any(|option| option == "ro" || option == "rro");
        is_writable
            && self.source != Path::new("tmpfs")
            && mount_likely_holds_data(&self.source, &self.destination)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct OciHooks {
    create_runtime: Vec<OciHook>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct OciHook {
    args: Vec<String>,
    env: Vec<String>,
}

fn list_pids_descending() -> Result<Vec<u32>> {
    let mut pids: Vec<u32> = std::fs::read_dir("/proc")
        .or_fail_with(|| "cannot read /proc".into())?
        .flatten()
        .map(|entry| entry.file_name())
        .filter_map(|name| name.to_str()?.parse().ok())
        .collect();
    pids.sort_unstable();
    pids.reverse();
    Ok(pids)
}

/// Reads the PID of the container's first process from its bundle. Having containerd's shim as the
/// parent does not identify that process, because one from `docker exec` has the same parent.
fn read_init_pid(bundle: &Path) -> Option<u32> {
    let text = std::fs::read_to_string(bundle.join("init.pid")).ok()?;
    text.trim().parse().ok()
}

fn read_parent_pid(pid: u32) -> Option<u32> {
    let stat = procfile::read(proc_pid_path(pid, "stat")).ok()?;
    let (_, after_command) = stat.rsplit_once(") ")?;
    // The command name is followed by the state, and then by the parent's PID (proc_pid_stat(5)).
    after_command.split(' ').nth(1)?.parse().ok()
}

fn proc_pid_path(pid: u32, name: &str) -> PathBuf {
    PathBuf::from(format!("/proc/{pid}/{name}"))
}

/// Returns the id and bundle directory of the process's container, if the process's parent looks
/// like containerd's shim. The shim's working directory is the bundle (containerd,
/// core/runtime/v2/README.md).
fn find_oci_bundle_of_pid(pid: u32, host_netns: &Netns) -> Option<(String, PathBuf)> {
    let parent = read_parent_pid(pid)?;
    // Trust the parent only if it is on the host, because a process in the container can choose its
    // own working directory.
    let parent_is_on_host = host_netns.is_at_path(&proc_pid_path(parent, "ns/net"));
    let bundle = std::fs::read_link(proc_pid_path(parent, "cwd")).ok()?;
    let id = bundle.file_name()?.to_str()?.to_owned();
    (parent_is_on_host && is_full_container_id(&id)).then_some((id, bundle))
}

/// Finds a container by name or id in an engine's `containers_dir`. Returns `None` if there is no
/// such container.
pub fn find_container_on_disk(containers_dir: &Path, name: &str) -> Result<Option<Container>> {
    if podman::is_storage_dir(containers_dir) {
        podman::find_container_in_storage(containers_dir, name)
    } else {
        docker::find_container_in_config_files(containers_dir, name)
    }
}

/// Returns the path of the resolv.conf that the engine generated for the container with this id.
/// For Docker, the file may not exist.
pub fn find_resolv_conf(containers_dir: &Path, id: &str) -> Option<PathBuf> {
    if podman::is_storage_dir(containers_dir) {
        podman::find_resolv_conf(id, &podman::read_oci_config(containers_dir, id).ok()?)
    } else {
        Some(docker_resolv_conf_path(containers_dir, id))
    }
}

/// Finds the resolv.conf of a running Podman container below `/run/containers/storage`, Podman's
/// default `runroot`. Unlike `find_resolv_conf`, needs no directory from the caller.
pub fn find_podman_resolv_conf(id: &str) -> Option<PathBuf> {
    if !is_full_container_id(id) {
        return None;
    }

    let stores = std::fs::read_dir("/run/containers/storage").ok()?;
    let mut files =
        stores.flatten().map(|store| store.path().join(id).join("userdata/resolv.conf"));
    files.find(|file| file.exists())
}

fn docker_resolv_conf_path(containers_dir: &Path, id: &str) -> PathBuf {
    containers_dir.join(id).join("resolv.conf")
}

/// Returns whether the bundle's container is known to have a netpipe label or annotation.
pub fn has_netpipe_labels(bundle: &Path, id: &str) -> bool {
    let Ok(config) = read_json::<OciConfig>(&bundle.join("config.json")) else {
        return false;
    };
    let directory = docker::find_container_dir(id, &config);
    config.annotations.keys().any(|name| is_netpipe_label(name))
        || directory.is_some_and(|directory| docker::has_netpipe_label(&directory))
}

/// Returns whether `bundle` is the bundle of a container whose bounding set has this capability,
/// such as `CAP_NET_ADMIN`.
pub fn oci_bundle_grants_capability(bundle: &Path, capability: &str) -> bool {
    let file = bundle.join("config.json");
    if !file.is_file() {
        return false;
    }

    let granted =
        read_json::<OciConfig>(&file).ok().and_then(|config| config.process.capabilities.bounding);
    granted.is_some_and(|capabilities| capabilities.iter().any(|name| name == capability))
}

pub const CALLED_BY_ENGINES_HINT: &str = "this command is for container engines: see `netpipe setup`; to attach by hand, use \
     `netpipe attach`";

/// Returns the network named in one of netpipe's OCI hooks, which `netpipe setup` writes as
/// `netpipe hook NETWORK OPTION…`.
fn parse_network_name_from_oci_hook(hook: &OciHook) -> Option<String> {
    let [program, subcommand, network, ..] = hook.args.as_slice() else {
        return None;
    };
    // If an option follows `hook` directly, the hook names no network.
    let is_netpipe_hook = program == "netpipe" && subcommand == "hook" && !network.starts_with('-');
    is_netpipe_hook.then(|| network.clone())
}

/// Reads one of an engine's JSON files. Fails if it exceeds `MAX_CONTAINER_JSON_BYTES`.
fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T> {
    let error_context =
        || format!("cannot read `{}`", escape_and_truncate(&path.to_string_lossy()));

    // Read one byte more than the limit, to tell a file that is too long from one that just fits.
    let text =
        file::read_first_bytes(path, MAX_CONTAINER_JSON_BYTES + 1).or_fail_with(error_context)?;
    if text.len() as u64 > MAX_CONTAINER_JSON_BYTES {
        return Err(Error::failed(error_context()).with_hint("it is longer than 16 MiB"));
    }

    serde_json::from_slice(&text).or_fail_with(error_context)
}
