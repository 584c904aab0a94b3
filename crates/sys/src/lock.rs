//! Locks between the netpipe processes on one host: flock(2) on files in the state directory.
//!
//! A lock has a *class*, such as `bridge`, and a *name*, such as `br0`. The kernel releases the
//! lock of a process that dies, so a crash leaves no stale lock.
//!
//! There are two kinds of lock:
//!
//! - A `FileLock` (start at `acquire_exclusive`) is held during one change. A file for each
//!   container that ever ran would pile up, so names are hashed into 256 files per class, called
//!   *buckets*. Two objects can therefore share a lock.
//! - A `PidFileLock` (start at `try_acquire_pid_lock`) has a file of its own. The file has the PID
//!   of the running process that looks after an object, such as the one that renews a DHCP lease.
//!
//! To avoid deadlock, take the locks of one class in the order of `hash_name_to_lock_bucket`, and
//! the main classes in this order: `fabric`, `switch`, `hooks`, `objects`, `docker`, `compose`,
//! `cni`, `ports`, `network`, `change`, `target`, `tunnel`, `bridge`, `routes`, `services`, `ca`,
//! `membership`, `copy`. `deferred` needs no place, because its exclusive holder takes no other lock.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use md5::{Digest, Md5};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

use crate::signal::Interrupt;
use crate::{snapshot, wait_notice};
use netpipe_base::{
    Error, Result, ResultExt, create_private_dir, lock_ignoring_poison, private_open_options,
};

/// How long to wait for a lock after telling the user about the wait.
pub const LOCK_WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A lock on one of a class's 256 lock files, which is released when dropped.
#[derive(Debug)]
pub struct FileLock {
    _lock: Flock<File>,
}

/// Takes the exclusive lock of the object `name`, and waits for it if necessary. See the module's
/// documentation for the locking order.
pub fn acquire_exclusive(
    state_dir: &Path,
    class: &str,
    name: &str,
    interrupt: &Interrupt,
) -> Result<FileLock> {
    acquire_shared_or_exclusive(state_dir, class, LockMode::Exclusive, name, interrupt)
}

/// Takes a shared lock, which conflicts only with an exclusive lock on the same lock file.
pub fn acquire_shared(
    state_dir: &Path,
    class: &str,
    name: &str,
    interrupt: &Interrupt,
) -> Result<FileLock> {
    acquire_shared_or_exclusive(state_dir, class, LockMode::Shared, name, interrupt)
}

#[derive(Clone, Copy)]
enum LockMode {
    Shared,
    Exclusive,
}

fn acquire_shared_or_exclusive(
    state_dir: &Path,
    class: &str,
    mode: LockMode,
    name: &str,
    interrupt: &Interrupt,
) -> Result<FileLock> {
    snapshot::end();
    let (nonblocking_mode, blocking_mode) = match mode {
        LockMode::Shared => (FlockArg::LockSharedNonblock, FlockArg::LockShared),
        LockMode::Exclusive => (FlockArg::LockExclusiveNonblock, FlockArg::LockExclusive),
    };

    // Try without blocking first, so that a free lock costs no extra thread.
    let (file, path) = open_or_create_bucket_lock_file(state_dir, class, name)?;
    let lock = match Flock::lock(file, nonblocking_mode) {
        Ok(lock) => lock,
        Err((file, Errno::EWOULDBLOCK)) => {
            acquire_with_timeout(file, &path, blocking_mode, name, interrupt)?
        }
        Err((_, errno)) => return Err(lock_failed_error(&path, errno)),
    };
    Ok(FileLock { _lock: lock })
}

/// Takes the exclusive lock without waiting. Returns `None` if its lock file is already locked.
pub fn try_acquire_exclusive(
    state_dir: &Path,
    class: &str,
    name: &str,
) -> Result<Option<FileLock>> {
    snapshot::end();
    let (file, path) = open_or_create_bucket_lock_file(state_dir, class, name)?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => Ok(Some(FileLock { _lock: lock })),
        Err((_, Errno::EWOULDBLOCK)) => Ok(None),
        Err((_, errno)) => Err(lock_failed_error(&path, errno)),
    }
}

/// Waits for the lock on a separate thread, because flock(2) has no timeout.
///
/// The wait has up to three stages:
///
/// - A short, silent one, in this function.
/// - A longer silent one if netpipe's daemon holds the lock, in `print_lock_holder_and_wait`.
/// - `LOCK_WAIT_TIMEOUT` after the notice to the user, also in `print_lock_holder_and_wait`.
///
/// After a timeout, the thread stays blocked until it gets the lock or the process exits.
fn acquire_with_timeout(
    file: File,
    path: &Path,
    mode: FlockArg,
    name: &str,
    interrupt: &Interrupt,
) -> Result<Flock<File>> {
    // The inode is needed to find the lock's holder, and `file` is about to move to the thread.
    let inode = file.metadata().or_file_error("wait for the lock", path)?.ino();

    // The thread closes its end of the pair when it returns, which makes `thread_done` readable.
    let (thread_done, closed_on_return) =
        UnixStream::pair().or_file_error("wait for the lock", path)?;
    let thread = std::thread::spawn(move || {
        let _closed_on_return = closed_on_return;
        lock_retrying_on_signal(file, mode)
    });

    // Most waits are short, so the first moments pass without a word to the user.
    if !interrupt.wait_readable(&thread_done, wait_notice::NOTICE_DELAY)? {
        wait_for_lock_or_report_holder(&thread_done, inode, name, interrupt)?;
    }
    match thread.join() {
        Ok(result) => result.map_err(|errno| lock_failed_error(path, errno)),
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

fn lock_retrying_on_signal(mut file: File, mode: FlockArg) -> nix::Result<Flock<File>> {
    loop {
        match Flock::lock(file, mode) {
            Err((returned_file, Errno::EINTR)) => file = returned_file,
            Err((_, errno)) => return Err(errno),
            Ok(lock) => return Ok(lock),
        }
    }
}

/// The PIDs of lock holders for which a wait has already timed out. A later wait for a lock that
/// one of these processes holds fails without waiting for the full timeout.
static TIMED_OUT_HOLDER_PIDS: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());

/// Waits until the locking thread is done, or fails with an error that names the lock's holder.
fn wait_for_lock_or_report_holder(
    thread_done: &UnixStream,
    inode: u64,
    name: &str,
    interrupt: &Interrupt,
) -> Result<()> {
    let holder = LockHolder::find(inode);
    // A holder that has already made this process time out is probably stuck. Waiting for it again
    // for each further lock would multiply the delay.
    if !holder.did_wait_for_holder_time_out_before()
        && print_lock_holder_and_wait(thread_done, &holder, name, interrupt)?
    {
        return Ok(());
    }

    holder.remember_holder_pid_timed_out();
    let holder_description = &holder.description;
    Err(Error::unreachable(format!(
        "{holder_description} has been working on `{name}` for {} seconds",
        LOCK_WAIT_TIMEOUT.as_secs()
    ))
    .with_hint("stop that process, or repeat the command when it has finished"))
}

/// Tells the user who holds the lock, and waits. Returns whether the locking thread was done in
/// time.
fn print_lock_holder_and_wait(
    thread_done: &UnixStream,
    holder: &LockHolder,
    name: &str,
    interrupt: &Interrupt,
) -> Result<bool> {
    // The agent, netpipe's daemon, often does the same work as a command, so report waiting for it
    // only if that takes long.
    if holder.is_lock_holder_the_agent()
        && interrupt.wait_readable(thread_done, 4 * wait_notice::NOTICE_DELAY)?
    {
        return Ok(true);
    }

    // Another thread of this process may hold the lock, and a notice that netpipe is waiting for
    // itself would not help the user.
    if !holder.is_this_process() {
        let holder_description = &holder.description;
        wait_notice::print(&format!(
            "waiting for {holder_description}, which is working on `{name}`"
        ));
    }
    interrupt.wait_readable(thread_done, LOCK_WAIT_TIMEOUT)
}

struct LockHolder {
    /// `None` if the process could not be found.
    pid: Option<u32>,
    description: String,
}

impl LockHolder {
    fn find(inode: u64) -> Self {
        let pid = netpipe_base::lock_holder::find_lock_holder_pid(inode);
        let description =
            pid.map_or_else(|| "another netpipe".into(), wait_notice::describe_process);
        Self { pid, description }
    }

    fn is_lock_holder_the_agent(&self) -> bool {
        self.description.starts_with("`netpipe agent`")
    }

    fn is_this_process(&self) -> bool {
        self.pid == Some(std::process::id())
    }

    fn did_wait_for_holder_time_out_before(&self) -> bool {
        self.pid.is_some_and(|pid| lock_ignoring_poison(&TIMED_OUT_HOLDER_PIDS).contains(&pid))
    }

    /// Notes that waiting for this holder has timed out, unless its PID is unknown or is this
    /// process's own.
    fn remember_holder_pid_timed_out(&self) {
        if let Some(pid) = self.pid
            && !self.is_this_process()
        {
            lock_ignoring_poison(&TIMED_OUT_HOLDER_PIDS).insert(pid);
        }
    }
}

/// An exclusive lock that a process keeps while it runs. The lock file belongs to a single object,
/// and contains the owner's PID.
#[derive(Debug)]
pub struct PidFileLock {
    _lock: Flock<File>,
    path: PathBuf,
}

impl Drop for PidFileLock {
    fn drop(&mut self) {
        // Remove the file while the lock is still held. Afterwards, the file could already be
        // locked by a new owner.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Returns the file of the `PidFileLock` for one object. The whole hash of `name` is in the file's
/// name, so no two objects share a file.
pub fn pid_lock_path(state_dir: &Path, class: &str, name: &str) -> PathBuf {
    let hex = hex::encode(Md5::digest(name.as_bytes()));
    state_dir.join("locks").join(format!("{class}-{hex}"))
}

/// Takes a PID lock without waiting, and writes this process's id into the lock file. Returns
/// `None` if another process holds the lock.
pub fn try_acquire_pid_lock(
    state_dir: &Path,
    class: &str,
    name: &str,
) -> Result<Option<PidFileLock>> {
    let path = pid_lock_path(state_dir, class, name);
    loop {
        let file = open_or_create_lock_file(&path)?;
        let lock = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => lock,
            // The lock is refused if another process holds it exclusively, but also while one
            // briefly holds it shared to read the PID. Give up only in the first case.
            Err((file, Errno::EWOULDBLOCK)) => {
                if is_file_exclusively_locked(file) {
                    return Ok(None);
                }
                // Another process only read the owner's PID, under a brief shared lock.
                std::thread::yield_now();
                continue;
            }
            Err((_, errno)) => return Err(lock_failed_error(&path, errno)),
        };

        // The lock's previous holder may have removed the file since it was opened here. A lock on
        // a removed file excludes nobody, so retry.
        if !is_file_at_path(&lock, &path) {
            continue;
        }

        // Empty the file first, because an owner that crashed may have left its PID there.
        lock.set_len(0).or_file_error("write", &path)?;
        write!(&*lock, "{}", std::process::id()).or_file_error("write", &path)?;
        return Ok(Some(PidFileLock { _lock: lock, path }));
    }
}

/// Returns whether some process holds `file` exclusively. The test is whether a shared lock is
/// refused.
fn is_file_exclusively_locked(file: File) -> bool {
    Flock::lock(file, FlockArg::LockSharedNonblock).is_err()
}

/// Returns whether `path` still leads to the open `file`, which may have been removed or replaced.
pub fn is_file_at_path(file: &File, path: &Path) -> bool {
    let Ok(on_disk) = std::fs::metadata(path) else {
        return false;
    };
    file.metadata().is_ok_and(|opened| opened.ino() == on_disk.ino())
}

/// Returns the contents of a PID lock's file, or `None` if no process holds the lock.
pub fn read_pid_lock_holder(state_dir: &Path, class: &str, name: &str) -> Option<String> {
    let path = pid_lock_path(state_dir, class, name);
    let file = File::open(&path).ok()?;
    // The lock has a live owner if even a shared lock is refused. Otherwise the file is a leftover.
    match Flock::lock(file, FlockArg::LockSharedNonblock) {
        Err((_, Errno::EWOULDBLOCK)) => std::fs::read_to_string(&path).ok(),
        _ => None,
    }
}

/// Returns which of a class's 256 lock files `name` uses. A caller that needs several locks of one
/// class must take them in the order of these numbers, and each number only once.
pub fn hash_name_to_lock_bucket(name: &str) -> u8 {
    Md5::digest(name.as_bytes())[0]
}

fn lock_failed_error(path: &Path, errno: Errno) -> Error {
    Error::failed(format!("cannot lock `{}`", path.display())).with_cause(errno)
}

fn open_or_create_bucket_lock_file(
    state_dir: &Path,
    class: &str,
    name: &str,
) -> Result<(File, PathBuf)> {
    let path =
        state_dir.join("locks").join(format!("{class}-{:02x}", hash_name_to_lock_bucket(name)));
    Ok((open_or_create_lock_file(&path)?, path))
}

fn open_or_create_lock_file(path: &Path) -> Result<File> {
    let directory = path.parent().unwrap_or(path);
    let open = || {
        private_open_options()
            .create(true)
            // The file may have the PID of its current owner, so opening must not empty it.
            .truncate(false)
            .open(path)
    };

    let result = match open() {
        // The directory for locks is created on first use. If a file is in the way, the attempt to
        // create the directory reports that to the user.
        Err(error) if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) => {
            create_private_dir(directory).or_file_error("create the directory", directory)?;
            open()
        }
        result => result,
    };
    result.or_file_error("open the lock", path)
}

#[cfg(test)]
mod tests {
    use crate::signal::Interrupt;

    #[test]
    fn a_second_holder_waits_for_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let interrupt = Interrupt::default();
        let first = super::acquire_exclusive(dir.path(), "target", "web", &interrupt).unwrap();
        let path = dir.path().to_owned();
        let second = std::thread::spawn(move || {
            super::acquire_exclusive(&path, "target", "web", &Interrupt::default()).map(drop)
        });

        assert!(!second.is_finished());
        drop(first);
        second.join().unwrap().unwrap();
    }
}
