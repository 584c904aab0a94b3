//! Finds the process that holds a file lock, for the error that ends a wait.

use std::fs::File;
use std::io::{self, BufRead, BufReader};

/// The process that has a lock of flock(2) on the file with that inode, if the kernel tells.
pub fn find_lock_holder_pid(inode: u64) -> Option<u32> {
    // `1: FLOCK ADVISORY WRITE <pid> <major>:<minor>:<inode> 0 EOF`. A waiting process has `->` in the second place.
    let holder = |line: String| {
        let [_, "FLOCK", _, _, pid, place, ..] = line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let is_that_file = place.rsplit(':').next()?.parse() == Ok(inode);
        pid.parse().ok().filter(|_| is_that_file)
    };
    // Each read goes on at a line's number, so a lock that ends between two reads hides another (`locks_start`
    // in fs/locks.c). The buffer takes a whole page at a time, and a longer list gets further tries.
    (0..3).find_map(|_| {
        let locks = BufReader::new(File::open("/proc/locks").ok()?);
        locks.lines().map_while(io::Result::ok).find_map(holder)
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;
    use std::thread;

    use super::*;

    #[test]
    fn the_holder_is_found_while_other_locks_come_and_go() {
        let [held, other] = [(); 2].map(|()| tempfile::tempfile().unwrap());
        let inode = held.metadata().unwrap().ino();
        assert_eq!(find_lock_holder_pid(inode), None);
        held.lock().unwrap();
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
