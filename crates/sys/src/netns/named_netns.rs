//! Manages named network namespaces as iproute2 does, for `netpipe netns add`, `del` and `list`.
//!
//! The steps follow `netns_add` and `netns_delete` in iproute2's `ip/ipnetns.c`, so `ip netns` and
//! netpipe can each use the other's namespaces.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::netns;
use netpipe_base::{Error, Result, ResultExt, command};
use netpipe_spec::NETNS_DIR;

/// Creates a named network namespace with its loopback down, like `ip netns add`.
pub fn add(name: &str) -> Result<()> {
    ensure_shared_netns_dir()?;
    let path = name_to_path(name);

    // Create the file on which the namespace will be mounted. If two processes want the same name,
    // only one succeeds here.
    let created = OpenOptions::new().write(true).create_new(true).mode(0o000).open(&path);
    match created {
        Ok(file) => drop(file),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            return Err(already_exists_error(name));
        }
        Err(error) => {
            return Err(error_with_root_hint(format!("cannot create `{}`", path.display()), error));
        }
    }

    create_and_mount_netns(&path).inspect_err(|_| {
        // Ignore a cleanup failure, so that the original error is reported.
        let _ = std::fs::remove_file(&path);
    })
}

fn create_and_mount_netns(path: &Path) -> Result<()> {
    let namespace = netns::create_unnamed()?;
    let source = format!("/proc/thread-self/fd/{}", namespace.as_raw_fd());
    bind_mount(Path::new(&source), path, MsFlags::MS_BIND).map_err(|errno| {
        error_with_root_hint(format!("cannot mount on `{}`", path.display()), errno)
    })
}

/// Removes a namespace's name, like `ip netns del`, and returns whether the name existed. The
/// namespace itself lasts until its last user is gone.
pub fn delete(name: &str) -> Result<bool> {
    let path = name_to_path(name);
    let error_context = || format!("cannot remove `{}`", path.display());
    let flags = MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW;
    match umount2(&path, flags) {
        // EINVAL means that nothing is mounted there: the file is a symbolic link, or was left by a
        // failure.
        Ok(()) | Err(Errno::EINVAL) => {}
        Err(Errno::ENOENT) => return Ok(false),
        Err(errno) => return Err(error_with_root_hint(error_context(), errno)),
    }

    match std::fs::remove_file(&path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error_with_root_hint(error_context(), error)),
    }
}

pub fn list_names() -> Result<Vec<String>> {
    let error_context = || format!("cannot read `{NETNS_DIR}`");
    let entries = match std::fs::read_dir(NETNS_DIR) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error_with_root_hint(error_context(), error)),
    };

    let mut names = Vec::new();
    for entry in entries {
        let name = entry.or_fail_with(error_context)?.file_name();
        names.push(crate::procfile::escape_invalid_utf8(name.as_encoded_bytes()));
    }
    names.sort_unstable();
    Ok(names)
}

pub fn exists(name: &str) -> bool {
    name_to_path(name).symlink_metadata().is_ok()
}

fn name_to_path(name: &str) -> PathBuf {
    Path::new(NETNS_DIR).join(name)
}

/// Makes /run/netns a shared mount point, so that creating or removing a name takes effect in all
/// mount namespaces. Otherwise the mount in another mount namespace would keep a removed network
/// namespace alive.
fn ensure_shared_netns_dir() -> Result<()> {
    let error_context = || format!("cannot make `{NETNS_DIR}` a shared mount point");
    DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(NETNS_DIR)
        .map_err(|error| error_with_root_hint(format!("cannot create `{NETNS_DIR}`"), error))?;

    // Take the same lock as iproute2, so that two concurrent processes do not both bind-mount the
    // directory.
    let directory = File::open(NETNS_DIR).or_fail_with(error_context)?;
    let _lock = Flock::lock(directory, FlockArg::LockExclusive)
        .map_err(|(_, errno)| error_with_root_hint(error_context(), errno))?;

    let mount_point = Path::new(NETNS_DIR);
    let make_shared = || {
        let flags = MsFlags::MS_SHARED | MsFlags::MS_REC;
        mount(None::<&str>, mount_point, None::<&str>, flags, None::<&str>)
    };
    match make_shared() {
        Ok(()) => return Ok(()),
        // EINVAL means that the directory is not a mount point yet.
        Err(Errno::EINVAL) => {}
        Err(errno) => return Err(error_with_root_hint(error_context(), errno)),
    }

    bind_mount(mount_point, mount_point, MsFlags::MS_BIND | MsFlags::MS_REC)
        .and_then(|()| make_shared())
        .map_err(|errno| error_with_root_hint(error_context(), errno))
}

fn bind_mount(source: &Path, target: &Path, flags: MsFlags) -> nix::Result<()> {
    mount(Some(source), target, None::<&str>, flags, None::<&str>)
}

fn already_exists_error(name: &str) -> Error {
    Error::conflict(format!("network namespace `{name}` already exists")).with_hint(format!(
        "specify another name, or remove it: {}",
        command!("netpipe netns del", name)
    ))
}

fn error_with_root_hint(message: String, error: impl Into<std::io::Error>) -> Error {
    let error = error.into();
    let is_denied = error.kind() == ErrorKind::PermissionDenied;
    let failed = Error::failed(message).with_cause(error);
    if is_denied { failed.with_hint("run as root, or with CAP_SYS_ADMIN") } else { failed }
}
