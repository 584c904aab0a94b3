//! Rewrites a line in another tool's syntax, such as `tunnel add vx0 type vxlan id 42`, in netpipe's.
//!
//! The result keeps every value that the user has typed, and is offered only if it parses.

use std::ffi::OsString;

use clap::Command;
use ipnetwork::IpNetwork;

use super::typed_line::{TypedLine, are_words_safe_to_echo_in_hint, find_option};
use netpipe_base::command;
use netpipe_spec::{Mac, TunnelKind};

/// How other tools write the arguments of one command. Lists of words are separated by spaces.
struct ForeignSyntax {
    commands: &'static [&'static str],
    /// The number of leading arguments that are names, whatever they look like.
    name_count: usize,
    /// Each option of netpipe, with its foreign names. Its own name without dashes needs no entry.
    synonyms: &'static [(&'static str, &'static str)],
    /// The words whose value is a positional argument in netpipe.
    positional_keys: &'static str,
    /// The words that ask for what netpipe does anyway.
    needless_words: &'static str,
    /// Returns the options that a value without a name stands for.
    name_value: fn(&str) -> Option<Vec<&str>>,
}

/// After a route's destination, these belong to the route, although `attach` has such options too.
const ROUTE_KEYS: &str = "via gw metric table mtu advmss";

const NO_DIFFERENCES: ForeignSyntax = ForeignSyntax {
    commands: &[],
    name_count: 1,
    synonyms: &[],
    positional_keys: "",
    needless_words: "",
    name_value: |_| None,
};

const FOREIGN_SYNTAXES: &[ForeignSyntax] = &[
    ForeignSyntax {
        commands: &["attach"],
        name_count: 2,
        synonyms: &[
            ("--alias", "--network-alias --net-alias"),
            ("--gateway", "--gw gw via"),
            ("--mac", "--mac-address --hwaddr lladdr"),
            ("--network", "--net"),
            ("--publish", "--port --ports"),
            ("--trunk", "--trunks trunks"),
            ("--vlan", "--tag --vid --vlan-id tag vid"),
        ],
        name_value: name_pipework_mac_and_vlan,
        ..NO_DIFFERENCES
    },
    ForeignSyntax {
        commands: &["detach"],
        positional_keys: "-i --ifname --interface --network --net --bridge dev",
        ..NO_DIFFERENCES
    },
    ForeignSyntax {
        commands: &["shape"],
        synonyms: &[("--rate", "--limit --bandwidth --upload"), ("--clear", "--off --reset")],
        positional_keys: "-i --ifname --interface --dev dev",
        needless_words: "root netem tbf",
        name_value: name_shaping_value,
        ..NO_DIFFERENCES
    },
    ForeignSyntax {
        commands: &["bridge add"],
        synonyms: &[("--address", "--ip --addr"), ("--mac", "--mac-address")],
        name_value: |word| is_prefix(word).then(|| vec!["--address", word]),
        ..NO_DIFFERENCES
    },
    ForeignSyntax {
        commands: &["network add"],
        synonyms: &[("--subnet", "--cidr"), ("--range", "--ip-range"), ("--gateway", "--gw gw")],
        needless_words: "--attachable",
        name_value: |word| is_prefix(word).then(|| vec!["--subnet", word]),
        ..NO_DIFFERENCES
    },
    ForeignSyntax {
        commands: &["tunnel add"],
        synonyms: &[
            ("--local", "options:local_ip"),
            ("--no-learning", "nolearning"),
            ("--port", "--dstport dstport"),
            ("--remote", "--peer options:remote_ip"),
            ("--vni", "--id id"),
            ("--bridge", "--master master"),
        ],
        positional_keys: "--type --kind --mode type mode",
        ..NO_DIFFERENCES
    },
    ForeignSyntax {
        commands: &["apply", "plan"],
        name_count: 0,
        name_value: |word| Some(vec!["-f", word]),
        ..NO_DIFFERENCES
    },
    ForeignSyntax { commands: &["batch"], positional_keys: "-f --file", ..NO_DIFFERENCES },
    ForeignSyntax { commands: &["stats"], needless_words: "--no-stream", ..NO_DIFFERENCES },
];

fn has_word(list: &str, word: &str) -> bool {
    list.split_whitespace().any(|listed| listed == word)
}

fn is_prefix(word: &str) -> bool {
    word.contains('/') && word.parse::<IpNetwork>().is_ok()
}

/// pipework's last argument is `MAC`, `@VLAN` or `MAC@VLAN`.
fn name_pipework_mac_and_vlan(word: &str) -> Option<Vec<&str>> {
    let is_mac = |text: &str| text.starts_with("U:") || text.parse::<Mac>().is_ok();
    match word.split_once('@') {
        Some(("", vlan)) if vlan.parse::<u16>().is_ok() => Some(vec!["--vlan", vlan]),
        Some((mac, vlan)) if is_mac(mac) => Some(vec!["--mac", mac, "--vlan", vlan]),
        _ => is_mac(word).then(|| vec!["--mac", word]),
    }
}

fn name_shaping_value(word: &str) -> Option<Vec<&str>> {
    if has_word("off none clear reset unlimited", word) {
        return Some(vec!["--clear"]);
    }

    let unit = word.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let option = match unit.to_ascii_lowercase().as_str() {
        _ if unit == word => return None,
        "%" => "--loss",
        "s" | "ms" | "us" => "--delay",
        unit if unit.ends_with("bit") => "--rate",
        _ => return None,
    };
    Some(vec![option, word])
}

/// Corrects `shape web 10mbit` and `shape web off`, which parse: the last word could be an interface.
pub(super) fn correct_shaping_value(args: &[OsString]) -> Option<String> {
    let [_, verb, target, value] = args else {
        return None;
    };
    let (target, value) = (target.to_str()?, value.to_str()?);
    if verb != "shape"
        || target.starts_with('-')
        || !are_words_safe_to_echo_in_hint(&[target, value])
    {
        return None;
    }
    Some(command!("netpipe shape", target, ..name_shaping_value(value)?).into())
}

/// Returns the line in netpipe's syntax, if that differs from the typed one and parses.
pub(super) fn respell_line(root: &Command, line: &TypedLine<'_>) -> Option<String> {
    let syntax =
        FOREIGN_SYNTAXES.iter().find(|syntax| syntax.commands.contains(&line.path.as_str()))?;
    let (path, typed) = line.words.split_at_checked(line.path.split(' ').count())?;
    if path.iter().any(|word| word.starts_with('-')) || !are_words_safe_to_echo_in_hint(&line.words)
    {
        return None;
    }

    let mut arguments = syntax.split_arguments(line.command, typed)?;
    match line.path.as_str() {
        "attach" => arguments.use_network_as_missing_link(),
        "tunnel add" => arguments.put_tunnel_kind_first(),
        _ => {}
    }

    let mut words = Vec::from_iter(line.path.split(' '));
    words.extend(arguments.positional.iter().chain(&arguments.options).map(String::as_str));
    let parsed = root.clone().try_get_matches_from(["netpipe"].iter().chain(&words));
    parsed.is_ok().then(|| command!("netpipe", ..words).into())
}

#[derive(Default)]
struct RespelledArguments {
    positional: Vec<String>,
    options: Vec<String>,
}

impl ForeignSyntax {
    /// Returns `None` if an option is unknown or lacks its value.
    fn split_arguments(&self, command: &Command, typed: &[&str]) -> Option<RespelledArguments> {
        let mut arguments = RespelledArguments::default();
        let mut keyed_values = Vec::new();
        let mut remaining = typed.iter().copied();
        while let Some(word) = remaining.next() {
            let (key, joined_value) = match word.split_once('=') {
                Some((key, value)) => (key, Some(value)),
                None => (word, None),
            };
            let is_option = word.starts_with('-');
            let name = self.spell_option(key);

            if !is_option && arguments.positional.len() < self.name_count {
                arguments.positional.push(word.into());
            } else if has_word(ROUTE_KEYS, word)
                && let [.., option, route] = &mut arguments.options[..]
                && option == "--route"
            {
                *route += &format!(" {word} {}", remaining.next()?);
            } else if has_word(self.positional_keys, key) {
                keyed_values.push(joined_value.or_else(|| remaining.next())?.to_owned());
            } else if let Some(option) = find_option(command, &name) {
                if option.get_action().takes_values() && !option.is_require_equals_set() {
                    let value = joined_value.or_else(|| remaining.next())?;
                    arguments.options.extend([name, value.into()]);
                } else {
                    arguments.options.push(format!("{name}{}", &word[key.len()..]));
                }
            } else if has_word(self.needless_words, word) {
                // The line means the same without it.
            } else if is_option {
                return None;
            } else if let Some(options) = (self.name_value)(word) {
                arguments.options.extend(options.into_iter().map(String::from));
            } else {
                arguments.positional.push(word.into());
            }
        }

        arguments.positional.extend(keyed_values);
        Some(arguments)
    }

    fn spell_option(&self, key: &str) -> String {
        match self.synonyms.iter().find(|(_, foreign_names)| has_word(foreign_names, key)) {
            Some((name, _)) => (*name).into(),
            None if key.starts_with('-') => key.into(),
            None => format!("--{key}"),
        }
    }
}

impl RespelledArguments {
    /// Docker's `--network shop` is the link `net:shop`.
    fn use_network_as_missing_link(&mut self) {
        let index = self.options.iter().position(|word| word == "--network");
        if let (1, Some(index)) = (self.positional.len(), index)
            && let Some(network) = self.options.get(index + 1)
        {
            self.positional.push(format!("net:{network}"));
            self.options.drain(index..=index + 1);
        }
    }

    fn put_tunnel_kind_first(&mut self) {
        if let Some(index) =
            self.positional.iter().position(|word| word.parse::<TunnelKind>().is_ok())
        {
            self.positional[..=index].rotate_right(1);
            // In Open vSwitch, `gre` carries Ethernet frames, as a bridge's port must.
            if self.positional[0] == "gre" && self.options.iter().any(|word| word == "--bridge") {
                self.positional[0] = "gretap".into();
            }
        } else if self.options.iter().any(|word| word == "--vni") {
            self.positional.insert(0, "vxlan".into());
        }
    }
}
