//! Finds out whether the programs of a container may configure its network namespace.
//!
//! Such a container, say a VPN client, changes its own routes, and netpipe must not undo that as if
//! it were damage. The capability may belong to a sidecar that shares the namespace, or an
//! entrypoint may have dropped it. So if the first process lacks it, the namespace's other
//! processes are examined too, along with the configuration that their runtime started them with.

use std::fs;
use std::path::PathBuf;

use netpipe_containers::starting;
use netpipe_sys::capability::{self, Capability};
use netpipe_sys::netns;

/// Identifies the processes in a container's network namespace, without keeping the namespace
/// alive.
#[derive(Debug, Clone)]
pub struct ContainerProcessSelector {
    pub netns_inode: u64,
    /// The container's first process, if its engine has reported it.
    pub main_pid: Option<u32>,
}

impl ContainerProcessSelector {
    /// Returns whether the container, or another container that shares its namespace, such as a VPN
    /// sidecar, has `NET_ADMIN`. This may scan all of `/proc`.
    pub fn has_net_admin(&self) -> bool {
        self.main_pid.is_some_and(has_net_admin_in_bounding_set)
            || list_all_host_pids().any(|pid| {
                self.is_pid_in_container_netns(pid) && self.did_runtime_grant_net_admin_to_pid(pid)
            })
    }

    fn is_pid_in_container_netns(&self, pid: u32) -> bool {
        netns::inode_at_path(&build_proc_path(pid, "ns/net")) == Some(self.netns_inode)
    }

    /// Returns whether a container runtime started this process with `NET_ADMIN`. Other processes
    /// do not count: an administrator's `nsenter` has every capability, and so does a sandbox in
    /// its own user namespace.
    fn did_runtime_grant_net_admin_to_pid(&self, pid: u32) -> bool {
        let status = fs::read_to_string(build_proc_path(pid, "status")).unwrap_or_default();
        let Some(parent) = parse_parent_pid(&status) else {
            return false;
        };
        // A process that a runtime has started has its parent outside the network namespace.
        if self.is_pid_in_container_netns(parent) {
            return false;
        }
        if is_init_of_container(&status) && has_net_admin_in_bounding_set(pid) {
            return true;
        }

        // Also check the OCI bundle, because an entrypoint may drop the capability after setting up
        // a VPN. The bundle is the working directory of the parent process, containerd's shim or
        // conmon.
        let bundle = build_proc_path(parent, "cwd");
        starting::oci_bundle_grants_capability(&bundle, Capability::NetAdmin.name())
    }
}

fn build_proc_path(pid: u32, name: &str) -> PathBuf {
    format!("/proc/{pid}/{name}").into()
}

fn has_net_admin_in_bounding_set(pid: u32) -> bool {
    capability::is_in_bounding_set(pid, Capability::NetAdmin)
}

fn list_all_host_pids() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

fn parse_parent_pid(status: &str) -> Option<u32> {
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
    parent.trim().parse().ok()
}

/// Returns whether the text of `/proc/PID/status` describes process 1 of a nested PID namespace.
fn is_init_of_container(status: &str) -> bool {
    let pids = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
    // `NSpid` lists the process's id in each PID namespace, outermost first. Skipping the first
    // keeps the host's own init from counting.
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
