//! The result of a command, with chainable assertions.

use std::io::Read;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, ExitStatus};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

#[derive(Debug)]
pub struct RunOutput {
    line: String,
    ended: ExitStatus,
    pub out: String,
    pub err: String,
}

impl RunOutput {
    /// Waits for a command, and panics if it takes longer than `longest`.
    #[track_caller]
    pub fn wait(mut child: Child, line: &str, longest: Duration) -> Self {
        let pid = Pid::from_raw(child.id().cast_signed());
        let (done, ended) = mpsc::channel::<()>();
        let watch = thread::spawn(move || {
            let late = ended.recv_timeout(longest) == Err(mpsc::RecvTimeoutError::Timeout);
            if late {
                let _ = kill(pid, Signal::SIGKILL);
            }
            late
        });
        let mut stderr = child.stderr.take().unwrap();
        let errors = thread::spawn(move || read_to_string_lossy(&mut stderr));
        let out = read_to_string_lossy(&mut child.stdout.take().unwrap());
        let err = errors.join().unwrap();
        let ended = child.wait().unwrap();
        drop(done);
        let late = watch.join().unwrap();
        assert!(!late, "{line}: no end within {longest:?}\n{out}{err}");
        Self { line: line.to_owned(), ended, out, err }
    }

    /// The exit status, or `None` if a signal killed the command.
    pub fn code(&self) -> Option<i32> {
        self.ended.code()
    }

    /// Returns the output as an error, unless the exit status is 0.
    pub fn into_result(self) -> Result<(), String> {
        if self.ended.success() {
            Ok(())
        } else {
            Err(format!("{}: {}{}", self.ended, self.out, self.err))
        }
    }

    pub fn signal(&self) -> Option<i32> {
        self.ended.signal()
    }

    #[track_caller]
    fn assert_that(&self, holds: bool, what: &str) {
        let Self { line, ended, .. } = self;
        assert!(
            holds,
            "{line}\n{what}\n--- {ended}\n--- stdout\n{}--- stderr\n{}",
            self.out, self.err
        );
    }

    /// Asserts the exit status.
    #[track_caller]
    pub fn status(self, code: i32) -> Self {
        self.assert_that(self.code() == Some(code), &format!("exit status {code} expected"));
        self
    }

    #[track_caller]
    pub fn assert_killed(self) -> Self {
        self.assert_that(self.signal() == Some(9), "SIGKILL expected");
        self
    }

    /// Asserts that stdout is exactly `text`.
    #[track_caller]
    pub fn stdout(self, text: &str) -> Self {
        self.assert_that(self.out == text, &format!("stdout expected:\n{text}"));
        self
    }

    /// Asserts that stderr is exactly `text`.
    #[track_caller]
    pub fn stderr(self, text: &str) -> Self {
        self.assert_that(self.err == text, &format!("stderr expected:\n{text}"));
        self
    }

    #[track_caller]
    pub fn stdout_has(self, piece: &str) -> Self {
        self.assert_that(self.out.contains(piece), &format!("stdout lacks: {piece}"));
        self
    }

    #[track_caller]
    pub fn stdout_lacks(self, piece: &str) -> Self {
        self.assert_that(!self.out.contains(piece), &format!("stdout has: {piece}"));
        self
    }

    #[track_caller]
    pub fn stderr_has(self, piece: &str) -> Self {
        self.assert_that(self.err.contains(piece), &format!("stderr lacks: {piece}"));
        self
    }

    /// Parses stdout as JSON.
    #[track_caller]
    pub fn json(self) -> serde_json::Value {
        match serde_json::from_str(&self.out) {
            Ok(value) => value,
            Err(error) => {
                self.assert_that(false, &format!("stdout is no JSON: {error}"));
                serde_json::Value::Null
            }
        }
    }
}

fn read_to_string_lossy(from: &mut impl Read) -> String {
    let mut bytes = Vec::new();
    from.read_to_end(&mut bytes).unwrap();
    String::from_utf8_lossy_owned(bytes)
}
