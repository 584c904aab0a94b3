//! The words of an attach command that are no options, found without parsing them.

use std::ffi::OsString;

use clap::{Args, Command};

use super::attach::AttachCommand;
use netpipe_console::GlobalOptions;
use netpipe_context::OriginalAttachArgv;

/// The command line of this process, if it is an attach command.
pub fn find_positionals_in_process_argv() -> Option<OriginalAttachArgv> {
    scan_positional_args(&super::args_with_pipework_verb_from_argv0().collect::<Vec<_>>())
}

/// None if it is no such command, or has a password in it.
pub fn scan_positional_args(words: &[OsString]) -> Option<OriginalAttachArgv> {
    let words = words.get(1..)?.iter();
    let words: Option<Vec<String>> = words.map(|word| Some(word.to_str()?.to_owned())).collect();
    let words = words.filter(|words| words.first().is_some_and(|word| word == "attach"))?;
    if words.iter().any(|word| word.starts_with("--kv-user")) {
        return None;
    }
    let options = AttachCommand::augment_args(GlobalOptions::augment_args(Command::new("netpipe")));
    let mut places = Vec::new();
    let mut is_value = false;
    let mut are_all_places = false;
    for (at, word) in words.iter().enumerate().skip(1) {
        if std::mem::take(&mut is_value) {
            continue;
        }
        match word.strip_prefix('-').filter(|_| !are_all_places) {
            Some("-") => are_all_places = true,
            Some(option) => is_value = option_takes_next_arg(&options, option),
            None => places.push(at),
        }
    }
    Some(OriginalAttachArgv { words, places })
}

/// Whether the value of an option, without its first dash, is the next word.
fn option_takes_next_arg(options: &Command, option: &str) -> bool {
    let mut all = options.get_arguments();
    let found = all.find(|arg| match option.strip_prefix('-') {
        Some(long) => arg.get_long() == Some(long),
        // Behind the letter may be its value, or further letters.
        None => option.len() == 1 && arg.get_short() == option.chars().next(),
    });
    found.is_some_and(|arg| arg.get_action().takes_values() && !arg.is_require_equals_set())
}

#[cfg(test)]
mod tests {
    use super::scan_positional_args;

    #[test]
    fn options_and_their_values_are_told_apart() {
        let line = "netpipe attach --mtu 1400 -i eth1 br0 --hold web --json --route=10.9.0.0/16 \
                    10.0.0.5/24,fd00::5/64 --default-route -vv fd00::6/64";
        let words: Vec<_> = line.split_whitespace().map(Into::into).collect();
        let typed = scan_positional_args(&words).unwrap();
        assert_eq!(
            [0, 1, 2, 3, 4].map(|place| typed.positional_arg(place)),
            [
                Some("br0"),
                Some("web"),
                Some("10.0.0.5/24,fd00::5/64"),
                Some("fd00::6/64"),
                None
            ]
        );
        assert_eq!(
            typed.format_with_replacements(&[(0, "web"), (1, "br0"), (3, "")]),
            line.replace("br0 --hold web", "web --hold br0")
                .replace(" fd00::6/64", "")
        );
        for line in [
            "netpipe detach web",
            "netpipe attach web br0 none --kv-user root:secret",
        ] {
            let words: Vec<_> = line.split(' ').map(Into::into).collect();
            assert_eq!(scan_positional_args(&words), None);
        }
    }
}
