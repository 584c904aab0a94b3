//! Options that the command line, engines and topology files share. `define_options!` defines each one
//! once: clap reads it from words, and [`SettableOptions::set_option`] from any other [`OptionValueReader`], by the
//! same grammar.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Display;
use std::num::ParseIntError;
use std::str::FromStr;

use clap::builder::ValueParserFactory;
use clap::{Arg, Args, Command};
use serde_json::Value;

use crate::{escape_and_truncate, find_similar_name};
use netpipe_base::{Error, Result};

/// The longest value, in bytes.
const MAX_VALUE_BYTES: usize = 4096;

/// Parses an argument for clap by the grammar of its type; hints go below the message.
pub fn parse_for_clap<T: FromStr<Err = Error> + 'static>(text: &str) -> Result<T, String> {
    clap_parser_from(str::parse)(text)
}

/// The same for a grammar that is a function.
pub fn clap_parser_from<T: 'static>(
    grammar: fn(&str) -> Result<T>,
) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |text| {
        grammar(text).map_err(|error| {
            let hints = error.hints().iter();
            let hints: String = hints.map(|hint| format!("\nhint: {hint}")).collect();
            format!("{error}{hints}")
        })
    }
}

/// clap's error in one line, without the usage.
pub fn format_clap_error(error: &clap::Error) -> String {
    let text = error.to_string();
    let lines = text.lines().map(str::trim);
    let lines: Vec<&str> = lines.take_while(|line| !line.is_empty()).collect();
    // clap quotes a wrong word as it is, and engines pass the line on to a terminal.
    let line = lines.join(" ").replace(char::is_control, "\u{fffd}");
    line.trim_start_matches("error: ").to_owned()
}

/// Makes clap parse arguments of these types by their own grammars.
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
    AddressRange AddressSpec ComposeName OvsDatapath DhcpClientId DhcpHostname DhcpTimeout IfName
    LinkArg LinkMode LinkSpec Mac LiteralOrHashedMac Mtu NetworkName OvsdbRemote Percent Pkey BytesPerSecond IpReservationSpec
    RouteSpec ByteSize StaticAddress Sysctl Target Nanoseconds TopologyName TunnelTos Trunk TunnelTtl TunnelKey TunnelKind
    DnsAlias InboundList OutboundList PortMapping TenantName UdpPort VlanIdOrAuto VlanId VlanProtocol VlanSet Vni
    TargetArg AttachmentSearchTerm TargetOrSearchTerm
}

/// Defines a struct of options as `#[derive(Args)]` does, and implements [`SettableOptions`] for it.
/// `= grammar` after a type replaces its `FromStr`; `..field: Type` at the end adds other options.
#[macro_export]
macro_rules! define_options {
    (
        $(#[$meta:meta])*
        pub struct $name:ident {
            $($(#[$attribute:meta])* $field:ident: $type:ident $(<$inner:ident>)? $(= $by:path)?,)*
            $(..$more:ident: $others:ty,)?
        }
    ) => {
        #[derive(Debug, Clone, clap::Args)]
        $(#[$meta])*
        pub struct $name {
            $(
                $(#[$attribute])*
                #[arg($(value_parser = $crate::options::clap_parser_from($by))?)]
                pub $field: $type $(<$inner>)?,
            )*
            $(#[command(flatten)] pub $more: $others,)?
        }

        impl $crate::options::SettableOptions for $name {
            fn set_option<S: $crate::options::OptionValueReader>(
                &mut self,
                arg: &clap::Arg,
                source: &mut S,
            ) -> ::std::result::Result<(), S::Error> {
                $(if arg.get_id() == stringify!($field) {
                    self.$field = define_options!(@read source, $type $(<$inner>)? $(, $by)?);
                })*
                $(self.$more.set_option(arg, source)?;)?
                Ok(())
            }
        }
    };
    (@read $given:ident, bool) => { $given.read_flag()? };
    (@read $given:ident, Vec<$inner:ident>, $by:path) => { $given.read_list($by)? };
    (@read $given:ident, Option<$inner:ident>, $by:path) => { Some($given.read_single($by)?) };
    (@read $given:ident, $type:ident, $by:path) => { $given.read_single($by)? };
    (@read $given:ident, $type:ident $(<$inner:ident>)?) => {
        define_options!(@read $given, $type $(<$inner>)?, $crate::options::parse_option_value)
    };
}

pub trait SettableOptions: Args {
    /// Sets the field of `arg` to the value that `source` has for it.
    fn set_option<S: OptionValueReader>(
        &mut self,
        arg: &Arg,
        source: &mut S,
    ) -> Result<(), S::Error>;
}

/// The value of one option, which is read as a switch, a list or a single value.
pub trait OptionValueReader {
    type Error;

    fn read_flag(&mut self) -> Result<bool, Self::Error>;
    fn read_list<T>(&mut self, grammar: fn(&str) -> Result<T>) -> Result<Vec<T>, Self::Error>;
    fn read_single<T>(&mut self, grammar: fn(&str) -> Result<T>) -> Result<T, Self::Error>;
}

/// The error of a `FromStr`.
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

pub fn parse_option_value<T: FromStr<Err: IntoUsageError>>(text: &str) -> Result<T> {
    text.parse().map_err(IntoUsageError::into_error)
}

/// An engine's option with its value: a text, a number, a list of these, or a switch.
pub struct JsonOptionValue<'a> {
    pub arg: &'a Arg,
    pub key: &'a str,
    pub value: &'a Value,
}

impl OptionValueReader for JsonOptionValue<'_> {
    type Error = Error;

    fn read_flag(&mut self) -> Result<bool> {
        json_to_bool(self.key, self.value)
    }

    fn read_list<T>(&mut self, grammar: fn(&str) -> Result<T>) -> Result<Vec<T>> {
        let texts = json_to_strings(self.key, self.value)?;
        let delimiter = self.arg.get_value_delimiter();
        let parts = texts
            .iter()
            .flat_map(|text| text.split(|c| Some(c) == delimiter));
        let all: Result<_> = parts.map(grammar).collect();
        all.map_err(|error| error.with_prefix(&format!("option `{}`", self.key)))
    }

    fn read_single<T>(&mut self, grammar: fn(&str) -> Result<T>) -> Result<T> {
        match <[T; 1]>::try_from(self.read_list(grammar)?) {
            Ok([value]) => Ok(value),
            Err(_) => Err(Error::usage(format!(
                "the option `{}` takes one value",
                self.key
            ))),
        }
    }
}

/// Options by name, as an engine has them. Readers take theirs out, and [`DriverOptions::reject_unknown`] refuses
/// the rest.
#[derive(Debug, Default)]
pub struct DriverOptions {
    values: BTreeMap<String, Value>,
    /// The names that readers have looked for.
    known: Vec<String>,
}

impl DriverOptions {
    pub fn new(values: BTreeMap<String, Value>) -> Self {
        let known = Vec::new();
        Self { values, known }
    }

    /// Reads what [`DriverOptions::to_args`] wrote.
    pub fn from_args(words: &[String]) -> Self {
        let mut values = BTreeMap::new();
        for word in words.iter().map(|word| word.trim_start_matches('-')) {
            let Some((key, text)) = word.split_once('=') else {
                values.insert(word.to_owned(), true.into());
                continue;
            };
            if let Value::Array(all) = values.entry(key.into()).or_insert(Value::Array(Vec::new()))
            {
                all.push(text.into());
            }
        }
        Self::new(values)
    }

    /// The options of `T` as records store them: `--KEY=VALUE` or `--KEY`, sorted by key.
    pub fn to_args<T: SettableOptions>(&self) -> Result<Vec<String>> {
        let command = T::augment_args(Command::new("netpipe"));
        let mut words = Vec::new();
        for (key, value) in &self.values {
            let arg = command
                .get_arguments()
                .find(|arg| arg.get_long() == Some(key));
            match arg.map(|arg| arg.get_action().takes_values()) {
                Some(true) => {
                    words.extend(
                        json_to_strings(key, value)?
                            .iter()
                            .map(|text| format!("--{key}={text}")),
                    );
                }
                Some(false) if json_to_bool(key, value)? => words.push(format!("--{key}")),
                _ => {}
            }
        }
        Ok(words)
    }

    pub fn has(&self, key: &str) -> bool {
        self.values.contains_key(key)
    }

    /// An option's text, which stays for its reader.
    pub fn peek_text(&self, key: &str) -> Option<&str> {
        self.values.get(key)?.as_str()
    }

    /// The name of one given option of `T`.
    pub fn first_present_key<T: SettableOptions>(&self) -> Option<String> {
        let command = T::augment_args(Command::new("netpipe"));
        let mut keys = command.get_arguments().filter_map(Arg::get_long);
        keys.find(|key| self.has(key)).map(Into::into)
    }

    /// Takes the options of `T`. Those not given have their variable's value or their default.
    pub fn take_options<T: SettableOptions>(&mut self) -> Result<T> {
        let is_given = |arg: &Arg| arg.get_long().is_some_and(|key| self.has(key));
        let command = T::augment_args(Command::new("netpipe"));
        let command = command.mut_args(|arg| {
            if is_given(&arg) {
                arg.env(None::<&str>)
            } else {
                arg
            }
        });
        for arg in command.get_arguments().filter(|arg| is_given(arg)) {
            let mut others = command.get_arg_conflicts_with(arg).into_iter();
            if let Some(other) = others.find(|other| is_given(other)) {
                let [one, other] = [arg, other].map(|arg| arg.get_long().unwrap_or_default());
                let why = format!("the option `{one}` cannot be used with `{other}`");
                return Err(Error::usage(why).with_hint("leave one of the two out"));
            }
        }
        let defaults = command.clone().try_get_matches_from(["netpipe"]);
        let defaults = defaults.and_then(|found| T::from_arg_matches(&found));
        let mut options = defaults.map_err(|error| Error::usage(format_clap_error(&error)))?;
        for arg in command.get_arguments() {
            let key = arg.get_long().unwrap_or_default();
            let value = self
                .remove(key)
                .filter(|value| *value != Value::Array(Vec::new()));
            if let Some(value) = &value {
                options.set_option(arg, &mut JsonOptionValue { arg, key, value })?;
            }
        }
        Ok(options)
    }

    pub fn take_text(&mut self, key: &str) -> Result<Option<String>> {
        self.remove(key)
            .map(|value| json_to_string(key, &value))
            .transpose()
    }

    pub fn take_flag(&mut self, key: &str) -> Result<bool> {
        self.remove(key)
            .map_or(Ok(false), |value| json_to_bool(key, &value))
    }

    fn remove(&mut self, key: &str) -> Option<Value> {
        self.known.push(key.to_owned());
        self.values.remove(key)
    }

    /// Refuses an option that no reader took.
    pub fn reject_unknown(self) -> Result<()> {
        let Some(key) = self.values.keys().next() else {
            return Ok(());
        };
        let error = Error::usage(format!("there is no option `{}`", escape_and_truncate(key)));
        Err(
            match find_similar_name(key, self.known.iter().map(String::as_str)) {
                Some(near) => error.with_hint(format!("did you mean `{near}`?")),
                None => {
                    error.with_hint("the options are those of `netpipe attach`, without the dashes")
                }
            },
        )
    }
}

fn json_to_strings(key: &str, value: &Value) -> Result<Vec<String>> {
    let all = value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice);
    all.iter().map(|value| json_to_string(key, value)).collect()
}

fn json_to_string(key: &str, value: &Value) -> Result<String> {
    let text = match value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        _ => String::new(),
    };
    if text.is_empty() || text.len() > MAX_VALUE_BYTES {
        Err(Error::usage(format!(
            "the option `{key}` needs a text or a number"
        )))
    } else {
        Ok(text)
    }
}

/// Docker and Podman pass switches as texts.
fn json_to_bool(key: &str, value: &Value) -> Result<bool> {
    match value {
        Value::Bool(is_set) => Ok(*is_set),
        Value::String(text) if ["", "true"].contains(&text.as_str()) => Ok(true),
        Value::String(text) if text == "false" => Ok(false),
        _ => Err(Error::usage(format!("the option `{key}` is true or false"))),
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::{DriverOptions, SettableOptions};
    use crate::{AttachLinkOptions, TunnelEncapOptions, option_samples};

    /// Checks that both ways read the same.
    fn assert_cli_and_driver_agree<T: SettableOptions + std::fmt::Debug>(line: &str) {
        let words: Vec<String> = line.split_whitespace().map(Into::into).collect();
        let command = <T as Args>::augment_args(Command::new("netpipe")).no_binary_name(true);
        let mut given = DriverOptions::from_args(&words);
        let found = command.try_get_matches_from(&words).unwrap();
        let typed = <T as FromArgMatches>::from_arg_matches(&found).unwrap();
        let mut sorted = words;
        sorted.sort_by_key(|word| word.split('=').next().unwrap().to_owned());
        assert_eq!(given.to_args::<T>().unwrap(), sorted);
        let taken: T = given.take_options().unwrap();
        assert_eq!(format!("{taken:?}"), format!("{typed:?}"));
        given.reject_unknown().unwrap();
    }

    #[test]
    fn engines_and_the_command_line_read_every_option_alike() {
        for [needed, option, ..] in option_samples::sample_rows() {
            let options = needed.find("--").map_or("", |at| &needed[at..]);
            assert_cli_and_driver_agree::<AttachLinkOptions>(&format!("{options} {option}"));
        }
        let line = "--local=10.0.0.1 --remote=10.0.0.2 --group=239.1.1.1 --key=7 --vni=8 --dev=eth0
            --ttl=inherit --port=4790 --mtu=1400";
        let command = TunnelEncapOptions::augment_args(Command::new("netpipe"));
        for key in command.get_arguments().filter_map(|arg| arg.get_long()) {
            assert!(
                line.contains(&format!("--{key}=")) || key == "tos",
                "no --{key}"
            );
        }
        assert_cli_and_driver_agree::<TunnelEncapOptions>(line);
    }
}
