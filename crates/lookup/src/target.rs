//! Turns the `<TARGET>` argument of a command into the network namespace that it means, and holds
//! that namespace open.
//!
//! A container may exit at any moment and its PID be reused, so netpipe keeps `/proc/<PID>` open,
//! and checks that the process is the container's. Start at `ResolvedTarget::resolve`.
//! `from_engine_netns_path_or_pid` and `find_by_netns_cookie` do without the engine, which may itself be waiting for
//! netpipe.

use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cgroup;
use crate::net_admin::ContainerProcessSelector;
use netpipe_base::{Error, ErrorKind, NsenterPrefix, Result, ResultExt};
use netpipe_containers::EngineLabels;
use netpipe_containers::{Container, EngineClient};
use netpipe_spec::ComposeIdentity;
use netpipe_spec::labels::{compose_dns_alias, is_one_off};
use netpipe_spec::stateful::StatefulContainer;
use netpipe_spec::{BackendHealth, DnsAlias, NETNS_DIR, Target};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::other_netns;
use netpipe_sys::netns::{Netns, PinnedProcDir};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::watch;

/// A resolved target. Its namespace is held open, so it cannot be replaced while in use.
#[derive(Debug)]
pub struct ResolvedTarget {
    /// The target under its canonical name: a container by name, never by id.
    pub target: Target,
    /// The container's id, if the target is a container and its id is known.
    pub container: Option<String>,
    /// The path of the socket of the container's engine, if known.
    pub engine: Option<String>,
    /// The sandbox through which a container's namespace was found without querying its engine.
    pub sandbox: Option<Target>,
    /// The directory in which the engine keeps its containers' state, if known.
    pub described_in: Option<PathBuf>,
    pub netns: Netns,
    /// Whether the container's engine also connects it to the engine's own networks.
    pub has_networks: bool,
    /// The name of the Compose service that the container runs, if any.
    pub service: Option<DnsAlias>,
    /// The container's place in a Compose project, if it belongs to one.
    pub compose: Option<Box<ComposeIdentity>>,
    pub stateful: Option<Box<StatefulContainer>>,
    /// The host name that the user has given the container.
    pub hostname: Option<String>,
    pub labels: EngineLabels,
    /// The status of the container's health check, or `None` if it has no check.
    pub health: Option<BackendHealth>,
    /// The process through which the namespace was found, if any.
    process: Option<PinnedProcDir>,
}

impl ResolvedTarget {
    /// Opens a netlink socket that acts on the target's namespace, from whichever thread it is
    /// used.
    pub fn open_netlink(&self) -> Result<NetlinkSocket> {
        let netlink = self.netns.run_inside(NetlinkSocket::open)?;
        netlink.or_fail_with(|| "cannot open a netlink socket inside the namespace".into())
    }

    /// Resolves a target to its network namespace. Only `Target::Host` may be in the host's own
    /// namespace.
    ///
    /// `connect_engine` is called only for a container. `while_waiting` runs while the engine's
    /// first reply is pending.
    pub fn resolve(
        target: &Target,
        connect_engine: &dyn Fn() -> Result<EngineClient>,
        wait: &ContainerWaitOptions,
        while_waiting: &dyn Fn(),
    ) -> Result<Self> {
        let target = &canonicalize_netns_path(target);
        let (netns, process) = match target {
            Target::Container(name) => {
                return Self::resolve_container(name, connect_engine, wait, while_waiting);
            }
            Target::Host => return Self::new_target_in_host_netns(target),
            Target::Pid(pid) => {
                let process = PinnedProcDir::open(*pid)?;
                (process.open_netns()?, Some(process))
            }
            Target::Cgroup(name) => {
                let (process, netns) = cgroup::find_process_and_netns_by_name(name)?;
                (netns, Some(process))
            }
            Target::Netns(name) => (Netns::open(&Path::new(NETNS_DIR).join(name))?, None),
            Target::Path(path) => (Netns::open(path)?, None),
        };

        let resolved_target = Self { process, ..Self::from_netns(target, netns) };
        resolved_target.reject_host_netns()?;
        Ok(resolved_target)
    }

    /// Creates a resolved target of which only the namespace is known.
    fn from_netns(target: &Target, netns: Netns) -> Self {
        Self {
            target: target.clone(),
            container: None,
            engine: None,
            sandbox: None,
            described_in: None,
            has_networks: false,
            service: None,
            compose: None,
            stateful: None,
            hostname: None,
            labels: EngineLabels::default(),
            health: None,
            netns,
            process: None,
        }
    }

    /// Resolves a container whose namespace, `sandbox`, is already known from its engine.
    pub fn from_engine_netns_path_or_pid(
        target: &Target,
        sandbox: &Target,
        wait: &ContainerWaitOptions,
    ) -> Result<Self> {
        // A sandbox is a file or a PID, so resolving it needs no engine.
        let no_engine = || Err(Error::failed("a sandbox is not a container"));
        let do_nothing_while_waiting = || ();
        let resolved = Self::resolve(sandbox, &no_engine, wait, &do_nothing_while_waiting)?;
        Ok(Self { target: target.clone(), sandbox: Some(resolved.target), ..resolved })
    }

    /// Resolves a container by its namespace's cookie, through that namespace's name or its first
    /// process.
    pub fn find_by_netns_cookie(target: &Target, cookie: u64) -> Option<Self> {
        let path = other_netns::find_path_by_cookie(cookie, std::time::Instant::now())?;
        let sandbox = netns_path_to_target(path)?;

        let resolved_target =
            Self::from_engine_netns_path_or_pid(target, &sandbox, &ContainerWaitOptions::default())
                .ok()?;
        // The file or PID may have come to mean another namespace since the search, so the cookie
        // is checked again.
        (resolved_target.netns.cookie().ok()? == cookie).then_some(resolved_target)
    }

    /// Resolves to the host's own namespace: for the host as a target, or for a link that an engine
    /// will move into the container.
    pub fn new_target_in_host_netns(target: &Target) -> Result<Self> {
        Ok(Self::from_netns(target, Netns::current()?))
    }

    fn resolve_container(
        name: &str,
        connect_engine: &dyn Fn() -> Result<EngineClient>,
        wait: &ContainerWaitOptions,
        while_waiting: &dyn Fn(),
    ) -> Result<Self> {
        let mut engine =
            connect_engine().map_err(|error| hint_netns_syntax_if_namespace_exists(name, error))?;
        let mut lookup = engine.find_container_with_side_task(name, &wait.interrupt, while_waiting);

        // With `--wait`, a container that is stopped or does not exist yet may still turn up.
        // Waiting would not cure any other error.
        let may_start = match &lookup {
            Ok(container) => container.pid.is_none(),
            Err(error) => error.kind() == ErrorKind::NotFound,
        };
        if let Some(timeout) = wait.timeout
            && may_start
        {
            lookup = engine.wait_until_container_runs(name, timeout, &wait.interrupt);
        }

        let container =
            lookup.map_err(|error| hint_netns_syntax_if_namespace_exists(name, error))?;
        Self::from_container(&mut engine, container, &wait.interrupt)
    }

    /// Resolves the namespace of a container that its engine has described.
    pub fn from_container(
        engine: &mut EngineClient,
        mut container: Container,
        interrupt: &Interrupt,
    ) -> Result<Self> {
        let Some(pid) = container.pid else {
            return Err(Error::failed(format!("container `{}` is not running", container.name))
                .with_hint("start it; `netpipe attach --wait` waits for it"));
        };

        let process = open_verified_container_proc_dir(engine, &container, pid, interrupt)?;
        let netns = process.open_netns()?;
        if is_one_off(&container.labels) {
            // A one-off container (`docker compose run`) gets the permissions of its Compose
            // service only after the labels that it inherits from its image have been filtered out
            // of `labels`. Ignore errors: the container then merely lacks those permissions.
            let _ = engine.remove_image_labels(&mut container.labels, interrupt);
        }

        let resolved_target = Self {
            compose: container.compose_identity(),
            stateful: engine.find_stateful(&container, interrupt)?,
            // A host name that the engine made up from the id is left out.
            hostname: container
                .hostname
                .filter(|hostname| !is_hostname_empty_or_container_id(hostname, &container.id)),
            container: Some(container.id),
            engine: Some(engine.socket_path_on_host()),
            described_in: engine.containers_dir(),
            has_networks: container.networks > 0,
            service: compose_dns_alias(&container.labels),
            labels: container.labels,
            health: container.health,
            process: Some(process),
            ..Self::from_netns(&Target::Container(container.name), netns)
        };
        resolved_target.reject_host_netns()?;
        Ok(resolved_target)
    }

    /// Rejects the namespace that netpipe itself runs in, because a link created there would change
    /// the host's own network.
    fn reject_host_netns(&self) -> Result<()> {
        if !self.netns.is_current()? {
            return Ok(());
        }

        let target = &self.target;
        let hint = match self.container {
            Some(_) => "it runs with the host's network; start it with a network of its own",
            None => "specify the namespace of a container",
        };
        Err(Error::usage(format!("`{target}` is in the host's own network namespace"))
            .with_hint(hint))
    }

    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(PinnedProcDir::pid)
    }

    /// Returns a handle for finding the processes in the target's namespace, or `None` if the
    /// target is not a container.
    pub fn container_processes(&self) -> Option<ContainerProcessSelector> {
        let netns_inode = nix::sys::stat::fstat(self.netns.as_fd()).ok()?.st_ino;
        matches!(self.target, Target::Container(_)).then(|| ContainerProcessSelector {
            netns_inode,
            // A process found through `sandbox` may be any process in the namespace, so it does not
            // count as the main process.
            main_pid: if self.sandbox.is_none() { self.pid() } else { None },
        })
    }

    /// Returns the file that names the namespace, if there is one.
    pub fn netns_path(&self) -> Option<PathBuf> {
        self.sandbox.as_ref().unwrap_or(&self.target).netns_path()
    }

    /// Returns the prefix of a printed command that runs in the target's namespace.
    pub fn build_nsenter_command_prefix(&self) -> NsenterPrefix {
        let path = match (&self.process, self.netns_path()) {
            (Some(process), _) => format!("/proc/{}/ns/net", process.pid()),
            (None, Some(path)) => path.display().to_string(),
            (None, None) if self.target == Target::Host => {
                return NsenterPrefix::for_calling_shells_netns();
            }
            (None, None) => self.target.to_string(),
        };
        NsenterPrefix::for_path(&path)
    }

    /// Returns whether the target still refers to this namespace: its process is alive, or its file
    /// is unchanged. Returns `true` if it has neither.
    pub fn still_has_same_netns(&self) -> bool {
        match (&self.process, self.netns_path()) {
            (Some(process), _) => process.is_alive(),
            (None, Some(path)) => self.netns.is_at_path(&path),
            (None, None) => true,
        }
    }

    /// Returns a descriptor to poll for the target's end. It watches the target's process if there
    /// is one, and otherwise its namespace file.
    pub fn open_pollable_exit_watch(&self) -> std::io::Result<OwnedFd> {
        match self.pid() {
            Some(pid) => watch::open_pidfd(pid),
            None => watch::open_netns_file_watch(self.netns_path().unwrap_or_default()),
        }
    }

    /// Fails if the target's process has exited. Unlike `still_has_same_netns`, does not check a
    /// namespace file.
    pub fn require_alive(&self) -> Result<()> {
        match &self.process {
            Some(process) if !process.is_alive() => Err(Error::failed(format!(
                "`{}` exited while netpipe was working on it",
                self.target
            ))
            .with_hint("start it again and repeat the command")),
            _ => Ok(()),
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct ContainerWaitOptions {
    /// How long to wait for a container to start, or `None` to not wait.
    pub timeout: Option<Duration>,
    pub interrupt: Interrupt,
}

/// Returns the target under the canonical name that records and locks use.
///
/// For a path such as `/var/run/netns/blue`, symlinks in the directory are resolved. The file
/// itself is not followed, because it is what names the namespace.
pub fn canonicalize_netns_path(target: &Target) -> Target {
    if let Target::Path(path) = target
        && let Some(canonical) = canonicalize_dir_of_netns_path(path)
    {
        return canonical;
    }
    target.clone()
}

/// Turns `/proc/PID/ns/net` into that process, and any other path into a namespace file. Returns
/// `None` for a path in `/proc` that does not start with a PID.
fn netns_path_to_target(path: PathBuf) -> Option<Target> {
    if let Ok(below_proc) = path.strip_prefix("/proc")
        && let Some(pid) = below_proc.iter().next()
    {
        return pid.to_str()?.parse().ok().map(Target::Pid);
    }
    Some(Target::Path(path))
}

fn canonicalize_dir_of_netns_path(path: &Path) -> Option<Target> {
    let directory = path.parent()?;
    let name = path.file_name()?;
    let canonical = directory.canonicalize().ok()?.join(name);

    // Use the canonical path only if it is the same file. A path through `/proc/PID/root` leads
    // into that process's mounts, but its canonical form refers to netpipe's own mounts.
    let file_id = |path: &Path| {
        let metadata = path.metadata().ok()?;
        Some((metadata.dev(), metadata.ino()))
    };
    if file_id(&canonical) != file_id(path) {
        return None;
    }
    canonical.to_str()?.parse().ok()
}

/// The lengths of a container id in hex digits: abbreviated, and in full.
const SHORT_CONTAINER_ID_LEN: usize = 12;
const FULL_CONTAINER_ID_LEN: usize = 64;

/// Returns whether the user has set no hostname. Engines then use the start of the container's id.
fn is_hostname_empty_or_container_id(hostname: &str, container_id: &str) -> bool {
    hostname.is_empty()
        || (hostname.len() >= SHORT_CONTAINER_ID_LEN && container_id.starts_with(hostname))
}

/// Suggests `netns:NAME` if the container was not found, but a network namespace has that name.
fn hint_netns_syntax_if_namespace_exists(name: &str, error: Error) -> Error {
    let is_unknown = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable);
    if is_unknown && Path::new(NETNS_DIR).join(name).exists() {
        error.replace_hints(format!("for the network namespace of that name, write `netns:{name}`"))
    } else {
        error
    }
}

/// Opens a container's main process. Fails if the engine runs in a VM, whose PIDs are not this
/// host's, or if the PID has been reused.
fn open_verified_container_proc_dir(
    engine: &mut EngineClient,
    container: &Container,
    pid: u32,
    interrupt: &Interrupt,
) -> Result<PinnedProcDir> {
    // Report a failure to open the process only after ruling out a VM, which would explain it.
    let open_result = PinnedProcDir::open(pid);
    let is_in_container_cgroup = |process: &PinnedProcDir| {
        let cgroup = process.read_cgroup_file().unwrap_or_default();
        cgroup.contains(&container.id)
    };
    // The usual case: the process's cgroup path has the container's id, which shows that it is the
    // right process.
    if open_result.as_ref().is_ok_and(is_in_container_cgroup) {
        return open_result;
    }

    engine.reject_engine_in_vm(interrupt)?;
    let process = open_result?;
    reject_reused_pid(&process, container)?;
    Ok(process)
}

/// Rejects a process that is not the container's, because its PID was reused since the engine's
/// reply.
///
/// This is detectable only if the process's cgroup path names another container. With cgroup
/// namespaces or LXC, the path names no container.
fn reject_reused_pid(process: &PinnedProcDir, container: &Container) -> Result<()> {
    let cgroup = process.read_cgroup_file().unwrap_or_default();
    if cgroup.contains(&container.id) {
        return Ok(());
    }

    // A run of exactly 64 hexadecimal digits in the path is taken for a container's id.
    let names_other_container = cgroup
        .split(|c: char| !c.is_ascii_hexdigit())
        .any(|part| part.len() == FULL_CONTAINER_ID_LEN);
    if names_other_container {
        return Err(Error::failed(format!("container `{}` has just exited", container.name))
            .with_hint("start it; `netpipe attach --wait` waits for it"));
    }
    Ok(())
}
