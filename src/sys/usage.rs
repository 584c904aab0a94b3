//! What the processes of a control group use, as either version of cgroups tells it: cgroups(7), and
//! Documentation/admin-guide/cgroup-v1 and cgroup-v2.rst of Linux.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, RwLock};
use std::time::Duration;

use super::cgroup;
use super::procfile::Files;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    pub cpu: Duration,
    pub memory: Memory,
    pub disk: Disk,
    /// Processes and threads.
    pub tasks: u64,
}

/// Bytes, but for the faults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Memory {
    pub usage: u64,
    /// What the kernel has cached of files and can drop at once.
    pub inactive: u64,
    pub limit: Option<u64>,
    pub anonymous: u64,
    pub cache: u64,
    pub mapped: u64,
    pub swap: u64,
    /// In version 1, without those of the groups below.
    pub faults: u64,
    pub major_faults: u64,
}

impl Memory {
    /// What is in use, without what can be dropped: the number by which a container runs out of it.
    pub fn working_set(&self) -> u64 {
        self.usage.saturating_sub(self.inactive)
    }
}

/// What was read from and written to devices.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Disk {
    pub read: u64,
    pub written: u64,
}

/// Where the controllers are mounted. In version 2 they share one hierarchy.
#[derive(Debug, Clone)]
pub enum Controllers {
    V1 {
        cpu: PathBuf,
        /// Where the shares and limits of processor time are.
        shares: PathBuf,
        memory: PathBuf,
        disk: PathBuf,
        tasks: PathBuf,
    },
    V2(PathBuf),
}

impl Controllers {
    pub fn find() -> io::Result<Self> {
        let mounted = cgroup::hierarchies()?;
        let v1 = |name: &str| {
            let mut all = mounted.iter().filter(|mount| mount.kind == "cgroup");
            let found = all.find(|mount| mount.options.split(',').any(|option| option == name));
            found.map(|mount| mount.point.clone())
        };
        let unified = || mounted.iter().find(|mount| mount.kind == "cgroup2");
        Ok(match (v1("cpuacct"), unified()) {
            (None, Some(unified)) => Self::V2(unified.point.clone()),
            (cpu, _) => Self::V1 {
                cpu: cpu.unwrap_or_default(),
                shares: v1("cpu").unwrap_or_default(),
                memory: v1("memory").unwrap_or_default(),
                disk: v1("blkio").unwrap_or_default(),
                tasks: v1("pids").unwrap_or_default(),
            },
        })
    }

    /// The usage of the group at this path below the root of each hierarchy. What a controller does
    /// not tell is zero.
    pub fn read(&self, files: &Files, group: &Path) -> Usage {
        let tasks = match self {
            Self::V1 { tasks, .. } => tasks,
            Self::V2(root) => root,
        };
        Usage {
            disk: self.disk(files, group),
            tasks: number(files, &tasks.join(group), "pids.current").unwrap_or(0),
            ..self.read_main(files, group)
        }
    }

    /// Processor time and memory alone.
    pub fn read_main(&self, files: &Files, group: &Path) -> Usage {
        Usage {
            cpu: self.cpu(files, group),
            memory: match self {
                Self::V1 { memory, .. } => memory_v1(files, &memory.join(group)),
                Self::V2(root) => memory_v2(files, &root.join(group)),
            },
            ..Usage::default()
        }
    }

    pub fn disk(&self, files: &Files, group: &Path) -> Disk {
        match self {
            Self::V1 { disk, .. } => {
                let name = "blkio.throttle.io_service_bytes_recursive";
                disk_v1(&text(files, &disk.join(group), name))
            }
            Self::V2(root) => disk_v2(&text(files, &root.join(group), "io.stat")),
        }
    }

    /// The processor time alone, for the moment at which it is measured a second time.
    pub fn cpu(&self, files: &Files, group: &Path) -> Duration {
        match self {
            Self::V1 { cpu, .. } => {
                let used = number(files, &cpu.join(group), "cpuacct.usage");
                Duration::from_nanos(used.unwrap_or(0))
            }
            Self::V2(root) => {
                let told = text(files, &root.join(group), "cpu.stat");
                Duration::from_micros(field(&told, "usage_usec"))
            }
        }
    }
}

pub(super) fn text(files: &Files, group: &Path, name: &'static str) -> String {
    files.read(group, name)
}

fn parsed(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

/// A file of one number; none if it says `max`, or is not there.
pub(super) fn number(files: &Files, group: &Path, name: &'static str) -> Option<u64> {
    parsed(&files.read(group, name))
}

/// The same of a setting, which hardly ever changes.
pub(super) fn setting(files: &Files, group: &Path, name: &'static str) -> Option<u64> {
    parsed(&files.read_setting(group, name))
}

/// The keys and numbers of a file with one of each a line.
fn fields(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut words = text.split_ascii_whitespace();
    std::iter::from_fn(move || words.next().zip(words.next()))
}

/// The number after a key.
pub(super) fn field(text: &str, key: &str) -> u64 {
    let found = fields(text).find(|(name, _)| *name == key);
    found.and_then(|(_, value)| parsed(value)).unwrap_or(0)
}

/// The limit of a group without one: the largest number of whole pages.
const UNLIMITED: u64 = i64::MAX as u64 & !0xffff;

pub(super) fn limited(files: &Files, group: &Path, name: &'static str) -> Option<u64> {
    setting(files, group, name).filter(|limit| *limit < UNLIMITED)
}

fn memory_v1(files: &Files, group: &Path) -> Memory {
    let mut memory = Memory {
        usage: number(files, group, "memory.usage_in_bytes").unwrap_or(0),
        ..Memory::default()
    };
    for (name, value) in fields(&text(files, group, "memory.stat")) {
        // Most of the many lines are nothing that is told here.
        let place = match name {
            "hierarchical_memory_limit" => {
                memory.limit = parsed(value).filter(|one| *one < UNLIMITED);
                continue;
            }
            "total_inactive_file" => &mut memory.inactive,
            "total_rss" => &mut memory.anonymous,
            "total_cache" => &mut memory.cache,
            "total_mapped_file" => &mut memory.mapped,
            "total_swap" => &mut memory.swap,
            "pgfault" => &mut memory.faults,
            "pgmajfault" => &mut memory.major_faults,
            _ => continue,
        };
        *place = parsed(value).unwrap_or(0);
    }
    memory
}

fn memory_v2(files: &Files, group: &Path) -> Memory {
    let mut memory = Memory {
        usage: number(files, group, "memory.current").unwrap_or(0),
        limit: number(files, group, "memory.max"),
        swap: number(files, group, "memory.swap.current").unwrap_or(0),
        ..Memory::default()
    };
    for (name, value) in fields(&text(files, group, "memory.stat")) {
        let place = match name {
            "inactive_file" => &mut memory.inactive,
            "anon" => &mut memory.anonymous,
            "file" => &mut memory.cache,
            "file_mapped" => &mut memory.mapped,
            "pgfault" => &mut memory.faults,
            "pgmajfault" => &mut memory.major_faults,
            _ => continue,
        };
        *place = parsed(value).unwrap_or(0);
    }
    memory
}

/// Where a device is among those that are made of others, whose bytes are counted there too.
#[derive(Clone, Copy)]
enum Place {
    Lowest,
    Top,
    Between,
}

/// The places of the devices seen so far, as `major:minor`.
static PLACES: LazyLock<RwLock<HashMap<String, Place>>> = LazyLock::new(RwLock::default);

fn place(device: &str) -> Place {
    let known = PLACES.read().ok();
    if let Some(place) = known.and_then(|known| known.get(device).copied()) {
        return place;
    }
    let has = |others: &str| {
        let others = fs::read_dir(format!("/sys/dev/block/{device}/{others}"));
        others.is_ok_and(|mut others| others.next().is_some())
    };
    let place = match (has("slaves"), has("holders")) {
        (false, _) => Place::Lowest,
        (true, false) => Place::Top,
        (true, true) => Place::Between,
    };
    if let Ok(mut known) = PLACES.write() {
        known.insert(device.to_owned(), place);
    }
    place
}

/// The bytes of all lines, which begin with a device. Of those that pass several devices, each counts once:
/// some are counted only by the upper one, for a worker of the kernel's writes them to the lower one.
fn bytes(text: &str, of_line: impl Fn(&str) -> Option<u64>) -> u64 {
    let mut sums = [0; 3];
    for line in text.lines() {
        if let (Some((device, rest)), true) = (line.split_once(' '), line.contains(':')) {
            sums[place(device) as usize] += of_line(rest).unwrap_or(0);
        }
    }
    sums[Place::Lowest as usize].max(sums[Place::Top as usize])
}

/// Lines such as `8:0 Read 4096`.
fn disk_v1(text: &str) -> Disk {
    let sum = |wanted: &str| {
        bytes(text, |line| {
            let (word, value) = line.split_once(' ')?;
            value.parse().ok().filter(|_| word == wanted)
        })
    };
    Disk {
        read: sum("Read"),
        written: sum("Write"),
    }
}

/// Lines such as `8:0 rbytes=4096 wbytes=0 rios=1 wios=0 dbytes=0 dios=0`.
fn disk_v2(text: &str) -> Disk {
    let sum = |key: &str| {
        bytes(text, |line| {
            let mut words = line.split(' ');
            words.find_map(|word| word.strip_prefix(key)?.parse().ok())
        })
    };
    Disk {
        read: sum("rbytes="),
        written: sum("wbytes="),
    }
}

#[cfg(test)]
mod tests {
    use super::{Controllers, Disk, Files};
    use std::fs;
    use std::path::Path;
    use std::time::Duration;

    fn written(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("web")).unwrap();
        for (name, text) in files {
            fs::write(root.path().join("web").join(name), text).unwrap();
        }
        root
    }

    #[test]
    fn version_2_is_read() {
        let root = written(&[
            (
                "cpu.stat",
                "usage_usec 1500000\nuser_usec 1000000\nsystem_usec 500000\n",
            ),
            ("memory.current", "1000\n"),
            ("memory.max", "max\n"),
            (
                "memory.stat",
                "anon 600\nfile 400\nfile_mapped 30\ninactive_file 300\npgfault 7\n",
            ),
            (
                "io.stat",
                "8:0 rbytes=10 wbytes=1 rios=1 wios=1\n8:16 rbytes=5 wbytes=0 rios=1 wios=0\n8:32\n",
            ),
            ("pids.current", "3\n"),
        ]);
        let used = Controllers::V2(root.path().into()).read(&Files::default(), Path::new("web"));
        assert_eq!((used.cpu, used.tasks), (Duration::from_millis(1500), 3));
        assert_eq!((used.memory.working_set(), used.memory.limit), (700, None));
        assert_eq!(
            used.disk,
            Disk {
                read: 15,
                written: 1
            }
        );
    }

    #[test]
    fn version_1_is_read() {
        let root = written(&[
            ("cpuacct.usage", "2000\n"),
            ("memory.usage_in_bytes", "1000\n"),
            (
                "memory.stat",
                "inactive_file 1\nhierarchical_memory_limit 9223372036854771712\ntotal_inactive_file 300\n",
            ),
            (
                "blkio.throttle.io_service_bytes_recursive",
                "8:0 Read 4096\n8:0 Write 1\nTotal 4097\n",
            ),
        ]);
        let at = || root.path().to_owned();
        let all = Controllers::V1 {
            cpu: at(),
            shares: at(),
            memory: at(),
            disk: at(),
            tasks: at(),
        };
        let used = all.read(&Files::default(), Path::new("web"));
        assert_eq!(used.cpu, all.cpu(&Files::default(), Path::new("web")));
        assert_eq!((used.memory.working_set(), used.memory.limit), (700, None));
        assert_eq!(
            used.disk,
            Disk {
                read: 4096,
                written: 1
            }
        );
        assert_eq!(
            all.read(&Files::default(), Path::new("gone")),
            super::Usage::default()
        );
    }
}
