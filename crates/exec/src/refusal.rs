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

/// Says of a link that a plan counted on, and that is not there, what became of it.
pub(super) fn vanished(error: Error) -> Error {
    error.hint(
        "another program deleted that link while netpipe was working: find that program, and \
         repeat the command",
    )
}

pub(super) fn absent_is_done(outcome: KernelResult<bool>) -> KernelResult<bool> {
    match outcome {
        Err(error) if error.is_absent() => Ok(false),
        outcome => outcome,
    }
}
