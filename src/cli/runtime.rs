//! `netpipe-runc`: an OCI runtime for engines that know no CDI devices. It adds netpipe's hook to a
//! container that is created, and becomes runc.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use netpipe_console::output::Output;
use netpipe_host::setup::runtime;

/// The name by which the program is the runtime.
const NAME: &str = "netpipe-runc";

pub fn is_called(words: &[OsString]) -> bool {
    let name = words
        .first()
        .and_then(|program| Path::new(program).file_name());
    name.is_some_and(|name| name == NAME)
}

/// Returns only if it fails.
pub fn run(words: &[OsString]) -> ExitCode {
    let error = runtime::become_runc(words.get(1..).unwrap_or_default());
    Output::new(false).error(&error);
    ExitCode::FAILURE
}
