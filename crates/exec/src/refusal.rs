//! Explains the kernel's errors to users.

use netpipe_base::Error;
use netpipe_sys::netlink::{KernelError, KernelResult};

pub(super) fn refused(what: impl Into<String>, error: KernelError) -> Error {
    let errno = error.errno;
    let failed = match errno {
        libc::EEXIST | libc::ENOTUNIQ => Error::conflict(what),
        _ => Error::failed(what),
    };
    let failed = failed.because(error);
    match errno {
        libc::EPERM => failed.hint("run as root, or with CAP_NET_ADMIN"),
        libc::ENODEV => vanished(failed),
        _ => failed,
    }
}

/// Adds the hint for a link that existed when the plan was made, and is missing now.
pub(super) fn vanished(error: Error) -> Error {
    error.hint(
        "another program deleted that link while netpipe was working: find that program, and \
         repeat the command",
    )
}

/// Whether something was added. An existing object is no error, and the rollback leaves it.
pub(super) fn added(outcome: KernelResult<()>) -> KernelResult<bool> {
    match outcome {
        Err(error) if error.is_exists() => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

pub(super) fn absent_is_done(outcome: KernelResult<bool>) -> KernelResult<bool> {
    match outcome {
        Err(error) if error.is_absent() => Ok(false),
        outcome => outcome,
    }
}
