//! Turns kernel errors into user-facing errors with hints.

use netpipe_base::Error;
use netpipe_sys::netlink::{KernelError, KernelResult};

pub(super) fn wrap_kernel_error(message: impl Into<String>, error: KernelError) -> Error {
    let errno = error.errno;
    let wrapped = match errno {
        libc::EEXIST | libc::ENOTUNIQ => Error::conflict(message),
        _ => Error::failed(message),
    };
    let wrapped = wrapped.with_cause(error);
    match errno {
        libc::EPERM => wrapped.with_hint("run as root, or with CAP_NET_ADMIN"),
        libc::ENODEV => add_link_vanished_hint(wrapped),
        _ => wrapped,
    }
}

/// Adds the hint for a link that existed at planning time but is missing now.
pub(super) fn add_link_vanished_hint(error: Error) -> Error {
    error.with_hint(
        "another program deleted that link while netpipe was working: find that program, and \
         repeat the command",
    )
}

/// Returns whether a kernel request added its object. `EEXIST` yields `false` instead of an error,
/// so that a rollback leaves the existing object alone.
pub(super) fn map_already_exists_to_false(outcome: KernelResult<()>) -> KernelResult<bool> {
    match outcome {
        Err(error) if error.is_already_exists() => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

pub(super) fn ignore_not_found(outcome: KernelResult<bool>) -> KernelResult<bool> {
    match outcome {
        Err(error) if error.is_not_found() => Ok(false),
        outcome => outcome,
    }
}
