//! Keeps file descriptors open across a restart of this process (sd_listen_fds(3), sd_notify(3)).
//!
//! Copies of sockets stay in systemd's *descriptor store*, so that requests queue in them during a
//! restart. An *activation socket*, which systemd itself has opened, arrives in the same way. When
//! netpipe restarts itself, `reexec_with_stored_fds` plays systemd's part. An inherited descriptor
//! is *unclaimed* until `claim_inherited_fd` takes it, which works once.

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

/// The prefix of netpipe's names in systemd's descriptor store. A descriptor whose name lacks the
/// prefix is taken to be the service's activation socket.
const FD_NAME_PREFIX: &str = "+";

/// The name of the service's activation socket in `STORED_FDS`.
const ACTIVATION_SOCKET_NAME: &str = "";

/// The environment variable that lists the numbers of the inherited descriptors.
/// [`reexec_with_stored_fds`] sets it, because unlike systemd it does not renumber the descriptors
/// consecutively.
const FD_NUMBERS_ENV_VAR: &str = "NETPIPE_FDS";

/// The name prefix of stored sockets that are only bound, to reserve a port. systemd must not poll
/// these sockets, or it would close them as hung up.
pub const RESERVED_PORT_FD_PREFIX: &str = "port.";

struct StoredFd {
    fd: OwnedFd,
    /// Whether this process has stored the descriptor, or taken it with `claim_inherited_fd`;
    /// `false` if it was only inherited.
    is_claimed: bool,
}

/// The stored descriptors by name, without `FD_NAME_PREFIX`.
static STORED_FDS: LazyLock<Mutex<BTreeMap<String, StoredFd>>> =
    LazyLock::new(|| Mutex::new(adopt_inherited_fds()));

/// Stores a copy of `fd` for the next process. `name` must not contain a colon, and all names
/// together must stay below 128 KiB.
pub fn store_fd_for_next_process(name: &str, fd: BorrowedFd<'_>) -> StoredFdGuard {
    send_fdstore_notification(StoreAction::Store, name, &[fd.as_raw_fd()]);
    if let Ok(fd) = fd.try_clone_to_owned() {
        lock_ignoring_poison(&STORED_FDS).insert(name.into(), StoredFd { fd, is_claimed: true });
    }
    StoredFdGuard(name.into())
}

/// Makes every [`StoredFdGuard`] dropped from now on keep its descriptor in the store, for the next
/// process.
pub fn disable_fd_removal_on_drop() {
    IS_SHUTTING_DOWN.store(true, Ordering::SeqCst);
}

/// Takes the descriptor that the previous process stored under `name`. Returns `None` if it is
/// missing, or if this process has already taken or replaced it.
pub fn claim_inherited_fd(name: &str) -> Option<(OwnedFd, StoredFdGuard)> {
    let mut stored_fds = lock_ignoring_poison(&STORED_FDS);
    let stored = stored_fds.get_mut(name).filter(|stored| !stored.is_claimed)?;
    let fd = stored.fd.try_clone().ok()?;
    stored.is_claimed = true;
    Some((fd, StoredFdGuard(name.into())))
}

/// Takes the inherited descriptor called `name`, or else creates a new descriptor and stores it.
pub fn claim_or_create_fd<E>(
    name: &str,
    create: impl FnOnce() -> Result<OwnedFd, E>,
) -> Result<(OwnedFd, StoredFdGuard), E> {
    if let Some(claimed) = claim_inherited_fd(name) {
        return Ok(claimed);
    }

    let fd = create()?;
    let guard = store_fd_for_next_process(name, fd.as_fd());
    Ok((fd, guard))
}

/// Returns the names that start with `prefix`, of the inherited descriptors that this process has
/// not taken yet.
pub fn list_unclaimed_inherited_fd_names(prefix: &str) -> Vec<String> {
    let stored_fds = lock_ignoring_poison(&STORED_FDS);
    stored_fds
        .iter()
        .filter(|(name, stored)| !stored.is_claimed && name.starts_with(prefix))
        .map(|(name, _)| name.clone())
        .collect()
}

/// Returns the listening socket that systemd opened; `None` if the service was not
/// socket-activated.
pub fn socket_activated_listener() -> Option<UnixListener> {
    let stored_fds = lock_ignoring_poison(&STORED_FDS);
    let fd = stored_fds.get(ACTIVATION_SOCKET_NAME)?.fd.try_clone().ok()?;
    Some(fd.into())
}

/// Re-executes this process with the same arguments, passing on all stored descriptors. Returns
/// only on failure.
pub fn reexec_with_stored_fds() -> Error {
    let mut command = build_reexec_command();
    let stored_fds = lock_ignoring_poison(&STORED_FDS);
    pass_fds_to_command(&stored_fds, &mut command);
    Error::failed("cannot start again with the new settings").with_cause(command.exec())
}

fn build_reexec_command() -> Command {
    let executable = env::current_exe().unwrap_or_default();
    // After an upgrade, the path ends in " (deleted)". Without that suffix, it names the new
    // executable.
    let executable = executable.to_string_lossy();
    let mut command = Command::new(executable.trim_end_matches(" (deleted)"));
    let mut args = env::args_os();
    command.arg0(args.next().unwrap_or_default()).args(args);
    command
}

/// Lets the descriptors survive `exec`, and lists them in the environment of `command`.
fn pass_fds_to_command(stored_fds: &BTreeMap<String, StoredFd>, command: &mut Command) {
    let mut names = Vec::new();
    let mut numbers = Vec::new();
    for (name, StoredFd { fd, .. }) in stored_fds {
        if fcntl(fd, FcntlArg::F_SETFD(FdFlag::empty())).is_ok() {
            names.push(format!("{FD_NAME_PREFIX}{name}"));
            numbers.push(fd.as_raw_fd().to_string());
        }
    }

    // `LISTEN_FDS` counts only the activation socket. `inherited_fd_numbers` reads the full list
    // from `FD_NUMBERS_ENV_VAR` instead.
    let activation_socket_count = u8::from(stored_fds.contains_key(ACTIVATION_SOCKET_NAME));
    command
        .env("LISTEN_PID", std::process::id().to_string())
        .env("LISTEN_FDS", activation_socket_count.to_string())
        .env("LISTEN_FDNAMES", names.join(":"))
        .env(FD_NUMBERS_ENV_VAR, numbers.join(":"));
}

/// Returns the numbers of the descriptors that systemd or the previous process passed on.
fn inherited_fd_numbers() -> Vec<RawFd> {
    const SD_LISTEN_FDS_START: RawFd = 3;

    let variable = |name| env::var(name).unwrap_or_default();
    // A child process inherits the `LISTEN_` variables of its parent, but the descriptors are meant
    // for the process that `LISTEN_PID` names.
    let is_for_this_process = variable("LISTEN_PID").parse() == Ok(std::process::id());
    if !is_for_this_process {
        return Vec::new();
    }

    let listed_numbers = variable(FD_NUMBERS_ENV_VAR);
    // Without netpipe's own list, systemd has started this process, and has numbered the
    // descriptors consecutively from 3.
    if listed_numbers.is_empty() {
        let count = variable("LISTEN_FDS").parse().unwrap_or(0);
        (SD_LISTEN_FDS_START..).take(count).collect()
    } else {
        listed_numbers.split(':').flat_map(str::parse).collect()
    }
}

fn adopt_inherited_fds() -> BTreeMap<String, StoredFd> {
    let names = env::var("LISTEN_FDNAMES").unwrap_or_default();
    let mut stored_fds = BTreeMap::new();
    for (name, number) in names.split(':').zip(inherited_fd_numbers()) {
        let fd = crate::netns::raw_fd_to_owned(number);
        let _ = fcntl(&fd, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC));
        let name = name.strip_prefix(FD_NAME_PREFIX).unwrap_or(ACTIVATION_SOCKET_NAME).to_owned();
        stored_fds.entry(name).or_insert(StoredFd { fd, is_claimed: false });
    }

    stored_fds
}

/// Whether the process is about to exit, so that dropped guards must leave their descriptors for
/// the next process.
static IS_SHUTTING_DOWN: AtomicBool = AtomicBool::new(false);

/// Keeps a descriptor in the store for the next process. Dropping the guard removes the descriptor,
/// except during shutdown or a panic.
#[derive(Debug)]
pub struct StoredFdGuard(String);

impl Drop for StoredFdGuard {
    fn drop(&mut self) {
        // In normal operation, a dropped guard means that the socket is no longer wanted. During a
        // shutdown or panic everything is dropped, and the next process still needs the socket.
        if !IS_SHUTTING_DOWN.load(Ordering::SeqCst) && !std::thread::panicking() {
            send_fdstore_notification(StoreAction::Remove, &self.0, &[]);
            let removed = lock_ignoring_poison(&STORED_FDS).remove(&self.0);
            drop(removed);
        }
    }
}

#[derive(Clone, Copy)]
enum StoreAction {
    Store,
    Remove,
}

/// Asks systemd to store or remove the descriptors called `name`. Does nothing without a
/// notification socket, and ignores failure.
///
/// A message must have at most one descriptor. If a security module keeps one from systemd, as
/// Fedora's SELinux policy does with netfilter sockets, the kernel sets `MSG_CTRUNC`
/// (`scm_detach_fds` in net/core/scm.c), and systemd ignores the whole message
/// (src/shared/notify-recv.c).
fn send_fdstore_notification(action: StoreAction, name: &str, fds: &[RawFd]) {
    let Some(notify_path) = env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    let Ok(notify_address) = UnixAddr::new(notify_path.as_os_str()) else {
        return;
    };

    let action = match action {
        StoreAction::Store => "FDSTORE",
        StoreAction::Remove => "FDSTOREREMOVE",
    };
    let should_poll = u8::from(!name.starts_with(RESERVED_PORT_FD_PREFIX));
    let text = format!("{action}=1\nFDPOLL={should_poll}\nFDNAME={FD_NAME_PREFIX}{name}");
    let text = [IoSlice::new(text.as_bytes())];
    let fds = [ControlMessage::ScmRights(fds)];

    if let Ok(socket) = UnixDatagram::unbound() {
        let _ = sendmsg(socket.as_raw_fd(), &text, &fds, MsgFlags::empty(), Some(&notify_address));
    }
}
