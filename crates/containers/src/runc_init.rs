//! Containers that runc has created, and whose first program has not started yet. Their engine tells
//! nobody which one it is about to connect.

use netpipe_base::lock_ignoring_poison;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::DirEntryExt as _;
use std::path::Path;
use std::sync::Mutex;
use std::time::SystemTime;

/// The name of runc's process in such a container.
const RUNC_INIT_PROCESS_NAME: &[u8] = b"runc:[2:INIT]";

/// The length of an id as people know it.
pub const SHORT_ID_LEN: usize = 12;

/// Whether a text is the full id of a container.
pub(super) fn is_full_container_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The processes that are not runc's. None of them becomes a waiting one, which is born with the name
/// `runc:[1:CHILD]`. A later process with the same id has another inode in /proc.
static NON_RUNC_PROCESS_CACHE: Mutex<BTreeSet<(u32, u64)>> = Mutex::new(BTreeSet::new());

/// The short ids of these containers, in the order in which Docker connects them.
pub fn list_starting_container_ids() -> Vec<String> {
    let mut others = lock_ignoring_poison(&NON_RUNC_PROCESS_CACHE);
    let all = fs::read_dir("/proc").into_iter().flatten().flatten();
    let all = all.filter_map(|one| Some((one.file_name().to_str()?.parse().ok()?, one.ino())));
    let mut all: BTreeSet<(u32, u64)> = all.collect();
    let mut waiting = Vec::new();
    all.retain(|process @ &(pid, _)| {
        others.contains(process)
            || read_process_name(pid).is_some_and(|name| {
                if name == RUNC_INIT_PROCESS_NAME {
                    waiting.extend(container_id_of_pid(pid).map(|id| (pid, id)));
                }
                !name.starts_with(b"runc")
            })
    });
    *others = all;
    waiting.dedup_by(|(_, one), (_, other)| one == other);
    waiting.sort_by_cached_key(|(pid, _)| {
        let since = connect_timestamp_from_hosts_mtime(Path::new(&format!("/proc/{pid}/root")));
        (since.is_none(), since)
    });
    waiting.into_iter().map(|(_, id)| id).collect()
}

/// When Docker began to connect the container with this root; none if it has not.
///
/// Docker 28 writes the container's /etc/hosts before runc makes its /dev, and again as the last step
/// before it queues for an address (`Sandbox.SetKey` in moby's libnetwork).
fn connect_timestamp_from_hosts_mtime(root: &Path) -> Option<SystemTime> {
    let written = |name| fs::symlink_metadata(root.join(name)).ok()?.modified().ok();
    let hosts = written("etc/hosts")?;
    let made = written("dev")?;
    (hosts >= made).then_some(hosts)
}

fn read_process_name(pid: u32) -> Option<Vec<u8>> {
    // A name has 15 bytes at most, and a line break.
    let mut name = [0; 16];
    let mut file = File::open(format!("/proc/{pid}/comm")).ok()?;
    let length = file.read(&mut name).ok()?;
    Some(name[..length].trim_ascii_end().to_vec())
}

/// The short id of the container that a process is in.
fn container_id_of_pid(pid: u32) -> Option<String> {
    let cgroup = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    let mut words = cgroup.split(|c: char| !c.is_ascii_hexdigit());
    let id = words.find(|word| word.len() == 64)?;
    id.get(..SHORT_ID_LEN).map(Into::into)
}
