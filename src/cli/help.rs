//! Lays out the command line for help texts, usage lines and manual pages.
//!
//! Applying the layout builds every subcommand's definition, which is slow. Parsing therefore uses
//! the unmodified clap definition, and if that ends in a help request, the line is parsed again
//! with the layout.

use std::ffi::OsString;

use clap::Command;
use clap::error::ErrorKind;

/// clap's default help template, with `before_help` (the examples) moved between the usage and the
/// options.
const HELP_TEMPLATE: &str = "{about-with-newline}\n{usage-heading} {usage}\n\n\
                        {before-help}{all-args}{after-help}";

/// The headings that group long lists of options. Each line has the form
/// `subcommand: heading: options`, where a nested subcommand is written like `bridge-add`. An
/// unlisted option keeps its heading, by default "Options".
const OPTION_GROUP_HEADINGS: &str = "\
attach: Addresses and routes: reserved network subnet gateway default-route metric route
attach: Interface: ifname host-ifname mac mtu sysctl port-security no-port-security
attach: VLAN: vlan trunk svlan vlan-filtering
attach: On a network interface of the host: mode source-mac host-shim take-default-route pkey
attach: Veth pair between two containers: peer-ifname peer-address peer-mac
attach: DHCP: dhcp-client-id dhcp-hostname dhcp-timeout hold
bridge-add: VLAN: vlan-filtering vlan-protocol
bridge-add: Open vSwitch: ovs datapath
tunnel-add: Ends: local remote group dev
tunnel-add: Encapsulation: key vni ttl tos port no-learning
tunnel-add: Bridge: bridge vlan
tunnel-add: Addresses and routes: address route
network-add: Bridge: bridge parent vlan port-security
network-add: Addresses: subnet gateway default-route range exclude
network-add: Access lists: in out no-in no-out
shape: Bandwidth: rate burst latency
shape: Delay and loss: delay jitter loss duplicate corrupt reorder
compose-up: Bridge: bridge bridge-address bridge-mtu bridge-port stp vlan-filtering datapath vlan
compose-up: Network: network parent subnet gateway range exclude network-mtu dns address port-security in out
compose-up: Tunnel: tunnel kind local remote group key vni dev
compose-up: Tunnel: ttl tos port mtu learning tunnel-address route";

fn find_option_heading(subcommand: &str, option: &str) -> Option<&'static str> {
    OPTION_GROUP_HEADINGS.lines().find_map(|line| {
        let (name, group) = line.split_once(": ")?;
        let (heading, options) = group.split_once(": ")?;
        let is_listed = name == subcommand && options.split(' ').any(|listed| listed == option);
        is_listed.then_some(heading)
    })
}

/// Applies the help layout: examples come first, and long lists of options are grouped. A
/// subcommand's help shows `--kv`, but hides the other `--kv-…` options.
pub fn with_help_layout(mut root: Command) -> Command {
    root.build();
    move_examples_before_options(root).mut_subcommands(with_subcommand_layout)
}

fn with_subcommand_layout(command: Command) -> Command {
    // clap's display name of `netpipe bridge add` is `netpipe-bridge-add`.
    let name = command.get_display_name().unwrap_or_default();
    let name = name.trim_start_matches("netpipe-").to_owned();

    let command = command.mut_args(|arg| {
        match find_option_heading(&name, arg.get_long().unwrap_or_default()) {
            Some(heading) => arg.help_heading(heading),
            None => shorten_or_hide_kv_option_help(arg),
        }
    });
    move_examples_before_options(command).mut_subcommands(with_subcommand_layout)
}

fn shorten_or_hide_kv_option_help(arg: clap::Arg) -> clap::Arg {
    match arg.get_id().as_str() {
        "kv" => arg
            .help("Keep records in a shared store: see `netpipe help store`")
            .long_help(None::<&str>)
            .help_heading("Global options")
            .hide_env(true),
        id if id.starts_with("kv_") => arg.hide(true),
        _ => arg,
    }
}

/// Moves the paragraphs that start with "Example" from the end of the long help to before the
/// options.
fn move_examples_before_options(command: Command) -> Command {
    let text = command.get_after_long_help().map_or_default(ToString::to_string);
    let is_example = |block: &&str| block.starts_with("Example");
    let (examples, rest): (Vec<&str>, Vec<&str>) = text.split("\n\n").partition(is_example);
    if examples.is_empty() {
        return command;
    }

    let command = command.help_template(HELP_TEMPLATE).before_long_help(examples.join("\n\n"));
    if rest.is_empty() {
        command.after_long_help(None::<&str>)
    } else {
        command.after_long_help(rest.join("\n\n"))
    }
}

pub fn rerender_help_or_usage_error(args: &[OsString], error: clap::Error) -> clap::Error {
    let command = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let mut root = with_help_layout(super::build_clap_command());
            // clap's error does not tell whether the short or the long help was requested.
            let wants_long_help = args.iter().any(|arg| arg == "--help" || arg == "help");
            if !wants_long_help {
                root = super::help_short::with_short_help(root);
            }
            root.override_help(super::help_overview::TOP_LEVEL_HELP)
        }
        // Hide the global options. Otherwise clap's usage line would list each option that an
        // environment variable sets, as if the user had typed it.
        ErrorKind::MissingRequiredArgument | ErrorKind::ArgumentConflict => {
            super::build_clap_command().mut_args(|arg| arg.hide(true))
        }
        _ => return error,
    };

    // clap produces its text while it parses, so the arguments are parsed again. If the second
    // parse ends differently, the original error is kept.
    match command.try_get_matches_from(args) {
        Err(rerendered) if rerendered.kind() == error.kind() => rerendered,
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::{OPTION_GROUP_HEADINGS, with_help_layout};

    #[test]
    fn every_option_in_a_group_exists() {
        let root = with_help_layout(crate::cli::build_clap_command());
        for line in OPTION_GROUP_HEADINGS.lines() {
            let (name, group) = line.split_once(": ").unwrap();
            let (_, options) = group.split_once(": ").unwrap();
            let mut command = &root;
            for subcommand in name.split('-') {
                command = command.find_subcommand(subcommand).unwrap();
            }

            for option in options.split(' ') {
                let mut longs = command.get_arguments().filter_map(|arg| arg.get_long());
                assert!(longs.any(|long| long == option), "{name} has no --{option}");
            }
        }
    }

    fn list_example_sections(command: &clap::Command) -> Vec<String> {
        let own = command.get_before_long_help().map(ToString::to_string);
        own.into_iter().chain(command.get_subcommands().flat_map(list_example_sections)).collect()
    }

    /// clap breaks a line that is wider than the terminal, and a shell would run each half alone.
    #[test]
    #[cfg(feature = "cluster")]
    fn every_example_fits_80_columns_and_parses() {
        let mut parser = crate::cli::build_clap_command();
        let examples = list_example_sections(&with_help_layout(parser.clone())).join("\n");
        for line in examples.lines() {
            assert!(line.chars().count() <= 80, "too long: {line}");
        }

        let joined = examples.replace("\\\n", "");
        let commands: Vec<_> =
            joined.lines().filter(|line| line.starts_with("  netpipe ")).collect();
        assert!(commands.len() > 200);
        for command in commands {
            let words = shlex::split(command).unwrap().into_iter();
            let args = words.take_while(|word| !word.starts_with(['|', '&', '<', '>']));
            if let Err(error) = parser.try_get_matches_from_mut(args) {
                panic!("{command}\n{error}");
            }
        }
    }

    /// The tests run the examples of the commands, and thereby those of the front page.
    #[test]
    #[cfg(feature = "cluster")]
    fn each_example_of_the_front_page_begins_an_example_of_its_command() {
        let root = with_help_layout(crate::cli::build_clap_command());
        let examples = list_example_sections(&root).join("\n");
        for line in crate::cli::help_overview::TOP_LEVEL_HELP.lines().skip(3) {
            if let Some((_, args)) = line.split_once(": netpipe ") {
                let start = format!("  netpipe {}", args.trim_end_matches("HOST"));
                assert!(examples.contains(&start), "{line}");
            }
        }
    }

    #[test]
    fn subcommand_help_puts_examples_first_and_hides_store_options() {
        let mut root = with_help_layout(crate::cli::build_clap_command());
        let attach = root.find_subcommand_mut("attach").unwrap();
        let help = attach.render_long_help().to_string();
        let position_of =
            |text: &str| help.find(text).unwrap_or_else(|| panic!("no {text}: {help}"));

        assert!(
            position_of("Usage:") < position_of("Examples:")
                && position_of("Examples:") < position_of("--dry-run\n")
        );
        assert!(!help.contains("--kv-cacert") && help.contains("--kv <URL>"));
        assert!(root.render_long_help().to_string().contains("--kv-cacert"));
    }
}
