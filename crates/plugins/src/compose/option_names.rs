//! Offers the options of `netpipe bridge add`, `network add` and `tunnel add` as options of a
//! Compose provider service, by reusing their clap definitions.
//!
//! A service has one flat list of options, so clashing names get a prefix, as in `bridge-address`.
//! Compose also passes each option with a value, so a flag has to accept `true` and `false`.
//!
//! `CliOptionsParsedFromCompose` shows clap the Compose names, and then parses the values again
//! under their command-line names.

use std::collections::BTreeMap;

use clap::builder::BoolishValueParser;
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use serde::Serialize;
use serde_json::Value;

use netpipe_spec::options::{DriverOptions, SettableOptions};
use netpipe_spec::{
    BridgeOptions, NetworkAddOptions, OptionSpelling, TunnelEncapOptions, TunnelLinkOptions,
    collect_given_option_values,
};

/// The name and help text that a command-line option has in a Compose service.
pub(super) struct OptionOverride {
    cli_name: &'static str,
    compose_name: &'static str,
    help: &'static str,
}

impl OptionOverride {
    const fn renamed(
        cli_name: &'static str,
        compose_name: &'static str,
        help: &'static str,
    ) -> Self {
        Self { cli_name, compose_name, help }
    }

    const fn new_help_text_override(name: &'static str, help: &'static str) -> Self {
        Self::renamed(name, name, help)
    }
}

/// Says how a group of command-line options appears in a Compose service.
pub(super) trait CliToComposeOptionRenames: SettableOptions + Serialize {
    /// Space-separated options that a Compose service does not offer, or that `ProviderOptions`
    /// declares itself.
    const OMITTED_OPTIONS: &str = "";
    const OVERRIDES: &[OptionOverride] = &[];
}

impl CliToComposeOptionRenames for BridgeOptions {
    const OMITTED_OPTIONS: &str = "ovs mac vlan-protocol";
    #[rustfmt::skip]
    const OVERRIDES: &[OptionOverride] = &[
            OptionOverride::renamed("address", "bridge-address", "An address of the host on the bridge; may be a list"),
            OptionOverride::renamed("mtu", "bridge-mtu", "The bridge's MTU in bytes"),
            OptionOverride::renamed("port", "bridge-port", "An interface of the host that becomes a port of the bridge; may be a list"),
            OptionOverride::new_help_text_override("stp", "Run the spanning tree protocol on the bridge"),
            OptionOverride::new_help_text_override("vlan-filtering", "Turn on VLAN filtering on the bridge"),
            OptionOverride::new_help_text_override("datapath", "The datapath of Open vSwitch: system (kernel) or netdev (userspace)"),
        ];
}

impl CliToComposeOptionRenames for NetworkAddOptions {
    const OMITTED_OPTIONS: &str =
        "bridge vlan tenant internal layer2 nat ipv6 default-route in out exit";
    #[rustfmt::skip]
    const OVERRIDES: &[OptionOverride] = &[
            OptionOverride::new_help_text_override("carried-by", "The path of a tenant's VLAN between hosts: fabric or trunk"),
            OptionOverride::new_help_text_override("subnet", "A subnet of the network; may be a list"),
            OptionOverride::new_help_text_override("gateway", "The router of a subnet; may be a list"),
            OptionOverride::new_help_text_override("range", "Addresses that `auto` assigns, FIRST-LAST; may be a list"),
            OptionOverride::new_help_text_override("exclude", "Addresses that `auto` never assigns, FIRST-LAST or one; may be a list"),
            OptionOverride::new_help_text_override("parent", "A network card, in whose LAN the containers get a macvlan"),
            OptionOverride::renamed("mtu", "network-mtu", "The MTU of the network's containers in bytes"),
            OptionOverride::new_help_text_override("dns", "A DNS server of the network's containers; may be a list"),
            OptionOverride::new_help_text_override("port-security", "Let the network's containers send only from their own MAC and IP addresses"),
        ];
}

impl CliToComposeOptionRenames for TunnelEncapOptions {}

impl CliToComposeOptionRenames for TunnelLinkOptions {
    const OMITTED_OPTIONS: &str = "bridge vlan trunk no-learning";
    #[rustfmt::skip]
    const OVERRIDES: &[OptionOverride] = &[
            OptionOverride::renamed("address", "tunnel-address", "An address of this host on a tunnel without a bridge; may be a list"),
            OptionOverride::new_help_text_override("route", "A subnet behind the other host of a gre tunnel; may be a list"),
        ];
}

/// Adds the names that the options `T` have in a Compose service.
pub(super) fn with_renamed_options<T: CliToComposeOptionRenames>(
    spelling: OptionSpelling,
) -> OptionSpelling {
    let renamed = T::OVERRIDES.iter().filter(|entry| entry.cli_name != entry.compose_name);
    renamed
        .fold(spelling, |spelling, entry| spelling.with_renamed(entry.cli_name, entry.compose_name))
}

/// The command-line options `T`, parsed from the options of a Compose service.
#[derive(Debug, Clone)]
pub(super) struct CliOptionsParsedFromCompose<T> {
    pub options: T,
    /// The options that were set, as `name=value`, in the form stored in the service's record.
    pub option_pairs: Vec<String>,
}

struct OfferedOption {
    cli_arg: Arg,
    compose_arg: Arg,
}

fn list_offered_options<T: CliToComposeOptionRenames>() -> Vec<OfferedOption> {
    let command = T::augment_args(Command::new("up"));
    let is_omitted =
        |arg: &Arg| T::OMITTED_OPTIONS.split(' ').any(|key| arg.get_long() == Some(key));
    let mut cli_args: Vec<_> = command.get_arguments().filter(|arg| !is_omitted(arg)).collect();

    cli_args.sort_by_key(|arg| find_override_index::<T>(arg).unwrap_or(usize::MAX));
    cli_args
        .into_iter()
        .map(|cli_arg| OfferedOption {
            cli_arg: cli_arg.clone(),
            compose_arg: build_compose_arg::<T>(cli_arg),
        })
        .collect()
}

fn find_override_index<T: CliToComposeOptionRenames>(cli_arg: &Arg) -> Option<usize> {
    T::OVERRIDES.iter().position(|entry| cli_arg.get_long() == Some(entry.cli_name))
}

fn build_compose_arg<T: CliToComposeOptionRenames>(cli_arg: &Arg) -> Arg {
    // Drop the position that the option has in the help of its own command.
    let mut arg = cli_arg.clone().display_order(None);
    if let Some(index) = find_override_index::<T>(cli_arg) {
        let OptionOverride { compose_name, help, .. } = T::OVERRIDES[index];
        arg = arg.id(compose_name).long(compose_name).help(help);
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
        let offered = list_offered_options::<T>();
        command.args(offered.into_iter().map(|option| option.compose_arg))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<T: CliToComposeOptionRenames> FromArgMatches for CliOptionsParsedFromCompose<T> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let offered = list_offered_options::<T>();
        let given = GivenOptions::collect(&offered, matches);

        let options = DriverOptions::new(given.values)
            .take_options::<T>()
            .map_err(|error| clap::Error::raw(ErrorKind::InvalidValue, error))?;
        let option_pairs = format_option_pairs(&options, &given.compose_names);
        Ok(Self { options, option_pairs })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The options that a service sets. Both maps are keyed by the command-line name.
#[derive(Default)]
struct GivenOptions<'a> {
    values: BTreeMap<String, Value>,
    compose_names: BTreeMap<&'a str, &'a str>,
}

impl<'a> GivenOptions<'a> {
    fn collect(offered: &'a [OfferedOption], matches: &ArgMatches) -> Self {
        let mut given = Self::default();
        for OfferedOption { cli_arg, compose_arg } in offered {
            let id = compose_arg.get_id().as_str();
            let Some(texts) = matches.get_raw(id) else {
                continue;
            };
            let value = if cli_arg.get_action().takes_values() {
                Value::from_iter(texts.map(|text| text.to_string_lossy()))
            } else {
                Value::Bool(matches.get_flag(id))
            };

            let cli_name = cli_arg.get_long().unwrap_or_default();
            let compose_name = compose_arg.get_long().unwrap_or_default();
            given.values.insert(cli_name.to_owned(), value);
            given.compose_names.insert(cli_name, compose_name);
        }
        given
    }
}

/// Formats those of the parsed `options` that are in `compose_names` as `name=value`, under the
/// names that they have in a Compose service.
fn format_option_pairs<T: CliToComposeOptionRenames>(
    options: &T,
    compose_names: &BTreeMap<&str, &str>,
) -> Vec<String> {
    let mut option_pairs = Vec::new();
    for option in collect_given_option_values(options) {
        let Some(name) = compose_names.get(option.key.as_str()) else {
            continue;
        };
        if option.is_flag {
            // A flag has a value only if it is set.
            let is_set = !option.values.is_empty();
            option_pairs.push(format!("{name}={is_set}"));
        } else {
            option_pairs.extend(option.values.iter().map(|value| format!("{name}={value}")));
        }
    }
    option_pairs
}
