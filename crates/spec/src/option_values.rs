//! The values of declared options as text, for files, command lines and comparisons.

use clap::{Args, Command};
use serde::Serialize;
use serde_json::{Value, json};

use crate::join_with_commas;

/// One option, with the values that it was given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OptionWithGivenValues {
    /// The option's name without the dashes.
    pub key: String,
    /// Empty if the option has its default. A switch that is on has the value `true`.
    pub values: Vec<String>,
    pub is_switch: bool,
}

/// Lists all options in the order of their declaration.
pub fn collect_given_option_values<T: Args + Serialize>(options: &T) -> Vec<OptionWithGivenValues> {
    let fields = json!(options);
    let command = T::augment_args(Command::new("netpipe"));

    let all = command.get_arguments().map(|arg| {
        let mut values = json_to_strings(&fields[arg.get_id().as_str()]);
        let defaults = arg.get_default_values();
        values.retain(|value| defaults.iter().all(|default| *default != value.as_str()));
        OptionWithGivenValues {
            key: arg.get_long().unwrap_or_default().to_owned(),
            values,
            is_switch: !arg.get_action().takes_values(),
        }
    });
    all.collect()
}

fn json_to_strings(value: &Value) -> Vec<String> {
    match value {
        Value::Null | Value::Bool(false) => Vec::new(),
        Value::Array(values) => values.iter().flat_map(json_to_strings).collect(),
        Value::String(text) => vec![text.clone()],
        other => vec![other.to_string()],
    }
}

/// Writes the options that are set for a shell, each after a blank.
pub fn format_as_shell_options(options: &(impl Args + Serialize)) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "+-./:@_=,%".contains(c);

    let mut line = String::new();
    for option in collect_given_option_values(options) {
        let key = &option.key;
        for value in &option.values {
            line += &if option.is_switch {
                format!(" --{key}")
            } else if value.chars().all(is_plain) {
                format!(" --{key} {value}")
            } else {
                // No option's grammar allows a quote.
                format!(" --{key} '{value}'")
            };
        }
    }
    line
}

impl OptionWithGivenValues {
    /// The values for a sentence.
    pub fn describe_values(&self) -> String {
        match self.values[..] {
            [] if self.is_switch => "false".into(),
            [] => "none".into(),
            _ => join_with_commas(&self.values),
        }
    }
}
