//! From a TARGET to its network namespace, pinned.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::inotify::Inotify;

use crate::cgroup;
use crate::net_admin::NetnsInodeAndMainPid;
use netpipe_base::{Error, ErrorKind, Result, ResultExt};
use netpipe_containers::EngineLabels;
use netpipe_containers::{Container, EngineClient};
use netpipe_spec::ComposeIdentity;
use netpipe_spec::labels::{compose_dns_alias, is_one_off};
use netpipe_spec::{BackendHealth, DnsAlias, NETNS_DIR, Target};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::other_netns;
use netpipe_sys::netns::{Netns, PinnedProcDir};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::watch;

#[derive(Debug, Clone, Default)]
pub struct ContainerWaitOptions {
    pub patience: Option<Duration>,
    pub interrupt: Interrupt,
}

pub enum TargetExitWatch {
    Process(OwnedFd),
    Name(Inotify),
}

impl TargetExitWatch {
    pub fn discard_events(&self) {
        match self {
            Self::Process(_) => {}
            Self::Name(watch) => watch::discard_inotify_events(watch),
        }
    }
}

impl AsFd for TargetExitWatch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Process(process) => process.as_fd(),
            Self::Name(watch) => watch.as_fd(),
        }
    }
}

/// A target found: its namespace, held open so that it stays the same one.
#[derive(Debug)]
pub struct ResolvedTarget {
    /// The target under its canonical name: a container by name, never by id.
    pub target: Target,
    pub container: Option<String>,
    pub engine: Option<String>,
    /// The file by which the namespace of a container is known whose engine is not asked.
    pub sandbox: Option<Target>,
    /// Where its engine describes its containers, if that is known.
    pub described_in: Option<PathBuf>,
    pub netns: Netns,
    /// Whether its engine connects it to networks of its own.
    pub has_networks: bool,
    /// The service of Compose that it runs.
    pub service: Option<DnsAlias>,
    pub compose: Option<Box<ComposeIdentity>>,
    /// The host name that the user has given the container.
    pub hostname: Option<String>,
    pub labels: EngineLabels,
    /// The result of its health check; none if it has no check.
    pub check: Option<BackendHealth>,
    process: Option<PinnedProcDir>,
}

/// The same target under the one name that records and locks have for it: a path by way of
/// other directories, such as /var/run/netns/blue, is the path that these lead to. The file
/// itself is not followed, for it is what names the namespace.
pub fn canonicalize_netns_path(target: &Target) -> Target {
    let resolved = |path: &Path| -> Option<Target> {
        let directory = path.parent()?;
        let name = path.file_name()?;
        let real = directory.canonicalize().ok()?.join(name);
        // The text of /proc/PID/root leads to this process's mounts, and the link itself to that one's.
        let file = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
        real.to_str()
            .filter(|_| file(&real) == file(path))?
            .parse()
            .ok()
    };
    match target {
        Target::Path(path) => resolved(path).unwrap_or_else(|| target.clone()),
        _ => target.clone(),
    }
}

impl ResolvedTarget {
    pub fn open_netlink(&self) -> Result<NetlinkSocket> {
        let netlink = self.netns.run_inside(NetlinkSocket::open)?;
        netlink.or_fail_with(|| "cannot open netlink inside the namespace".into())
    }

    /// Finds the namespace of a target. If an engine is asked, the time that it takes is used
    /// for `meanwhile`.
    pub fn resolve(
        target: &Target,
        engine: &dyn Fn() -> Result<EngineClient>,
        wait: &ContainerWaitOptions,
        meanwhile: &dyn Fn(),
    ) -> Result<Self> {
        let target = &canonicalize_netns_path(target);
        let (netns, process) = match target {
            Target::Container(name) => {
                return Self::resolve_container(name, engine, wait, meanwhile);
            }
            Target::Host => return Self::in_host_netns(target),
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
        let place = Self {
            process,
            ..Self::from_netns(target, netns)
        };
        place.reject_host_netns()?;
        Ok(place)
    }

    /// A place of which nothing but the namespace is known.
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
            hostname: None,
            labels: EngineLabels::default(),
            check: None,
            netns,
            process: None,
        }
    }

    /// The place of a container whose engine has told where its namespace is.
    pub fn from_sandbox(
        target: &Target,
        sandbox: &Target,
        wait: &ContainerWaitOptions,
    ) -> Result<Self> {
        let no_engine = || Err(Error::failed("a sandbox is no container"));
        let found = Self::resolve(sandbox, &no_engine, wait, &|| ())?;
        Ok(Self {
            target: target.clone(),
            sandbox: Some(found.target),
            ..found
        })
    }

    /// The place of a container whose namespace has this cookie, by that namespace's name or first process.
    pub fn find_by_netns_cookie(target: &Target, cookie: u64) -> Option<Self> {
        let path = other_netns::find_path_by_cookie(cookie, std::time::Instant::now())?;
        let process = path.strip_prefix("/proc").ok();
        let sandbox = match process.and_then(|rest| rest.iter().next()) {
            Some(pid) => Target::Pid(pid.to_str()?.parse().ok()?),
            None => Target::Path(path),
        };
        let place = Self::from_sandbox(target, &sandbox, &ContainerWaitOptions::default()).ok()?;
        (place.netns.cookie().ok()? == cookie).then_some(place)
    }

    /// The host itself: as a target, or for a link that its engine moves into the container.
    pub fn in_host_netns(target: &Target) -> Result<Self> {
        Ok(Self::from_netns(target, Netns::current()?))
    }

    fn resolve_container(
        name: &str,
        engine: &dyn Fn() -> Result<EngineClient>,
        wait: &ContainerWaitOptions,
        meanwhile: &dyn Fn(),
    ) -> Result<Self> {
        let mut engine = engine().map_err(|error| add_netns_prefix_hint(name, error))?;
        let mut found = engine.find_container_with_side_task(name, &wait.interrupt, meanwhile);
        let may_start = match &found {
            Ok(container) => container.pid.is_none(),
            Err(error) => error.kind() == ErrorKind::NotFound,
        };
        if let Some(patience) = wait.patience
            && may_start
        {
            found = engine.wait_until_container_runs(name, patience, &wait.interrupt);
        }
        let container = found.map_err(|error| add_netns_prefix_hint(name, error))?;
        Self::from_container(&mut engine, container, &wait.interrupt)
    }

    /// The namespace of a container that its engine has told of.
    pub fn from_container(
        engine: &mut EngineClient,
        mut container: Container,
        interrupt: &Interrupt,
    ) -> Result<Self> {
        let Some(pid) = container.pid else {
            return Err(
                Error::failed(format!("container `{}` is not running", container.name))
                    .with_hint("start it; `netpipe attach --wait` waits for it"),
            );
        };
        let process = pin_container_process(engine, &container, pid, interrupt)?;
        let netns = process.open_netns()?;
        if is_one_off(&container.labels) {
            // If this fails, the job does not get the rights of its Compose service.
            let _ = engine.remove_image_labels(&mut container.labels, interrupt);
        }
        let place = Self {
            compose: container.compose_identity(),
            // Engines otherwise name a container by the start of its id.
            hostname: container
                .hostname
                .filter(|it| it.len() < 12 && !it.is_empty() || !container.id.starts_with(it)),
            container: Some(container.id),
            engine: Some(engine.socket_path_on_host()),
            described_in: engine.containers_dir(),
            has_networks: container.networks > 0,
            service: compose_dns_alias(&container.labels),
            labels: container.labels,
            check: container.check,
            process: Some(process),
            ..Self::from_netns(&Target::Container(container.name), netns)
        };
        place.reject_host_netns()?;
        Ok(place)
    }

    /// Refuses the namespace netpipe itself runs in: what is made there would be the
    /// host's own wiring.
    fn reject_host_netns(&self) -> Result<()> {
        if !self.netns.is_current()? {
            return Ok(());
        }
        let target = &self.target;
        let hint = match self.container {
            Some(_) => "it runs with the host's network; start it with a network of its own",
            None => "specify the namespace of a container",
        };
        Err(
            Error::usage(format!("`{target}` is in the host's own network namespace"))
                .with_hint(hint),
        )
    }

    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(PinnedProcDir::pid)
    }

    /// The processes in its namespace; none unless the target is a container.
    pub fn container_processes(&self) -> Option<NetnsInodeAndMainPid> {
        let netns_inode = nix::sys::stat::fstat(self.netns.as_fd()).ok()?.st_ino;
        matches!(self.target, Target::Container(_)).then(|| NetnsInodeAndMainPid {
            netns_inode,
            // A sandbox's process may be any process in the namespace.
            main_pid: self.pid().filter(|_| self.sandbox.is_none()),
        })
    }

    /// The file that names the namespace, if there is one.
    fn netns_path(&self) -> Option<PathBuf> {
        self.sandbox.as_ref().unwrap_or(&self.target).netns_path()
    }

    pub fn nsenter_command(&self) -> String {
        let path = match (&self.process, self.netns_path()) {
            (Some(process), _) => format!("/proc/{}/ns/net", process.pid()),
            (None, Some(path)) => path.display().to_string(),
            // The command may run in a router, where `self` would be that.
            (None, None) if self.target == Target::Host => "/proc/$$/ns/net".into(),
            (None, None) => self.target.to_string(),
        };
        format!("nsenter --net={path}")
    }

    /// Whether its target still leads to this namespace: the process lives, the file is the
    /// same one.
    pub fn still_has_same_netns(&self) -> bool {
        match (&self.process, self.netns_path()) {
            (Some(process), _) => process.is_alive(),
            (None, Some(path)) => self.netns.is_at_path(&path),
            (None, None) => true,
        }
    }

    pub fn watch_for_exit(&self) -> std::io::Result<TargetExitWatch> {
        if let Some(process) = &self.process {
            return watch::open_pidfd(process.pid()).map(TargetExitWatch::Process);
        }
        let path = self.netns_path().unwrap_or_default();
        let directory = path.parent().unwrap_or(Path::new("/"));
        watch::open_directory_watch(directory).map(TargetExitWatch::Name)
    }

    pub fn require_alive(&self) -> Result<()> {
        match &self.process {
            Some(process) if !process.is_alive() => Err(Error::failed(format!(
                "`{}` ended while netpipe worked on it",
                self.target
            ))
            .with_hint("start it again and repeat the command")),
            _ => Ok(()),
        }
    }
}

/// Says of a container that was not found if a named namespace is called so.
fn add_netns_prefix_hint(name: &str, error: Error) -> Error {
    let is_unknown = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable);
    if is_unknown && Path::new(NETNS_DIR).join(name).exists() {
        error.replace_hints(format!(
            "for the network namespace of that name, write `netns:{name}`"
        ))
    } else {
        error
    }
}

/// Holds on to the process of a container, if the engine's processes are those of this host.
fn pin_container_process(
    engine: &mut EngineClient,
    container: &Container,
    pid: u32,
    interrupt: &Interrupt,
) -> Result<PinnedProcDir> {
    let process = PinnedProcDir::open(pid);
    let is_in_its_group = |process: &PinnedProcDir| {
        let cgroup = process.read_cgroup_file().unwrap_or_default();
        cgroup.contains(&container.id)
    };
    if process.as_ref().is_ok_and(is_in_its_group) {
        return process;
    }
    engine.reject_engine_in_vm(interrupt)?;
    let process = process?;
    reject_reused_pid(&process, container)?;
    Ok(process)
}

/// Refuses a process that is not the container's: its id was reused between the
/// engine's answer and now. A cgroup path that names another container tells; one
/// that names none (cgroup namespaces, LXC) cannot.
fn reject_reused_pid(process: &PinnedProcDir, container: &Container) -> Result<()> {
    let cgroup = process.read_cgroup_file().unwrap_or_default();
    if cgroup.contains(&container.id) {
        return Ok(());
    }
    let other = cgroup
        .split(|c: char| !c.is_ascii_hexdigit())
        .any(|part| part.len() == 64);
    if other {
        return Err(
            Error::failed(format!("container `{}` ended just now", container.name))
                .with_hint("start it; `netpipe attach --wait` waits for it"),
        );
    }
    Ok(())
}
