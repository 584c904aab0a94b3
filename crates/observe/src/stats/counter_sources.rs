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

/// The interfaces that netpipe created, by target and name.
#[derive(Debug, Default)]
pub(super) struct AttachmentsByTarget {
    all: HashMap<String, HashMap<String, AttachmentRecord>>,
    targets: Vec<Target>,
    /// The recorded containers by their ids.
    containers: HashMap<String, Target>,
}

impl AttachmentsByTarget {
    /// Reads the records. A failure is only a warning, since usage can be reported without them.
    pub fn read(ctx: &Context) -> Self {
        let found = ctx.registry().and_then(|registry| registry.attachments());
        let records = match found {
            Ok(found) => found.records,
            Err(error) => {
                ctx.warn(error.to_string());
                Vec::new()
            }
        };
        let mut wiring = Self::default();
        for record in records {
            wiring.add(record);
        }
        wiring
    }

    fn add(&mut self, record: AttachmentRecord) {
        let target = record.owner.target.to_string();
        if !self.all.contains_key(&target) {
            self.targets.push(record.owner.target.clone());
        }
        if let Some(id) = &record.container {
            self.containers
                .insert(id.clone(), record.owner.target.clone());
        }
        let of_target = self.all.entry(target).or_default();
        of_target.insert(record.owner.ifname.to_string(), record);
    }

    /// Whether netpipe attached a target to this network of its engine.
    pub fn is_attached_to_engine_network(&self, target: &str, network: &str) -> bool {
        let all = self.all.get(target).into_iter().flatten();
        let mut named = all.filter_map(|(_, one)| one.engine_network.as_ref()?.engine_and_name());
        named.any(|(_, name)| name == network)
    }

    /// The ports that an engine lists for a target, and behind them the others that netpipe publishes.
    pub fn merge_published_ports(&self, target: &str, mut listed: Vec<String>) -> Vec<String> {
        let all = self.all.get(target).into_iter().flatten();
        let mut own: Vec<&PortMapping> = all.flat_map(|(_, one)| &one.publish).collect();
        own.retain(|one| {
            let end = format!(":{}->{}/{}", one.host, one.port, one.protocol);
            !listed.iter().any(|text| text.ends_with(&end))
        });
        own.sort_by_key(|one| one.host);
        listed.extend(own.iter().filter_map(|one| {
            let text = one.to_string();
            let (host, port) = text.rsplit_once(':')?;
            Some(format!("{host}->{port}"))
        }));
        listed
    }

    pub fn find_attachment(&self, target: &str, ifname: &str) -> Option<&AttachmentRecord> {
        self.all.get(target)?.get(ifname)
    }
}

/// A container's control group, or a namespace without one.
#[derive(Debug)]
pub(super) struct ContainerCounterSource {
    /// The container's id, or the target.
    pub key: String,
    /// The name to show if no engine lists it.
    pub target: Option<String>,
    pub group: Option<PathBuf>,
    /// The /proc directory of one of its processes.
    process: Option<PathBuf>,
    netns: Option<Netns>,
}

/// The length of a container's id.
const CONTAINER_ID_LEN: usize = 64;

/// The prefix of an LXC container's cgroup.
const LXC_CGROUP_PREFIX: &str = "lxc.payload.";

fn cgroup_to_container_key(group: &Path) -> Option<String> {
    let name = group.file_name()?.to_str()?;
    // Slices and services are not containers: a Podman pod or a unit has its containers below it,
    // and Podman's health checks are units named after the container's id.
    if name.ends_with(".slice") || name.ends_with(".service") {
        return None;
    }
    if let Some(name) = name.strip_prefix(LXC_CGROUP_PREFIX) {
        return Some(format!("cgroup:{name}"));
    }
    // The cgroup of conmon, Podman's monitor, has the id too.
    let mut words = name.split(['-', '.', '_', ':']);
    // Counting avoids an unpredictable branch for each digit.
    let digits = |word: &str| word.bytes().filter(u8::is_ascii_hexdigit).count();
    let id =
        words.find(|word| word.len() == CONTAINER_ID_LEN && digits(word) == CONTAINER_ID_LEN)?;
    (!name.contains("conmon")).then(|| id.to_owned())
}

/// Whether it is the cgroup of a Podman pod, to which the manager cgroupfs gives the pod's id as its
/// name. Docker's many groups, which are named alike, are not looked into.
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

/// By `ContainerCounterSource::key`.
pub(super) type CounterSourcesByContainer = HashMap<String, ContainerCounterSource>;

/// The cgroups of all containers: key, path relative to the root, and full path.
fn find_container_cgroups() -> Vec<(String, (PathBuf, PathBuf))> {
    let mut groups = HashMap::new();
    for root in cgroup::v2_and_v1_devices_mount_points().unwrap_or_default() {
        let is_container = |path: &Path| {
            cgroup_to_container_key(path).is_some() && !is_podman_pod_cgroup(&root, path)
        };
        for group in cgroup::list_topmost_matching(&root, is_container) {
            if let Some(Entry::Vacant(new)) =
                cgroup_to_container_key(&group).map(|key| groups.entry(key))
            {
                new.insert((
                    group.strip_prefix(&root).unwrap_or(&group).to_owned(),
                    group,
                ));
            }
        }
    }
    groups.into_iter().collect()
}

fn find_container_cgroups_and_procs(
    files: &OpenFileCache,
    wiring: &AttachmentsByTarget,
) -> CounterSourcesByContainer {
    let with_process = |(key, (below, group)): &(String, (PathBuf, PathBuf))| {
        let pid = cgroup::find_any_pid(files, group);
        let process = pid.map(|pid| Path::new("/proc").join(pid.to_string()));
        let netns = process
            .as_ref()
            .and_then(|one| netns::inode_at_path(&one.join("ns/net")));
        (key.clone(), below.clone(), pid, process.zip(netns))
    };
    let own = || netns::inode_at_path(Path::new("/proc/thread-self/ns/net"));
    let (mut found, own) = parallel_map(&find_container_cgroups(), with_process, own);
    // Containers may share a namespace with each other or with the host. Its traffic counts once:
    // for the container that netpipe attached, or else for the oldest.
    let mut counted: HashSet<u64> = own.into_iter().collect();
    found.sort_by_cached_key(|(key, _, pid, _)| (!wiring.containers.contains_key(key), *pid));
    let mut all = HashMap::new();
    for (key, group, _, process) in found {
        let recorded = wiring.containers.get(&key).map(ToString::to_string);
        let spot = ContainerCounterSource {
            target: recorded.or_else(|| key.starts_with("cgroup:").then(|| key.clone())),
            key: key.clone(),
            group: Some(group),
            process: process
                .filter(|(_, netns)| counted.insert(*netns))
                .map(|(process, _)| process),
            netns: None,
        };
        all.insert(key, spot);
    }
    all
}

pub(super) fn find_cgroups_and_namespaces(
    ctx: &Context,
    files: &OpenFileCache,
    wiring: &AttachmentsByTarget,
) -> Result<CounterSourcesByContainer> {
    let mut all = find_container_cgroups_and_procs(files, wiring);
    for target in &wiring.targets {
        let key = target.to_string();
        if matches!(target, Target::Container(_) | Target::Host) || all.contains_key(&key) {
            continue;
        }
        ctx.interrupt.fail_if_interrupted()?;
        if let Ok(place) = ctx.resolve_target(target, None) {
            let spot = ContainerCounterSource {
                key: key.clone(),
                target: Some(key.clone()),
                group: None,
                process: None,
                netns: Some(place.netns),
            };
            all.insert(key, spot);
        }
    }
    Ok(all)
}

/// A sample of one container's or namespace's counters.
#[derive(Debug, Default)]
pub(super) struct ContainerCounterSample {
    pub usage: Option<CgroupUsage>,
    pub counters: Vec<InterfaceCounters>,
    /// Whether all counters were read, not only processor time.
    pub is_close: bool,
}

impl ContainerCounterSample {
    fn has_no_reset_since(&self, before: &Self) -> bool {
        let cpu = |used: &Self| used.usage.map(|usage| usage.cpu);
        let grows = |now: &InterfaceCounters| {
            let mut then = before.counters.iter();
            then.find(|then| then.name == now.name).is_some_and(|then| {
                now.received.bytes >= then.received.bytes && now.sent.bytes >= then.sent.bytes
            })
        };
        cpu(self) >= cpu(before) && self.counters.iter().all(grows)
    }
}

#[derive(Debug)]
pub(super) struct CounterSnapshot {
    pub at: Instant,
    pub host: HostCounterSample,
    pub all: HashMap<String, ContainerCounterSample>,
}

impl CounterSnapshot {
    /// Takes a sample: all counters where `closely` holds, otherwise only processor time.
    pub fn read(
        spots: &CounterSourcesByContainer,
        controllers: &CgroupControllerMounts,
        purpose: SamplingMode,
        files: &OpenFileCache,
        closely: &(dyn Fn(&str) -> bool + Sync),
    ) -> Self {
        let at = Instant::now();
        let read = |group: &PathBuf| match purpose {
            SamplingMode::Metrics => controllers.read_cpu_and_memory(files, group),
            _ => controllers.read_usage(files, group),
        };
        let used = |spot: &ContainerCounterSource| {
            if closely(&spot.key) {
                ContainerCounterSample {
                    usage: spot.group.as_ref().map(read),
                    counters: spot.read_interface_counters(),
                    is_close: true,
                }
            } else {
                ContainerCounterSample {
                    usage: spot.group.as_ref().map(|group| CgroupUsage {
                        cpu: controllers.read_cpu_time(files, group),
                        ..CgroupUsage::default()
                    }),
                    ..ContainerCounterSample::default()
                }
            }
        };
        let spots: Vec<_> = spots.values().collect();
        let host = || HostCounterSample::read(purpose);
        let (all, host) = parallel_map(&spots, |spot| (spot.key.clone(), used(spot)), host);
        Self {
            all: all.into_iter().collect(),
            host,
            at,
        }
    }

    pub fn contains_source(&self, key: &str) -> bool {
        self.all.contains_key(key)
    }

    /// Whether `before` is old enough for rates and has every counter of this sample, none reset
    /// since.
    pub fn can_compute_rates_from(&self, before: &Self) -> bool {
        self.at - before.at >= MIN_SAMPLE_INTERVAL
            && self.all.iter().all(|(key, now)| {
                before
                    .all
                    .get(key)
                    .is_some_and(|then| now.has_no_reset_since(then))
            })
    }

    /// Carries over the counters that were not read from the previous sample.
    pub fn carry_over_unread_counters(&mut self, before: &Self) {
        for (key, used) in self.all.iter_mut().filter(|(_, used)| !used.is_close) {
            let Some(before) = before.all.get(key) else {
                continue;
            };
            used.counters.clone_from(&before.counters);
            if let (Some(now), Some(before)) = (&mut used.usage, before.usage) {
                *now = CgroupUsage {
                    cpu: now.cpu,
                    ..before
                };
            }
        }
    }
}

/// The number of containers that justifies another thread, and the maximum number of threads.
const CONTAINERS_PER_THREAD: usize = 64;
const MAX_THREADS: usize = 8;

/// Maps `work` over `all` in parallel and in any order, because the kernel sums its counters on
/// each read, which is slow. The calling thread runs `first` before it joins in.
fn parallel_map<T: Sync, U: Send, V>(
    all: &[T],
    work: impl Fn(&T) -> U + Sync,
    first: impl FnOnce() -> V,
) -> (Vec<U>, V) {
    let next = AtomicUsize::new(0);
    let share = || {
        let own = std::iter::from_fn(|| all.get(next.fetch_add(1, Ordering::Relaxed)));
        own.map(&work).collect::<Vec<_>>()
    };
    let allowed = sched_getaffinity(Pid::from_raw(0)).unwrap_or_default();
    let processors = (0..CpuSet::count()).filter(|nth| allowed.is_set(*nth) == Ok(true));
    let others = processors
        .take(MAX_THREADS.min(all.len() / CONTAINERS_PER_THREAD))
        .skip(1);
    std::thread::scope(|scope| {
        let others: Vec<_> = others.map(|_| scope.spawn(share)).collect();
        let first = first();
        let mut done = share();
        done.extend(
            others
                .into_iter()
                .flat_map(|one| one.join().unwrap_or_default()),
        );
        (done, first)
    })
}

impl ContainerCounterSource {
    fn read_interface_counters(&self) -> Vec<InterfaceCounters> {
        let found = match (&self.process, &self.netns) {
            (Some(process), _) => counters::read_proc_net_dev(process).ok(),
            (None, Some(netns)) => netns
                .run_inside(|| counters::read_proc_net_dev(Path::new("/proc/thread-self")))
                .ok()
                .and_then(Result::ok),
            (None, None) => None,
        };
        found.unwrap_or_default()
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
