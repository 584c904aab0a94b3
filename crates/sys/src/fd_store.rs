//! Descriptors that outlive this process: the socket that systemd has opened for the service, and those that the
//! process leaves to its successor (sd_listen_fds(3), sd_notify(3)). Requests wait in such a socket during a restart.

use std::collections::BTreeMap;
use std::env;
use std::io::IoSlice;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::net::{UnixDatagram, UnixListener};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, Mutex};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::socket::{ControlMessage, MsgFlags, UnixAddr, sendmsg};

use netpipe_base::{Error, lock_ignoring_poison};

/// The start of the names in systemd's store. The service's own socket has any other name.
const FD_NAME_PREFIX: &str = "+";

/// The numbers of the descriptors after [`reexec_with_stored_fds`], which has no way to make them consecutive.
const FD_NUMBERS_ENV_VAR: &str = "NETPIPE_FDS";

/// The start of the names of sockets that are only bound. If systemd polled them, it would close them as hung up.
pub const RESERVED_PORT_FD_PREFIX: &str = "port.";

struct StoredFd {
    fd: OwnedFd,
    is_claimed: bool,
}

/// Each descriptor by its name. That of the service's own socket is empty.
static STORED_FDS: LazyLock<Mutex<BTreeMap<String, StoredFd>>> = LazyLock::new(|| {
    let variable = |name| env::var(name).unwrap_or_default();
    let names = variable("LISTEN_FDNAMES");
    let numbers = variable(FD_NUMBERS_ENV_VAR);
    let numbers: Vec<RawFd> = match variable("LISTEN_FDS").parse().unwrap_or(0) {
        _ if variable("LISTEN_PID").parse() != Ok(std::process::id()) => Vec::new(),
        count if numbers.is_empty() => (3..).take(count).collect(),
        _ => numbers.split(':').flat_map(str::parse).collect(),
    };
    let mut all = BTreeMap::new();
    for (name, number) in names.split(':').zip(numbers) {
        let fd = crate::netns::raw_fd_to_owned(number);
        let is_claimed = false;
        let _ = fcntl(&fd, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC));
        let name = name
            .strip_prefix(FD_NAME_PREFIX)
            .unwrap_or_default()
            .to_owned();
        all.entry(name).or_insert(StoredFd { fd, is_claimed });
    }
    Mutex::new(all)
});

static IS_SHUTTING_DOWN: AtomicBool = AtomicBool::new(false);

/// The successor gets a descriptor unless this value is dropped.
#[derive(Debug)]
pub struct StoredFdGuard(String);

impl Drop for StoredFdGuard {
    fn drop(&mut self) {
        if !IS_SHUTTING_DOWN.load(Ordering::SeqCst) && !std::thread::panicking() {
            send_fdstore_notification("FDSTOREREMOVE", &self.0, &[]);
            let removed = lock_ignoring_poison(&STORED_FDS).remove(&self.0);
            drop(removed);
        }
    }
}

fn send_fdstore_notification(action: &str, name: &str, fds: &[RawFd]) -> Option<usize> {
    let to = UnixAddr::new(env::var_os("NOTIFY_SOCKET")?.as_os_str()).ok()?;
    let polls = u8::from(!name.starts_with(RESERVED_PORT_FD_PREFIX));
    let text = format!("{action}=1\nFDPOLL={polls}\nFDNAME={FD_NAME_PREFIX}{name}");
    let text = [IoSlice::new(text.as_bytes())];
    let fds = [ControlMessage::ScmRights(fds)];
    let socket = UnixDatagram::unbound().ok()?;
    sendmsg(
        socket.as_raw_fd(),
        &text,
        &fds,
        MsgFlags::empty(),
        Some(&to),
    )
    .ok()
}

/// Leaves a descriptor to the successor. All names together must stay below 128 KiB, and none has a colon.
pub fn store_fd_for_next_process(name: &str, fd: BorrowedFd<'_>) -> StoredFdGuard {
    send_fdstore_notification("FDSTORE", name, &[fd.as_raw_fd()]);
    if let Ok(fd) = fd.try_clone_to_owned() {
        lock_ignoring_poison(&STORED_FDS).insert(
            name.into(),
            StoredFd {
                fd,
                is_claimed: true,
            },
        );
    }
    StoredFdGuard(name.into())
}

/// From now on, a dropped [`StoredFdGuard`] still leaves its descriptor to the successor.
pub fn disable_fd_removal_on_drop() {
    IS_SHUTTING_DOWN.store(true, Ordering::SeqCst);
}

/// Claims a descriptor that the former process has left.
pub fn claim_inherited_fd(name: &str) -> Option<(OwnedFd, StoredFdGuard)> {
    let mut all = lock_ignoring_poison(&STORED_FDS);
    let found = all.get_mut(name).filter(|it| !it.is_claimed)?;
    let fd = found.fd.try_clone().ok()?;
    found.is_claimed = true;
    Some((fd, StoredFdGuard(name.into())))
}

/// Claims a descriptor, or else makes and keeps a new one.
pub fn claim_or_create_fd<E>(
    name: &str,
    make: impl FnOnce() -> Result<OwnedFd, E>,
) -> Result<(OwnedFd, StoredFdGuard), E> {
    if let Some(found) = claim_inherited_fd(name) {
        return Ok(found);
    }
    let fd = make()?;
    let kept = store_fd_for_next_process(name, fd.as_fd());
    Ok((fd, kept))
}

/// The names with this start that nobody has claimed.
pub fn list_unclaimed_names(start: &str) -> Vec<String> {
    let all = lock_ignoring_poison(&STORED_FDS);
    let left = all
        .iter()
        .filter(|(name, it)| !it.is_claimed && name.starts_with(start));
    left.map(|(name, _)| name.clone()).collect()
}

/// The socket that systemd has opened; none if the service was started otherwise.
pub fn socket_activated_listener() -> Option<UnixListener> {
    lock_ignoring_poison(&STORED_FDS)
        .get("")?
        .fd
        .try_clone()
        .ok()
        .map(Into::into)
}

/// Runs this command line again in this process, with all these descriptors. Returns only if it cannot.
pub fn reexec_with_stored_fds() -> Error {
    let own = env::current_exe().unwrap_or_default();
    // After an upgrade, it is the new program.
    let own = own.to_string_lossy();
    let mut command = Command::new(own.trim_end_matches(" (deleted)"));
    let mut words = env::args_os();
    command.arg0(words.next().unwrap_or_default()).args(words);
    let all = lock_ignoring_poison(&STORED_FDS);
    let mut names = Vec::new();
    let mut numbers = Vec::new();
    for (name, StoredFd { fd, .. }) in all.iter() {
        if fcntl(fd, FcntlArg::F_SETFD(FdFlag::empty())).is_ok() {
            names.push(format!("{FD_NAME_PREFIX}{name}"));
            numbers.push(fd.as_raw_fd().to_string());
        }
    }
    command.env("LISTEN_PID", std::process::id().to_string());
    command.env("LISTEN_FDS", u8::from(all.contains_key("")).to_string());
    command
        .env("LISTEN_FDNAMES", names.join(":"))
        .env(FD_NUMBERS_ENV_VAR, numbers.join(":"));
    Error::failed("cannot start again with the new settings").with_cause(command.exec())
}
