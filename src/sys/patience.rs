//! Tells people which process or engine a command waits for.

use std::sync::OnceLock;
use std::time::Duration;

/// How long a command waits without a word.
pub const SILENCE: Duration = Duration::from_secs(1);

/// The most of a command line that is shown: the rest may be long, or a secret.
const WORDS: usize = 4;

static TELL: OnceLock<fn(&str)> = OnceLock::new();

/// Says how people are told.
pub fn told_by(tell: fn(&str)) {
    let _ = TELL.set(tell);
}

pub fn tell(text: &str) {
    if let Some(tell) = TELL.get() {
        tell(text);
    }
}

/// The process that has a lock of flock(2) on the file with that inode, if the kernel tells (/proc/locks).
pub fn holder(inode: u64) -> Option<u32> {
    let inode = inode.to_string();
    // Between small reads, a lock that ends makes the kernel skip another.
    let all = super::procfile::read("/proc/locks").ok()?;
    // `1: FLOCK  ADVISORY  WRITE 1234 08:02:5678 0 EOF`; who waits has `->` after the number.
    all.lines().find_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [_, "FLOCK", _, _, pid, place, ..] = words.as_slice() else {
            return None;
        };
        let same = place.rsplit(':').next() == Some(&inode);
        pid.parse().ok().filter(|_| same)
    })
}

/// A process as people know it: `netpipe attach web br0` (process 1234).
pub fn described(pid: u32) -> String {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let line = String::from_utf8_lossy(&line);
    let mut words = line.split('\0').filter(|word| !word.is_empty());
    let program = words.next().and_then(|path| path.rsplit('/').next());
    // From the first option on there may be anything.
    let words = words.take_while(|word| !word.starts_with('-'));
    let words: Vec<&str> = program.into_iter().chain(words).take(WORDS).collect();
    match words.is_empty() {
        true => format!("process {pid}"),
        false => format!("`{}` (process {pid})", crate::spec::shown(&words.join(" "))),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use nix::fcntl::{Flock, FlockArg};

    #[test]
    fn who_has_a_lock_is_known() {
        let file = tempfile::tempfile().unwrap();
        let inode = file.metadata().unwrap().ino();
        assert_eq!(super::holder(inode), None);
        let _held = Flock::lock(file, FlockArg::LockExclusive).unwrap();
        assert_eq!(super::holder(inode), Some(std::process::id()));
        let shown = super::described(std::process::id());
        assert!(
            shown.ends_with(&format!("(process {})", std::process::id())),
            "{shown}"
        );
    }
}
