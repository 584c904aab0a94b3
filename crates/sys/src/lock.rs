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

use crate::patience;
use crate::signal::Interrupt;
use netpipe_base::{Context, Error, Result, create_private_dir, locked, private_file};

pub const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct Lock {
    _held: Flock<File>,
}

/// Takes the lock of one host object, `class` being `fabric`, `switch`, `hooks`, `objects`, `docker`, `compose`, `cni`, `ports`, `change`,
/// `target`, `tunnel`, `bridge`, `routes`, `services`, `ca`, `membership` or `copy`. Names share 256 files a class, so that their number is bounded; a command takes them
/// in this order, and several of a class by [`bucket`], so none can wait in a circle.
pub fn take(state_dir: &Path, class: &str, name: &str, interrupt: &Interrupt) -> Result<Lock> {
    acquire(state_dir, class, false, name, interrupt)
}

/// Takes a lock that others may have at the same time, but nobody who has called [`take`].
pub fn share(state_dir: &Path, class: &str, name: &str, interrupt: &Interrupt) -> Result<Lock> {
    acquire(state_dir, class, true, name, interrupt)
}

fn acquire(
    state_dir: &Path,
    class: &str,
    is_shared: bool,
    name: &str,
    interrupt: &Interrupt,
) -> Result<Lock> {
    let (at_once, waiting) = match is_shared {
        true => (FlockArg::LockSharedNonblock, FlockArg::LockShared),
        false => (FlockArg::LockExclusiveNonblock, FlockArg::LockExclusive),
    };
    let (file, path) = open(state_dir, class, name)?;
    let held = match Flock::lock(file, at_once) {
        Ok(held) => held,
        Err((file, Errno::EWOULDBLOCK)) => wait(file, &path, waiting, name, interrupt)?,
        Err((_, errno)) => return Err(refused(&path, errno)),
    };
    Ok(Lock { _held: held })
}

pub fn try_take(state_dir: &Path, class: &str, name: &str) -> Result<Option<Lock>> {
    let (file, path) = open(state_dir, class, name)?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(held) => Ok(Some(Lock { _held: held })),
        Err((_, Errno::EWOULDBLOCK)) => Ok(None),
        Err((_, errno)) => Err(refused(&path, errno)),
    }
}

/// A lock of one object alone, for as long as a process lives; its file says which process.
#[derive(Debug)]
pub struct OwnLock {
    _held: Flock<File>,
    path: PathBuf,
}

impl Drop for OwnLock {
    fn drop(&mut self) {
        // While it is held: whoever waits for nothing else finds the name free.
        let _ = std::fs::remove_file(&self.path);
    }
}

pub fn own_path(state_dir: &Path, class: &str, name: &str) -> PathBuf {
    let hex = crate::verbatim::to_hex(&Md5::digest(name.as_bytes()));
    state_dir.join("locks").join(format!("{class}-{hex}"))
}

/// Takes such a lock only if it is free, and writes this process's id into it.
pub fn try_take_own(state_dir: &Path, class: &str, name: &str) -> Result<Option<OwnLock>> {
    let path = own_path(state_dir, class, name);
    loop {
        let file = create(&path)?;
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(held) => {
                // A removed lock file locks nothing.
                let same = |one: &std::fs::Metadata| {
                    held.metadata().is_ok_and(|own| own.ino() == one.ino())
                };
                if !std::fs::metadata(&path).is_ok_and(|found| same(&found)) {
                    continue;
                }
                held.set_len(0).or_cannot("write", &path)?;
                write!(&*held, "{}", std::process::id()).or_cannot("write", &path)?;
                return Ok(Some(OwnLock { _held: held, path }));
            }
            // Whoever only asks for the holder has a shared lock, and that for a moment.
            Err((file, Errno::EWOULDBLOCK)) => {
                match Flock::lock(file, FlockArg::LockSharedNonblock) {
                    Ok(_) => std::thread::yield_now(),
                    Err(_) => return Ok(None),
                }
            }
            Err((_, errno)) => return Err(refused(&path, errno)),
        }
    }
}

/// The text that the holder of such a lock wrote; none if nobody holds it.
pub fn holder(state_dir: &Path, class: &str, name: &str) -> Option<String> {
    let path = own_path(state_dir, class, name);
    let file = File::open(&path).ok()?;
    match Flock::lock(file, FlockArg::LockSharedNonblock) {
        Err((_, Errno::EWOULDBLOCK)) => std::fs::read_to_string(&path).ok(),
        _ => None,
    }
}

/// The file that a name shares with 1 in 256 others; who takes several locks of a class
/// takes them in this order, and each file once.
pub fn bucket(name: &str) -> u8 {
    Md5::digest(name.as_bytes())[0]
}

fn refused(path: &Path, errno: Errno) -> Error {
    Error::failed(format!("cannot lock `{}`", path.display())).because(errno)
}

fn open(state_dir: &Path, class: &str, name: &str) -> Result<(File, PathBuf)> {
    let path = state_dir
        .join("locks")
        .join(format!("{class}-{:02x}", bucket(name)));
    Ok((create(&path)?, path))
}

fn create(path: &Path) -> Result<File> {
    let directory = path.parent().unwrap_or(path);
    let open = || private_file().create(true).truncate(false).open(path);
    let opened = match open() {
        Err(error) if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) => {
            create_private_dir(directory).or_cannot("create the directory", directory)?;
            open()
        }
        opened => opened,
    };
    opened.or_cannot("open the lock", path)
}

/// Waits on a thread of its own, for flock(2) knows no time limit. A thread that
/// waits in vain ends with the process.
fn wait(
    file: File,
    path: &Path,
    mode: FlockArg,
    name: &str,
    interrupt: &Interrupt,
) -> Result<Flock<File>> {
    let inode = file.metadata().or_cannot("wait for the lock", path)?.ino();
    let (done, announce) = UnixStream::pair().or_cannot("wait for the lock", path)?;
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
    if !interrupt.wait_for(&done, patience::SILENCE)? {
        await_holder(&done, inode, name, interrupt)?;
    }
    match thread.join() {
        Ok(held) => held.map_err(|errno| refused(path, errno)),
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

/// The processes that were waited for in vain: another of their locks is not worth as long.
static STUCK: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());

/// Says who has a lock, and waits until it is free.
fn await_holder(done: &UnixStream, inode: u64, name: &str, interrupt: &Interrupt) -> Result<()> {
    let holder = netpipe_base::lock_holder::lock_holder(inode);
    let shown = holder.map_or_else(|| "another netpipe".into(), patience::described);
    // Not kept while it waits: others of this process may have to wait for less.
    let stuck = || locked(&STUCK);
    let is_stuck = holder.is_some_and(|pid| stuck().contains(&pid));
    if !is_stuck {
        // The agent often does the same work as a command, which is no news unless it takes long.
        if shown.starts_with("`netpipe agent`")
            && interrupt.wait_for(done, 4 * patience::SILENCE)?
        {
            return Ok(());
        }
        if holder != Some(std::process::id()) {
            patience::tell(&format!("waiting for {shown}, which works on `{name}`"));
        }
        if interrupt.wait_for(done, PATIENCE)? {
            return Ok(());
        }
    }
    stuck().extend(holder.filter(|pid| *pid != std::process::id()));
    Err(Error::unreachable(format!(
        "{shown} has been working on `{name}` for {} seconds",
        PATIENCE.as_secs()
    ))
    .hint("end that process, or repeat the command when it has ended"))
}

#[cfg(test)]
mod tests {
    use crate::signal::Interrupt;

    #[test]
    fn a_second_holder_waits_for_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let none = Interrupt::default();
        let first = super::take(dir.path(), "target", "web", &none).unwrap();
        let path = dir.path().to_owned();
        let second = std::thread::spawn(move || {
            super::take(&path, "target", "web", &Interrupt::default()).map(drop)
        });
        assert!(!second.is_finished());
        drop(first);
        second.join().unwrap().unwrap();
    }
}
