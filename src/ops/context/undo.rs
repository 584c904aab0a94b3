//! Taking back what was done, and telling what could not be.

use crate::error::{Error, Result};
use crate::exec::{Executor, Leftover};
use crate::ops::Context;
use crate::plan::Step;
use crate::sys::netlink::NetlinkSocket;

/// Runs steps on the host; all or none.
///
/// # Errors
/// The first step's failure, with what could not be undone as hints.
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

/// Says on an error what its undo could not take back.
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

/// One error for many: the first is the message, the rest are hints.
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

/// Whether all of a teardown was done; if not, what failed first.
pub fn done(failed: Leftover) -> Result<()> {
    let first = failed.into_iter().next();
    first.map_or(Ok(()), |(_, error)| Err(error))
}
