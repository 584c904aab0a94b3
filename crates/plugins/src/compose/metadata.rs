//! The response to Compose's `metadata` command, with which Compose asks a provider which options
//! it takes (docs/extension.md in Compose).
//!
//! Compose silently drops any option that this list lacks. The list is therefore generated from the
//! clap definition that parses the options, so that the two cannot drift apart. The placeholder of
//! an option's value decides its type: `N` is an integer, and `BOOL` a boolean.

use clap::{Arg, ArgAction, Args};
use serde::Serialize;

use super::options::ProviderOptions;

#[derive(Serialize)]
struct Parameter {
    name: String,
    description: String,
    required: bool,
    #[serde(rename = "type")]
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    default: Option<String>,
}

impl From<&Arg> for Parameter {
    fn from(arg: &Arg) -> Self {
        let value_name = arg.get_value_names().and_then(|names| names.first());
        let defaults = arg.get_default_values().first();

        Self {
            name: arg.get_long().unwrap_or_default().to_owned(),
            description: arg.get_help().map_or_default(ToString::to_string),
            required: arg.is_required_set(),
            kind: match value_name.map(|name| name.as_str()) {
                // Declare a list option as a string, whatever the type of its values.
                _ if matches!(arg.get_action(), ArgAction::Append) => "string",
                Some("N") => "integer",
                Some("BOOL") => "boolean",
                _ => "string",
            },
            default: defaults.map(|value| value.to_string_lossy().into_owned()),
        }
    }
}

pub fn describe_all_options_as_json() -> String {
    let definition = ProviderOptions::augment_args(clap::Command::new("up"));
    let parameters: Vec<_> = definition.get_arguments().map(Parameter::from).collect();

    // `down` and `stop` need no options, because the service's record lists everything that `up`
    // created.
    let metadata = serde_json::json!({
        "description": "Bridges, networks, tunnels and reserved addresses by netpipe",
        "up": { "parameters": parameters },
        "down": { "parameters": [] },
        "stop": { "parameters": [] },
    });
    metadata.to_string()
}
