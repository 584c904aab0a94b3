//! Explains the kernel's errors to users.

use netpipe_base::Error;
use netpipe_sys::netlink::{KernelError, KernelResult};

pub(super) fn wrap_kernel_error(what: impl Into<String>, error: KernelError) -> Error {
    let errno = error.errno;
    let failed = match errno {
        libc::EEXIST | libc::ENOTUNIQ => Error::conflict(what),
        _ => Error::failed(what),
    };
    let failed = failed.with_cause(error);
    match errno {
        libc::EPERM => failed.with_hint("run as root, or with CAP_NET_ADMIN"),
        libc::ENODEV => add_link_vanished_hint(failed),
        _ => failed,
    }
}

/// Adds the hint for a link that existed when the plan was made, and is missing now.
pub(super) fn add_link_vanished_hint(error: Error) -> Error {
    error.with_hint(
        "another program deleted that link while netpipe was working: find that program, and \
         repeat the command",
    )
}

/// Whether something was added. An existing object is no error, and the rollback leaves it.
pub(super) fn ignore_already_exists(outcome: KernelResult<()>) -> KernelResult<bool> {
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
