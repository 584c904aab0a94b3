//! Finds containers that runc has created, but whose entrypoint has not started yet. Docker does
//! not tell a plugin which container it is about to connect.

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

/// Returns whether `text` has the form of a full container id.
pub(super) fn is_full_container_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The processes whose name does not start with `runc`, which later scans can skip. None of them
/// can become a runc init process, because that is named `runc:[1:CHILD]` from the start. Each
/// entry is a PID and its /proc inode; the inode changes when a PID is reused.
static NON_RUNC_PROCESS_CACHE: Mutex<BTreeSet<(u32, u64)>> = Mutex::new(BTreeSet::new());

/// Returns the short ids of the containers that runc has created but not yet started, ordered by
/// when Docker appears to have begun connecting them.
pub fn list_starting_container_ids() -> Vec<String> {
    let mut non_runc_cache = lock_ignoring_poison(&NON_RUNC_PROCESS_CACHE);
    let processes: BTreeSet<(u32, u64)> = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.ino())))
        .collect();

    let mut waiting = Vec::new();
    let mut non_runc = BTreeSet::new();
    for (pid, inode) in processes {
        if non_runc_cache.contains(&(pid, inode)) {
            non_runc.insert((pid, inode));
            continue;
        }
        let Some(name) = read_process_name(pid) else {
            continue;
        };

        if !name.starts_with(b"runc") {
            non_runc.insert((pid, inode));
        } else if name == RUNC_INIT_PROCESS_NAME
            && let Some(id) = container_id_of_pid(pid)
        {
            waiting.push((pid, id));
        }
    }
    *non_runc_cache = non_runc;

    waiting.dedup_by(|(_, a), (_, b)| a == b);
    // Sort by the time at which connecting began, with containers that have not begun last.
    waiting.sort_by_cached_key(|(pid, _)| {
        let since = connect_timestamp_from_hosts_mtime(Path::new(&format!("/proc/{pid}/root")));
        (since.is_none(), since)
    });
    waiting.into_iter().map(|(_, id)| id).collect()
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
    let id = words.find(|word| word.len() == 64)?;
    id.get(..SHORT_ID_LEN).map(Into::into)
}
