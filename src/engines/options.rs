//! The options of an engine's network: each has the name of an option of `netpipe attach`, and the
//! same grammar. Some name the link.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::Value;

use crate::cli::attach::Attach;
use crate::cli::tunnel::Tunnel;
use crate::cli::tunnel::add::Add;
use crate::cli::{Cli, Command, Global, help, quick};
use crate::error::{Error, Result};
use crate::spec::{near_miss, shown};

/// The keys that name the link, with the words that come before the name in a LINK.
const LINKS: [(&str, &str); 5] = [
    ("link", ""),
    ("bridge", "bridge:"),
    ("parent", ""),
    ("ovs", "ovs:"),
    ("network", "net:"),
];

/// The keys that a tunnel has besides, which joins the bridge to other hosts.
const OF_TUNNELS: [&str; 9] = [
    "dev", "group", "key", "local", "port", "remote", "tos", "ttl", "vni",
];

/// The longest value, in bytes.
const LONGEST: usize = 4096;

/// The link that a network's options name, and the words for the others.
#[derive(Debug, Default)]
pub(super) struct Options {
    pub link: Option<String>,
    pub words: Vec<String>,
    /// Those of a tunnel.
    pub tunnel: Vec<String>,
}

impl Options {
    /// The options of a network without a tunnel of its own.
    pub fn of(all: &BTreeMap<String, Value>) -> Result<Self> {
        let options = Self::with_tunnel(all)?;
        match options.tunnel.first() {
            None => Ok(options),
            Some(word) => Err(Error::usage(format!(
                "`{word}` is for a tunnel, which this engine's networks have not"
            ))
            .hint("make it first, with the network's bridge: netpipe tunnel add")),
        }
    }

    pub fn with_tunnel(all: &BTreeMap<String, Value>) -> Result<Self> {
        let grammar = Global::augment_args(Attach::augment_args(clap::Command::new("netpipe")));
        let known: BTreeMap<&str, bool> = grammar
            .get_arguments()
            .filter_map(|arg| Some((arg.get_long()?, arg.get_action().takes_values())))
            .collect();
        let mut options = Self::default();
        // Beside another link, a network only has the addresses.
        let is_other = |(name, _): &(&str, &str)| *name != "network" && all.contains_key(*name);
        let is_register = LINKS.iter().any(is_other);
        for (key, value) in all {
            if key == "network" && is_register {
                options.add(key, value)?;
                continue;
            }
            if let Some((_, kind)) = LINKS.iter().find(|(name, _)| name == key) {
                let name = format!("{kind}{}", text(key, value)?);
                if let Some(other) = options.link.replace(name) {
                    return Err(Error::usage(format!(
                        "`{key}` names a second link beside `{other}`"
                    ))
                    .hint("leave one of the two out"));
                }
                continue;
            }
            if OF_TUNNELS.contains(&key.as_str()) {
                options
                    .tunnel
                    .push(format!("--{key}={}", text(key, value)?));
                continue;
            }
            match known.get(key.as_str()) {
                Some(true) => options.add(key, value)?,
                Some(false) if is_set(key, value)? => options.words.push(format!("--{key}")),
                Some(false) => {}
                None => return Err(unknown(key, known.keys().copied())),
            }
        }
        Ok(options)
    }

    fn add(&mut self, key: &str, value: &Value) -> Result<()> {
        let several = value
            .as_array()
            .map_or(std::slice::from_ref(value), Vec::as_slice);
        for value in several {
            self.words.push(format!("--{key}={}", text(key, value)?));
        }
        Ok(())
    }
}

fn unknown<'k>(key: &str, known: impl Iterator<Item = &'k str>) -> Error {
    let error = Error::usage(format!("there is no option `{}`", shown(key)));
    let known = known.chain(LINKS.map(|(name, _)| name)).chain(OF_TUNNELS);
    match near_miss(key, known) {
        Some(near) => error.hint(format!("did you mean `{near}`?")),
        None => error.hint("the options are those of `netpipe attach`, without the dashes"),
    }
}

fn text(key: &str, value: &Value) -> Result<String> {
    let text = match value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        _ => String::new(),
    };
    match text.is_empty() || text.len() > LONGEST {
        true => Err(Error::usage(format!(
            "the option `{key}` needs a text or a number"
        ))),
        false => Ok(text),
    }
}

/// Whether a switch is on. Engines have options as texts, too.
fn is_set(key: &str, value: &Value) -> Result<bool> {
    match value {
        Value::Bool(is_set) => Ok(*is_set),
        Value::String(text) if ["", "true"].contains(&text.as_str()) => Ok(true),
        Value::String(text) if text == "false" => Ok(false),
        _ => Err(Error::usage(format!("the option `{key}` is true or false"))),
    }
}

/// Parses the words that follow `netpipe attach`.
pub(super) fn parse(words: impl IntoIterator<Item = String>) -> Result<(Global, Attach)> {
    match line(["attach".to_owned()].into_iter().chain(words))? {
        Cli {
            global,
            command: Command::Attach(attach),
        } => Ok((global, attach.for_start()?)),
        _ => Err(Error::usage("these are not the options of an attachment")),
    }
}

/// Parses the words that follow `netpipe tunnel add`.
pub(super) fn parse_tunnel(words: impl IntoIterator<Item = String>) -> Result<Add> {
    let command = ["tunnel", "add"].map(str::to_owned);
    match line(command.into_iter().chain(words))?.command {
        Command::Tunnel(Tunnel::Add(add)) => Ok(*add),
        _ => Err(Error::usage("these are not the options of a tunnel")),
    }
}

fn line(words: impl Iterator<Item = String>) -> Result<Cli> {
    let words = ["netpipe".to_owned()].into_iter().chain(words);
    let words: Vec<_> = words.map(Into::into).collect();
    let parsed =
        quick::parse(&words).map_or_else(|| <Cli as clap::Parser>::try_parse_from(&words), Ok);
    parsed.map_err(|error| {
        let text = help::mistake(&error);
        // The grammars of arguments write their hints so.
        let mut parts = text.split(" hint: ");
        let error = Error::usage(parts.next().unwrap_or_default());
        parts.fold(error, |error, hint| error.hint(hint))
    })
}

#[cfg(test)]
mod tests {
    use super::Options;

    fn options(json: serde_json::Value) -> Result<Options, String> {
        let all = serde_json::from_value(json).unwrap();
        Options::of(&all).map_err(|error| format!("{error}; {}", error.hints().join("; ")))
    }

    #[test]
    fn they_are_those_of_attach() {
        let all = serde_json::json!({
            "bridge": "br0", "vlan": 10, "default-route": true, "no-probe": "false",
            "route": ["10.9.0.0/16,via=10.0.0.9", "10.8.0.0/16"],
        });
        let found = options(all).unwrap();
        assert_eq!(found.link.as_deref(), Some("bridge:br0"));
        let words =
            "--default-route --route=10.9.0.0/16,via=10.0.0.9 --route=10.8.0.0/16 --vlan=10";
        assert_eq!(found.words.join(" "), words);
    }

    #[test]
    fn a_network_is_the_link_or_has_the_addresses() {
        let found = options(serde_json::json!({ "network": "lan" })).unwrap();
        assert_eq!(found.link.as_deref(), Some("net:lan"));
        let found = options(serde_json::json!({ "network": "lan", "parent": "eth0" })).unwrap();
        assert_eq!(found.link.as_deref(), Some("eth0"));
        assert_eq!(found.words, ["--network=lan"]);
    }

    #[test]
    fn every_other_one_is_refused() {
        for (json, why) in [
            (
                serde_json::json!({ "vlann": 1 }),
                "there is no option `vlann`; did you mean `vlan`?",
            ),
            (
                serde_json::json!({ "vlan": {} }),
                "the option `vlan` needs a text or a number; ",
            ),
            (
                serde_json::json!({ "default-route": 7 }),
                "the option `default-route` is true or false; ",
            ),
            (
                serde_json::json!({ "bridge": "a", "parent": "b" }),
                "`parent` names a second link beside `bridge:a`; leave one of the two out",
            ),
        ] {
            assert_eq!(options(json).unwrap_err(), why);
        }
    }
}
