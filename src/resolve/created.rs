//! Containers that runc has created, and whose first program has not started yet. Their engine tells
//! nobody which one it is about to connect.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::DirEntryExt as _;
use std::sync::{Mutex, PoisonError};

/// The name of runc's process in such a container.
const WAITING: &[u8] = b"runc:[2:INIT]";

/// The length of an id as people know it.
pub const SHORT: usize = 12;

/// The processes that are not runc's. None of them becomes a waiting one, which is born with the name
/// `runc:[1:CHILD]`. A later process with the same id has another inode in /proc.
static OTHERS: Mutex<BTreeSet<(u32, u64)>> = Mutex::new(BTreeSet::new());

/// The short ids of these containers, the earliest first.
pub fn ids() -> Vec<String> {
    let mut others = OTHERS.lock().unwrap_or_else(PoisonError::into_inner);
    let all = fs::read_dir("/proc").into_iter().flatten().flatten();
    let all = all.filter_map(|one| Some((one.file_name().to_str()?.parse().ok()?, one.ino())));
    let mut all: BTreeSet<(u32, u64)> = all.collect();
    let mut ids = Vec::new();
    all.retain(|process @ &(pid, _)| {
        others.contains(process)
            || name_of(pid).is_some_and(|name| {
                if name == WAITING {
                    ids.extend(container_of(pid));
                }
                !name.starts_with(b"runc")
            })
    });
    *others = all;
    ids.dedup();
    ids
}

fn name_of(pid: u32) -> Option<Vec<u8>> {
    // A name has 15 bytes at most, and a line break.
    let mut name = [0; 16];
    let mut file = File::open(format!("/proc/{pid}/comm")).ok()?;
    let length = file.read(&mut name).ok()?;
    Some(name[..length].trim_ascii_end().to_vec())
}

/// The short id of the container that a process is in.
fn container_of(pid: u32) -> Option<String> {
    let cgroup = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    let mut words = cgroup.split(|c: char| !c.is_ascii_hexdigit());
    let id = words.find(|word| word.len() == 64)?;
    id.get(..SHORT).map(Into::into)
}
