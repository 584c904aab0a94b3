//! Control groups as their file systems show them (cgroups(7)).

use std::fs::{self, DirEntry};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use crate::procfile::OpenFileCache;
use crate::{mounts, procfile};

const MAX_CGROUPS_SCANNED: usize = 200_000;

/// Where the hierarchies are mounted: version 2's, and of version 1 the one of `devices`,
/// which every container has a group in.
pub fn v2_and_v1_devices_mount_points() -> io::Result<Vec<PathBuf>> {
    let of_containers = |mount: &&mounts::MountInfo| match mount.kind.as_str() {
        "cgroup2" => true,
        "cgroup" => mount.options.split(',').any(|option| option == "devices"),
        _ => false,
    };
    let found = cached_cgroup_mounts()?.iter().filter(of_containers);
    let mut roots: Vec<PathBuf> = found.map(|mount| mount.point.clone()).collect();
    roots.sort_unstable();
    roots.dedup();
    Ok(roots)
}

/// The mounts of all hierarchies. They stay while a program runs, and a host may have thousands of others.
pub fn cached_cgroup_mounts() -> io::Result<&'static [mounts::MountInfo]> {
    static CACHED_MOUNTS: OnceLock<Vec<mounts::MountInfo>> = OnceLock::new();
    if let Some(found) = CACHED_MOUNTS.get() {
        return Ok(found);
    }
    let mut all = mounts::list()?;
    all.retain(|mount| mount.kind.starts_with("cgroup"));
    Ok(CACHED_MOUNTS.get_or_init(|| all))
}

/// The topmost groups of a hierarchy whose path below its root is `wanted`. Groups come and
/// go meanwhile: one that cannot be read is none.
pub fn list_topmost_matching(root: &Path, wanted: impl Fn(&Path) -> bool) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut left = vec![root.to_owned()];
    for _ in 0..MAX_CGROUPS_SCANNED {
        let Some(group) = left.pop() else { break };
        for child in list_children(&group) {
            if child.strip_prefix(root).is_ok_and(&wanted) {
                found.push(child)
            } else {
                left.push(child)
            }
        }
    }
    // Paths are compared part by part, and there may be very many.
    found.sort_unstable_by(|one, other| one.as_os_str().cmp(other.as_os_str()));
    found
}

pub fn list_children(group: &Path) -> Vec<PathBuf> {
    let is_group = |entry: &DirEntry| entry.file_type().is_ok_and(|kind| kind.is_dir());
    let entries = fs::read_dir(group).into_iter().flatten().flatten();
    entries.filter(is_group).map(|entry| entry.path()).collect()
}

/// The processes of one group, not of those below it; none if it is gone.
pub fn list_pids(group: &Path) -> Vec<u32> {
    let text = procfile::read(group.join(CGROUP_PROCS_FILE)).unwrap_or_default();
    parse_pids(&text).collect()
}

const CGROUP_PROCS_FILE: &str = "cgroup.procs";

/// Those that this process cannot see, for they are of another PID namespace, are told as 0 and left out.
fn parse_pids(text: &str) -> impl Iterator<Item = u32> {
    let ids = text.lines().filter_map(|line| line.parse().ok());
    ids.filter(|pid| *pid != 0)
}

/// Any process of a group or of those below it.
pub fn find_any_pid(files: &OpenFileCache, group: &Path) -> Option<u32> {
    let first = |group: &Path| parse_pids(&files.read(group, CGROUP_PROCS_FILE)).next();
    first(group).or_else(|| list_subtree(group).iter().find_map(|one| first(one)))
}

/// When the first process of a container's group started, in ticks since the boot. That is process 1
/// of its PID namespace, or the oldest one where it shares another's.
pub fn read_container_start_ticks(files: &OpenFileCache, group: &Path) -> Option<u64> {
    let of = |pid: u32, name: &str| procfile::read(format!("/proc/{pid}/{name}")).ok();
    let is_init = |pid: &u32| {
        let is_first = |line: &str| line.starts_with("NSpid:") && line.ends_with("\t1");
        of(*pid, "status").is_some_and(|status| status.lines().any(is_first))
    };
    // Field 22 of proc_pid_stat(5). The second one, the name, may have blanks and brackets.
    let start = |pid: u32| -> Option<u64> {
        let stat = of(pid, "stat")?;
        stat.rsplit_once(") ")?.1.split(' ').nth(19)?.parse().ok()
    };
    let own = files.read(group, CGROUP_PROCS_FILE);
    if let Some(pid) = parse_pids(&own).find(is_init) {
        return start(pid);
    }
    let all = list_subtree(group);
    all.iter()
        .flat_map(|one| list_pids(one))
        .filter_map(start)
        .min()
}

/// A group and all groups below it, each before those below it.
pub fn list_subtree(group: &Path) -> Vec<PathBuf> {
    let mut all = vec![group.to_owned()];
    let mut next = 0;
    while let Some(group) = all.get(next).filter(|_| next < MAX_CGROUPS_SCANNED) {
        let mut below = list_children(group);
        below.sort_unstable();
        all.append(&mut below);
        next += 1;
    }
    all
}
