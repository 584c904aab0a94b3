//! Injects faults on demand, so that tests can prove that an operation is all or nothing.
//!
//! The code calls `inject_if_due` after each effect, and each such call is a *fault point*. With
//! `NETPIPE_FAULT=fail:3`, the process's third fault point returns an error. In place of `fail`,
//! the words `kill`, `int` and `stop` raise SIGKILL, SIGINT and SIGSTOP. Outside tests the variable
//! is unset, and a fault point costs one load.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use nix::sys::signal::{Signal, raise};

use netpipe_base::{Error, Result, ResultExt as _};

#[derive(Clone, Copy)]
enum FaultKind {
    Fail,
    Signal(Signal),
}

static CONFIGURED_FAULT: OnceLock<Option<(FaultKind, u32)>> = OnceLock::new();
static FAULT_POINTS_PASSED: AtomicU32 = AtomicU32::new(0);

fn parse_fault_env() -> Option<(FaultKind, u32)> {
    let text = std::env::var("NETPIPE_FAULT").ok()?;
    let (kind, nth) = text.split_once(':')?;
    let kind = match kind {
        "fail" => FaultKind::Fail,
        "kill" => FaultKind::Signal(Signal::SIGKILL),
        "int" => FaultKind::Signal(Signal::SIGINT),
        "stop" => FaultKind::Signal(Signal::SIGSTOP),
        _ => return None,
    };
    Some((kind, nth.parse().ok()?))
}

pub fn is_injected_error(error: &Error) -> bool {
    error.to_string().starts_with(INJECTED_ERROR_PREFIX)
}

const INJECTED_ERROR_PREFIX: &str = "fault injected";

/// Marks a point at which tests can inject a fault. If `NETPIPE_FAULT` selects this call by its
/// number, fails or raises a signal. `after` names the effect that has just happened.
pub fn inject_if_due(after: &str) -> Result<()> {
    let Some((kind, nth)) = *CONFIGURED_FAULT.get_or_init(parse_fault_env) else {
        return Ok(());
    };
    if FAULT_POINTS_PASSED.fetch_add(1, Ordering::Relaxed) + 1 != nth {
        return Ok(());
    }

    let result = match kind {
        FaultKind::Fail => {
            return Err(Error::failed(format!("{INJECTED_ERROR_PREFIX} after {after}")));
        }
        FaultKind::Signal(signal) => raise(signal),
    };
    result.or_fail_with(|| "cannot inject a fault".into())
}
