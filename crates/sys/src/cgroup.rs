//! Reads control groups and their processes from the cgroup file systems (cgroups(7)).
//!
//! Engines put each container into a cgroup of its own, so a walk finds a container's processes
//! without asking the engine. Containers start and stop during the walk, so a cgroup or process
//! that cannot be read is treated as absent.

use std::fs::{self, DirEntry};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use crate::procfile::OpenFileCache;
use crate::{mounts, procfile};

/// The maximum number of cgroup directories that one scan reads. A scan that reaches this limit
/// returns a partial result.
const MAX_CGROUPS_SCANNED: usize = 200_000;

/// Returns the mount points of the cgroup v2 hierarchy and of the v1 `devices` hierarchy, in which
/// every container has a group.
pub fn v2_and_v1_devices_mount_points() -> io::Result<Vec<PathBuf>> {
    let has_container_groups = |mount: &&mounts::MountInfo| match mount.kind.as_str() {
        "cgroup2" => true,
        "cgroup" => mount.options.split(',').any(|option| option == "devices"),
        _ => false,
    };

    let mut roots: Vec<PathBuf> = cached_cgroup_mounts()?
        .iter()
        .filter(has_container_groups)
        .map(|mount| mount.point.clone())
        .collect();
    roots.sort_unstable();
    roots.dedup();
    Ok(roots)
}

/// Returns the mounts of all cgroup hierarchies. The list is read once per process, because these
/// mounts rarely change and the mount table may have thousands of entries.
pub fn cached_cgroup_mounts() -> io::Result<&'static [mounts::MountInfo]> {
    static CACHED_MOUNTS: OnceLock<Vec<mounts::MountInfo>> = OnceLock::new();
    if let Some(cached) = CACHED_MOUNTS.get() {
        return Ok(cached);
    }

    let mut cgroup_mounts = mounts::list()?;
    cgroup_mounts.retain(|mount| mount.kind.starts_with("cgroup"));
    Ok(CACHED_MOUNTS.get_or_init(|| cgroup_mounts))
}

/// Returns the topmost cgroups whose path relative to `root` satisfies `is_match`. Cgroups that
/// cannot be read are skipped, because they may be deleted during the scan. Reads the children of
/// at most `MAX_CGROUPS_SCANNED` cgroups.
pub fn list_topmost_matching(root: &Path, is_match: impl Fn(&Path) -> bool) -> Vec<PathBuf> {
    let mut matches = Vec::new();
    let mut pending = vec![root.to_owned()];
    for _ in 0..MAX_CGROUPS_SCANNED {
        let Some(group) = pending.pop() else { break };
        for child in list_children(&group) {
            if child.strip_prefix(root).is_ok_and(&is_match) {
                matches.push(child);
            } else {
                pending.push(child);
            }
        }
    }

    // Sort as strings: comparing paths component by component is slow when there are many.
    matches.sort_unstable_by(|a, b| a.as_os_str().cmp(b.as_os_str()));
    matches
}

/// Returns the direct children of a cgroup. Omits whatever cannot be read.
pub fn list_children(group: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(group) else {
        return Vec::new();
    };
    let is_group = |entry: &DirEntry| entry.file_type().is_ok_and(|kind| kind.is_dir());
    entries.flatten().filter(is_group).map(|entry| entry.path()).collect()
}

/// Returns a cgroup and its descendants, with parents before their children. Reads the children of
/// at most `MAX_CGROUPS_SCANNED` cgroups.
pub fn list_subtree(group: &Path) -> Vec<PathBuf> {
    let mut groups = vec![group.to_owned()];
    // `groups` is also the queue of a breadth-first walk: the children of the cgroups before index
    // `next` have been appended already.
    let mut next = 0;
    while next < MAX_CGROUPS_SCANNED
        && let Some(group) = groups.get(next)
    {
        let mut children = list_children(group);
        children.sort_unstable();
        groups.append(&mut children);
        next += 1;
    }
    groups
}

/// Returns the PIDs in a cgroup, excluding its descendants. Empty if the cgroup no longer exists.
pub fn list_pids(group: &Path) -> Vec<u32> {
    let text = procfile::read(group.join(CGROUP_PROCS_FILE)).unwrap_or_default();
    parse_pids(&text).collect()
}

const CGROUP_PROCS_FILE: &str = "cgroup.procs";

/// Parses the PIDs in `cgroup.procs`. Skips 0, which the kernel prints for processes that are not
/// visible in the reader's PID namespace.
fn parse_pids(text: &str) -> impl Iterator<Item = u32> {
    text.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid != 0)
}

/// Returns the PID of any process in the cgroup or its descendants, or `None` if they have no
/// visible process.
pub fn find_any_pid(files: &OpenFileCache, group: &Path) -> Option<u32> {
    let first_pid = |group: &Path| parse_pids(&files.read(group, CGROUP_PROCS_FILE)).next();
    first_pid(group).or_else(|| list_subtree(group).iter().find_map(|subgroup| first_pid(subgroup)))
}

/// Returns when a container started, in clock ticks since boot. That is the start of the process in
/// `group` that is PID 1 of a PID namespace. If there is none, it is the start of the oldest
/// process in `group` and its descendants.
pub fn read_container_start_ticks(files: &OpenFileCache, group: &Path) -> Option<u64> {
    let procs = files.read(group, CGROUP_PROCS_FILE);
    if let Some(pid) = parse_pids(&procs).find(|pid| is_init_of_pid_namespace(*pid)) {
        return read_start_ticks(pid);
    }

    list_subtree(group)
        .iter()
        .flat_map(|subgroup| list_pids(subgroup))
        .filter_map(read_start_ticks)
        .min()
}

fn read_proc_file(pid: u32, name: &str) -> Option<String> {
    procfile::read(format!("/proc/{pid}/{name}")).ok()
}

fn is_init_of_pid_namespace(pid: u32) -> bool {
    // The `NSpid:` line has one PID for each nested namespace, with the innermost last, such as
    // `4711` and `1` for a container's init process.
    let is_pid_one = |line: &str| line.starts_with("NSpid:") && line.ends_with("\t1");
    read_proc_file(pid, "status").is_some_and(|status| status.lines().any(is_pid_one))
}

fn read_start_ticks(pid: u32) -> Option<u64> {
    // The start time is field 22 in proc_pid_stat(5). Count from field 3, because field 2 is the
    // command name, which may contain spaces and parentheses.
    const START_TIME_INDEX: usize = 22 - 3;

    let stat = read_proc_file(pid, "stat")?;
    let (_, after_command) = stat.rsplit_once(") ")?;
    after_command.split(' ').nth(START_TIME_INDEX)?.parse().ok()
}
