//! Rewrites the options in a message, such as `--mtu`, as they are written where the request came
//! from: `-o mtu=` for an engine, `mtu:` in a YAML file.
//!
//! Messages are written for the command line. An option that the source lacks stays as it is, and
//! so do the options of a command that the message quotes.

use std::collections::HashMap;

use clap::{Args, Command};
use netpipe_base::Error;

/// The programs whose commands messages quote.
const PROGRAMS: [&str; 6] = ["netpipe", "docker", "podman", "ip", "ovs-vsctl", "systemctl"];

/// Values that look like words of a sentence.
const KEYWORD_VALUES: [&str; 3] = ["auto", "none", "source"];

/// Words that end a clause after an option, without being its value.
const CLOSING_WORDS: [&str; 11] = [
    "again", "alone", "first", "here", "instead", "is", "list", "option", "options", "there", "too",
];

#[derive(Debug, Clone, Copy)]
pub enum OptionSyntax {
    /// `-o vlan=10`, of `docker network create` and `podman network create`.
    Driver,
    /// `vlan: 10`
    Yaml,
    /// `"vlan": "10"`
    Json,
}

#[derive(Debug)]
enum Written {
    Flag(String),
    Key(String),
    /// An option of the source's own, such as Docker's `--mac-address`.
    Literal(&'static str),
}

/// How one source of requests writes netpipe's options.
#[derive(Debug)]
pub struct OptionSpelling {
    syntax: OptionSyntax,
    /// The keys are the names on the command line, without the dashes.
    options: HashMap<String, Written>,
}

impl OptionSpelling {
    pub fn new(syntax: OptionSyntax) -> Self {
        Self { syntax, options: HashMap::new() }
    }

    #[must_use]
    pub fn with_options<T: Args>(mut self) -> Self {
        for arg in T::augment_args(Command::new("netpipe")).get_arguments() {
            let Some(name) = arg.get_long() else {
                continue;
            };
            let is_boolean = arg.get_value_names().is_some_and(|names| names[0] == "BOOL");
            let is_flag = !arg.get_action().takes_values() || is_boolean;
            let written = if is_flag { Written::Flag } else { Written::Key };
            self.options.entry(name.into()).or_insert_with(|| written(name.into()));
        }
        self
    }

    /// Adds options that take a value.
    #[must_use]
    pub fn with_keys<'k>(self, names: impl IntoIterator<Item = &'k str>) -> Self {
        names.into_iter().fold(self, |spelling, name| spelling.with_renamed(name, name))
    }

    #[must_use]
    pub fn with_renamed(mut self, name: &str, key: &str) -> Self {
        self.options.insert(name.into(), Written::Key(key.into()));
        self
    }

    #[must_use]
    pub fn with_literal(mut self, name: &str, text: &'static str) -> Self {
        self.options.insert(name.into(), Written::Literal(text));
        self
    }

    #[must_use]
    pub fn without<'k>(mut self, names: impl IntoIterator<Item = &'k str>) -> Self {
        for name in names {
            self.options.remove(name);
        }
        self
    }

    pub fn respell_error(&self, error: &Error) -> Error {
        error.reworded(|text| {
            let is_hint = error.hints().iter().any(|hint| hint == text);
            if is_hint { self.respell(text) } else { self.respell_outside_quotes(text) }
        })
    }

    /// A message quotes what the user has written, which must stay as it is.
    fn respell_outside_quotes(&self, message: &str) -> String {
        let mut parts = Vec::from_iter(message.split('`').map(String::from));
        for part in parts.iter_mut().step_by(2) {
            *part = self.respell(part);
        }
        parts.join("`")
    }

    pub fn respell(&self, text: &str) -> String {
        text.split_inclusive(';').map(|clause| self.respell_clause(clause)).collect()
    }

    fn respell_clause(&self, clause: &str) -> String {
        let words = Vec::from_iter(clause.split(' '));
        let mut respelled = Vec::new();
        let mut rest = &words[..];
        while let [word, following @ ..] = rest
            && !starts_command(rest)
        {
            let (text, value_count) =
                self.respell_option(word, following).unwrap_or_else(|| ((*word).to_owned(), 0));
            respelled.push(text);
            rest = &following[value_count..];
        }
        respelled.extend(rest.iter().map(|word| (*word).to_owned()));
        respelled.join(" ")
    }

    /// Returns the text for `word` if that is an option, and how many following words it includes.
    fn respell_option(&self, word: &str, following: &[&str]) -> Option<(String, usize)> {
        let (opening, option) = word.split_once("--")?;
        let (option, mut closing) = split_off_punctuation(option);
        let (name, mut value) =
            option.split_once('=').map_or((option, None), |(k, v)| (k, Some(v)));
        let is_for_command = matches!(following, ["to", command @ ..] if starts_command(command));
        if !matches!(opening, "" | "(" | "`") || is_for_command {
            return None;
        }

        let mut value_count = 0;
        let text = match self.options.get(name)? {
            Written::Literal(text) => return Some((format!("{opening}{text}{closing}"), 0)),
            Written::Flag(key) => self.format_option(key, Some(value.unwrap_or("true"))),
            Written::Key(key) => {
                if value.is_none() && closing.is_empty() && starts_with_value(following) {
                    let (text, punctuation) = split_off_punctuation(following[0]);
                    (value, closing, value_count) = (Some(text), punctuation, 1);
                }
                self.format_option(key, value)
            }
        };
        let quote = if opening == "`" { "" } else { "`" };
        Some((format!("{opening}{quote}{text}{quote}{closing}"), value_count))
    }

    fn format_option(&self, key: &str, value: Option<&str>) -> String {
        match (self.syntax, value) {
            (OptionSyntax::Driver, _) => format!("-o {key}={}", value.unwrap_or_default()),
            (OptionSyntax::Yaml, Some(value)) => format!("{key}: {value}"),
            (OptionSyntax::Yaml, None) => format!("{key}:"),
            (OptionSyntax::Json, Some("true")) => format!("\"{key}\": true"),
            (OptionSyntax::Json, Some(value)) => format!("\"{key}\": \"{value}\""),
            (OptionSyntax::Json, None) => format!("\"{key}\""),
        }
    }
}

fn starts_command(words: &[&str]) -> bool {
    words.first().is_some_and(|word| PROGRAMS.contains(&word.trim_start_matches(['`', '('])))
}

fn split_off_punctuation(word: &str) -> (&str, &str) {
    word.split_at(word.trim_end_matches([',', ';', ':', ')', '`']).len())
}

/// Returns whether the words after an option start with its value, and not with more of the sentence.
fn starts_with_value(words: &[&str]) -> bool {
    let Some((word, following)) = words.split_first() else {
        return false;
    };
    let (text, punctuation) = split_off_punctuation(word);
    if !text.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        return false;
    }

    let is_plain_word = text.bytes().all(|byte| byte.is_ascii_lowercase());
    let ends_clause = !punctuation.is_empty() || following.is_empty();
    !is_plain_word
        || KEYWORD_VALUES.contains(&text)
        || ends_clause && !CLOSING_WORDS.contains(&text)
}

#[cfg(test)]
mod tests {
    use super::{OptionSpelling, OptionSyntax};
    use crate::AttachLinkOptions;

    fn respell(syntax: OptionSyntax, text: &str) -> String {
        let spelling = OptionSpelling::new(syntax).with_options::<AttachLinkOptions>();
        spelling.with_keys(["tenant"]).with_literal("mac", "--mac-address").respell(text)
    }

    #[test]
    fn an_option_is_written_as_its_source_writes_it() {
        let text = "--svlan needs --vlan 10, or --no-probe";
        for (syntax, expected) in [
            (OptionSyntax::Driver, "`-o svlan=` needs `-o vlan=10`, or `-o no-probe=true`"),
            (OptionSyntax::Yaml, "`svlan:` needs `vlan: 10`, or `no-probe: true`"),
            (OptionSyntax::Json, r#"`"svlan"` needs `"vlan": "10"`, or `"no-probe": true`"#),
        ] {
            assert_eq!(respell(syntax, text), expected);
        }
    }

    #[test]
    fn a_value_is_told_from_the_rest_of_the_sentence() {
        for (text, expected) in [
            ("add --tenant acme, or omit --mac", "add `tenant: acme`, or omit --mac-address"),
            ("pass --mode source as well", "pass `mode: source` as well"),
            ("pass --vlan or --trunk instead", "pass `vlan:` or `trunk:` instead"),
            ("or `--route DST,metric=N`", "or `route: DST,metric=N`"),
            ("run `netpipe gc`; pass --mtu: ip link", "run `netpipe gc`; pass `mtu:`: ip link"),
        ] {
            assert_eq!(respell(OptionSyntax::Yaml, text), expected);
        }
    }

    #[test]
    fn the_users_own_text_in_a_message_stays() {
        let spelling = OptionSpelling::new(OptionSyntax::Yaml).with_options::<AttachLinkOptions>();
        let error = netpipe_base::Error::usage("--svlan is set in `br0 --vlan 10`, or `--mtu`");
        let error = spelling.respell_error(&error.with_hint("pass `--vlan 10`"));
        assert_eq!(error.to_string(), "`svlan:` is set in `br0 --vlan 10`, or `--mtu`");
        assert_eq!(error.hints(), ["pass `vlan: 10`"]);
    }

    #[test]
    fn commands_and_foreign_options_stay() {
        for text in [
            "register it: netpipe network add lan --vlan 10",
            "repeat `netpipe tunnel add` with another --vlan",
            "pass --mtu to `netpipe attach` instead",
            "pass --ip-range, or  rename `a--mtu` -- ",
        ] {
            assert_eq!(respell(OptionSyntax::Driver, text), text);
        }
    }
}
