//! Finds the positional arguments of an attach command line without parsing their values.
//!
//! A hint shows the user's line with some words replaced, for which it needs them as they were
//! typed. So this file scans the line again, and asks clap's definitions which options take a
//! value.

use std::ffi::OsString;

use clap::{Args, Command};

use super::attach::AttachCommand;
use netpipe_console::GlobalOptions;
use netpipe_context::OriginalAttachArgv;

/// Returns this process's command line and the indices of its positional arguments. Returns `None`
/// if the command is not `attach`, is not UTF-8, or may contain a password.
pub fn find_positionals_in_process_argv() -> Option<OriginalAttachArgv> {
    scan_positional_args(&super::args_with_pipework_verb_from_argv0().collect::<Vec<_>>())
}

/// Finds the positional arguments in `argv`. Returns `None` if the first word after the program
/// name is not `attach`, or if the arguments are not UTF-8 or may contain a password (`--kv-user`).
pub fn scan_positional_args(argv: &[OsString]) -> Option<OriginalAttachArgv> {
    let args: Vec<String> =
        argv.get(1..)?.iter().map(|arg| Some(arg.to_str()?.to_owned())).collect::<Option<_>>()?;
    if args.first()? != "attach" || args.iter().any(|arg| arg.starts_with("--kv-user")) {
        return None;
    }

    let options = AttachCommand::augment_args(GlobalOptions::augment_args(Command::new("netpipe")));
    let mut positional_indices = Vec::new();
    let mut after_double_dash = false;
    let mut remaining = args.iter().enumerate().skip(1);
    while let Some((index, arg)) = remaining.next() {
        if after_double_dash {
            positional_indices.push(index);
        } else if arg == "--" {
            after_double_dash = true;
        } else if let Some(option) = arg.strip_prefix('-') {
            if option_takes_next_arg(&options, option) {
                remaining.next();
            }
        } else {
            positional_indices.push(index);
        }
    }

    Some(OriginalAttachArgv { arguments: args, positional_indices })
}

/// Returns whether an option takes the next argument as its value. `option` is given without its
/// first dash.
fn option_takes_next_arg(options: &Command, option: &str) -> bool {
    let definition = options.get_arguments().find(|arg| match option.strip_prefix('-') {
        Some(long) => arg.get_long() == Some(long),
        // Only a lone short option is taken to consume the next argument. In `-ieth1` or `-vv`,
        // the first letter is followed by its value or by more short options.
        None => option.len() == 1 && arg.get_short() == option.chars().next(),
    });
    // An option such as `--wait=30` takes its value after an equals sign, so the next word is not
    // its value.
    definition.is_some_and(|arg| arg.get_action().takes_values() && !arg.is_require_equals_set())
}

#[cfg(test)]
mod tests {
    use super::scan_positional_args;

    #[test]
    fn options_and_their_values_are_told_apart() {
        let line = "netpipe attach --mtu 1400 -i eth1 br0 --hold web --json --route=10.9.0.0/16 \
                    10.0.0.5/24,fd00::5/64 --default-route -vv fd00::6/64";
        let argv: Vec<_> = line.split_whitespace().map(Into::into).collect();
        let scanned = scan_positional_args(&argv).unwrap();

        assert_eq!(
            [0, 1, 2, 3, 4].map(|index| scanned.positional_arg(index)),
            [Some("br0"), Some("web"), Some("10.0.0.5/24,fd00::5/64"), Some("fd00::6/64"), None]
        );
        // Swap the first two positional arguments. An empty replacement removes the fourth.
        assert_eq!(
            scanned.format_command_with_replaced_args(&[(0, "web"), (1, "br0"), (3, "")]),
            line.replace("br0 --hold web", "web --hold br0").replace(" fd00::6/64", "")
        );
    }

    #[test]
    fn other_commands_and_lines_with_a_password_are_not_scanned() {
        for line in ["netpipe detach web", "netpipe attach web br0 none --kv-user root:secret"] {
            let argv: Vec<_> = line.split(' ').map(Into::into).collect();
            assert_eq!(scan_positional_args(&argv), None);
        }
    }
}
