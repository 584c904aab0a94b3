//! Rolls back steps, and reports those that could not be undone.

use crate::Context;
use netpipe_base::{Error, Result};
use netpipe_exec::{Executor, Leftover};
use netpipe_plan::Step;
use netpipe_sys::netlink::NetlinkSocket;

/// Runs steps on the host atomically.
///
/// # Errors
/// The first failure, with the steps that could not be undone as hints.
pub fn run_or_undo(ctx: &Context, host: &mut NetlinkSocket, steps: &[Step]) -> Result<()> {
    let mut executor = Executor::new(host, None, &ctx.interrupt);
    let outcome = executor.run(steps);
    commit_or_undo(executor, outcome, || Ok(()))
}

/// Commits an executor's work, or after a failure rolls it back and then calls `restore_record`.
pub fn commit_or_undo(
    mut executor: Executor<'_>,
    outcome: Result<()>,
    restore_record: impl FnOnce() -> Result<()>,
) -> Result<()> {
    outcome.map_err(|error| with_leftover(error, executor.roll_back(), restore_record()))?;
    executor.commit();
    Ok(())
}

/// Adds hints to an error for everything that its rollback left behind.
pub fn with_leftover(error: Error, leftover: Leftover, forgotten: Result<()>) -> Error {
    let mut error = error;
    for (step, why) in leftover {
        error = error.hint(format!("not undone: `{}`: {why}", step.command("")));
    }
    match forgotten {
        Ok(()) => error,
        Err(why) => error.hint(format!(
            "the reservation stays ({why}); `netpipe gc` removes it"
        )),
    }
}

/// Combines errors: the first is the message, the rest are hints.
pub fn collected(errors: Vec<Error>) -> Error {
    let mut errors = errors.into_iter();
    let Some(mut first) = errors.next() else {
        return Error::failed("nothing failed");
    };
    for error in errors {
        first = first.hint(format!("also: {error}"));
    }
    first
}

/// The first failure of a teardown, if any.
pub fn done(failed: Leftover) -> Result<()> {
    let first = failed.into_iter().next();
    first.map_or(Ok(()), |(_, error)| Err(error))
}
