//! The mounts that the calling thread sees (proc_pid_mountinfo(5)).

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
    /// The numbers of its device. Those that begin with 0 are none of a disk.
    pub device: (u32, u32),
    /// The directory or file of its file system that it shows.
    pub root: PathBuf,
    pub point: PathBuf,
    /// The type of its file system, such as `sysfs`.
    pub kind: String,
    /// The device, or what else it is of.
    pub source: String,
    pub options: String,
    /// Whether mounts below it appear in its peers of other mount namespaces
    /// (mount_namespaces(7), "Shared subtrees").
    pub shared: bool,
}

pub fn list() -> io::Result<Vec<MountInfo>> {
    read_mountinfo("/proc/thread-self/mountinfo")
}

fn read_mountinfo(file: &str) -> io::Result<Vec<MountInfo>> {
    let text = std::fs::read(file)?;
    Ok(text
        .split(|byte| *byte == b'\n')
        .filter_map(parse_mountinfo_line)
        .collect())
}

/// The path by which the first process sees a file, which is the host's in a container that shares the host's
/// processes. It has no symbolic links. None if that process does not see the file.
pub fn path_on_host(path: &Path) -> Option<PathBuf> {
    let path = path.canonicalize().ok()?;
    let is_it = |there: &PathBuf| {
        let there = format!("/proc/1/root{}", there.display());
        is_same_file(&path, there.as_ref())
    };
    if is_it(&path) {
        return Some(path);
    }
    let own = list().ok()?;
    let hosts = read_mountinfo("/proc/1/mountinfo").ok()?;
    own.iter().find_map(|mount| {
        let inner = mount.root.join(path.strip_prefix(&mount.point).ok()?);
        let same = hosts.iter().filter(|it| it.device == mount.device);
        same.filter_map(|it| Some(it.point.join(inner.strip_prefix(&it.root).ok()?)))
            .find(is_it)
    })
}

/// Calls `find` after each change of a process's mounts, until it finds something or the time is over.
pub fn watch_mounts_until_found<T>(
    pid: i32,
    timeout: Duration,
    find: impl Fn() -> Option<T>,
) -> Option<T> {
    let mounts = File::open(format!("/proc/{pid}/mountinfo")).ok()?;
    let end = Instant::now() + timeout;
    loop {
        if let Some(found) = find() {
            return Some(found);
        }
        let left = PollTimeout::try_from(end.checked_duration_since(Instant::now())?).ok()?;
        let _ = poll(&mut [PollFd::new(mounts.as_fd(), PollFlags::POLLPRI)], left);
    }
}

pub fn is_same_file(one: &Path, other: &Path) -> bool {
    let inode = |path: &Path| path.metadata().map(|it| (it.dev(), it.ino())).ok();
    inode(one).is_some_and(|one| Some(one) == inode(other))
}

/// The mount whose root one sees at `point`, or none if nothing is mounted there. The
/// list alone cannot tell: it has mounts that others cover.
pub fn find_mount_at<'a>(
    mounts: &'a [MountInfo],
    point: &Path,
) -> io::Result<Option<&'a MountInfo>> {
    let file = File::options()
        .read(true)
        .custom_flags(libc::O_PATH)
        .open(point)?;
    let info = format!("/proc/thread-self/fdinfo/{}", file.as_raw_fd());
    let info = std::fs::read_to_string(info)?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"));
    let id = id.and_then(|id| id.trim().parse().ok());
    Ok(mounts
        .iter()
        .find(|mount| Some(mount.id) == id && mount.point == point))
}

/// The mounts below a directory that are not below another one of them: moving or
/// binding these with MS_REC takes the others along.
pub fn topmost_mount_points_below<'a>(mounts: &'a [MountInfo], directory: &Path) -> Vec<&'a Path> {
    let mut points: Vec<&Path> = mounts
        .iter()
        .map(|mount| mount.point.as_path())
        .filter(|point| point.starts_with(directory) && *point != directory)
        .collect();
    points.sort_unstable();
    // Sorted by component, a directory comes right before all that is below it.
    points.dedup_by(|point, kept| point.starts_with(&**kept));
    points
}

/// Reads a line: id, parent, device, root, mount point, options, optional fields up to
/// a lone `-`, type, source, options.
fn parse_mountinfo_line(line: &[u8]) -> Option<MountInfo> {
    let mut fields = line.split(|byte| *byte == b' ');
    let mut number = |nth| std::str::from_utf8(fields.nth(nth)?).ok();
    let id = number(0)?.parse().ok()?;
    let (major, minor) = number(1)?.split_once(':')?;
    let device = (major.parse().ok()?, minor.parse().ok()?);
    let root = unescape_octal(fields.next()?);
    let point = unescape_octal(fields.next()?);
    let mut shared = false;
    for field in fields.by_ref().skip(1) {
        match field {
            b"-" => break,
            field => shared |= field.starts_with(b"shared:"),
        }
    }
    let mut word = || fields.next().map(unescape_octal);
    let mut text = || word().map(|field| String::from_utf8_lossy(&field).into_owned());
    Some(MountInfo {
        id,
        device,
        root: OsString::from_vec(root).into(),
        point: OsString::from_vec(point).into(),
        kind: text()?,
        source: text().unwrap_or_default(),
        options: text().unwrap_or_default(),
        shared,
    })
}

/// Takes back the escapes of the kernel's `mangle`: blanks, `\` and `#` are `\ooo`.
fn unescape_octal(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    while let [first, tail @ ..] = rest {
        rest = tail;
        match tail {
            [a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', tail @ ..] if *first == b'\\' => {
                out.push((a - b'0') << 6 | (b - b'0') << 3 | (c - b'0'));
                rest = tail;
            }
            _ => out.push(*first),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::{MountInfo, find_mount_at, list, parse_mountinfo_line, topmost_mount_points_below};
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
        let found = parse_mountinfo_line(line).unwrap();
        assert_eq!(found.root, Path::new("/mnt1"));
        assert_eq!(found.point, Path::new("/mnt 2"));
        assert_eq!((found.id, found.kind.as_str()), (36, "ext3"));
        assert_eq!(found.device, (98, 0));
        assert!(found.shared);
        assert_eq!(
            (found.source.as_str(), found.options.as_str()),
            ("/dev/root", "rw")
        );
        let plain = parse_mountinfo_line(b"1 0 8:1 / / rw - ext4 /dev/sda1 rw").unwrap();
        assert!(!plain.shared);
        assert_eq!(parse_mountinfo_line(b""), None);
        assert_eq!(parse_mountinfo_line(b"1 0 8:1 / / rw"), None);
    }

    #[test]
    fn a_mount_is_found_where_it_is() {
        let all = list().unwrap();
        let proc = find_mount_at(&all, Path::new("/proc")).unwrap().unwrap();
        assert_eq!(proc.kind, "proc");
        assert_eq!(find_mount_at(&all, Path::new("/proc/self")).unwrap(), None);
        assert!(find_mount_at(&all, Path::new("/proc/none")).is_err());
    }

    #[test]
    fn only_the_topmost_mounts_are_given() {
        let mounts = [
            "/sys",
            "/sys/fs/cgroup/cpu",
            "/sys/fs/cgroup",
            "/sys/fs/cgroup-x",
            "/sysfs",
        ]
        .map(sample_mount);
        assert_eq!(
            topmost_mount_points_below(&mounts, Path::new("/sys")),
            [Path::new("/sys/fs/cgroup"), Path::new("/sys/fs/cgroup-x")]
        );
    }
}
