//! A container that its engine is just starting, as the engine's files tell of it. The engine itself
//! cannot be asked: it keeps the container locked until the hook has ended.

mod docker;
mod network_aliases;
mod podman;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde::de::DeserializeOwned;

pub use docker::read_labels_of_starting_containers;

use crate::container::{Container, mount_path_likely_holds_data};
use crate::engine_socket;
use crate::runc_init::is_full_container_id;
use netpipe_base::{Error, Result, ResultExt, file};
use netpipe_spec::escape_and_truncate;
use netpipe_spec::labels::is_netpipe_label;
use netpipe_sys::netns::Netns;
use netpipe_sys::procfile;

/// The most bytes of a file that describes a container, and of the state that a runtime tells.
pub const MAX_CONTAINER_JSON_BYTES: u64 = 16 << 20;

/// The start of a container: what only the engine's files tell about it, and where the engine keeps the others.
#[derive(Debug, Clone)]
pub struct StartingContainer {
    pub container: Container,
    /// The networks whose devices it has.
    pub devices: Vec<String>,
    /// Whether it has never run, so that nobody can have attached it, under whatever name.
    pub is_new: bool,
    /// Whether it is on a network with Docker's own DNS server.
    pub gets_dockers_server: bool,
    /// Whether Docker gives it the network of another container.
    pub shares_network: bool,
    pub naming: network_aliases::NetworkAliases,
    siblings: EngineContainersDir,
}

/// Where an engine describes all of its containers.
#[derive(Debug, Clone)]
enum EngineContainersDir {
    Docker(PathBuf),
    Podman(PathBuf),
}

/// The state that an OCI runtime writes to a hook (runtime-spec, runtime.md).
#[derive(Debug, Deserialize)]
struct OciState {
    id: String,
    #[serde(default)]
    pid: u32,
    bundle: PathBuf,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

/// The configuration of a container for its runtime (runtime-spec, config.md).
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
    /// Empty for a new one.
    path: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct OciRootfs {
    path: PathBuf,
}

impl OciConfig {
    /// The directories above the container's files. The engine's own is among them, whatever the user
    /// has mounted.
    fn mount_source_ancestors(&self) -> impl Iterator<Item = &Path> {
        let sources = self.mounts.iter().map(|mount| &mount.source);
        let all = std::iter::once(&self.root.path).chain(sources);
        all.filter(|path| path.is_absolute())
            .flat_map(|path| path.ancestors())
    }

    /// Whether the container enters a network namespace that exists already.
    fn joins_existing_netns(&self) -> bool {
        let mut all = self.linux.namespaces.iter();
        all.any(|one| one.kind == "network" && !one.path.is_empty())
    }

    /// The file that is mounted as /etc/resolv.conf.
    fn resolv_conf_source(&self) -> Option<&Path> {
        let mut mounts = self.mounts.iter();
        let last = mounts.rfind(|mount| mount.destination == Path::new("/etc/resolv.conf"));
        last.map(|mount| mount.source.as_path())
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct OciMount {
    source: PathBuf,
    /// Podman's named volumes have the other key, and no source.
    #[serde(alias = "dest")]
    destination: PathBuf,
    options: Vec<String>,
}

impl OciMount {
    pub(super) fn is_writable_data_volume(&self) -> bool {
        let is_writable = !self.options.iter().any(|it| it == "ro" || it == "rro");
        is_writable
            && self.source != Path::new("tmpfs")
            && mount_path_likely_holds_data(&self.destination)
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

impl StartingContainer {
    /// Reads the state that a runtime has written, and what the engine has on disk.
    pub fn from_oci_state_json(state: &[u8]) -> Result<Self> {
        let state: OciState = serde_json::from_slice(state)
            .or_fail_with(|| "this is not the state of a container".into())
            .map_err(|error| error.with_hint(CALLED_BY_ENGINES_HINT))?;
        if state.pid == 0 || !is_full_container_id(&state.id) {
            let id = escape_and_truncate(&state.id);
            return Err(Error::failed(format!("container `{id}` has no process"))
                .with_hint(CALLED_BY_ENGINES_HINT));
        }
        let bundle: OciConfig = read_json(&state.bundle.join("config.json"))?;
        Self::from_engine_files(&state, bundle)
    }

    /// [`Self::find_by_netns`] for a caller that can do without the container.
    pub fn find_by_netns_or_none(netns: &Netns) -> Option<Self> {
        Self::find_by_netns(netns).ok().flatten()
    }

    /// The container of Docker's for which this network namespace was created; none if no container is in it.
    pub fn find_by_netns(netns: &Netns) -> Result<Option<Self>> {
        let names = std::fs::read_dir("/proc").or_fail_with(|| "cannot read /proc".into())?;
        let names = names.flatten().map(|entry| entry.file_name());
        let mut pids: Vec<u32> = names
            .filter_map(|name| name.to_str()?.parse().ok())
            .collect();
        pids.sort_unstable();
        let host = Netns::current()?;
        // A starting container is among the newest processes. A running one may have children and sidecars there.
        for pid in pids.into_iter().rev() {
            let is_inside = netns.is_at_path(&proc_pid_path(pid, "ns/net"));
            let Some((id, path)) = is_inside
                .then(|| find_oci_bundle_of_pid(pid, &host))
                .flatten()
            else {
                continue;
            };
            let bundle: OciConfig = read_json(&path.join("config.json"))?;
            if bundle.joins_existing_netns() {
                continue;
            }
            // The processes of `docker exec` have the same parent.
            let first = std::fs::read_to_string(path.join("init.pid")).unwrap_or_default();
            let state = OciState {
                id,
                pid: first.trim().parse().unwrap_or(pid),
                bundle: path,
                annotations: bundle.annotations.clone(),
            };
            return Self::from_engine_files(&state, bundle).map(Some);
        }
        Ok(None)
    }

    fn from_engine_files(state: &OciState, bundle: OciConfig) -> Result<Self> {
        let mut starting = match docker::find_container_dir(&state.id, &bundle) {
            Some(directory) => docker::read_starting_container(state, &bundle, &directory)?,
            None => podman::read_starting_container(state, &bundle)?,
        };
        starting.container.has_volume = bundle.mounts.iter().any(OciMount::is_writable_data_volume);
        let hooks = bundle.hooks.create_runtime.into_iter();
        starting.devices = hooks
            .filter_map(|hook| network_in_hook_args(&hook))
            .collect();
        Ok(starting)
    }

    /// Counts Podman's networks again, without these interfaces.
    pub fn recount_networks_excluding(&mut self, known: &[&str]) {
        if let Some(pid) = self.container.pid {
            self.container.networks = podman::count_interfaces_excluding(pid, known);
        }
    }

    /// The file that Docker mounts as /etc/hosts, unless the user mounts another.
    pub fn docker_hosts_file(&self) -> PathBuf {
        self.containers_dir().join(&self.container.id).join("hosts")
    }

    pub fn is_docker(&self) -> bool {
        matches!(self.siblings, EngineContainersDir::Docker(_))
    }

    /// The address of its engine. Docker and Podman read the same file of devices, and so the same
    /// options: a socket that is named there is Docker's, unless its name says otherwise.
    pub fn engine_url(&self, given: Option<String>) -> String {
        let (usual, is_podman) = match self.siblings {
            EngineContainersDir::Docker(_) => (engine_socket::DOCKER_SOCKET, false),
            EngineContainersDir::Podman(_) => (engine_socket::PODMAN_SOCKET, true),
        };
        let given = given.filter(|url| url.contains("podman") == is_podman);
        given.unwrap_or_else(|| format!("unix://{usual}"))
    }

    /// Where its engine describes its containers.
    pub(super) fn containers_dir(&self) -> &Path {
        let (EngineContainersDir::Docker(directory) | EngineContainersDir::Podman(directory)) =
            &self.siblings;
        directory
    }

    /// The container of that name or id, of the same engine.
    pub fn find_container(&self, name: &str) -> Result<Container> {
        if name == self.container.name || name == self.container.id {
            return Ok(self.container.clone());
        }
        let found = find_container_on_disk(self.containers_dir(), name)?;
        let missing = || {
            Error::not_found(format!(
                "there is no container `{}`",
                escape_and_truncate(name)
            ))
        };
        found.ok_or_else(missing)
    }
}

fn proc_pid_path(pid: u32, name: &str) -> PathBuf {
    PathBuf::from(format!("/proc/{pid}/{name}"))
}

/// The id and the bundle of a container, if the parent of this process is containerd's shim, which works in the
/// bundle (containerd, core/runtime/v2/README.md).
fn find_oci_bundle_of_pid(pid: u32, host: &Netns) -> Option<(String, PathBuf)> {
    let stat = procfile::read(proc_pid_path(pid, "stat")).ok()?;
    let parent = stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()?;
    // A process of the container would choose its directory itself.
    let is_hosts = host.is_at_path(&proc_pid_path(parent, "ns/net"));
    let path = std::fs::read_link(proc_pid_path(parent, "cwd")).ok()?;
    let id = path.file_name()?.to_str()?.to_owned();
    (is_hosts && is_full_container_id(&id)).then_some((id, path))
}

/// The container of that name or id as its engine describes it in that directory; none if there is
/// none.
pub fn find_container_on_disk(directory: &Path, name: &str) -> Result<Option<Container>> {
    if podman::is_storage_dir(directory) {
        podman::find_container_in_storage(directory, name)
    } else {
        docker::find_container_in_config_files(directory, name)
    }
}

/// The resolv.conf that an engine has made for the container with this id.
pub fn find_resolv_conf(directory: &Path, id: &str) -> Option<PathBuf> {
    if podman::is_storage_dir(directory) {
        podman::find_resolv_conf(id, &podman::read_oci_config(directory, id).ok()?)
    } else {
        Some(docker_resolv_conf_path(directory, id))
    }
}

/// The resolv.conf of a running container of Podman's, in Podman's default `runroot`.
pub fn find_podman_resolv_conf(id: &str) -> Option<PathBuf> {
    let stores = std::fs::read_dir("/run/containers/storage")
        .ok()
        .filter(|_| is_full_container_id(id))?;
    let mut files = stores
        .flatten()
        .map(|store| store.path().join(id).join("userdata/resolv.conf"));
    files.find(|file| file.exists())
}

fn docker_resolv_conf_path(directory: &Path, id: &str) -> PathBuf {
    directory.join(id).join("resolv.conf")
}

/// Whether the container of a bundle is known to have a label or an annotation for netpipe.
pub fn has_netpipe_labels(bundle: &Path, id: &str) -> bool {
    read_json::<OciConfig>(&bundle.join("config.json")).is_ok_and(|bundle| {
        let directory = docker::find_container_dir(id, &bundle);
        bundle.annotations.keys().any(|name| is_netpipe_label(name))
            || directory.is_some_and(|directory| docker::has_netpipe_label(&directory))
    })
}

/// Whether a directory is the bundle of a container that starts with this capability, such as `CAP_NET_ADMIN`.
pub fn oci_bundle_grants_capability(bundle: &Path, capability: &str) -> bool {
    let file = bundle.join("config.json");
    let bundle = file.is_file().then(|| read_json::<OciConfig>(&file).ok());
    let granted = bundle
        .flatten()
        .and_then(|it| it.process.capabilities.bounding);
    granted.is_some_and(|all| all.iter().any(|it| it == capability))
}

/// The hint for a hook that was called by hand.
pub const CALLED_BY_ENGINES_HINT: &str =
    "container engines call this: see `netpipe setup`; by hand, use `netpipe attach`";

/// The network that a hook of netpipe's is for, as `netpipe setup` writes it:
/// `netpipe hook NETWORK OPTION…`.
fn network_in_hook_args(hook: &OciHook) -> Option<String> {
    let [program, word, network, ..] = hook.args.as_slice() else {
        return None;
    };
    let is_own = program == "netpipe" && word == "hook" && !network.starts_with('-');
    is_own.then(|| network.clone())
}

/// Reads a file that an engine wrote. One that is longer than any is refused.
fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T> {
    let cannot = || {
        format!(
            "cannot read `{}`",
            escape_and_truncate(&path.to_string_lossy())
        )
    };
    let text = file::read_first_bytes(path, MAX_CONTAINER_JSON_BYTES + 1).or_fail_with(cannot)?;
    if text.len() as u64 > MAX_CONTAINER_JSON_BYTES {
        return Err(Error::failed(cannot()).with_hint("it is longer than 16 MiB"));
    }
    serde_json::from_slice(&text).or_fail_with(cannot)
}
