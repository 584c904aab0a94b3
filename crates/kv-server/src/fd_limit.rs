//! How many files and connections a member may have open.

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::sync::Semaphore;

use netpipe_base::{Error, Result, ResultExt as _};

/// How many are kept for the log, the state and the other members (etcd: `reservedInternalFDNum`).
const RESERVED_FDS: u64 = 150;

/// Has the kernel let this process open as many files as it ever may, and returns how many
/// connections of clients there can be then. Without a bound they could take the last descriptor,
/// and the log could not go on in its next file.
pub fn raise_fd_limit_for_clients() -> Result<usize> {
    let kind = Resource::RLIMIT_NOFILE;
    let (soft, hard) = getrlimit(kind).or_fail_with(|| "cannot read the limit of files".into())?;
    let most = if setrlimit(kind, hard, hard).is_ok() {
        hard
    } else {
        soft
    };
    match usize::try_from(most.saturating_sub(RESERVED_FDS)) {
        Ok(0) => Err(Error::failed(format!(
            "this process may open {most} files, and a member needs more than {RESERVED_FDS}"
        ))
        .with_hint("raise the limit with `ulimit -n`, or with LimitNOFILE= in the systemd unit")),
        left => Ok(left.map_or(Semaphore::MAX_PERMITS, |n| n.min(Semaphore::MAX_PERMITS))),
    }
}
