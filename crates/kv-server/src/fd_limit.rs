//! The limit on a member's open files and client connections.

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::sync::Semaphore;

use netpipe_base::{Error, Result, ResultExt as _};

/// The file descriptors reserved for the log, the database and peer connections (etcd:
/// `reservedInternalFDNum`).
const RESERVED_FDS: u64 = 150;

/// Raises the soft limit on open files to the hard limit, and returns the maximum number of client
/// connections. Without that maximum, clients could use up all descriptors, and the log could not
/// open its next segment.
pub fn raise_fd_limit_for_clients() -> Result<usize> {
    let resource = Resource::RLIMIT_NOFILE;
    let (soft, hard) =
        getrlimit(resource).or_fail_with(|| "cannot read the open file limit".into())?;
    let limit = if setrlimit(resource, hard, hard).is_ok() { hard } else { soft };

    let client_fds = limit.saturating_sub(RESERVED_FDS);
    if client_fds == 0 {
        return Err(Error::failed(format!(
            "this process may open {limit} files, and a member needs more than {RESERVED_FDS}"
        ))
        .with_hint("raise the limit with `ulimit -n`, or with LimitNOFILE= in the systemd unit"));
    }

    let max_connections = usize::try_from(client_fds).unwrap_or(usize::MAX);
    Ok(max_connections.min(Semaphore::MAX_PERMITS))
}
