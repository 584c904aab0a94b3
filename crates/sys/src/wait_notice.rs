//! Prints a notice about which process or container engine a command is waiting for.
//!
//! This crate does not write to the terminal itself: the program registers a function for that, and
//! without one the notices are dropped.

use std::sync::OnceLock;
use std::time::Duration;

/// How long a command waits before it prints a notice.
pub const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// How many words of a command line are shown. The rest may be long, or contain a secret.
const MAX_CMDLINE_ARGS_SHOWN: usize = 4;

static NOTICE_PRINTER: OnceLock<fn(&str)> = OnceLock::new();

pub fn set_print_callback(printer: fn(&str)) {
    let _ = NOTICE_PRINTER.set(printer);
}

pub fn print(text: &str) {
    if let Some(printer) = NOTICE_PRINTER.get() {
        printer(text);
    }
}

/// Describes a process for a message, for example "`netpipe attach web br0` (process 1234)".
pub fn describe_process(pid: u32) -> String {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let line = String::from_utf8_lossy(&line);
    let mut words = line.split('\0').filter(|word| !word.is_empty());
    let program = words.next().and_then(|path| path.rsplit('/').next());

    // Stop at the first option, because option values may be secret.
    let words: Vec<&str> = program
        .into_iter()
        .chain(words.take_while(|word| !word.starts_with('-')))
        .take(MAX_CMDLINE_ARGS_SHOWN)
        .collect();

    if words.is_empty() {
        format!("process {pid}")
    } else {
        format!("`{}` (process {pid})", netpipe_spec::escape_and_truncate(&words.join(" ")))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_process_is_described_with_its_number() {
        let shown = super::describe_process(std::process::id());
        assert!(shown.ends_with(&format!("(process {})", std::process::id())), "{shown}");
    }
}
