//! The sources of usage counters: cgroups, and the interfaces of namespaces.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::Pid;

use super::host::HostCounterSample;
use super::{MIN_SAMPLE_INTERVAL, SamplingMode};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{PortMapping, Target};
use netpipe_sys::cgroup;
use netpipe_sys::cgroup_stats::{CgroupControllerMounts, CgroupUsage};
use netpipe_sys::counters::{self, InterfaceCounters};
use netpipe_sys::netns::{self, Netns};
use netpipe_sys::procfile::OpenFileCache;

/// This host's attachment records, indexed by target and interface name.
#[derive(Debug, Default)]
pub(super) struct AttachmentsByTarget {
    records: HashMap<String, HashMap<String, AttachmentRecord>>,
    /// The distinct targets that have an attachment.
    targets: Vec<Target>,
    /// The recorded containers by their ids.
    containers: HashMap<String, Target>,
}

impl AttachmentsByTarget {
    /// Reads this host's attachment records. A failure is only a warning, because usage can be
    /// reported without the records.
    pub fn read(ctx: &Context) -> Self {
        let listing = ctx.registry().and_then(|registry| registry.attachments());
        let records = match listing {
            Ok(listing) => listing.records,
            Err(error) => {
                ctx.warn(error.to_string());
                Vec::new()
            }
        };
        let mut attachments = Self::default();
        for record in records {
            attachments.add(record);
        }
        attachments
    }

    fn add(&mut self, record: AttachmentRecord) {
        let target = record.owner.target.to_string();
        if !self.records.contains_key(&target) {
            self.targets.push(record.owner.target.clone());
        }
        if let Some(id) = &record.container {
            self.containers
                .insert(id.clone(), record.owner.target.clone());
        }
        self.records
            .entry(target)
            .or_default()
            .insert(record.owner.ifname.to_string(), record);
    }

    /// Returns whether netpipe attached `target` to this network of its engine.
    pub fn is_attached_to_engine_network(&self, target: &str, network: &str) -> bool {
        self.records
            .get(target)
            .into_iter()
            .flatten()
            .filter_map(|(_, record)| record.engine_network.as_ref()?.engine_and_name())
            .any(|(_, name)| name == network)
    }

    /// Returns the ports that the engine lists for a target, followed by the additional ports that
    /// netpipe publishes.
    pub fn merge_published_ports(&self, target: &str, mut listed: Vec<String>) -> Vec<String> {
        let mut published: Vec<&PortMapping> = self
            .records
            .get(target)
            .into_iter()
            .flatten()
            .flat_map(|(_, record)| &record.publish)
            .collect();
        published.retain(|mapping| {
            let suffix = format!(
                ":{}->{}/{}",
                mapping.host_port, mapping.container_port, mapping.protocol
            );
            !listed.iter().any(|text| text.ends_with(&suffix))
        });
        published.sort_by_key(|mapping| mapping.host_port);

        listed.extend(published.iter().filter_map(|mapping| {
            let text = mapping.to_string();
            let (host, port) = text.rsplit_once(':')?;
            Some(format!("{host}->{port}"))
        }));
        listed
    }

    pub fn find_attachment(&self, target: &str, ifname: &str) -> Option<&AttachmentRecord> {
        self.records.get(target)?.get(ifname)
    }
}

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

/// The length of a container's id.
const CONTAINER_ID_LEN: usize = 64;

/// The prefix of an LXC container's cgroup.
const LXC_CGROUP_PREFIX: &str = "lxc.payload.";

/// Returns the source key of the container that a cgroup belongs to: the container's ID, or
/// `cgroup:NAME` for LXC. Returns `None` for any other cgroup.
fn cgroup_to_container_key(group: &Path) -> Option<String> {
    let name = group.file_name()?.to_str()?;
    // Skip systemd slices and services, even if their name contains an ID. A Podman pod or a unit
    // only has containers below it, and Podman names its health check units after the container's
    // ID.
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
    group
        .file_name()
        .is_some_and(|name| name.len() == CONTAINER_ID_LEN)
        && !group.starts_with("docker")
        && cgroup::list_children(&root.join(group))
            .iter()
            .any(is_member)
}

/// The counter sources, by `ContainerCounterSource::key`.
pub(super) type CounterSourcesByContainer = HashMap<String, ContainerCounterSource>;

/// A container's cgroup.
struct ContainerCgroup {
    key: String,
    /// The path relative to the hierarchy's root.
    relative_path: PathBuf,
    full_path: PathBuf,
}

/// A container's cgroup, and one of the processes in it.
struct ContainerProcess {
    key: String,
    cgroup: PathBuf,
    /// The process's /proc directory, and the inode of its network namespace.
    dir_and_netns: Option<(PathBuf, u64)>,
    /// The process's ID, or `None` if the cgroup is empty.
    pid: Option<u32>,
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
                    relative_path: group.strip_prefix(&root).unwrap_or(&group).to_owned(),
                    full_path: group,
                });
            }
        }
    }
    groups.into_values().collect()
}

fn find_container_process(files: &OpenFileCache, group: &ContainerCgroup) -> ContainerProcess {
    let pid = cgroup::find_any_pid(files, &group.full_path);
    let process_dir = pid.map(|pid| Path::new("/proc").join(pid.to_string()));
    let netns = process_dir
        .as_ref()
        .and_then(|dir| netns::inode_at_path(&dir.join("ns/net")));

    ContainerProcess {
        key: group.key.clone(),
        cgroup: group.relative_path.clone(),
        dir_and_netns: process_dir.zip(netns),
        pid,
    }
}

/// Returns a counter source for each container that has a cgroup.
fn find_container_cgroups_and_procs(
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
        let is_attached = attachments.containers.contains_key(&container.key);
        (!is_attached, container.pid)
    });

    let mut sources = HashMap::new();
    for container in containers {
        let mut process = None;
        if let Some((process_dir, netns)) = container.dir_and_netns {
            let is_first_in_netns = counted_netns.insert(netns);
            if is_first_in_netns {
                process = Some(process_dir);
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

/// Returns the counter sources of all containers with a cgroup, and of the other namespaces that
/// netpipe has attached.
pub(super) fn find_cgroups_and_namespaces(
    ctx: &Context,
    files: &OpenFileCache,
    attachments: &AttachmentsByTarget,
) -> Result<CounterSourcesByContainer> {
    let mut sources = find_container_cgroups_and_procs(files, attachments);
    for target in &attachments.targets {
        let key = target.to_string();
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

/// A sample of one container's or namespace's counters.
#[derive(Debug, Default)]
pub(super) struct ContainerCounterSample {
    pub usage: Option<CgroupUsage>,
    pub counters: Vec<InterfaceCounters>,
    /// Whether all counters were read, not only processor time.
    pub is_detailed: bool,
}

impl ContainerCounterSample {
    /// Returns whether no counter has decreased since `before`, and `before` has every interface of
    /// this sample.
    fn has_no_reset_since(&self, before: &Self) -> bool {
        let cpu_time = |sample: &Self| sample.usage.map(|usage| usage.cpu);
        let has_not_decreased = |now: &InterfaceCounters| {
            before
                .counters
                .iter()
                .find(|earlier| earlier.name == now.name)
                .is_some_and(|earlier| {
                    now.received.bytes >= earlier.received.bytes
                        && now.sent.bytes >= earlier.sent.bytes
                })
        };
        cpu_time(self) >= cpu_time(before) && self.counters.iter().all(has_not_decreased)
    }
}

#[derive(Debug)]
pub(super) struct CounterSnapshot {
    pub taken_at: Instant,
    pub host: HostCounterSample,
    pub containers: HashMap<String, ContainerCounterSample>,
}

impl CounterSnapshot {
    /// Takes a sample: all counters for the sources where `is_detailed` is true, and otherwise only
    /// CPU time.
    pub fn read(
        sources: &CounterSourcesByContainer,
        controllers: &CgroupControllerMounts,
        mode: SamplingMode,
        files: &OpenFileCache,
        is_detailed: &(dyn Fn(&str) -> bool + Sync),
    ) -> Self {
        let taken_at = Instant::now();
        let read_usage = |group: &PathBuf| match mode {
            SamplingMode::Metrics => controllers.read_cpu_and_memory(files, group),
            _ => controllers.read_usage(files, group),
        };
        let read_sample = |source: &ContainerCounterSource| {
            if is_detailed(&source.key) {
                ContainerCounterSample {
                    usage: source.cgroup.as_ref().map(read_usage),
                    counters: source.read_interface_counters(),
                    is_detailed: true,
                }
            } else {
                ContainerCounterSample {
                    usage: source.cgroup.as_ref().map(|group| CgroupUsage {
                        cpu: controllers.read_cpu_time(files, group),
                        ..CgroupUsage::default()
                    }),
                    ..ContainerCounterSample::default()
                }
            }
        };

        let sources: Vec<_> = sources.values().collect();
        let read_host = || HostCounterSample::read(mode);
        let (samples, host) = parallel_map(
            &sources,
            |source| (source.key.clone(), read_sample(source)),
            read_host,
        );
        Self {
            containers: samples.into_iter().collect(),
            host,
            taken_at,
        }
    }

    pub fn contains_source(&self, key: &str) -> bool {
        self.containers.contains_key(key)
    }

    /// Returns whether `before` is old enough for rates, and has every counter of this sample with
    /// no reset in between.
    pub fn can_compute_rates_from(&self, before: &Self) -> bool {
        self.taken_at - before.taken_at >= MIN_SAMPLE_INTERVAL
            && self.containers.iter().all(|(key, now)| {
                before
                    .containers
                    .get(key)
                    .is_some_and(|earlier| now.has_no_reset_since(earlier))
            })
    }

    /// Fills in the counters that were not read in this sample with their values from the previous
    /// sample.
    pub fn carry_over_unread_counters(&mut self, before: &Self) {
        for (key, sample) in self
            .containers
            .iter_mut()
            .filter(|(_, sample)| !sample.is_detailed)
        {
            let Some(before) = before.containers.get(key) else {
                continue;
            };
            sample.counters.clone_from(&before.counters);
            if let (Some(now), Some(before)) = (&mut sample.usage, before.usage) {
                *now = CgroupUsage {
                    cpu: now.cpu,
                    ..before
                };
            }
        }
    }
}

/// The number of containers for each thread that reads counters. Fewer containers do not justify
/// another thread.
const CONTAINERS_PER_THREAD: usize = 64;
const MAX_THREADS: usize = 8;

/// Applies `work` to all `items` in parallel, and returns the results in any order. The calling
/// thread first runs the separate task `first`, whose result is also returned, and then helps with
/// the items. Threads pay off because the kernel is slow to sum its counters on each read.
fn parallel_map<T: Sync, U: Send, V>(
    items: &[T],
    work: impl Fn(&T) -> U + Sync,
    first: impl FnOnce() -> V,
) -> (Vec<U>, V) {
    let next = AtomicUsize::new(0);
    let run_worker = || {
        std::iter::from_fn(|| items.get(next.fetch_add(1, Ordering::Relaxed)))
            .map(&work)
            .collect::<Vec<_>>()
    };

    let allowed = sched_getaffinity(Pid::from_raw(0)).unwrap_or_default();
    let processors = (0..CpuSet::count()).filter(|cpu| allowed.is_set(*cpu) == Ok(true));
    let max_threads = MAX_THREADS.min(items.len() / CONTAINERS_PER_THREAD);
    // The calling thread is one of the workers.
    let extra_threads = processors.take(max_threads).count().saturating_sub(1);

    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..extra_threads)
            .map(|_| scope.spawn(run_worker))
            .collect();
        let first_result = first();
        let mut results = run_worker();
        for thread in threads {
            results.extend(thread.join().unwrap_or_default());
        }
        (results, first_result)
    })
}

impl ContainerCounterSource {
    fn read_interface_counters(&self) -> Vec<InterfaceCounters> {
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

#[cfg(test)]
mod tests {
    use super::cgroup_to_container_key;
    use std::path::Path;

    #[test]
    fn containers_are_known_by_their_groups() {
        let id = "4f".repeat(32);
        for (path, key) in [
            (format!("/docker/{id}"), Some(id.clone())),
            (format!("/system.slice/docker-{id}.scope"), Some(id.clone())),
            (
                format!("/machine.slice/libpod-{id}.scope"),
                Some(id.clone()),
            ),
            (format!("/machine.slice/libpod-conmon-{id}.scope"), None),
            ("/lxc.payload.web".into(), Some("cgroup:web".into())),
            ("/system.slice/ssh.service".into(), None),
            (format!("/system.slice/{id}-1f2e.service"), None),
        ] {
            assert_eq!(cgroup_to_container_key(Path::new(&path)), key, "{path}");
        }
    }
}
