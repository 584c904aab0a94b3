//! Finds out whether the programs of a container may configure its network namespace.

use std::path::{Path, PathBuf};

use netpipe_sys::capability::{self, Capability};
use netpipe_sys::netns;

/// Identifies the processes in a container's network namespace, without keeping the namespace alive.
#[derive(Debug, Clone)]
pub struct NetnsProcesses {
    pub netns_inode: u64,
    /// The container's first process, if its engine has reported it.
    pub main_pid: Option<u32>,
}

impl NetnsProcesses {
    /// Whether the container has `NET_ADMIN`, or another container that shares its namespace has, such as a VPN
    /// sidecar. This may read all of /proc.
    ///
    /// Only a container's own processes count. An administrator's `nsenter` has every capability.
    pub fn has_net_admin(&self, container_id: Option<&str>) -> bool {
        let may_configure = |pid: u32| capability::is_in_bounding_set(pid, Capability::NetAdmin);
        if self.main_pid.is_some_and(may_configure) {
            return true;
        }

        let container_id = container_id.filter(|_| self.main_pid.is_none());
        list_processes().any(|(pid, directory)| {
            netns::inode(&directory.join("ns/net")) == Some(self.netns_inode)
                && may_configure(pid)
                && is_container_process(&directory, container_id)
        })
    }
}

fn list_processes() -> impl Iterator<Item = (u32, PathBuf)> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
}

/// A container with `--pid host` has no process 1 of its own, so its cgroup identifies its processes.
fn is_container_process(directory: &Path, container_id: Option<&str>) -> bool {
    let read = |name| std::fs::read_to_string(directory.join(name)).unwrap_or_default();
    is_init_of_container(&read("status"))
        || container_id.is_some_and(|id| read("cgroup").contains(id))
}

/// Whether /proc/PID/status describes process 1 of a nested PID namespace.
fn is_init_of_container(status: &str) -> bool {
    let pids = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
    pids.is_some_and(|pids| pids.split_whitespace().skip(1).last() == Some("1"))
}

#[cfg(test)]
mod tests {
    use super::is_init_of_container;

    #[test]
    fn only_the_first_process_of_a_nested_namespace_is_a_containers_init() {
        assert!(is_init_of_container("Pid:\t812\nNSpid:\t812\t1\n"));
        assert!(is_init_of_container("NSpid:\t812\t40\t1\n"));
        for other in ["NSpid:\t1\n", "NSpid:\t812\n", "NSpid:\t812\t7\n", ""] {
            assert!(!is_init_of_container(other), "{other}");
        }
    }
}
