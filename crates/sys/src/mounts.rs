//! Lists the mounts that the calling thread sees (proc_pid_mountinfo(5)), and uses them to
//! translate a container's paths to the host's.
//!
//! For a container that shares the host's PID namespace, its own mount table says which directory
//! of which device a path shows, and the table of PID 1 says where the host has mounted that
//! device.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountInfo {
    pub id: u64,
    /// The device's major and minor number. Major number 0 is an anonymous device, which tmpfs,
    /// overlayfs and btrfs use, among others.
    pub device: (u32, u32),
    /// The directory or file within the file system that is mounted at `point`.
    pub root: PathBuf,
    pub point: PathBuf,
    /// The file system type, such as `sysfs`.
    pub kind: String,
    /// The mount source: a device path, or a name that depends on the file system.
    pub source: String,
    /// The comma-separated superblock options, not the per-mount options.
    pub options: String,
    /// Whether new mounts below this mount propagate to its peers in other mount namespaces
    /// (mount_namespaces(7), "Shared subtrees").
    pub shared: bool,
}

pub fn list() -> io::Result<Vec<MountInfo>> {
    read_mountinfo("/proc/thread-self/mountinfo")
}

fn read_mountinfo(file: &str) -> io::Result<Vec<MountInfo>> {
    let text = std::fs::read(file)?;
    Ok(text.split(|byte| *byte == b'\n').filter_map(parse_mountinfo_line).collect())
}

/// Returns the canonical path under which PID 1 sees the file, or `None` if PID 1 cannot see it. In
/// a container that shares the host's PID namespace, this is the file's path on the host.
pub fn path_on_host(path: &Path) -> Option<PathBuf> {
    let path = path.canonicalize().ok()?;
    let is_same_on_host = |host_path: &PathBuf| {
        let host_path = format!("/proc/1/root{}", host_path.display());
        is_same_file(&path, host_path.as_ref())
    };
    if is_same_on_host(&path) {
        return Some(path);
    }

    // The file may be bind-mounted. Find its path within its file system, and then a mount of that
    // file system on the host that contains the path.
    let own_mounts = list().ok()?;
    let host_mounts = read_mountinfo("/proc/1/mountinfo").ok()?;
    own_mounts
        .iter()
        .flat_map(|mount| candidate_host_paths(&path, mount, &host_mounts))
        .find(is_same_on_host)
}

/// Returns the paths under which `host_mounts` would show `path`, if `own_mount` provides it.
fn candidate_host_paths(
    path: &Path,
    own_mount: &MountInfo,
    host_mounts: &[MountInfo],
) -> Vec<PathBuf> {
    let Ok(below_mount_point) = path.strip_prefix(&own_mount.point) else {
        return Vec::new();
    };
    let path_in_filesystem = own_mount.root.join(below_mount_point);

    let mut candidates = Vec::new();
    for host_mount in host_mounts {
        if host_mount.device == own_mount.device
            && let Ok(relative) = path_in_filesystem.strip_prefix(&host_mount.root)
        {
            candidates.push(host_mount.point.join(relative));
        }
    }
    candidates
}

/// Calls `find` now and after each change to the mounts of process `pid`, until `find` returns a
/// value or `timeout` passes. Returns `None` at once if the process does not exist.
pub fn retry_on_mount_changes_until_found<T>(
    pid: i32,
    timeout: Duration,
    find: impl Fn() -> Option<T>,
) -> Option<T> {
    let mounts = File::open(format!("/proc/{pid}/mountinfo")).ok()?;
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(value) = find() {
            return Some(value);
        }
        let now = Instant::now();
        if now > deadline {
            return None;
        }

        // The kernel raises POLLPRI on a mountinfo file when a mount is added or removed.
        let remaining = PollTimeout::try_from(deadline - now).ok()?;
        let mount_change = PollFd::new(mounts.as_fd(), PollFlags::POLLPRI);
        let _ = poll(&mut [mount_change], remaining);
    }
}

/// Returns whether both paths exist and lead to the same inode. Follows symbolic links.
pub fn is_same_file(a: &Path, b: &Path) -> bool {
    let inode = |path: &Path| path.metadata().map(|metadata| (metadata.dev(), metadata.ino())).ok();
    inode(a).is_some_and(|inode_a| Some(inode_a) == inode(b))
}

/// Returns the mount that is visible at `point`, or `None` if `point` is not a mount point. Asks
/// the kernel for the mount id, because `mounts` also contains mounts that are hidden under other
/// mounts.
pub fn find_mount_at<'a>(
    mounts: &'a [MountInfo],
    point: &Path,
) -> io::Result<Option<&'a MountInfo>> {
    let file = File::options().read(true).custom_flags(libc::O_PATH).open(point)?;

    let fdinfo = std::fs::read_to_string(format!("/proc/thread-self/fdinfo/{}", file.as_raw_fd()))?;
    let Some(id) = parse_mount_id(&fdinfo) else {
        return Ok(None);
    };
    Ok(mounts.iter().find(|mount| mount.id == id && mount.point == point))
}

fn parse_mount_id(fdinfo: &str) -> Option<u64> {
    let value = fdinfo.lines().find_map(|line| line.strip_prefix("mnt_id:"))?;
    value.trim().parse().ok()
}

/// Returns the mount points below `directory` that are not themselves below another such mount
/// point. Moving these mounts, or binding them with MS_REC, includes all nested mounts.
pub fn outermost_mount_points_under_dir<'a>(
    mounts: &'a [MountInfo],
    directory: &Path,
) -> Vec<&'a Path> {
    let mut points: Vec<&Path> = mounts
        .iter()
        .map(|mount| mount.point.as_path())
        .filter(|point| point.starts_with(directory) && *point != directory)
        .collect();

    points.sort_unstable();
    // Paths sort by component, so each directory comes directly before its descendants. A nested
    // mount point therefore lies below the last one that was kept.
    let mut topmost: Vec<&Path> = Vec::new();
    for point in points {
        let is_nested = topmost.last().is_some_and(|ancestor| point.starts_with(ancestor));
        if !is_nested {
            topmost.push(point);
        }
    }
    topmost
}

/// Parses a mountinfo line: id, parent, device, root, mount point, options, optional fields up to a
/// lone `-`, type, source, and superblock options.
fn parse_mountinfo_line(line: &[u8]) -> Option<MountInfo> {
    let mut fields = line.split(|byte| *byte == b' ');
    let id = std::str::from_utf8(fields.next()?).ok()?.parse().ok()?;
    let _parent_id = fields.next()?;
    let (major, minor) = std::str::from_utf8(fields.next()?).ok()?.split_once(':')?;
    let device = (major.parse().ok()?, minor.parse().ok()?);
    let root = unescape_octal(fields.next()?);
    let point = unescape_octal(fields.next()?);
    let _mount_options = fields.next()?;

    let optional_fields: Vec<&[u8]> = fields.by_ref().take_while(|field| *field != b"-").collect();
    let shared = optional_fields.iter().any(|field| field.starts_with(b"shared:"));

    let mut next_field = || fields.next().map(unescape_octal);
    let mut next_text = || next_field().map(|field| String::from_utf8_lossy(&field).into_owned());
    Some(MountInfo {
        id,
        device,
        root: OsString::from_vec(root).into(),
        point: OsString::from_vec(point).into(),
        kind: next_text()?,
        source: next_text().unwrap_or_default(),
        options: next_text().unwrap_or_default(),
        shared,
    })
}

/// Decodes the escapes of the kernel's `mangle` function, which writes whitespace, `\` and `#` as
/// octal `\ooo`.
fn unescape_octal(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    loop {
        match rest {
            [] => return out,
            [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', tail @ ..] => {
                out.push((high - b'0') << 6 | (middle - b'0') << 3 | (low - b'0'));
                rest = tail;
            }
            [byte, tail @ ..] => {
                out.push(*byte);
                rest = tail;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        MountInfo, find_mount_at, list, outermost_mount_points_under_dir, parse_mountinfo_line,
    };
    use std::path::Path;

    fn sample_mount(point: &str) -> MountInfo {
        MountInfo {
            id: 1,
            device: (0, 1),
            root: "/".into(),
            point: point.into(),
            kind: "tmpfs".into(),
            source: "tmpfs".into(),
            options: String::new(),
            shared: false,
        }
    }

    #[test]
    fn reads_a_line_with_escapes_and_optional_fields() {
        let line = br"36 35 98:0 /mnt1 /mnt\0402 rw,noatime master:1 shared:7 - ext3 /dev/root rw";
        let mount = parse_mountinfo_line(line).unwrap();
        assert_eq!(mount.root, Path::new("/mnt1"));
        assert_eq!(mount.point, Path::new("/mnt 2"));
        assert_eq!((mount.id, mount.kind.as_str()), (36, "ext3"));
        assert_eq!(mount.device, (98, 0));
        assert!(mount.shared);
        assert_eq!((mount.source.as_str(), mount.options.as_str()), ("/dev/root", "rw"));

        let plain = parse_mountinfo_line(b"1 0 8:1 / / rw - ext4 /dev/sda1 rw").unwrap();
        assert!(!plain.shared);
        assert_eq!(parse_mountinfo_line(b""), None);
        assert_eq!(parse_mountinfo_line(b"1 0 8:1 / / rw"), None);
    }

    #[test]
    fn a_mount_is_found_where_it_is() {
        let mounts = list().unwrap();
        let proc = find_mount_at(&mounts, Path::new("/proc")).unwrap().unwrap();
        assert_eq!(proc.kind, "proc");
        assert_eq!(find_mount_at(&mounts, Path::new("/proc/self")).unwrap(), None);
        assert!(find_mount_at(&mounts, Path::new("/proc/none")).is_err());
    }

    #[test]
    fn only_the_topmost_mounts_are_given() {
        let mounts = ["/sys", "/sys/fs/cgroup/cpu", "/sys/fs/cgroup", "/sys/fs/cgroup-x", "/sysfs"]
            .map(sample_mount);
        assert_eq!(
            outermost_mount_points_under_dir(&mounts, Path::new("/sys")),
            [Path::new("/sys/fs/cgroup"), Path::new("/sys/fs/cgroup-x")]
        );
    }
}
