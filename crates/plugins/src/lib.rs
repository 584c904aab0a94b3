//! The protocols of container engines: each turns a call into a typed request, and returns the answer. It must not know
//! the agent or the command line.

mod bridge;
mod builtin_driver_options;
mod cni;
pub mod compose;
mod discovery_client;
pub mod docker;
mod netavark;
pub mod oci_hook;
mod options;

use std::ffi::OsString;

use netpipe_base::Error;
use netpipe_context::WarningPrinter;

/// A plugin's answer for standard output.
pub struct PluginReply {
    pub text: Option<String>,
    pub is_error: bool,
}

/// Answers an engine that runs the program as its plugin; none if the call is not an engine's.
pub fn handle_plugin_call(words: &[OsString], warn: WarningPrinter<'_>) -> Option<PluginReply> {
    if cni::is_cni_invocation(words) {
        return Some(cni::run_plugin(warn));
    }
    netavark::is_netavark_invocation(words).then(|| netavark::run_plugin(words, warn))
}

/// An error with its hints, for engines that show one line.
fn format_error_line(error: &Error) -> String {
    let hints = error.hints().iter().map(|hint| format!("; {hint}"));
    format!("{error}{}", hints.collect::<String>())
}
