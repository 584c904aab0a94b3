//! Lets one definition of an option serve the command line, container engines and topology files.
//!
//! `define_options!` derives clap's `Args`, and also `SettableOptions::set_option`, which fills one
//! field from any `OptionValueReader` with the parser that clap would use. So all sources accept
//! the same values and give the same errors.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Display;
use std::num::ParseIntError;
use std::str::FromStr;

use clap::builder::ValueParserFactory;
use clap::{Arg, Args, Command};
use serde_json::Value;

use crate::{escape_and_truncate, find_similar_name, to_stored_args};
use netpipe_base::{Error, Result};

const MAX_VALUE_BYTES: usize = 4096;

/// Parses an argument for clap with the type's `FromStr`. The error's hints are appended as extra
/// lines.
pub fn parse_for_clap<T: FromStr<Err = Error> + 'static>(text: &str) -> Result<T, String> {
    clap_parser_from(str::parse)(text)
}

/// Wraps a parsing function as a clap value parser. The error's hints are appended as extra lines.
pub fn clap_parser_from<T: 'static>(
    parse: fn(&str) -> Result<T>,
) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |text| {
        parse(text).map_err(|error| {
            let hints: String =
                error.hints().iter().map(|hint| format!("\nhint: {hint}")).collect();
            format!("{error}{hints}")
        })
    }
}

/// Formats a clap error as a single line, without the usage text.
pub fn format_clap_error(error: &clap::Error) -> String {
    let text = error.to_string();
    // clap's message is the first paragraph. The usage text follows after a blank line.
    let lines: Vec<&str> =
        text.lines().map(str::trim).take_while(|line| !line.is_empty()).collect();

    // Replace control characters: clap quotes invalid input verbatim, and engines print this line
    // on a terminal.
    let line = lines.join(" ").replace(char::is_control, "\u{fffd}");
    line.trim_start_matches("error: ").to_owned()
}

/// Makes clap parse arguments of these types with their `FromStr`, keeping the errors' hints.
macro_rules! impl_clap_value_parsers {
    ($($type:ident)*) => {$(
        impl ValueParserFactory for super::$type {
            type Parser = fn(&str) -> Result<Self, String>;

            fn value_parser() -> Self::Parser {
                parse_for_clap
            }
        }
    )*};
}

impl_clap_value_parsers! {
    // Targets and searches.
    AttachmentSearchTerm Target TargetArg AttachmentSelectorArg
    // Names.
    ComposeName DnsAlias IfName NetworkName TenantName TopologyName
    // Links.
    LinkArg LinkMode LinkSpec MacArg Mac Mtu OvsDatapath OvsdbRemote Pkey Sysctl
    // Addresses and routes.
    AddressRange AddressSpec DefaultRouteArg IpReservationSpec RouteSpec StaticAddress
    // DHCP.
    DhcpClientId DhcpHostname DhcpTimeout
    // VLANs.
    CarriedBy Trunk VlanId VlanIdChoice VlanProtocol VlanSet
    // Tunnels.
    TunnelKey TunnelKind TunnelTos TunnelTtl UdpPort Vni
    // Traffic shaping.
    ByteSize BytesPerSecond Nanoseconds Percent
    // Access to containers.
    InboundList OutboundList PortMapping
}

/// Defines a struct of options as `#[derive(Args)]` does, and implements [`SettableOptions`] for
/// the struct. `= parser` after a field's type overrides the type's `FromStr`. A final
/// `..field: Type` flattens another options struct into the new struct.
///
/// For the field `gateways: Vec<IpAddr> = parse_ip`, the generated `set_option` contains:
///
/// ```text
/// if arg.get_id() == "gateways" {
///     self.gateways = source.read_list(parse_ip)?;
/// }
/// ```
#[macro_export]
macro_rules! define_options {
    (
        $(#[$meta:meta])*
        pub struct $name:ident {
            $(
                $(#[$attribute:meta])*
                $field:ident: $type:ident $(<$inner:ident>)? $(= $parser:path)?,
            )*
            $(..$flattened_field:ident: $flattened_type:ty,)?
        }
    ) => {
        #[derive(Debug, Clone, clap::Args)]
        $(#[$meta])*
        pub struct $name {
            $(
                $(#[$attribute])*
                #[arg($(value_parser = $crate::options::clap_parser_from($parser))?)]
                pub $field: $type $(<$inner>)?,
            )*
            $(#[command(flatten)] pub $flattened_field: $flattened_type,)?
        }

        // clap uses a field's name as the argument's ID.
        impl $crate::options::SettableOptions for $name {
            fn set_option<S: $crate::options::OptionValueReader>(
                &mut self,
                arg: &clap::Arg,
                source: &mut S,
            ) -> ::std::result::Result<(), S::Error> {
                $(if arg.get_id() == stringify!($field) {
                    self.$field = define_options!(@read source, $type $(<$inner>)? $(, $parser)?);
                })*
                $(self.$flattened_field.set_option(arg, source)?;)?
                Ok(())
            }
        }
    };

    // The internal `@read` rules choose the method of `OptionValueReader` by the field's type.
    (@read $source:ident, bool) => { $source.read_flag()? };
    (@read $source:ident, Vec<$inner:ident>, $parser:path) => { $source.read_list($parser)? };
    (@read $source:ident, Option<$inner:ident>, $parser:path) => {
        Some($source.read_single($parser)?)
    };
    (@read $source:ident, $type:ident, $parser:path) => { $source.read_single($parser)? };
    // A field that names no parser gets the default parser.
    (@read $source:ident, $type:ident $(<$inner:ident>)?) => {
        define_options!(@read $source, $type $(<$inner>)?, $crate::options::parse_option_value)
    };
}

/// An options struct whose fields can be set one at a time, from a source other than the command
/// line.
pub trait SettableOptions: Args {
    fn set_option<S: OptionValueReader>(
        &mut self,
        arg: &Arg,
        source: &mut S,
    ) -> Result<(), S::Error>;
}

/// A source of one option's value, which can be read as a flag, a list or a single value.
pub trait OptionValueReader {
    type Error;

    fn read_flag(&mut self) -> Result<bool, Self::Error>;
    fn read_list<T>(&mut self, parse: fn(&str) -> Result<T>) -> Result<Vec<T>, Self::Error>;
    fn read_single<T>(&mut self, parse: fn(&str) -> Result<T>) -> Result<T, Self::Error>;
}

pub trait IntoUsageError: Display + Sized {
    fn into_error(self) -> Error {
        Error::usage(self.to_string())
    }
}

impl IntoUsageError for Infallible {}
impl IntoUsageError for ParseIntError {}
impl IntoUsageError for Error {
    fn into_error(self) -> Error {
        self
    }
}

/// Parses an option's value with the type's `FromStr`. This is the default parser of
/// `define_options!`.
pub fn parse_option_value<T: FromStr<Err: IntoUsageError>>(text: &str) -> Result<T> {
    text.parse().map_err(IntoUsageError::into_error)
}

/// One driver option from a container engine, with its JSON value: a string, a number, a list of
/// strings or numbers, or a boolean.
pub struct JsonOptionValue<'a> {
    /// clap's definition of the option, which says whether a delimiter separates several values.
    pub arg: &'a Arg,
    /// The option's name, for error messages.
    pub key: &'a str,
    pub value: &'a Value,
}

impl OptionValueReader for JsonOptionValue<'_> {
    type Error = Error;

    fn read_flag(&mut self) -> Result<bool> {
        json_to_bool(self.key, self.value)
    }

    fn read_list<T>(&mut self, parse: fn(&str) -> Result<T>) -> Result<Vec<T>> {
        // A list may arrive as a JSON array, as one string such as `"a,b"`, or as a mixture. A
        // string is split only if the option has a delimiter on the command line too.
        let texts = json_to_strings(self.key, self.value)?;
        let mut items: Vec<&str> = Vec::new();
        for text in &texts {
            match self.arg.get_value_delimiter() {
                Some(delimiter) => items.extend(text.split(delimiter)),
                None => items.push(text),
            }
        }

        items
            .into_iter()
            .map(parse)
            .collect::<Result<_>>()
            .map_err(|error| error.with_prefix(&format!("option `{}`", self.key)))
    }

    fn read_single<T>(&mut self, parse: fn(&str) -> Result<T>) -> Result<T> {
        let mut values = self.read_list(parse)?.into_iter();
        match (values.next(), values.next()) {
            (Some(value), None) => Ok(value),
            _ => Err(Error::usage(format!("the option `{}` takes one value", self.key))),
        }
    }
}

/// The key-value options that a container engine passes to netpipe. Callers remove the options that
/// they understand with the `take_*` methods, and [`DriverOptions::reject_unknown`] then rejects
/// any that remain.
#[derive(Debug, Default)]
pub struct DriverOptions {
    values: BTreeMap<String, Value>,
    /// The option names that callers have tried to take, used for "did you mean" hints.
    known_keys: Vec<String>,
}

impl DriverOptions {
    pub fn new(values: BTreeMap<String, Value>) -> Self {
        Self { values, known_keys: Vec::new() }
    }

    /// Parses the `--KEY=VALUE` and `--KEY` arguments that [`DriverOptions::to_args`] produces.
    pub fn from_args(args: &[String]) -> Self {
        let mut values = BTreeMap::new();
        for arg in args.iter().map(|arg| arg.trim_start_matches('-')) {
            let Some((key, text)) = arg.split_once('=') else {
                values.insert(arg.to_owned(), true.into());
                continue;
            };
            // A key may be repeated, so its values are collected in a list.
            let entry = values.entry(key.into()).or_insert(Value::Array(Vec::new()));
            if let Value::Array(list) = entry {
                list.push(text.into());
            }
        }
        Self::new(values)
    }

    /// Formats the options that belong to `T` as records store them: `--KEY=VALUE` or `--KEY`,
    /// sorted by key.
    pub fn to_args<T: SettableOptions>(&self) -> Result<Vec<String>> {
        let command = T::augment_args(Command::new("netpipe"));
        let mut args = Vec::new();

        for (key, value) in &self.values {
            let Some(arg) = command.get_arguments().find(|arg| arg.get_long() == Some(key)) else {
                continue;
            };

            if arg.get_action().takes_values() {
                for text in json_to_strings(key, value)? {
                    args.push(format!("--{key}={text}"));
                }
            } else if json_to_bool(key, value)? {
                args.push(format!("--{key}"));
            }
        }
        Ok(to_stored_args(&args))
    }

    pub fn has(&self, key: &str) -> bool {
        self.values.contains_key(key)
    }

    pub fn peek_text(&self, key: &str) -> Option<&str> {
        self.values.get(key)?.as_str()
    }

    /// Returns the name of the first option of `T` that is present, in declaration order.
    pub fn first_given_option_name<T: SettableOptions>(&self) -> Option<String> {
        let command = T::augment_args(Command::new("netpipe"));
        let mut keys = command.get_arguments().filter_map(Arg::get_long);
        keys.find(|key| self.has(key)).map(Into::into)
    }

    /// Removes the options that belong to `T`, and parses them. An absent option gets the value of
    /// its environment variable, or its default.
    pub fn take_options<T: SettableOptions>(&mut self) -> Result<T> {
        // clap is not given the engine's values, so conflicts between them have to be checked here.
        let command =
            T::augment_args(Command::new("netpipe")).mut_args(|arg| self.ignore_env_if_given(arg));
        self.check_mutually_exclusive_options(&command)?;

        let mut options: T = read_defaults_and_env(&command)?;
        for arg in command.get_arguments() {
            self.move_option_value_into_struct(&mut options, arg)?;
        }
        Ok(options)
    }

    fn ignore_env_if_given(&self, arg: Arg) -> Arg {
        if self.is_clap_option_given(&arg) { arg.env(None::<&str>) } else { arg }
    }

    /// Removes the engine's value for `arg`, if any, and stores it in `options`. An empty list counts
    /// as not given.
    fn move_option_value_into_struct(
        &mut self,
        options: &mut impl SettableOptions,
        arg: &Arg,
    ) -> Result<()> {
        let key = arg.get_long().unwrap_or_default();
        let Some(value) = &self.remove(key) else {
            return Ok(());
        };
        if value.as_array().is_some_and(Vec::is_empty) {
            return Ok(());
        }
        options.set_option(arg, &mut JsonOptionValue { arg, key, value })
    }

    fn is_clap_option_given(&self, arg: &Arg) -> bool {
        arg.get_long().is_some_and(|key| self.has(key))
    }

    fn check_mutually_exclusive_options(&self, command: &Command) -> Result<()> {
        for arg in command.get_arguments().filter(|arg| self.is_clap_option_given(arg)) {
            let conflicting_args = command.get_arg_conflicts_with(arg);
            if let Some(other) =
                conflicting_args.into_iter().find(|other| self.is_clap_option_given(other))
            {
                let key = arg.get_long().unwrap_or_default();
                let other_key = other.get_long().unwrap_or_default();
                let message = format!("the option `{key}` cannot be used with `{other_key}`");
                return Err(Error::usage(message).with_hint("use only one of them"));
            }
        }
        Ok(())
    }

    pub fn take_text(&mut self, key: &str) -> Result<Option<String>> {
        self.remove(key).map(|value| json_to_string(key, &value)).transpose()
    }

    /// Removes the flag `key`, and returns its value. An absent flag is `false`.
    pub fn take_flag(&mut self, key: &str) -> Result<bool> {
        self.remove(key).map_or(Ok(false), |value| json_to_bool(key, &value))
    }

    fn remove(&mut self, key: &str) -> Option<Value> {
        self.known_keys.push(key.to_owned());
        self.values.remove(key)
    }

    pub fn reject_unknown(self) -> Result<()> {
        let Some(key) = self.values.keys().next() else {
            return Ok(());
        };

        let error = Error::usage(format!("unknown option `{}`", escape_and_truncate(key)));
        let known_keys = self.known_keys.iter().map(String::as_str);
        let hint = match find_similar_name(key, known_keys) {
            Some(similar_key) => format!("did you mean `{similar_key}`?"),
            None => "the options are those of `netpipe attach`, without the dashes".to_owned(),
        };
        Err(error.with_hint(hint))
    }
}

/// Returns the options' defaults and the values of their environment variables, by parsing an
/// empty command line.
fn read_defaults_and_env<T: SettableOptions>(command: &Command) -> Result<T> {
    command
        .clone()
        .try_get_matches_from(["netpipe"])
        .and_then(|matches| T::from_arg_matches(&matches))
        .map_err(|error| Error::usage(format_clap_error(&error)))
}

fn json_to_strings(key: &str, value: &Value) -> Result<Vec<String>> {
    let elements = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    elements.iter().map(|value| json_to_string(key, value)).collect()
}

/// Converts a JSON string or number into text. Fails for other types, and for a string that is
/// empty or too long.
fn json_to_string(key: &str, value: &Value) -> Result<String> {
    let invalid = || Error::usage(format!("the option `{key}` must be a string or a number"));

    let text = match value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        _ => return Err(invalid()),
    };
    if text.is_empty() || text.len() > MAX_VALUE_BYTES {
        return Err(invalid());
    }
    Ok(text)
}

/// Reads a flag's value. Accepts strings as well as booleans, because Docker and Podman pass flags
/// as strings. The empty string means true.
fn json_to_bool(key: &str, value: &Value) -> Result<bool> {
    match value {
        Value::Bool(is_set) => Ok(*is_set),
        Value::String(text) if text.is_empty() => Ok(true),
        Value::String(text) if let Some(is_set) = parse_go_bool(text) => Ok(is_set),
        _ => Err(Error::usage(format!("the option `{key}` must be true or false"))),
    }
}

/// Parses a boolean as Go's `strconv.ParseBool` does, which the engines' own drivers use.
pub fn parse_go_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::{DriverOptions, SettableOptions};
    use crate::{AttachLinkOptions, TunnelEncapOptions, option_samples};

    /// Asserts that clap and `DriverOptions` parse the options in `line` to the same values.
    fn assert_cli_and_driver_agree<T: SettableOptions + std::fmt::Debug>(line: &str) {
        let args: Vec<String> = line.split_whitespace().map(Into::into).collect();
        let command = <T as Args>::augment_args(Command::new("netpipe")).no_binary_name(true);
        let mut driver_options = DriverOptions::from_args(&args);
        let matches = command.try_get_matches_from(&args).unwrap();
        let from_cli = <T as FromArgMatches>::from_arg_matches(&matches).unwrap();

        let mut sorted_args = args;
        sorted_args.sort_by_key(|arg| arg.split('=').next().unwrap().to_owned());
        assert_eq!(driver_options.to_args::<T>().unwrap(), sorted_args);

        let from_driver: T = driver_options.take_options().unwrap();
        assert_eq!(format!("{from_driver:?}"), format!("{from_cli:?}"));
        driver_options.reject_unknown().unwrap();
    }

    #[test]
    fn engines_and_the_command_line_read_every_option_alike() {
        for [required_args, option, ..] in option_samples::sample_rows() {
            let options = required_args.find("--").map_or("", |start| &required_args[start..]);
            assert_cli_and_driver_agree::<AttachLinkOptions>(&format!("{options} {option}"));
        }

        let line = "--local=10.0.0.1 --remote=10.0.0.2 --group=239.1.1.1 --key=7 --vni=8 --dev=eth0
            --ttl=inherit --port=4790 --mtu=1400";
        let command = TunnelEncapOptions::augment_args(Command::new("netpipe"));
        for key in command.get_arguments().filter_map(|arg| arg.get_long()) {
            assert!(line.contains(&format!("--{key}=")) || key == "tos", "no --{key}");
        }

        assert_cli_and_driver_agree::<TunnelEncapOptions>(line);
    }
}
