//! From a TARGET to its network namespace, pinned.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::inotify::Inotify;

use crate::cgroup;
use crate::processes::NetnsProcesses;
use netpipe_base::{Context, Error, Kind, Result};
use netpipe_containers::EngineLabels;
use netpipe_containers::{Container, Engine};
use netpipe_spec::ComposeRole;
use netpipe_spec::labels::{compose_alias, is_one_off};
use netpipe_spec::{Alias, Health, NETNS_DIR, Target};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::{Netns, PinnedProcess};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{elsewhere, watch};

#[derive(Debug, Clone, Default)]
pub struct Wait {
    pub patience: Option<Duration>,
    pub interrupt: Interrupt,
}

pub enum Watch {
    Process(OwnedFd),
    Name(Inotify),
}

impl Watch {
    pub fn forget(&self) {
        match self {
            Self::Process(_) => {}
            Self::Name(watch) => watch::forget(watch),
        }
    }
}

impl AsFd for Watch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Process(process) => process.as_fd(),
            Self::Name(watch) => watch.as_fd(),
        }
    }
}

/// A target found: its namespace, held open so that it stays the same one.
#[derive(Debug)]
pub struct Place {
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
    pub service: Option<Alias>,
    pub compose: Option<Box<ComposeRole>>,
    /// The host name that the user has given the container.
    pub hostname: Option<String>,
    pub labels: EngineLabels,
    /// The result of its health check; none if it has no check.
    pub check: Option<Health>,
    process: Option<PinnedProcess>,
}

/// The same target under the one name that records and locks have for it: a path by way of
/// other directories, such as /var/run/netns/blue, is the path that these lead to. The file
/// itself is not followed, for it is what names the namespace.
pub fn canonical(target: &Target) -> Target {
    let resolved = |path: &Path| -> Option<Target> {
        let (directory, name) = (path.parent()?, path.file_name()?);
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

impl Place {
    pub fn netlink(&self) -> Result<NetlinkSocket> {
        let netlink = self.netns.run(NetlinkSocket::open)?;
        netlink.or_failed(|| "cannot open netlink inside the namespace".into())
    }

    /// Finds the namespace of a target. If an engine is asked, the time that it takes is used
    /// for `meanwhile`.
    pub fn find(
        target: &Target,
        engine: &dyn Fn() -> Result<Engine>,
        wait: &Wait,
        meanwhile: &dyn Fn(),
    ) -> Result<Self> {
        let target = &canonical(target);
        let (netns, process) = match target {
            Target::Container(name) => {
                return Self::of_container(name, engine, wait, meanwhile);
            }
            Target::Host => return Self::outside(target),
            Target::Pid(pid) => {
                let process = PinnedProcess::open(*pid)?;
                (process.netns()?, Some(process))
            }
            Target::Cgroup(name) => {
                let (process, netns) = cgroup::find(name)?;
                (netns, Some(process))
            }
            Target::Netns(name) => (Netns::open(&Path::new(NETNS_DIR).join(name))?, None),
            Target::Path(path) => (Netns::open(path)?, None),
        };
        let place = Self {
            process,
            ..Self::of_netns(target, netns)
        };
        place.refuse_own()?;
        Ok(place)
    }

    /// A place of which nothing but the namespace is known.
    fn of_netns(target: &Target, netns: Netns) -> Self {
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
    pub fn in_sandbox(target: &Target, sandbox: &Target, wait: &Wait) -> Result<Self> {
        let no_engine = || Err(Error::failed("a sandbox is no container"));
        let found = Self::find(sandbox, &no_engine, wait, &|| ())?;
        Ok(Self {
            target: target.clone(),
            sandbox: Some(found.target),
            ..found
        })
    }

    /// The place of a container whose namespace has this cookie, by that namespace's name or first process.
    pub fn by_cookie(target: &Target, cookie: u64) -> Option<Self> {
        let path = elsewhere::by_cookie(cookie, std::time::Instant::now())?;
        let process = path.strip_prefix("/proc").ok();
        let sandbox = match process.and_then(|rest| rest.iter().next()) {
            Some(pid) => Target::Pid(pid.to_str()?.parse().ok()?),
            None => Target::Path(path),
        };
        let place = Self::in_sandbox(target, &sandbox, &Wait::default()).ok()?;
        (place.netns.cookie().ok()? == cookie).then_some(place)
    }

    /// The host itself: as a target, or for a link that its engine moves into the container.
    pub fn outside(target: &Target) -> Result<Self> {
        Ok(Self::of_netns(target, Netns::here()?))
    }

    fn of_container(
        name: &str,
        engine: &dyn Fn() -> Result<Engine>,
        wait: &Wait,
        meanwhile: &dyn Fn(),
    ) -> Result<Self> {
        let mut engine = engine().map_err(|error| with_namespace(name, error))?;
        let mut found = engine.container_while(name, &wait.interrupt, meanwhile);
        let may_start = match &found {
            Ok(container) => container.pid.is_none(),
            Err(error) => error.kind() == Kind::NotFound,
        };
        if let Some(patience) = wait.patience
            && may_start
        {
            found = engine.wait_running(name, patience, &wait.interrupt);
        }
        let container = found.map_err(|error| with_namespace(name, error))?;
        Self::of_found(&mut engine, container, &wait.interrupt)
    }

    /// The namespace of a container that its engine has told of.
    pub fn of_found(
        engine: &mut Engine,
        mut container: Container,
        interrupt: &Interrupt,
    ) -> Result<Self> {
        let Some(pid) = container.pid else {
            return Err(
                Error::failed(format!("container `{}` is not running", container.name))
                    .hint("start it; `netpipe attach --wait` waits for it"),
            );
        };
        let process = pin(engine, &container, pid, interrupt)?;
        let netns = process.netns()?;
        if is_one_off(&container.labels) {
            // If this fails, the job does not get the rights of its Compose service.
            let _ = engine.remove_image_labels(&mut container.labels, interrupt);
        }
        let place = Self {
            compose: container.compose_role(),
            // Engines otherwise name a container by the start of its id.
            hostname: container
                .hostname
                .filter(|it| it.len() < 12 && !it.is_empty() || !container.id.starts_with(it)),
            container: Some(container.id),
            engine: Some(engine.recorded_socket()),
            described_in: engine.directory(),
            has_networks: container.networks > 0,
            service: compose_alias(&container.labels),
            labels: container.labels,
            check: container.check,
            process: Some(process),
            ..Self::of_netns(&Target::Container(container.name), netns)
        };
        place.refuse_own()?;
        Ok(place)
    }

    /// Refuses the namespace netpipe itself runs in: what is made there would be the
    /// host's own wiring.
    fn refuse_own(&self) -> Result<()> {
        if !self.netns.is_here()? {
            return Ok(());
        }
        let target = &self.target;
        let hint = match self.container {
            Some(_) => "it runs with the host's network; start it with a network of its own",
            None => "specify the namespace of a container",
        };
        Err(Error::usage(format!("`{target}` is in the host's own network namespace")).hint(hint))
    }

    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(PinnedProcess::pid)
    }

    /// The processes in its namespace; none unless the target is a container.
    pub fn container_processes(&self) -> Option<NetnsProcesses> {
        let netns_inode = nix::sys::stat::fstat(self.netns.as_fd()).ok()?.st_ino;
        matches!(self.target, Target::Container(_)).then(|| NetnsProcesses {
            netns_inode,
            // A sandbox's process may be any process in the namespace.
            main_pid: self.pid().filter(|_| self.sandbox.is_none()),
        })
    }

    /// The file that names the namespace, if there is one.
    fn file(&self) -> Option<PathBuf> {
        self.sandbox.as_ref().unwrap_or(&self.target).path()
    }

    pub fn enter(&self) -> String {
        let path = match (&self.process, self.file()) {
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
    pub fn is_current(&self) -> bool {
        match (&self.process, self.file()) {
            (Some(process), _) => process.is_alive(),
            (None, Some(path)) => self.netns.is_at(&path),
            (None, None) => true,
        }
    }

    pub fn watch(&self) -> std::io::Result<Watch> {
        if let Some(process) = &self.process {
            return watch::process(process.pid()).map(Watch::Process);
        }
        let path = self.file().unwrap_or_default();
        let directory = path.parent().unwrap_or(Path::new("/"));
        watch::directory(directory).map(Watch::Name)
    }

    pub fn still_there(&self) -> Result<()> {
        match &self.process {
            Some(process) if !process.is_alive() => Err(Error::failed(format!(
                "`{}` ended while netpipe worked on it",
                self.target
            ))
            .hint("start it again and repeat the command")),
            _ => Ok(()),
        }
    }
}

/// Says of a container that was not found if a named namespace is called so.
fn with_namespace(name: &str, error: Error) -> Error {
    let is_unknown = matches!(error.kind(), Kind::NotFound | Kind::Unreachable);
    match is_unknown && Path::new(NETNS_DIR).join(name).exists() {
        true => error.hint_instead(format!(
            "for the network namespace of that name, write `netns:{name}`"
        )),
        false => error,
    }
}

/// Holds on to the process of a container, if the engine's processes are those of this host.
fn pin(
    engine: &mut Engine,
    container: &Container,
    pid: u32,
    interrupt: &Interrupt,
) -> Result<PinnedProcess> {
    let process = PinnedProcess::open(pid);
    let is_in_its_group = |process: &PinnedProcess| {
        let cgroup = process.cgroup().unwrap_or_default();
        cgroup.contains(&container.id)
    };
    if process.as_ref().is_ok_and(is_in_its_group) {
        return process;
    }
    engine.refuse_elsewhere(interrupt)?;
    let process = process?;
    check_process(&process, container)?;
    Ok(process)
}

/// Refuses a process that is not the container's: its id was reused between the
/// engine's answer and now. A cgroup path that names another container tells; one
/// that names none (cgroup namespaces, LXC) cannot.
fn check_process(process: &PinnedProcess, container: &Container) -> Result<()> {
    let cgroup = process.cgroup().unwrap_or_default();
    if cgroup.contains(&container.id) {
        return Ok(());
    }
    let other = cgroup
        .split(|c: char| !c.is_ascii_hexdigit())
        .any(|part| part.len() == 64);
    if other {
        return Err(
            Error::failed(format!("container `{}` ended just now", container.name))
                .hint("start it; `netpipe attach --wait` waits for it"),
        );
    }
    Ok(())
}
