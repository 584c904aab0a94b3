//! Tells people which process or engine a command waits for.

use std::sync::OnceLock;
use std::time::Duration;

/// How long a command waits without a word.
pub const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// The most of a command line that is shown: the rest may be long, or a secret.
const MAX_CMDLINE_ARGS_SHOWN: usize = 4;

static NOTICE_PRINTER: OnceLock<fn(&str)> = OnceLock::new();

/// Says how people are told.
pub fn set_print_callback(tell: fn(&str)) {
    let _ = NOTICE_PRINTER.set(tell);
}

pub fn print(text: &str) {
    if let Some(tell) = NOTICE_PRINTER.get() {
        tell(text);
    }
}

/// A process as people know it: `netpipe attach web br0` (process 1234).
pub fn describe_process(pid: u32) -> String {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let line = String::from_utf8_lossy(&line);
    let mut words = line.split('\0').filter(|word| !word.is_empty());
    let program = words.next().and_then(|path| path.rsplit('/').next());
    // From the first option on there may be anything.
    let words = words.take_while(|word| !word.starts_with('-'));
    let words: Vec<&str> = program
        .into_iter()
        .chain(words)
        .take(MAX_CMDLINE_ARGS_SHOWN)
        .collect();
    if words.is_empty() {
        format!("process {pid}")
    } else {
        format!(
            "`{}` (process {pid})",
            netpipe_spec::escape_and_truncate(&words.join(" "))
        )
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_process_is_described_with_its_number() {
        let shown = super::describe_process(std::process::id());
        assert!(
            shown.ends_with(&format!("(process {})", std::process::id())),
            "{shown}"
        );
    }
}
