//! Maps the options of `bridge add`, `network add` and `tunnel add` to their names in a Compose
//! provider service. An option that is not listed here keeps its command-line name and help.

use std::collections::BTreeMap;

use clap::builder::BoolishValueParser;
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use serde::Serialize;
use serde_json::Value;

use netpipe_spec::options::{DriverOptions, SettableOptions};
use netpipe_spec::{
    BridgeOptions, NetworkAddOptions, TunnelBridgeAndIpOptions, TunnelEncapOptions,
    collect_given_option_values,
};

/// An option's command-line name, its name in a Compose service, and its help text there.
type OptionRename = (&'static str, &'static str, &'static str);

/// Says how a group of command-line options appears in a Compose service.
pub(super) trait CliToComposeOptionRenames: SettableOptions + Serialize {
    /// Space-separated options that a Compose service does not offer, or that `ProviderOptions`
    /// declares itself.
    const OMITTED_OPTIONS: &str = "";
    const RENAMED_OPTIONS: &[OptionRename] = &[];
}

impl CliToComposeOptionRenames for BridgeOptions {
    const OMITTED_OPTIONS: &str = "ovs mac vlan-protocol";
    #[rustfmt::skip]
    const RENAMED_OPTIONS: &[OptionRename] = &[
        ("address", "bridge-address", "An address of the host on the bridge; may be a list"),
        ("mtu", "bridge-mtu", "The bridge's MTU in bytes"),
        ("port", "bridge-port", "An interface of the host that becomes a port of the bridge; may be a list"),
        ("stp", "stp", "Run the spanning tree protocol on the bridge"),
        ("vlan-filtering", "vlan-filtering", "Turn on VLAN filtering on the bridge"),
        ("datapath", "datapath", "The datapath of Open vSwitch: system (kernel) or netdev (userspace)"),
    ];
}

impl CliToComposeOptionRenames for NetworkAddOptions {
    const OMITTED_OPTIONS: &str =
        "bridge vlan tenant internal layer2 nat ipv6 default-route in out exit";
    #[rustfmt::skip]
    const RENAMED_OPTIONS: &[OptionRename] = &[
        ("subnet", "subnet", "A subnet of the network; may be a list"),
        ("gateway", "gateway", "The router of a subnet; may be a list"),
        ("range", "range", "Addresses that `auto` assigns, FIRST-LAST; may be a list"),
        ("exclude", "exclude", "Addresses that `auto` never assigns, FIRST-LAST or one; may be a list"),
        ("port-security", "port-security", "Let the network's containers send only from their own MAC and IP addresses"),
    ];
}

impl CliToComposeOptionRenames for TunnelEncapOptions {}

impl CliToComposeOptionRenames for TunnelBridgeAndIpOptions {
    const OMITTED_OPTIONS: &str = "bridge vlan trunk no-learning";
    #[rustfmt::skip]
    const RENAMED_OPTIONS: &[OptionRename] = &[
        ("address", "tunnel-address", "An address of this host on a tunnel without a bridge; may be a list"),
        ("route", "route", "A subnet behind the other host of a gre tunnel; may be a list"),
    ];
}

/// The command-line options `T`, parsed from the options of a Compose service.
#[derive(Debug, Clone)]
pub(super) struct CliOptionsParsedFromCompose<T> {
    pub options: T,
    /// The options that were set, as `name=value`, in the form stored in the service's record.
    pub option_pairs: Vec<String>,
}

/// Returns each option of `T` that a service offers, as a pair of its command-line `Arg` and its
/// Compose `Arg`.
fn build_renamed_clap_args<T: CliToComposeOptionRenames>() -> Vec<(Arg, Arg)> {
    let command = T::augment_args(Command::new("up"));
    let is_omitted = |arg: &Arg| {
        T::OMITTED_OPTIONS
            .split(' ')
            .any(|key| arg.get_long() == Some(key))
    };
    let mut cli_args: Vec<_> = command
        .get_arguments()
        .filter(|arg| !is_omitted(arg))
        .collect();

    // List the renamed options first, in the order of their table.
    cli_args.sort_by_key(|arg| find_rename_index::<T>(arg).unwrap_or(usize::MAX));
    cli_args
        .into_iter()
        .map(|cli_arg| (cli_arg.clone(), build_compose_arg::<T>(cli_arg)))
        .collect()
}

/// Returns the index of `cli_arg` in `T::RENAMED_OPTIONS`.
fn find_rename_index<T: CliToComposeOptionRenames>(cli_arg: &Arg) -> Option<usize> {
    T::RENAMED_OPTIONS
        .iter()
        .position(|&(cli_name, _, _)| cli_arg.get_long() == Some(cli_name))
}

/// Converts a command-line option to its form in a Compose service.
fn build_compose_arg<T: CliToComposeOptionRenames>(cli_arg: &Arg) -> Arg {
    let mut arg = cli_arg.clone().display_order(None);
    if let Some(index) = find_rename_index::<T>(cli_arg) {
        let (_, name, help) = T::RENAMED_OPTIONS[index];
        arg = arg.id(name).long(name).help(help);
    }

    if !cli_arg.get_action().takes_values() {
        // Compose passes each option with a value.
        arg = arg.action(ArgAction::Set).value_name("BOOL");
        arg = arg.value_parser(BoolishValueParser::new());
    } else if cli_arg.get_id() == "mtu" {
        // The value name `N` makes the provider's metadata declare the option as an integer.
        arg = arg.value_name("N");
    }
    arg
}

impl<T: CliToComposeOptionRenames> Args for CliOptionsParsedFromCompose<T> {
    fn augment_args(command: Command) -> Command {
        command.args(
            build_renamed_clap_args::<T>()
                .into_iter()
                .map(|(_, arg)| arg),
        )
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<T: CliToComposeOptionRenames> FromArgMatches for CliOptionsParsedFromCompose<T> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let args = build_renamed_clap_args::<T>();
        let mut values = BTreeMap::new();
        let mut compose_names = BTreeMap::new();

        // Collect the given values under the options' command-line names, and parse them into `T`.
        for (cli_arg, compose_arg) in &args {
            let id = compose_arg.get_id().as_str();
            let Some(texts) = matches.get_raw(id) else {
                continue;
            };
            let value = if cli_arg.get_action().takes_values() {
                Value::from_iter(texts.map(|text| text.to_string_lossy()))
            } else {
                Value::Bool(matches.get_flag(id))
            };
            let key = cli_arg.get_long().unwrap_or_default();
            values.insert(key.to_owned(), value);
            compose_names.insert(key, compose_arg.get_long().unwrap_or_default());
        }
        let options = DriverOptions::new(values)
            .take_options::<T>()
            .map_err(|error| clap::Error::raw(ErrorKind::InvalidValue, error))?;

        // Record the parsed options as `name=value`, using the names that they have in a Compose
        // service.
        let mut option_pairs = Vec::new();
        for option in collect_given_option_values(&options) {
            match compose_names.get(option.key.as_str()) {
                Some(name) if option.is_flag => {
                    option_pairs.push(format!("{name}={}", !option.values.is_empty()));
                }
                Some(name) => {
                    option_pairs
                        .extend(option.values.iter().map(|value| format!("{name}={value}")));
                }
                None => {}
            }
        }
        Ok(Self {
            options,
            option_pairs,
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
