//! Child processes that a test sends signals to.

use std::process::Child;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::RunOutput;

pub struct RunningCommand(pub Child);

impl RunningCommand {
    pub(crate) fn pid(&self) -> Pid {
        Pid::from_raw(self.0.id().cast_signed())
    }

    #[track_caller]
    pub fn send_signal(&self, signal: Signal) {
        kill(self.pid(), signal).unwrap();
    }

    /// Continues the command if it is stopped, and waits until it exits.
    #[track_caller]
    pub fn resume(self) -> RunOutput {
        self.send_signal(Signal::SIGCONT);
        RunOutput::wait(self.0, "the resumed command", Duration::from_mins(2))
    }
}

#[derive(Debug)]
pub struct ChildGuard(pub Child);

impl ChildGuard {
    #[track_caller]
    pub fn send_signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.0.id().cast_signed()), signal).unwrap();
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
