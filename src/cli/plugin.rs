//! The program as a plugin of CNI or netavark.

use std::ffi::OsString;
use std::process::ExitCode;

use netpipe_console::output::Output;

/// Prints the answer to an engine's call; none if the call is not an engine's.
pub fn answer(words: &[OsString]) -> Option<ExitCode> {
    let reply = netpipe_engines::answer(words, &|text| Output::new(false).warn(text))?;
    let out = Output::new(false);
    if let Some(text) = reply.text {
        out.raw(format!("{text}\n").as_bytes());
    }
    Some(match out.finish().is_ok() && !reply.is_error {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    })
}
