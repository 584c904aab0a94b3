//! The plugin protocols of container engines: Docker's network driver, CNI, netavark, the OCI hook
//! and the Compose provider. Each module turns an engine's call into a typed request, and returns
//! the response. This crate must not know the agent or the command line.
//!
//! Start reading at `handle_plugin_call`.

mod bridge;
mod builtin_driver_options;
mod cni;
pub mod compose;
mod discovery_client;
pub mod docker;
mod netavark;
pub mod oci_hook;
mod option_spellings;
mod options;

use std::ffi::OsString;

use netpipe_base::Error;
use netpipe_context::WarningPrinter;

/// The response that a CNI or netavark plugin prints to standard output.
pub struct PluginReply {
    /// The text to print, or `None` if the command has no output.
    pub text: Option<String>,
    /// Whether the call failed, so that the process must exit with an error status.
    pub is_error: bool,
}

/// Runs netpipe as a CNI or netavark plugin. Returns `None` if the process was not invoked as a
/// plugin.
pub fn handle_plugin_call(args: &[OsString], warn: WarningPrinter<'_>) -> Option<PluginReply> {
    if cni::is_cni_invocation(args) {
        return Some(cni::run_plugin(warn));
    }
    netavark::is_netavark_invocation(args).then(|| netavark::run_plugin(args, warn))
}

/// Formats an error and its hints as one line, for engines that show only one.
fn format_error_line(error: &Error) -> String {
    let hints = error.hints().iter().map(|hint| format!("; {hint}"));
    format!("{error}{}", hints.collect::<String>())
}
