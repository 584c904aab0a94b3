//! Finds the containers that Docker is in the middle of starting. Docker does not say which
//! container it requests an address for, but since Docker 28 that container has a waiting process
//! called `runc:[2:INIT]`, whose cgroup path has its ID.

use netpipe_base::lock_ignoring_poison;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::DirEntryExt as _;
use std::path::Path;
use std::sync::Mutex;
use std::time::SystemTime;

/// The name of runc's init process in a container that has been created but not started.
const RUNC_INIT_PROCESS_NAME: &[u8] = b"runc:[2:INIT]";

/// The length of a container's short id, as `docker ps` shows it.
pub const SHORT_ID_LEN: usize = 12;
const FULL_ID_LEN: usize = 64;

pub(super) fn is_full_container_id(text: &str) -> bool {
    text.len() == FULL_ID_LEN && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Identifies a process. The inode of its /proc directory changes when the PID is reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ProcessId {
    pid: u32,
    inode: u64,
}

struct WaitingInit {
    pid: u32,
    container_id: String,
}

/// The processes whose name does not start with `runc`. Later scans skip them, because the process
/// that becomes a runc init has such a name from its start (`runc:[1:CHILD]`).
static NON_RUNC_PROCESS_CACHE: Mutex<BTreeSet<ProcessId>> = Mutex::new(BTreeSet::new());

/// Returns the short ids of the containers that runc has created but not yet started, ordered by
/// when Docker appears to have begun connecting them.
pub fn list_starting_container_ids() -> Vec<String> {
    let mut non_runc_cache = lock_ignoring_poison(&NON_RUNC_PROCESS_CACHE);
    let mut waiting = scan_for_runc_init_processes(&mut non_runc_cache);

    waiting.dedup_by(|a, b| a.container_id == b.container_id);
    waiting.sort_by_cached_key(|WaitingInit { pid, .. }| {
        let since = connect_timestamp_from_hosts_mtime(Path::new(&format!("/proc/{pid}/root")));
        (since.is_none(), since)
    });
    waiting.into_iter().map(|init| init.container_id).collect()
}

/// Returns the runc init processes in PID order. Replaces `non_runc_cache` with the current
/// processes that are not runc's.
fn scan_for_runc_init_processes(non_runc_cache: &mut BTreeSet<ProcessId>) -> Vec<WaitingInit> {
    let mut waiting = Vec::new();
    let mut non_runc = BTreeSet::new();
    for process in list_processes() {
        if non_runc_cache.contains(&process) {
            non_runc.insert(process);
            continue;
        }
        let pid = process.pid;
        let Some(name) = read_process_name(pid) else {
            continue;
        };

        if !name.starts_with(b"runc") {
            non_runc.insert(process);
        } else if name == RUNC_INIT_PROCESS_NAME
            && let Some(container_id) = container_id_of_pid(pid)
        {
            waiting.push(WaitingInit { pid, container_id });
        }
    }

    *non_runc_cache = non_runc;
    waiting
}

fn list_processes() -> BTreeSet<ProcessId> {
    let Ok(entries) = fs::read_dir("/proc") else {
        return BTreeSet::new();
    };
    let to_process = |entry: fs::DirEntry| {
        Some(ProcessId { pid: entry.file_name().to_str()?.parse().ok()?, inode: entry.ino() })
    };
    entries.flatten().filter_map(to_process).collect()
}

/// Returns when Docker began connecting the container with this root directory, or `None` if it has
/// not begun.
///
/// Docker 28 writes the container's /etc/hosts before runc creates its /dev, and again just before
/// it requests an address (`Sandbox.SetKey` in moby's libnetwork).
fn connect_timestamp_from_hosts_mtime(root: &Path) -> Option<SystemTime> {
    let modified_at = |name| fs::symlink_metadata(root.join(name)).ok()?.modified().ok();
    let hosts_time = modified_at("etc/hosts")?;
    let dev_time = modified_at("dev")?;
    (hosts_time >= dev_time).then_some(hosts_time)
}

fn read_process_name(pid: u32) -> Option<Vec<u8>> {
    // A process name has at most 15 bytes, followed by a newline.
    let mut name = [0; 16];
    let mut file = File::open(format!("/proc/{pid}/comm")).ok()?;
    let length = file.read(&mut name).ok()?;
    Some(name[..length].trim_ascii_end().to_vec())
}

/// Returns the short id of the container that a process belongs to, based on its cgroup path.
fn container_id_of_pid(pid: u32) -> Option<String> {
    let cgroup = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    let mut words = cgroup.split(|c: char| !c.is_ascii_hexdigit());
    let id = words.find(|word| word.len() == FULL_ID_LEN)?;
    id.get(..SHORT_ID_LEN).map(Into::into)
}
