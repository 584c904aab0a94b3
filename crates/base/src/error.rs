//! The one error type: what failed, on which object, why, and what to do next.

use std::fmt;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The kind of a failure; decides the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The operation failed; nothing changed unless the message says so. Exit 1.
    Failed,
    /// The request itself is wrong. Exit 2.
    Usage,
    /// An address, name or place is taken by somebody else. Exit 3.
    Conflict,
    /// The object named does not exist. Exit 4.
    NotFound,
    /// A service that would know the answer, such as the engine, does not answer. Exit 1.
    Unreachable,
    /// A program could not be run. Exit with this status, the shell's for the case.
    NotRun(i32),
    /// A signal arrived and everything was undone. Exit 128 + the signal's number.
    Interrupted(i32),
}

/// A failure as the user sees it: a message, the cause behind it, and hints.
///
/// `Display` writes the message and the cause on one line; hints are kept apart
/// so that the command line can print each on a line of its own.
#[derive(Debug)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    cause: Option<anyhow::Error>,
    hints: Vec<String>,
}

impl Error {
    fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            cause: None,
            hints: Vec::new(),
        }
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

    /// A program that could not be run; `status` is the shell's for the case, 126 or 127.
    pub fn exec_failed(status: i32, message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NotRun(status), message)
    }

    /// A signal that stopped the operation; what was done has been undone.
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

    /// The same with this line in place of its hints, by who knows better what to do next.
    #[must_use]
    pub fn replace_hints(mut self, hint: impl Into<String>) -> Self {
        self.hints = vec![hint.into()];
        self
    }

    /// Puts what was being done in front: `cannot attach …: <this error>`.
    #[must_use]
    pub fn with_prefix(mut self, what: &str) -> Self {
        self.message = format!("{what}: {}", self.message);
        self
    }

    /// The same as a failure like any other, for a command line with one status for all:
    /// exit code 1. Signals and programs that could not be run keep theirs.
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

    /// Remedies, a line each.
    pub fn hints(&self) -> &[String] {
        &self.hints
    }

    /// The process exit code this failure maps to.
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
        self.cause
            .as_ref()
            .map(|cause| &**cause as &(dyn std::error::Error + 'static))
    }
}

/// Adds the message of a failed operation to any error.
pub trait ResultExt<T>: Sized {
    /// Turns an error into a [`ErrorKind::Failed`] that says what could not be done.
    fn or_fail_with(self, message: impl FnOnce() -> String) -> Result<T>;

    /// The same for an operation on a file: "cannot VERB `PATH`".
    fn or_file_error(self, verb: &str, path: &std::path::Path) -> Result<T> {
        self.or_fail_with(|| format!("cannot {verb} `{}`", path.display()))
    }
}

impl<T, E: Into<anyhow::Error>> ResultExt<T> for Result<T, E> {
    fn or_fail_with(self, message: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|cause| Error::failed(message()).with_cause(cause))
    }
}
