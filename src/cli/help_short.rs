//! Shortens a command's help for `-h`, so that it fits one screen.
//!
//! The short help has the first examples and the common options, and its last line names `--help`,
//! which has everything.

use clap::{Arg, Command};
use netpipe_base::command;

const SHORT_HELP_EXAMPLE_COUNT: usize = 2;

/// The options that the short help shows for a command and its subcommands. A command that is not
/// listed shows all of its own options.
const COMMON_OPTIONS: [(&str, &str); 5] = [
    ("attach", "ifname vlan trunk mac route publish exact dry-run"),
    ("network add", "tenant internal nat ipv6 bridge vlan subnet gateway exact"),
    ("service", "tenant ttl"),
    ("setup", "undo all dry-run docker-runtime member kv"),
    ("tunnel add", "local remote key vni bridge vlan trunk address route exact dry-run"),
];

/// Shortens the help of every subcommand. `root` must have the layout of `help::with_help_layout`.
pub(super) fn with_short_help(root: Command) -> Command {
    let root_options: Vec<_> = root.get_arguments().map(Arg::get_id).cloned().collect();
    root.mut_subcommands(|command| shorten_command(command, "", &root_options))
}

/// Shortens the help of `command` and of its subcommands. `parent_path` has the names of the
/// commands above it, each followed by a space.
fn shorten_command(command: Command, parent_path: &str, root_options: &[clap::Id]) -> Command {
    let path = format!("{parent_path}{} ", command.get_name());
    let common_options = COMMON_OPTIONS
        .into_iter()
        .find(|(name, _)| path.starts_with(&format!("{name} ")))
        .map(|(_, options)| options);

    let mut command = command.mut_args(|arg| {
        let Some(long) = arg.get_long() else {
            return arg;
        };
        match common_options {
            // So few options need no headings.
            Some(options) if options.split(' ').any(|option| option == long) => {
                arg.help_heading(None::<&str>)
            }
            None if !root_options.contains(arg.get_id()) => arg,
            _ => arg.hide(true),
        }
    });

    if let Some(examples) = command.get_before_long_help().map(ToString::to_string) {
        command = command.before_help(extract_first_help_examples(&examples));
    }
    command
        .after_help(format!(
            "For all options, such as --json, run `{}`.",
            command!("netpipe", ..path.split_whitespace(), "--help")
        ))
        .mut_subcommands(|subcommand| shorten_command(subcommand, &path, root_options))
}

/// Returns the heading and the first examples of the section "Examples". An example may start with
/// a comment, and a backslash continues it on the next line.
fn extract_first_help_examples(section: &str) -> String {
    let mut lines = Vec::new();
    let mut example_count = 0;
    for line in section.lines() {
        if example_count == SHORT_HELP_EXAMPLE_COUNT {
            break;
        }
        lines.push(line);

        let is_command = line.starts_with(' ') && !line.trim_start().starts_with('#');
        if is_command && !line.ends_with('\\') {
            example_count += 1;
        }
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use clap::Command;

    use super::{COMMON_OPTIONS, extract_first_help_examples, with_short_help};
    use crate::cli::build_clap_command;
    use crate::cli::help::{rerender_help_or_usage_error, with_help_layout};
    use crate::cli::help_overview::TOP_LEVEL_HELP;

    fn list_command_tree(command: &Command) -> Vec<&Command> {
        let subcommands =
            command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help");
        std::iter::once(command).chain(subcommands.flat_map(list_command_tree)).collect()
    }

    fn render_help(line: &str) -> String {
        let args: Vec<_> = line.split(' ').map(Into::into).collect();
        let error = build_clap_command().try_get_matches_from(&args).unwrap_err();
        rerender_help_or_usage_error(&args, error).to_string()
    }

    #[test]
    fn the_short_help_of_each_command_on_the_front_page_fits_40_lines() {
        let root = with_short_help(with_help_layout(build_clap_command().term_width(80)));
        let front_page_commands: Vec<_> = TOP_LEVEL_HELP
            .lines()
            .filter_map(|line| line.strip_prefix("  ")?.split([' ', ',']).next())
            .filter_map(|name| root.find_subcommand(name))
            .collect();
        assert!(front_page_commands.len() > 10);

        for command in front_page_commands.into_iter().flat_map(list_command_tree) {
            let help = command.clone().render_help().to_string();
            assert!(help.lines().count() <= 40, "{help}");

            let last_line = help.lines().last().unwrap();
            let full_help = format!("`{} --help`", command.get_bin_name().unwrap());
            assert!(last_line.contains(&full_help), "{help}");
        }
    }

    #[test]
    fn only_the_short_help_leaves_out_options_and_examples() {
        let rare_texts = ["--pkey <", "--state-dir <", "ipoib:ib0 10.8.0.5/24"];

        let short_help = render_help("netpipe attach -h");
        assert!(short_help.contains("--vlan <") && short_help.contains("  netpipe attach web br0"));
        assert!(!rare_texts.iter().any(|text| short_help.contains(text)));

        for line in ["netpipe attach --help", "netpipe help attach"] {
            let help = render_help(line);
            assert!(rare_texts.iter().all(|text| help.contains(text)), "{help}");
        }
    }

    #[test]
    #[cfg(feature = "etcd")]
    fn every_common_option_exists() {
        let root = with_help_layout(build_clap_command());
        for (path, options) in COMMON_OPTIONS {
            let mut command = &root;
            for name in path.split(' ') {
                command = command.find_subcommand(name).unwrap();
            }

            let longs: Vec<_> = list_command_tree(command)
                .into_iter()
                .flat_map(Command::get_arguments)
                .filter_map(clap::Arg::get_long)
                .collect();
            for option in options.split(' ') {
                assert!(longs.contains(&option), "{path} has no --{option}");
            }
        }
    }

    #[test]
    fn an_example_keeps_its_comment_and_its_continuation() {
        let first_two = "Examples:\n  # why\n  one\n  two \\\n    more";
        let section = format!("{first_two}\n  # why\n  three");
        assert_eq!(extract_first_help_examples(&section), first_two);
    }
}
