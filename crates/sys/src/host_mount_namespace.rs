//! Moves a containerised process into the host's mount namespace, so that it sees the host's files.
//!
//! As a Compose sidecar, netpipe needs the host's state directory and the engine's files. If the
//! container shares the host's PID namespace, netpipe can enter the mount namespace of PID 1. The
//! container's own paths then stop working, so they are translated beforehand, and its root
//! directory is kept open for `path_into_own_container_root`.

use std::collections::BTreeMap;
use std::env;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use nix::sched::{CloneFlags, setns};

use crate::mounts::{self, MountInfo, is_same_file};

/// The container's file system view, saved when this process entered the host's mount namespace.
static ORIGINAL_CONTAINER_FS: OnceLock<ContainerFilesystem> = OnceLock::new();

struct ContainerFilesystem {
    root: File,
    working_directory: PathBuf,
    mounts: Vec<MountInfo>,
}

impl ContainerFilesystem {
    fn capture() -> io::Result<Self> {
        Ok(Self {
            root: File::open("/")?,
            working_directory: env::current_dir()?,
            mounts: mounts::list()?,
        })
    }

    /// Returns a path to the container's `path` that leads through the open `root` directory, and
    /// so works from any mount namespace.
    fn path_via_saved_root(&self, path: &Path) -> PathBuf {
        let mut resolved = PathBuf::from(format!("/proc/self/fd/{}", self.root.as_raw_fd()));
        let absolute_path = self.working_directory.join(path);
        // Skip the leading `/`, which would replace `resolved` instead of extending it.
        resolved.extend(absolute_path.components().skip(1));
        resolved
    }
}

/// The host's path of each of the container's files.
type HostPaths = BTreeMap<PathBuf, PathBuf>;

/// Moves this process, which must be single-threaded, from its container into the mount namespace
/// of PID 1. Returns the host paths of the container's `files`, omitting files that have the same
/// path on the host, or whose host path is unknown.
///
/// `landmark` is a directory that the container shares with its host under the same path. If PID 1
/// sees a different directory at that path, PID 1 does not belong to the host that the container is
/// configured for. The process then stays in the container's namespace, and `None` is returned.
pub fn enter_host_mount_namespace(
    landmark: &Path,
    files: Vec<PathBuf>,
) -> io::Result<Option<HostPaths>> {
    // Save and translate everything that is visible only from inside the container.
    let container_namespace = File::open("/proc/self/ns/mnt")?;
    let container = ContainerFilesystem::capture()?;
    let mut host_paths = map_container_files_to_host_paths(files);
    let host_working_directory = mounts::path_on_host(&container.working_directory);

    setns(File::open("/proc/1/ns/mnt")?, CloneFlags::CLONE_NEWNS)?;
    // The process now sees the files of PID 1. On the right host, `landmark` is the same directory
    // as the one that the container had under that path.
    let is_expected_host = is_same_file(landmark, &container.path_via_saved_root(landmark));
    if !is_expected_host {
        reenter_container_mount_namespace(container_namespace, &container)?;
        return Ok(None);
    }

    if let Some(directory) = host_working_directory {
        env::set_current_dir(directory)?;
    }
    ORIGINAL_CONTAINER_FS.get_or_init(|| container);
    // A file that is found on the host under its old path needs no translation.
    host_paths.retain(|file, on_host| !is_same_file(file, on_host));
    Ok(Some(host_paths))
}

/// Translates the container's `files`, and omits those whose host path is unknown.
fn map_container_files_to_host_paths(files: Vec<PathBuf>) -> HostPaths {
    let mut host_paths = HostPaths::new();
    for file in files {
        if let Some(on_host) = mounts::path_on_host(&file) {
            host_paths.insert(file, on_host);
        }
    }
    host_paths
}

fn reenter_container_mount_namespace(
    namespace: File,
    container: &ContainerFilesystem,
) -> io::Result<()> {
    setns(namespace, CloneFlags::CLONE_NEWNS)?;
    env::set_current_dir(&container.working_directory)
}

/// Reads an environment variable that describes the container, and unsets it so that child
/// processes, which start on the host, do not inherit it. The process must be single-threaded.
pub fn read_and_unset_env_var(name: &str) -> Option<OsString> {
    let value = env::var_os(name)?;
    // SAFETY: no other thread exists that could read the environment.
    #[allow(unsafe_code)]
    unsafe {
        env::remove_var(name);
    }
    Some(value)
}

/// Returns a path that reaches the container's file `path`, even after
/// [`enter_host_mount_namespace`].
pub fn path_into_own_container_root(path: &Path) -> PathBuf {
    ORIGINAL_CONTAINER_FS
        .get()
        .map_or_else(|| path.into(), |container| container.path_via_saved_root(path))
}

/// Lists the container's mounts, even after [`enter_host_mount_namespace`].
pub fn list_own_container_mounts() -> io::Result<Vec<MountInfo>> {
    ORIGINAL_CONTAINER_FS.get().map_or_else(mounts::list, |container| Ok(container.mounts.clone()))
}
