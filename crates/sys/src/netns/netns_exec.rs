//! Moving this process into a network namespace as `ip netns exec` does
//! (`netns_switch` in iproute2's lib/namespace.c). Nothing of the host changes: every
//! mount made here is in a mount namespace of the process's own.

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

/// Moves the calling thread into the namespace, with a /sys that shows its devices. Mounts below
/// /sys (cgroups, bpf, tracing) stay there. Returns the mounts that could not be kept.
pub fn enter_netns_and_remount_sysfs(netns: &Netns) -> Result<Vec<String>> {
    setns(netns, CloneFlags::CLONE_NEWNET)
        .map_err(|errno| error_with_root_hint("cannot enter the network namespace", errno))?;
    unshare(CloneFlags::CLONE_NEWNS)
        .map_err(|errno| error_with_root_hint("cannot create a mount namespace", errno))?;
    // A slave still sees what the host mounts later, and the host sees nothing of ours.
    let flags = MsFlags::MS_SLAVE | MsFlags::MS_REC;
    mount(None::<&str>, "/", None::<&str>, flags, None::<&str>)
        .map_err(|errno| error_with_root_hint("cannot keep mounts from the host", errno))?;
    remount_sysfs()
}

/// Puts an instance of the namespace in the place of /sys, and back what was mounted
/// below: iproute2 loses that.
fn remount_sysfs() -> Result<Vec<String>> {
    let all = mounts::list().or_fail_with(|| "cannot read the list of mounts".into())?;
    let mut lost = Vec::new();
    let mut kept = Vec::new();
    for point in mounts::topmost_mount_points_below(&all, Path::new(SYSFS_DIR)) {
        // A mount below another one is not needed.
        if !matches!(mounts::find_mount_at(&all, point), Ok(Some(_))) {
            continue;
        }
        match clone_mount_tree(point) {
            Ok(tree) => kept.push((point, tree)),
            Err(errno) => lost.push(sysfs_submount_lost_warning(point, errno)),
        }
    }
    // A read-only instance must not give way to a writable one, as in a container.
    let read_only = statvfs(SYSFS_DIR).is_ok_and(|fs| fs.flags().contains(FsFlags::ST_RDONLY));
    let flags = if read_only {
        MsFlags::MS_RDONLY
    } else {
        MsFlags::empty()
    };
    // Where there is no sysfs, there is none to take away.
    let _ = umount2(SYSFS_DIR, MntFlags::MNT_DETACH);
    mount(
        Some("netpipe"),
        SYSFS_DIR,
        Some("sysfs"),
        flags,
        None::<&str>,
    )
    .map_err(|errno| error_with_root_hint("cannot mount the namespace's /sys", errno))?;
    for (point, tree) in kept {
        if let Err(errno) = attach_mount_tree(&tree, point) {
            lost.push(sysfs_submount_lost_warning(point, errno));
        }
    }
    Ok(lost)
}

fn sysfs_submount_lost_warning(point: &Path, errno: Errno) -> String {
    format!("cannot keep the mounts on `{}`: {errno}", point.display())
}

/// Puts the files of /etc/netns/NAME over those of /etc (ip-netns(8)). Gives those that
/// could not be.
pub fn bind_mount_etc_netns(name: &str) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(Path::new("/etc/netns").join(name)) else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter_map(|entry| {
            bind_mount_or_return_warning(&entry.path(), &Path::new("/etc").join(entry.file_name()))
        })
        .collect()
}

fn bind_mount_or_return_warning(from: &Path, over: &Path) -> Option<String> {
    let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
    mount(Some(from), over, None::<&str>, flags, None::<&str>)
        .err()
        .map(|errno| format!("cannot put anything over `{}`: {errno}", over.display()))
}

fn error_with_root_hint(what: &str, errno: Errno) -> Error {
    let error = Error::failed(what).with_cause(errno);
    match errno {
        Errno::EPERM => error.with_hint("run as root, or with CAP_SYS_ADMIN"),
        _ => error,
    }
}

const AT_RECURSIVE: libc::c_int = 0x8000;

/// Copies what is mounted at `point`, with all that is mounted below. The copy is
/// nowhere to be seen, and is gone with its descriptor unless it is attached.
fn clone_mount_tree(point: &Path) -> nix::Result<OwnedFd> {
    let flags = libc::OPEN_TREE_CLONE as libc::c_int | libc::O_CLOEXEC | AT_RECURSIVE;
    let point = path_to_cstring(point)?;
    // SAFETY: the path is a live, NUL-terminated string, which the kernel only reads.
    #[allow(unsafe_code)]
    let fd = unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, point.as_ptr(), flags) };
    let fd = libc::c_int::try_from(Errno::result(fd)?).map_err(|_| Errno::EBADF)?;
    Ok(raw_fd_to_owned(fd))
}

/// Mounts a copy at `point`, which must be there.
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
