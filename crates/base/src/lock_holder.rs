//! Finds the process that holds a file lock, to name it in a timeout error. flock(2) does not say,
//! but `/proc/locks` does.

use std::fs::File;
use std::io::{self, BufRead, BufReader};

const MAX_READS: usize = 3;

/// Returns the PID that holds a flock(2) lock on a file with the number `inode`, if `/proc/locks`
/// shows it. The file system is not compared, so the result is only a hint.
pub fn find_lock_holder_pid(inode: u64) -> Option<u32> {
    // Search the file several times, because a list longer than one page takes several reads and
    // may then miss a lock. Each read resumes at a line number, so a lock that is released in
    // between hides another lock (`locks_start` in fs/locks.c).
    (0..MAX_READS).find_map(|_| {
        let locks = BufReader::new(File::open("/proc/locks").ok()?);
        locks.lines().map_while(io::Result::ok).find_map(|line| parse_holder(&line, inode))
    })
}

/// Returns the PID in a line of `/proc/locks`, if the line describes a held flock on `inode`.
fn parse_holder(line: &str, inode: u64) -> Option<u32> {
    // A line looks like this, except that a waiting process has `->` as the second field:
    // `1: FLOCK ADVISORY WRITE <pid> <major>:<minor>:<inode> 0 EOF`
    let fields: Vec<_> = line.split_whitespace().collect();
    let [_, "FLOCK", _, _, pid, file_id, ..] = fields[..] else {
        return None;
    };

    let locked_inode: u64 = file_id.rsplit(':').next()?.parse().ok()?;
    if locked_inode != inode {
        return None;
    }
    pid.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;
    use std::thread;

    use super::*;

    #[test]
    fn the_holder_is_found_while_other_locks_come_and_go() {
        let [locked, other] = [(); 2].map(|()| tempfile::tempfile().unwrap());
        let inode = locked.metadata().unwrap().ino();
        assert_eq!(find_lock_holder_pid(inode), None);

        locked.lock().unwrap();
        thread::scope(|scope| {
            let is_found = move |_| find_lock_holder_pid(inode) == Some(std::process::id());
            let reader = scope.spawn(move || (0..3000).all(is_found));
            while !reader.is_finished() {
                other.lock().unwrap();
                other.unlock().unwrap();
            }
            assert!(reader.join().unwrap());
        });
    }
}
