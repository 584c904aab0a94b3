//! Moves the calling thread into a network namespace, as `ip netns exec` does (`netns_switch` in
//! iproute2's `lib/namespace.c`).
//!
//! `/sys/class/net` shows the devices of the namespace in which sysfs was mounted, so a new sysfs
//! is mounted, in a private mount namespace. The mounts below `/sys`, such as `/sys/fs/cgroup`, are
//! cloned first and attached again afterwards.

use std::ffi::CString;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statvfs::{FsFlags, statvfs};

use crate::mounts;
use crate::netns::{Netns, raw_fd_to_owned};
use netpipe_base::{Error, Result, ResultExt};

const SYSFS_DIR: &str = "/sys";

/// Moves the calling thread into the namespace, and mounts a /sys that shows the namespace's
/// devices. Mounts below /sys (cgroups, bpf, tracing) are preserved. Returns a warning for each
/// mount that could not be preserved.
pub fn enter_netns_and_remount_sysfs(netns: &Netns) -> Result<Vec<String>> {
    setns(netns, CloneFlags::CLONE_NEWNET)
        .map_err(|errno| error_with_root_hint("cannot enter the network namespace", errno))?;
    unshare(CloneFlags::CLONE_NEWNS)
        .map_err(|errno| error_with_root_hint("cannot create a mount namespace", errno))?;

    // With slave propagation, later host mounts still appear here, but this process's mounts do not
    // appear on the host.
    let flags = MsFlags::MS_SLAVE | MsFlags::MS_REC;
    mount(None::<&str>, "/", None::<&str>, flags, None::<&str>)
        .map_err(|errno| error_with_root_hint("cannot isolate mounts from the host", errno))?;
    remount_sysfs_keeping_submounts()
}

/// Replaces /sys with a sysfs for the current network namespace, and reattaches the mounts below
/// it, which iproute2 loses. Returns a warning for each mount that was lost.
fn remount_sysfs_keeping_submounts() -> Result<Vec<String>> {
    let mount_table = mounts::list().or_fail_with(|| "cannot read the list of mounts".into())?;
    let mut warnings = Vec::new();
    let mut cloned_mounts = Vec::new();
    for point in mounts::outermost_mount_points_under_dir(&mount_table, Path::new(SYSFS_DIR)) {
        let is_visible = matches!(mounts::find_mount_at(&mount_table, point), Ok(Some(_)));
        if !is_visible {
            continue;
        }
        match clone_mount_tree(point) {
            Ok(tree) => cloned_mounts.push((point, tree)),
            Err(errno) => warnings.push(sysfs_submount_lost_warning(point, errno)),
        }
    }

    unmount_and_mount_fresh_sysfs()?;

    for (point, tree) in cloned_mounts {
        if let Err(errno) = attach_mount_tree(&tree, point) {
            warnings.push(sysfs_submount_lost_warning(point, errno));
        }
    }
    Ok(warnings)
}

/// Unmounts /sys with everything below it, and mounts a sysfs for the current network namespace.
fn unmount_and_mount_fresh_sysfs() -> Result<()> {
    // If /sys is read-only, as it is in a container, the replacement must be too.
    let read_only = statvfs(SYSFS_DIR).is_ok_and(|fs| fs.flags().contains(FsFlags::ST_RDONLY));
    let flags = if read_only { MsFlags::MS_RDONLY } else { MsFlags::empty() };

    // Ignore failure: /sys may not be mounted.
    let _ = umount2(SYSFS_DIR, MntFlags::MNT_DETACH);
    mount(Some("netpipe"), SYSFS_DIR, Some("sysfs"), flags, None::<&str>)
        .map_err(|errno| error_with_root_hint("cannot mount the namespace's /sys", errno))
}

fn sysfs_submount_lost_warning(point: &Path, errno: Errno) -> String {
    format!("cannot keep the mounts on `{}`: {errno}", point.display())
}

/// Bind-mounts the files in /etc/netns/NAME over their counterparts in /etc (ip-netns(8)). Returns
/// a warning for each file that failed.
pub fn bind_mount_etc_netns(name: &str) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(Path::new("/etc/netns").join(name)) else {
        return Vec::new();
    };
    let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
    let mut warnings = Vec::new();
    for entry in entries.flatten() {
        let source = entry.path();
        let target = Path::new("/etc").join(entry.file_name());
        if let Err(errno) =
            mount(Some(source.as_path()), target.as_path(), None::<&str>, flags, None::<&str>)
        {
            warnings.push(format!("cannot mount over `{}`: {errno}", target.display()));
        }
    }
    warnings
}

fn error_with_root_hint(message: &str, errno: Errno) -> Error {
    let error = Error::failed(message).with_cause(errno);
    match errno {
        Errno::EPERM => error.with_hint("run as root, or with CAP_SYS_ADMIN"),
        _ => error,
    }
}

const AT_RECURSIVE: libc::c_int = 0x8000;

/// Clones the mount at `point`, including all mounts below it. The clone is detached, and is
/// destroyed when its descriptor closes unless it has been attached.
fn clone_mount_tree(point: &Path) -> nix::Result<OwnedFd> {
    let flags = libc::OPEN_TREE_CLONE as libc::c_int | libc::O_CLOEXEC | AT_RECURSIVE;
    let point = path_to_cstring(point)?;
    // SAFETY: the path is a live, NUL-terminated string, which the kernel only reads.
    #[allow(unsafe_code)]
    let fd = unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, point.as_ptr(), flags) };
    let fd = libc::c_int::try_from(Errno::result(fd)?).map_err(|_| Errno::EBADF)?;
    Ok(raw_fd_to_owned(fd))
}

fn attach_mount_tree(tree: &OwnedFd, point: &Path) -> nix::Result<()> {
    let point = path_to_cstring(point)?;
    // SAFETY: both paths are live, NUL-terminated strings, which the kernel only reads;
    // the descriptor is borrowed, so it is open.
    #[allow(unsafe_code)]
    let status = unsafe {
        libc::syscall(
            libc::SYS_move_mount,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_FDCWD,
            point.as_ptr(),
            libc::MOVE_MOUNT_F_EMPTY_PATH,
        )
    };
    Errno::result(status).map(drop)
}

fn path_to_cstring(path: &Path) -> nix::Result<CString> {
    CString::new(path.as_os_str().as_bytes()).map_err(|_| Errno::EINVAL)
}
