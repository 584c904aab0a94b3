//! Gives a process the host's files in place of its container's. The container must share the host's processes.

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

/// The mount namespace that this process has left.
static ORIGINAL_CONTAINER_FS: OnceLock<ContainerFilesystem> = OnceLock::new();

struct ContainerFilesystem {
    root: File,
    working_directory: PathBuf,
    mounts: Vec<MountInfo>,
}

impl ContainerFilesystem {
    fn path_via_saved_root(&self, path: &Path) -> PathBuf {
        let mut found = PathBuf::from(format!("/proc/self/fd/{}", self.root.as_raw_fd()));
        found.extend(self.working_directory.join(path).components().skip(1));
        found
    }
}

/// Moves this process, which must have one thread, into the mount namespace of the first process. Returns the host's
/// path for each of `files` that the host has elsewhere.
///
/// Returns none, and stays, if `landmark` is not the same directory in both places. The first process is then not
/// the host that the container is configured for.
pub fn enter_host_mount_namespace(
    landmark: &Path,
    files: Vec<PathBuf>,
) -> io::Result<Option<BTreeMap<PathBuf, PathBuf>>> {
    let own_namespace = File::open("/proc/self/ns/mnt")?;
    let container = ContainerFilesystem {
        root: File::open("/")?,
        working_directory: env::current_dir()?,
        mounts: mounts::list()?,
    };
    let located = files
        .into_iter()
        .filter_map(|file| mounts::path_on_host(&file).map(|path| (file, path)));
    let mut moved = BTreeMap::from_iter(located);
    let working_directory = mounts::path_on_host(&container.working_directory);

    setns(File::open("/proc/1/ns/mnt")?, CloneFlags::CLONE_NEWNS)?;
    if !is_same_file(landmark, &container.path_via_saved_root(landmark)) {
        setns(own_namespace, CloneFlags::CLONE_NEWNS)?;
        env::set_current_dir(&container.working_directory)?;
        return Ok(None);
    }

    if let Some(directory) = working_directory {
        env::set_current_dir(directory)?;
    }
    ORIGINAL_CONTAINER_FS.get_or_init(|| container);
    moved.retain(|file, on_host| !is_same_file(file, on_host));
    Ok(Some(moved))
}

/// Reads a variable that describes the container, and hides it from children, which start on the host. The process must
/// have one thread.
pub fn read_and_unset_env_var(name: &str) -> Option<OsString> {
    let value = env::var_os(name)?;
    // SAFETY: no other thread exists that could read the environment.
    #[allow(unsafe_code)]
    unsafe {
        env::remove_var(name);
    }
    Some(value)
}

/// The path that leads to a file of the container, also after [`enter_host_mount_namespace`].
pub fn path_into_own_container_root(path: &Path) -> PathBuf {
    ORIGINAL_CONTAINER_FS.get().map_or_else(
        || path.into(),
        |container| container.path_via_saved_root(path),
    )
}

/// The container's mounts, also after [`enter_host_mount_namespace`].
pub fn list_own_container_mounts() -> io::Result<Vec<MountInfo>> {
    ORIGINAL_CONTAINER_FS
        .get()
        .map_or_else(mounts::list, |container| Ok(container.mounts.clone()))
}
