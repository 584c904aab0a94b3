//! Finds the network namespace of a container that no engine API reports, such as an LXC container,
//! by way of its cgroup.
//!
//! A name may match several times, because a container has a cgroup in each hierarchy. That is fine
//! as long as all matches lead to the same namespace.

use std::path::{Path, PathBuf};

use netpipe_base::{Error, Result, ResultExt};
use netpipe_spec::{escape_and_truncate, join_with_commas};
use netpipe_sys::cgroup;
use netpipe_sys::netns::{Netns, PinnedProcDir};

/// The prefix before a container's name in its cgroup's name, since LXC 4.
const LXC_PAYLOAD_PREFIX: &str = "lxc.payload.";

/// The name, or name prefix, of the cgroup that holds LXC's own processes outside the container.
const LXC_MONITOR_PREFIX: &str = "lxc.monitor";

struct ContainerCgroup {
    path: PathBuf,
    process: PinnedProcDir,
    netns: Netns,
}

/// Returns a process in the cgroup `name`, and its network namespace. Searches the cgroup v2
/// hierarchy and the v1 `devices` hierarchy.
pub fn find_process_and_netns_by_name(name: &str) -> Result<(PinnedProcDir, Netns)> {
    let roots = cgroup::v2_and_v1_devices_mount_points()
        .or_fail_with(|| "cannot read the mount table".into())?;
    let mut groups: Vec<PathBuf> = Vec::new();
    for root in &roots {
        groups.extend(cgroup::list_topmost_matching(root, |path| {
            is_cgroup_of_named_container(path, name)
        }));
    }

    if groups.is_empty() {
        let name = escape_and_truncate(name);
        let error = Error::not_found(format!("no such control group: {name}"));
        return Err(if roots.is_empty() {
            error.with_hint("no cgroup file system is mounted here: see cgroups(7)")
        } else {
            error.with_hint("see `systemd-cgls`, or the directories of /sys/fs/cgroup")
        });
    }

    // A container has a cgroup in each hierarchy, so deduplicate by network namespace.
    let mut matches: Vec<ContainerCgroup> = Vec::new();
    for path in groups {
        if let Some((process, netns)) = find_first_process_in_subtree(&path)
            && !matches.iter().any(|other| other.netns.is_same(&netns))
        {
            matches.push(ContainerCgroup { path, process, netns });
        }
    }

    match matches.len() {
        0 => Err(Error::failed(format!("no process is in the control group `{name}`"))
            .with_hint("start the container")),
        1 => {
            let group = matches.remove(0);
            Ok((group.process, group.netns))
        }
        _ => {
            let groups = matches.iter().map(|group| group.path.display());
            let paths = join_with_commas(groups.map(|path| format!("`{path}`")));
            Err(Error::conflict(format!("several control groups are named `{name}`: {paths}"))
                .with_hint("specify more of the path, as in `cgroup:lxc/web`, or `pid:N`"))
        }
    }
}

/// Returns whether `path` ends in `name` or in LXC's cgroup name for `name`. LXC's monitor cgroups
/// never match.
fn is_cgroup_of_named_container(path: &Path, name: &str) -> bool {
    let parts = || path.iter().filter_map(std::ffi::OsStr::to_str);
    if parts().any(|part| part.starts_with(LXC_MONITOR_PREFIX)) {
        return false;
    }
    let last = parts().next_back().unwrap_or_default();
    path.ends_with(name) || last.strip_prefix(LXC_PAYLOAD_PREFIX) == Some(name)
}

/// Returns the first process in a cgroup or its descendants, and its network namespace.
///
/// Descendants matter because systemd in a container moves itself into a child cgroup. A process in
/// netpipe's own namespace is only a fallback, because the container's manager may be in the same
/// cgroup.
fn find_first_process_in_subtree(group: &Path) -> Option<(PinnedProcDir, Netns)> {
    let mut fallback = None;
    for group in cgroup::list_subtree(group) {
        let mut pids = cgroup::list_pids(&group);
        pids.sort_unstable();
        for pid in pids {
            let Some((process, netns)) = open_proc_and_netns_if_in_group(&group, pid) else {
                continue;
            };
            match netns.is_current() {
                Ok(false) => return Some((process, netns)),
                _ => fallback = fallback.or(Some((process, netns))),
            }
        }
    }
    fallback
}

/// Opens a process and its network namespace, if the process is still in `group`. The PID may have
/// been reused meanwhile.
fn open_proc_and_netns_if_in_group(group: &Path, pid: u32) -> Option<(PinnedProcDir, Netns)> {
    let process = PinnedProcDir::open(pid).ok()?;
    let netns = process.open_netns().ok()?;
    let is_still_in_group = cgroup::list_pids(group).contains(&pid) && process.is_alive();
    is_still_in_group.then_some((process, netns))
}

#[cfg(test)]
mod tests {
    use super::is_cgroup_of_named_container;
    use std::path::Path;

    #[test]
    fn a_group_is_known_by_the_end_of_its_path() {
        for (path, name) in [
            ("web", "web"),
            ("lxc/web", "web"),
            ("lxc/web", "lxc/web"),
            ("lxc.payload/web", "web"),
            ("lxc.payload.web", "web"),
            ("user.slice/lxc.payload.web", "web"),
            ("machine.slice/web.scope", "web.scope"),
        ] {
            assert!(is_cgroup_of_named_container(Path::new(path), name), "{path} is {name}");
        }

        for (path, name) in [
            ("web2", "web"),
            ("aweb", "web"),
            ("lxc/web/init.scope", "web"),
            ("lxc.monitor/web", "web"),
            ("lxc.monitor.web", "web"),
            ("lxc.monitor.web/web", "web"),
            ("xlxc/web", "lxc/web"),
            ("lxc.payload.web2", "web"),
        ] {
            assert!(!is_cgroup_of_named_container(Path::new(path), name), "{path} is not {name}");
        }
    }
}
