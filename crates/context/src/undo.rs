//! Makes a list of steps all or nothing. If an undo fails too, the user still gets the original
//! error, with a hint for each leftover.

use crate::Context;
use netpipe_base::{Error, NsenterPrefix, Result};
use netpipe_exec::{Executor, FailedSteps};
use netpipe_plan::Step;
use netpipe_sys::netlink::NetlinkSocket;

const NOT_UNDONE_PREFIX: &str = "not undone: ";

/// Runs steps on the host, and rolls them all back if one fails.
///
/// # Errors
/// The first failure, with the steps that could not be undone as hints.
pub fn run_steps_or_roll_back(
    ctx: &Context,
    host: &mut NetlinkSocket,
    steps: &[Step],
) -> Result<()> {
    let mut executor = Executor::new(host, None, &ctx.interrupt);
    let outcome = executor.run_steps(steps);
    keep_or_roll_back_steps(executor, outcome, || Ok(()))
}

/// Commits an executor's steps if `outcome` is `Ok`. Otherwise rolls them back, and then calls
/// `restore_record`.
pub fn keep_or_roll_back_steps(
    mut executor: Executor<'_>,
    outcome: Result<()>,
    restore_record: impl FnOnce() -> Result<()>,
) -> Result<()> {
    if let Err(error) = outcome {
        let failed_undo_steps = executor.roll_back();
        let record_result = restore_record();
        return Err(add_failed_undo_hints(error, failed_undo_steps, record_result));
    }

    executor.commit();
    Ok(())
}

pub fn add_failed_undo_hints(
    error: Error,
    failed_undo_steps: FailedSteps,
    record_result: Result<()>,
) -> Error {
    let mut error = error;
    for (step, cause) in failed_undo_steps {
        error = error.with_hint(format!(
            "{NOT_UNDONE_PREFIX}`{}`: {cause}",
            step.to_shell_command(NsenterPrefix::NONE)
        ));
    }

    match record_result {
        Ok(()) => error,
        Err(cause) => {
            error.with_hint(format!("the reservation remains ({cause}); `netpipe gc` removes it"))
        }
    }
}

/// Returns whether the rollback after `error` has left a step in the kernel.
pub fn has_failed_undo_step(error: &Error) -> bool {
    error.hints().iter().any(|hint| hint.starts_with(NOT_UNDONE_PREFIX))
}

/// Combines errors into one: the first is the message, and the rest become hints.
pub fn first_error_with_rest_as_hints(errors: Vec<Error>) -> Error {
    let mut errors = errors.into_iter();
    let Some(mut first) = errors.next() else {
        return Error::failed("nothing failed");
    };

    for error in errors {
        first = first.with_hint(format!("also: {error}"));
    }
    first
}

pub fn fail_with_first_step_error(failed: FailedSteps) -> Result<()> {
    let first = failed.into_iter().next();
    first.map_or(Ok(()), |(_, error)| Err(error))
}
