//! netpipe as the network plugin of container engines, which call the program in their own ways.

mod cni;
pub mod docker;
mod netavark;
mod options;

use std::ffi::OsString;
use std::process::ExitCode;

/// Answers an engine that calls the program as its plugin; none if nobody does.
pub(crate) fn answer(words: &[OsString]) -> Option<ExitCode> {
    if cni::is_called(words) {
        return Some(cni::run());
    }
    netavark::is_called(words).then(|| netavark::run(words))
}
