//! Locks between netpipe processes of one host: flock(2) on a file a host object.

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
use crate::wait_notice;
use netpipe_base::{
    Error, Result, ResultExt, create_private_dir, lock_ignoring_poison, private_open_options,
};

pub const LOCK_WAIT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct FileLock {
    _held: Flock<File>,
}

/// Takes the lock of one host object, `class` being `fabric`, `switch`, `hooks`, `objects`, `docker`, `compose`, `cni`, `ports`, `change`,
/// `target`, `tunnel`, `bridge`, `routes`, `services`, `ca`, `membership` or `copy`. Names share 256 files a class, so that their number is bounded; a command takes them
/// in this order, and several of a class by [`hash_name_to_lock_bucket`], so none can wait in a circle.
pub fn acquire_exclusive(
    state_dir: &Path,
    class: &str,
    name: &str,
    interrupt: &Interrupt,
) -> Result<FileLock> {
    acquire_shared_or_exclusive(state_dir, class, false, name, interrupt)
}

/// Takes a lock that others may have at the same time, but nobody who has called [`acquire_exclusive`].
pub fn acquire_shared(
    state_dir: &Path,
    class: &str,
    name: &str,
    interrupt: &Interrupt,
) -> Result<FileLock> {
    acquire_shared_or_exclusive(state_dir, class, true, name, interrupt)
}

fn acquire_shared_or_exclusive(
    state_dir: &Path,
    class: &str,
    is_shared: bool,
    name: &str,
    interrupt: &Interrupt,
) -> Result<FileLock> {
    let (at_once, waiting) = if is_shared {
        (FlockArg::LockSharedNonblock, FlockArg::LockShared)
    } else {
        (FlockArg::LockExclusiveNonblock, FlockArg::LockExclusive)
    };
    let (file, path) = open_or_create_bucket_lock_file(state_dir, class, name)?;
    let held = match Flock::lock(file, at_once) {
        Ok(held) => held,
        Err((file, Errno::EWOULDBLOCK)) => {
            acquire_with_timeout(file, &path, waiting, name, interrupt)?
        }
        Err((_, errno)) => return Err(lock_failed_error(&path, errno)),
    };
    Ok(FileLock { _held: held })
}

pub fn try_acquire_exclusive(
    state_dir: &Path,
    class: &str,
    name: &str,
) -> Result<Option<FileLock>> {
    let (file, path) = open_or_create_bucket_lock_file(state_dir, class, name)?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(held) => Ok(Some(FileLock { _held: held })),
        Err((_, Errno::EWOULDBLOCK)) => Ok(None),
        Err((_, errno)) => Err(lock_failed_error(&path, errno)),
    }
}

/// A lock of one object alone, for as long as a process lives; its file says which process.
#[derive(Debug)]
pub struct PidFileLock {
    _held: Flock<File>,
    path: PathBuf,
}

impl Drop for PidFileLock {
    fn drop(&mut self) {
        // While it is held: whoever waits for nothing else finds the name free.
        let _ = std::fs::remove_file(&self.path);
    }
}

pub fn pid_lock_path(state_dir: &Path, class: &str, name: &str) -> PathBuf {
    let hex = crate::raw_ip_config::to_hex(&Md5::digest(name.as_bytes()));
    state_dir.join("locks").join(format!("{class}-{hex}"))
}

/// Takes such a lock only if it is free, and writes this process's id into it.
pub fn try_acquire_pid_lock(
    state_dir: &Path,
    class: &str,
    name: &str,
) -> Result<Option<PidFileLock>> {
    let path = pid_lock_path(state_dir, class, name);
    loop {
        let file = open_or_create_lock_file(&path)?;
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(held) => {
                // A removed lock file locks nothing.
                let same = |one: &std::fs::Metadata| {
                    held.metadata().is_ok_and(|own| own.ino() == one.ino())
                };
                if !std::fs::metadata(&path).is_ok_and(|found| same(&found)) {
                    continue;
                }
                held.set_len(0).or_file_error("write", &path)?;
                write!(&*held, "{}", std::process::id()).or_file_error("write", &path)?;
                return Ok(Some(PidFileLock { _held: held, path }));
            }
            // Whoever only asks for the holder has a shared lock, and that for a moment.
            Err((file, Errno::EWOULDBLOCK)) => {
                match Flock::lock(file, FlockArg::LockSharedNonblock) {
                    Ok(_) => std::thread::yield_now(),
                    Err(_) => return Ok(None),
                }
            }
            Err((_, errno)) => return Err(lock_failed_error(&path, errno)),
        }
    }
}

/// The text that the holder of such a lock wrote; none if nobody holds it.
pub fn read_pid_lock_holder(state_dir: &Path, class: &str, name: &str) -> Option<String> {
    let path = pid_lock_path(state_dir, class, name);
    let file = File::open(&path).ok()?;
    match Flock::lock(file, FlockArg::LockSharedNonblock) {
        Err((_, Errno::EWOULDBLOCK)) => std::fs::read_to_string(&path).ok(),
        _ => None,
    }
}

/// The file that a name shares with 1 in 256 others; who takes several locks of a class
/// takes them in this order, and each file once.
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
    let path = state_dir
        .join("locks")
        .join(format!("{class}-{:02x}", hash_name_to_lock_bucket(name)));
    Ok((open_or_create_lock_file(&path)?, path))
}

fn open_or_create_lock_file(path: &Path) -> Result<File> {
    let directory = path.parent().unwrap_or(path);
    let open = || {
        private_open_options()
            .create(true)
            .truncate(false)
            .open(path)
    };
    let opened = match open() {
        Err(error) if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) => {
            create_private_dir(directory).or_file_error("create the directory", directory)?;
            open()
        }
        opened => opened,
    };
    opened.or_file_error("open the lock", path)
}

/// Waits on a thread of its own, for flock(2) knows no time limit. A thread that
/// waits in vain ends with the process.
fn acquire_with_timeout(
    file: File,
    path: &Path,
    mode: FlockArg,
    name: &str,
    interrupt: &Interrupt,
) -> Result<Flock<File>> {
    let inode = file
        .metadata()
        .or_file_error("wait for the lock", path)?
        .ino();
    let (done, announce) = UnixStream::pair().or_file_error("wait for the lock", path)?;
    let thread = std::thread::spawn(move || {
        // Dropped when the thread ends, which makes the other end readable.
        let _announce = announce;
        let mut file = file;
        loop {
            match Flock::lock(file, mode) {
                Err((again, Errno::EINTR)) => file = again,
                Err((_, errno)) => return Err(errno),
                Ok(held) => return Ok(held),
            }
        }
    });
    if !interrupt.wait_readable(&done, wait_notice::NOTICE_DELAY)? {
        print_holder_and_wait_for_lock(&done, inode, name, interrupt)?;
    }
    match thread.join() {
        Ok(held) => held.map_err(|errno| lock_failed_error(path, errno)),
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

/// The processes that were waited for in vain: another of their locks is not worth as long.
static TIMED_OUT_HOLDER_PIDS: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());

/// Says who has a lock, and waits until it is free.
fn print_holder_and_wait_for_lock(
    done: &UnixStream,
    inode: u64,
    name: &str,
    interrupt: &Interrupt,
) -> Result<()> {
    let holder = netpipe_base::lock_holder::find_lock_holder_pid(inode);
    let shown = holder.map_or_else(|| "another netpipe".into(), wait_notice::describe_process);
    // Not kept while it waits: others of this process may have to wait for less.
    let stuck = || lock_ignoring_poison(&TIMED_OUT_HOLDER_PIDS);
    let is_stuck = holder.is_some_and(|pid| stuck().contains(&pid));
    if !is_stuck {
        // The agent often does the same work as a command, which is no news unless it takes long.
        if shown.starts_with("`netpipe agent`")
            && interrupt.wait_readable(done, 4 * wait_notice::NOTICE_DELAY)?
        {
            return Ok(());
        }
        if holder != Some(std::process::id()) {
            wait_notice::print(&format!("waiting for {shown}, which works on `{name}`"));
        }
        if interrupt.wait_readable(done, LOCK_WAIT_TIMEOUT)? {
            return Ok(());
        }
    }
    stuck().extend(holder.filter(|pid| *pid != std::process::id()));
    Err(Error::unreachable(format!(
        "{shown} has been working on `{name}` for {} seconds",
        LOCK_WAIT_TIMEOUT.as_secs()
    ))
    .with_hint("end that process, or repeat the command when it has ended"))
}

#[cfg(test)]
mod tests {
    use crate::signal::Interrupt;

    #[test]
    fn a_second_holder_waits_for_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let none = Interrupt::default();
        let first = super::acquire_exclusive(dir.path(), "target", "web", &none).unwrap();
        let path = dir.path().to_owned();
        let second = std::thread::spawn(move || {
            super::acquire_exclusive(&path, "target", "web", &Interrupt::default()).map(drop)
        });
        assert!(!second.is_finished());
        drop(first);
        second.join().unwrap().unwrap();
    }
}
