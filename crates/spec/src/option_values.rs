//! Turns a struct of parsed options back into the text that a user would have typed.
//!
//! clap's definition of the struct supplies the options' names and defaults, and serialising the
//! struct to JSON supplies their values.

use clap::{Arg, Args, Command};
use netpipe_base::{ShellCommand, command};
use serde::Serialize;
use serde_json::{Value, json};

use crate::join_with_commas;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GivenCliOption {
    /// The option's name without the dashes.
    pub key: String,
    /// The option's values, without any that is a declared default. Empty if the option is unset or
    /// has its default. A flag that is set has the single value `true`.
    pub values: Vec<String>,
    /// Whether the option is a flag, which takes a value only after `=`, if at all.
    pub is_flag: bool,
}

impl GivenCliOption {
    pub fn describe_values(&self) -> String {
        match self.values[..] {
            [] if self.is_flag => "false".into(),
            [] => "none".into(),
            _ => join_with_commas(&self.values),
        }
    }
}

/// Lists every option of `options` with its non-default values, in declaration order.
pub fn collect_given_option_values<T: Args + Serialize>(options: &T) -> Vec<GivenCliOption> {
    let fields = json!(options);
    let command = T::augment_args(Command::new("netpipe"));

    command
        .get_arguments()
        .map(|arg| {
            // clap's ID of an argument and serde's key are both the name of the struct's field.
            let mut values = json_to_strings(&fields[arg.get_id().as_str()]);
            values.retain(|value| !is_default_value(arg, value));
            GivenCliOption {
                key: arg.get_long().unwrap_or_default().to_owned(),
                values,
                is_flag: !arg.get_action().takes_values() || arg.is_require_equals_set(),
            }
        })
        .collect()
}

fn is_default_value(arg: &Arg, value: &str) -> bool {
    arg.get_default_values().iter().any(|default| *default == value)
}

/// Converts a serialised field into its values as text. `null` and `false` yield no values.
fn json_to_strings(value: &Value) -> Vec<String> {
    match value {
        Value::Null | Value::Bool(false) => Vec::new(),
        Value::Array(values) => values.iter().flat_map(json_to_strings).collect(),
        Value::String(text) => vec![text.clone()],
        other => vec![other.to_string()],
    }
}

pub fn format_as_shell_options(options: &(impl Args + Serialize)) -> ShellCommand {
    let mut line = ShellCommand::default();
    for option in collect_given_option_values(options) {
        for value in &option.values {
            let name = format!("--{}", option.key);
            line = match value.as_str() {
                "true" if option.is_flag => command!(..line, name),
                _ if option.is_flag => command!(..line, format!("{name}={value}")),
                _ => command!(..line, name, value),
            };
        }
    }
    line
}
