//! netpipe's error type: what failed, on which object, why, and what to do next.
//!
//! An `Error` is built from text for a person, and callers prefix what they were doing. Code looks
//! at the `ErrorKind` instead, which also selects the exit code.

use std::fmt;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The kind of a failure, which determines the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The operation failed. An operation on several objects may have changed some of them. Exit 1.
    Failed,
    /// The request itself is wrong. Exit 2.
    Usage,
    /// An address, name or other resource is already in use, or the current state contradicts the
    /// request. Exit 3.
    Conflict,
    /// The named object does not exist. Exit 4.
    NotFound,
    /// A required service, such as the container engine, does not respond. Exit 1.
    Unreachable,
    /// A program could not be run. Exit with this status, which follows the shell's convention.
    NotRun(i32),
    /// A signal arrived. The change in progress was undone unless a hint says otherwise, but
    /// changes that were already complete may stay. Exit 128 + the signal's number.
    Interrupted(i32),
}

/// A failure as the user sees it: a message, the cause behind it, and hints.
///
/// `Display` writes the message and the cause on one line. Hints are kept separately, so that the
/// command line can print each on its own line.
#[derive(Debug)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    cause: Option<anyhow::Error>,
    hints: Vec<String>,
}

impl Error {
    fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), cause: None, hints: Vec::new() }
    }

    /// Returns an error that reads the same, for a failure that several operations share.
    #[must_use]
    pub fn duplicate(&self) -> Self {
        Self { hints: self.hints.clone(), ..Self::new(self.kind, self.to_string()) }
    }

    /// Returns this error with `reword` applied to its message and to each hint.
    #[must_use]
    pub fn reworded(&self, reword: impl Fn(&str) -> String) -> Self {
        let hints = self.hints.iter().map(|hint| reword(hint)).collect();
        Self { hints, ..Self::new(self.kind, reword(&self.to_string())) }
    }

    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Failed, message)
    }

    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Usage, message)
    }

    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Conflict, message)
    }

    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NotFound, message)
    }

    pub fn unreachable(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unreachable, message)
    }

    /// Creates the error for a program that could not be run. `status` is 126 or 127, as in the
    /// shell.
    pub fn exec_failed(status: i32, message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NotRun(status), message)
    }

    pub fn interrupted(signal: i32) -> Self {
        Self::new(ErrorKind::Interrupted(signal), "interrupted")
    }

    #[must_use]
    pub fn with_cause(mut self, cause: impl Into<anyhow::Error>) -> Self {
        self.cause = Some(cause.into());
        self
    }

    /// Adds a line that says what to do next.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hints.push(hint.into());
        self
    }

    /// Replaces all hints with `hint`, for a caller that knows better what to do next.
    #[must_use]
    pub fn replace_hints(mut self, hint: impl Into<String>) -> Self {
        self.hints = vec![hint.into()];
        self
    }

    /// Prepends the failed operation to the message, as in `cannot attach …: <message>`.
    #[must_use]
    pub fn with_prefix(mut self, prefix: &str) -> Self {
        self.message = format!("{prefix}: {}", self.message);
        self
    }

    /// Changes the kind to `Failed` (exit code 1), for commands that use one status for all
    /// failures. Signals and programs that could not be run keep their exit codes.
    #[must_use]
    pub fn into_generic_failure(mut self) -> Self {
        if !matches!(self.kind, ErrorKind::NotRun(_) | ErrorKind::Interrupted(_)) {
            self.kind = ErrorKind::Failed;
        }
        self
    }

    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    pub fn hints(&self) -> &[String] {
        &self.hints
    }

    pub fn exit_code(&self) -> i32 {
        match self.kind {
            ErrorKind::Failed | ErrorKind::Unreachable => 1,
            ErrorKind::Usage => 2,
            ErrorKind::Conflict => 3,
            ErrorKind::NotFound => 4,
            ErrorKind::NotRun(status) => status,
            ErrorKind::Interrupted(signal) => 128 + signal,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        match &self.cause {
            Some(cause) => write!(f, ": {cause:#}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.cause.as_ref().map(|cause| &**cause as &(dyn std::error::Error + 'static))
    }
}

pub trait ResultExt<T>: Sized {
    /// Converts an error into an [`ErrorKind::Failed`] error whose `message` says what could not be
    /// done.
    fn or_fail_with(self, message: impl FnOnce() -> String) -> Result<T>;

    /// Converts the error of a file operation into an error with the message "cannot VERB `PATH`".
    fn or_file_error(self, verb: &str, path: &std::path::Path) -> Result<T> {
        self.or_fail_with(|| format!("cannot {verb} `{}`", path.display()))
    }
}

impl<T, E: Into<anyhow::Error>> ResultExt<T> for Result<T, E> {
    fn or_fail_with(self, message: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|cause| Error::failed(message()).with_cause(cause))
    }
}
