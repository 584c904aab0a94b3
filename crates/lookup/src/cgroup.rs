//! Containers that no engine tells about, such as LXC's, found by their control group.

use std::path::{Path, PathBuf};

use netpipe_base::{Error, Result, ResultExt};
use netpipe_spec::{escape_and_truncate, join_with_commas};
use netpipe_sys::cgroup;
use netpipe_sys::netns::{Netns, PinnedProcDir};

/// The prefix of a container's name in its group's name, since LXC 4.
const LXC_PAYLOAD_PREFIX: &str = "lxc.payload.";

/// The group of LXC's own processes, outside the container: its name is this, or this with the
/// container's name after it.
const LXC_MONITOR_PREFIX: &str = "lxc.monitor";

/// The network namespace of the processes in the group of that name, and one of them. It is
/// looked for in version 2's hierarchy and in that of version 1's `devices`.
pub fn find_process_and_netns_by_name(name: &str) -> Result<(PinnedProcDir, Netns)> {
    let roots = cgroup::v2_and_v1_devices_mount_points()
        .or_fail_with(|| "cannot read what is mounted".into())?;
    let mut groups: Vec<PathBuf> = Vec::new();
    for root in &roots {
        groups.extend(cgroup::list_topmost_matching(root, |path| {
            is_cgroup_of_named_container(path, name)
        }));
    }
    if groups.is_empty() {
        let name = escape_and_truncate(name);
        let missing = Error::not_found(format!("there is no control group `{name}`"));
        return Err(if roots.is_empty() {
            missing.with_hint("no cgroup file system is mounted here: see cgroups(7)")
        } else {
            missing.with_hint("see `systemd-cgls`, or the directories of /sys/fs/cgroup")
        });
    }
    // One container has a group in each hierarchy.
    let mut found: Vec<(PinnedProcDir, Netns, PathBuf)> = Vec::new();
    for group in groups {
        if let Some((process, netns)) = find_first_process_in_subtree(&group)
            && !found.iter().any(|(_, other, _)| other.is_same(&netns))
        {
            found.push((process, netns, group));
        }
    }
    match found.len() {
        0 => Err(
            Error::failed(format!("no process is in the control group `{name}`"))
                .with_hint("start the container"),
        ),
        1 => Ok(found.remove(0)).map(|(process, netns, _)| (process, netns)),
        _ => {
            let groups = found.iter().map(|(_, _, group)| group.display());
            let paths = join_with_commas(groups.map(|path| format!("`{path}`")));
            Err(Error::conflict(format!(
                "several control groups are called `{name}`: {paths}"
            ))
            .with_hint("specify more of the path, as in `cgroup:lxc/web`, or `pid:N`"))
        }
    }
}

fn is_cgroup_of_named_container(path: &Path, name: &str) -> bool {
    let parts = || path.iter().filter_map(std::ffi::OsStr::to_str);
    if parts().any(|part| part.starts_with(LXC_MONITOR_PREFIX)) {
        return false;
    }
    let last = parts().next_back().unwrap_or_default();
    path.ends_with(name) || last.strip_prefix(LXC_PAYLOAD_PREFIX) == Some(name)
}

/// The first process in a group, or in one below it, where systemd in a container puts
/// itself; and its network namespace. One with netpipe's own namespace only if there is no
/// other: what manages a container may be in its group.
fn find_first_process_in_subtree(group: &Path) -> Option<(PinnedProcDir, Netns)> {
    let mut own = None;
    for group in cgroup::list_subtree(group) {
        let mut ids = cgroup::list_pids(&group);
        ids.sort_unstable();
        for id in ids {
            let Some((process, netns)) = open_proc_and_netns_if_in_group(&group, id) else {
                continue;
            };
            match netns.is_current() {
                Ok(false) => return Some((process, netns)),
                _ => own = own.or(Some((process, netns))),
            }
        }
    }
    own
}

/// A process and its namespace, if it is in that group still: its id might be another's.
fn open_proc_and_netns_if_in_group(group: &Path, id: u32) -> Option<(PinnedProcDir, Netns)> {
    let process = PinnedProcDir::open(id).ok()?;
    let netns = process.open_netns().ok()?;
    let stays = cgroup::list_pids(group).contains(&id) && process.is_alive();
    stays.then_some((process, netns))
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
            assert!(
                is_cgroup_of_named_container(Path::new(path), name),
                "{path} is {name}"
            );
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
            assert!(
                !is_cgroup_of_named_container(Path::new(path), name),
                "{path} is not {name}"
            );
        }
    }
}
