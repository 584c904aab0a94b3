//! Finds where `netpipe stats` can read each container's usage counters.
//!
//! The containers are found by walking the cgroup tree, without asking an engine. A name such as
//! `docker-<ID>.scope` has the ID by which the source is later matched with the engine's list. A
//! namespace such as `netns:lab` has no cgroup, and gets a source for its traffic alone.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use super::attachments::AttachmentsByTarget;
use super::parallel::parallel_map;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_spec::Target;
use netpipe_sys::cgroup;
use netpipe_sys::counters::{self, InterfaceCounters};
use netpipe_sys::netns::{self, Netns};
use netpipe_sys::procfile::OpenFileCache;

const CONTAINER_ID_LEN: usize = 64;

const LXC_CGROUP_PREFIX: &str = "lxc.payload.";

/// Where one container's counters are read: its cgroup and a process in it, or a namespace without
/// a cgroup.
#[derive(Debug)]
pub(super) struct ContainerCounterSource {
    /// The container's ID, or the target name for an LXC container or a namespace.
    pub key: String,
    /// The name to show if no engine lists the container.
    pub target: Option<String>,
    pub cgroup: Option<PathBuf>,
    /// The /proc directory of one of the container's processes, through which the interface
    /// counters are read. `None` if there is no process, or if the traffic of the network namespace
    /// is counted for the host or for another container.
    process: Option<PathBuf>,
    /// The open network namespace of a target that has no cgroup.
    netns: Option<Netns>,
}

impl ContainerCounterSource {
    pub fn read_interface_counters(&self) -> Vec<InterfaceCounters> {
        let interfaces = match (&self.process, &self.netns) {
            (Some(process), _) => counters::read_proc_net_dev(process).ok(),
            (None, Some(netns)) => netns
                .run_inside(|| counters::read_proc_net_dev(Path::new("/proc/thread-self")))
                .ok()
                .and_then(Result::ok),
            (None, None) => None,
        };
        interfaces.unwrap_or_default()
    }
}

/// The counter sources, by `ContainerCounterSource::key`.
pub(super) type CounterSourcesByContainer = HashMap<String, ContainerCounterSource>;

pub(super) fn find_counter_sources_of_all_targets(
    ctx: &Context,
    files: &OpenFileCache,
    attachments: &AttachmentsByTarget,
) -> Result<CounterSourcesByContainer> {
    let mut sources = find_sources_with_cgroups(files, attachments);
    for target in &attachments.targets {
        let key = target.to_string();
        // Containers were already found by their cgroups, and the host has statistics of its own.
        if matches!(target, Target::Container(_) | Target::Host) || sources.contains_key(&key) {
            continue;
        }
        ctx.interrupt.fail_if_interrupted()?;
        if let Ok(resolved_target) = ctx.resolve_target(target, None) {
            let source = ContainerCounterSource {
                key: key.clone(),
                target: Some(key.clone()),
                cgroup: None,
                process: None,
                netns: Some(resolved_target.netns),
            };
            sources.insert(key, source);
        }
    }
    Ok(sources)
}

fn find_sources_with_cgroups(
    files: &OpenFileCache,
    attachments: &AttachmentsByTarget,
) -> CounterSourcesByContainer {
    let read_host_netns = || netns::inode_at_path(Path::new("/proc/thread-self/ns/net"));
    let (mut containers, host_netns) = parallel_map(
        &find_container_cgroups(),
        |group| find_container_process(files, group),
        read_host_netns,
    );

    // Containers may share a network namespace with each other or with the host. Count each
    // namespace's traffic only once: for the host, or else for the container that netpipe attached,
    // or else for the container with the lowest PID.
    let mut counted_netns: HashSet<u64> = host_netns.into_iter().collect();
    containers.sort_by_cached_key(|container| {
        let is_unattached = !attachments.containers.contains_key(&container.key);
        (is_unattached, container.pid)
    });

    let mut sources = HashMap::new();
    for container in containers {
        let mut process = None;
        if let Some(netns) = container.netns {
            let is_first_in_netns = counted_netns.insert(netns.inode);
            if is_first_in_netns {
                process = Some(netns.process_dir);
            }
        }

        let key = container.key;
        let recorded = attachments.containers.get(&key).map(ToString::to_string);
        let source = ContainerCounterSource {
            target: recorded.or_else(|| key.starts_with("cgroup:").then(|| key.clone())),
            key: key.clone(),
            cgroup: Some(container.cgroup),
            process,
            netns: None,
        };
        sources.insert(key, source);
    }
    sources
}

struct ContainerCgroup {
    key: String,
    /// The path relative to the hierarchy's root.
    relative_path: PathBuf,
    full_path: PathBuf,
}

/// Finds the cgroups of all containers. If a container is in several cgroup hierarchies, the first
/// one counts.
fn find_container_cgroups() -> Vec<ContainerCgroup> {
    let mut groups = HashMap::new();
    for root in cgroup::v2_and_v1_devices_mount_points().unwrap_or_default() {
        let is_container = |path: &Path| {
            cgroup_to_container_key(path).is_some() && !is_podman_pod_cgroup(&root, path)
        };
        for group in cgroup::list_topmost_matching(&root, is_container) {
            if let Some(key) = cgroup_to_container_key(&group)
                && let Entry::Vacant(entry) = groups.entry(key.clone())
            {
                entry.insert(ContainerCgroup {
                    key,
                    relative_path: group.trim_prefix(&root).to_owned(),
                    full_path: group,
                });
            }
        }
    }
    groups.into_values().collect()
}

/// Returns the key of the container that a cgroup belongs to: the container's ID, or `cgroup:NAME`
/// for LXC. Returns `None` for any other cgroup.
fn cgroup_to_container_key(group: &Path) -> Option<String> {
    let name = group.file_name()?.to_str()?;
    // A systemd slice or service is not a container, even if its name contains an ID. The slice of
    // a Podman pod has the pod's ID, and Podman's health check units have the container's.
    if name.ends_with(".slice") || name.ends_with(".service") {
        return None;
    }
    if let Some(name) = name.strip_prefix(LXC_CGROUP_PREFIX) {
        return Some(format!("cgroup:{name}"));
    }

    // Find the container ID in the name. Skip the cgroup of conmon (Podman's monitor process),
    // whose name contains the ID too.
    let mut parts = name.split(['-', '.', '_', ':']);
    // Count the hex digits instead of stopping at the first mismatch, which avoids an unpredictable
    // branch for each byte.
    let count_hex_digits = |part: &str| part.bytes().filter(u8::is_ascii_hexdigit).count();
    let id = parts.find(|part| {
        part.len() == CONTAINER_ID_LEN && count_hex_digits(part) == CONTAINER_ID_LEN
    })?;
    (!name.contains("conmon")).then(|| id.to_owned())
}

/// Returns whether `group` is the cgroup of a Podman pod. With the cgroupfs manager, such a cgroup
/// is named after the pod's ID and has `libpod-…` children. Docker's many cgroups have similar
/// names, so they are ruled out by their path first, to avoid listing their children.
fn is_podman_pod_cgroup(root: &Path, group: &Path) -> bool {
    let is_member = |child: &PathBuf| {
        let name = child.file_name().and_then(|name| name.to_str());
        name.is_some_and(|name| name.starts_with("libpod-"))
    };
    group.file_name().is_some_and(|name| name.len() == CONTAINER_ID_LEN)
        && !group.starts_with("docker")
        && cgroup::list_children(&root.join(group)).iter().any(is_member)
}

struct ContainerProcess {
    key: String,
    cgroup: PathBuf,
    /// `None` if the cgroup is empty, or its process has exited.
    netns: Option<ProcessNetns>,
    /// The process's ID, or `None` if the cgroup is empty.
    pid: Option<u32>,
}

struct ProcessNetns {
    process_dir: PathBuf,
    inode: u64,
}

impl ProcessNetns {
    fn read(pid: u32) -> Option<Self> {
        let process_dir = Path::new("/proc").join(pid.to_string());
        let inode = netns::inode_at_path(&process_dir.join("ns/net"))?;
        Some(Self { process_dir, inode })
    }
}

fn find_container_process(files: &OpenFileCache, group: &ContainerCgroup) -> ContainerProcess {
    let pid = cgroup::find_any_pid(files, &group.full_path);
    ContainerProcess {
        key: group.key.clone(),
        cgroup: group.relative_path.clone(),
        netns: pid.and_then(ProcessNetns::read),
        pid,
    }
}

#[cfg(test)]
mod tests {
    use super::cgroup_to_container_key;
    use std::path::Path;

    #[test]
    fn container_key_is_derived_from_the_cgroup_path() {
        let id = "4f".repeat(32);
        for (path, key) in [
            (format!("/docker/{id}"), Some(id.clone())),
            (format!("/system.slice/docker-{id}.scope"), Some(id.clone())),
            (format!("/machine.slice/libpod-{id}.scope"), Some(id.clone())),
            (format!("/machine.slice/libpod-conmon-{id}.scope"), None),
            ("/lxc.payload.web".into(), Some("cgroup:web".into())),
            ("/system.slice/ssh.service".into(), None),
            (format!("/system.slice/{id}-1f2e.service"), None),
        ] {
            assert_eq!(cgroup_to_container_key(Path::new(&path)), key, "{path}");
        }
    }
}
