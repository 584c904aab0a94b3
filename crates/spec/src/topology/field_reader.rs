//! Reading the tree: keys are known ones, values pass their grammars, and whatever does not
//! is noted with its place. Reading goes on, so that all of a file's mistakes are told at once.

use std::str::FromStr;
use std::sync::LazyLock;

use super::problem::{FilePosition, FileProblems};
use super::yaml_tree::{YamlMapEntry, YamlNode, YamlValue};
use crate::{escape_and_truncate, invalid_value_error, join_with_commas, parse_digits_only_number};
use netpipe_base::{Error, Result};

/// A key that a mapping may have.
#[derive(Debug, Clone, Copy)]
pub(super) struct AllowedYamlKey {
    /// Its name, the option's.
    pub name: &'static str,
    /// Another spelling of one that may have several values.
    pub plural: Option<&'static str>,
}

/// The keys of a kind of mapping.
pub(super) type AllowedYamlKeys = LazyLock<Vec<AllowedYamlKey>>;

/// Keys by their names; behind a slash stands the other spelling.
pub(super) fn allowed_keys_from_names(names: &'static str) -> Vec<AllowedYamlKey> {
    let key = |text: &'static str| match text.split_once('/') {
        Some((name, plural)) => (name, Some(plural)),
        None => (text, None),
    };
    let keys = names.split_whitespace().map(key);
    keys.map(|(name, plural)| AllowedYamlKey { name, plural })
        .collect()
}

/// How alike two words must be for one to be taken for the other, 0 to 1.
const MIN_TYPO_SIMILARITY: f64 = 0.75;

/// The longest word that may be a known one misspelt.
const MAX_TYPO_KEY_BYTES: usize = 64;

/// The known word that is nearest to this one, if one is near.
pub(super) fn find_similar_key<'w>(
    word: &str,
    known: impl Iterator<Item = &'w str>,
) -> Option<&'w str> {
    if word.len() > MAX_TYPO_KEY_BYTES {
        return None;
    }
    let word = word.to_lowercase().replace('_', "-");
    let scored = known.map(|other| (strsim::jaro_winkler(&word, other), other));
    scored
        .filter(|(score, _)| *score >= MIN_TYPO_SIMILARITY)
        .max_by(|one, other| one.0.total_cmp(&other.0))
        .map(|(_, other)| other)
}

/// A mapping with the keys it may have.
pub(super) struct MappingFields<'n> {
    pub spot: FilePosition,
    /// Its name in messages.
    pub path: String,
    found: Vec<(&'static str, &'n YamlMapEntry)>,
}

fn not_a_mapping_error(node: &YamlNode, known: &[AllowedYamlKey]) -> Error {
    let words: Vec<_> = known.iter().take(3).map(|key| key.name).collect();
    let words = words.join(": …, ");
    Error::usage(format!(
        "this is {}, not a mapping",
        node.type_description()
    ))
    .with_hint(format!("write keys with values: {words}: …"))
}

/// Reads a mapping; what of it is no known key is a problem.
pub(super) fn parse_mapping_with_known_keys<'n>(
    node: &'n YamlNode,
    path: &str,
    known: &[AllowedYamlKey],
    problems: &mut FileProblems,
) -> Option<MappingFields<'n>> {
    let entries: &[YamlMapEntry] = match &node.value {
        YamlValue::Map(entries) => entries,
        YamlValue::Empty => &[],
        _ => {
            problems.add(node.spot, path, not_a_mapping_error(node, known));
            return None;
        }
    };
    let mut found: Vec<(&'static str, &YamlMapEntry)> = Vec::with_capacity(entries.len());
    for entry in entries {
        let key = known
            .iter()
            .find(|key| key.name == entry.key || key.plural == Some(entry.key.as_str()));
        match key {
            Some(key) if found.iter().any(|(name, _)| *name == key.name) => {
                let plural = key.plural.unwrap_or(key.name);
                let error = Error::usage(format!("both `{}` and `{plural}` are given", key.name))
                    .with_hint("they mean the same: specify one, with a list");
                problems.add(entry.spot, path, error);
            }
            Some(key) => found.push((key.name, entry)),
            None => problems.add_lazily(entry.spot, path, || unknown_key_error(&entry.key, known)),
        }
    }
    Some(MappingFields {
        spot: node.spot,
        path: path.to_owned(),
        found,
    })
}

fn unknown_key_error(key: &str, known: &[AllowedYamlKey]) -> Error {
    let spellings = known.iter().map(|key| [Some(key.name), key.plural]);
    let names = spellings.flatten().flatten();
    let error = Error::usage(format!("unknown key `{}`", escape_and_truncate(key)));
    match find_similar_key(key, names.clone()) {
        Some(near) => error.with_hint(format!("did you mean `{near}`?")),
        None => {
            let names = join_with_commas(known.iter().map(|key| key.name));
            error.with_hint(format!("the keys are: {names}"))
        }
    }
}

/// A boolean as YAML's core schema spells it (YAML 1.2.2 section 10.3.2).
pub(super) fn parse_yaml_bool(text: &str) -> Option<bool> {
    match text {
        "true" | "True" | "TRUE" => Some(true),
        "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

impl<'n> MappingFields<'n> {
    /// The path of one of its keys.
    pub fn key_path(&self, key: &str) -> String {
        join_key_path(&self.path, key)
    }

    /// The value of a key, if it is given.
    pub fn value_node(&self, key: &str) -> Option<&'n YamlNode> {
        let (_, entry) = self.found.iter().find(|(name, _)| *name == key)?;
        Some(&entry.node)
    }

    /// The one value of a key by a grammar.
    pub fn parse_one_with<T>(
        &self,
        key: &str,
        problems: &mut FileProblems,
        grammar: impl Fn(&str) -> Result<T>,
    ) -> Option<T> {
        let node = self.value_node(key)?;
        parse_scalar(node, &self.key_path(key), problems, grammar)
    }

    /// The one value of a key by the grammar of its type.
    pub fn parse_one<T: FromStr<Err = Error>>(
        &self,
        key: &str,
        problems: &mut FileProblems,
    ) -> Option<T> {
        self.parse_one_with(key, problems, str::parse)
    }

    /// All values of a key, one or a list, by a grammar.
    pub fn parse_list_with<T>(
        &self,
        key: &str,
        problems: &mut FileProblems,
        grammar: impl Fn(&str) -> Result<T>,
    ) -> Vec<T> {
        let Some(node) = self.value_node(key) else {
            return Vec::new();
        };
        parse_one_or_many(node, &self.key_path(key), |node, path| {
            parse_scalar(node, path, problems, &grammar)
        })
    }

    /// The same by the grammar of their type.
    pub fn parse_list<T: FromStr<Err = Error>>(
        &self,
        key: &str,
        problems: &mut FileProblems,
    ) -> Vec<T> {
        self.parse_list_with(key, problems, str::parse)
    }

    /// The values of a key that may also have commas between them, as netpipe prints them.
    pub fn parse_comma_list_with<T>(
        &self,
        key: &str,
        problems: &mut FileProblems,
        grammar: impl Fn(&str) -> Result<T>,
    ) -> Vec<T> {
        let lists = self.parse_list_with(key, problems, |text| {
            let parts = text.split(',').map(|part| grammar(part.trim()));
            parts.collect::<Result<Vec<T>>>()
        });
        lists.into_iter().flatten().collect()
    }

    /// The same by the grammar of their type.
    pub fn parse_comma_list<T: FromStr<Err = Error>>(
        &self,
        key: &str,
        problems: &mut FileProblems,
    ) -> Vec<T> {
        self.parse_comma_list_with(key, problems, str::parse)
    }

    /// One text, or a list of the parts between its separators.
    pub fn parse_joined_list<T>(
        &self,
        key: &str,
        separator: &str,
        problems: &mut FileProblems,
        grammar: impl Fn(&str) -> Result<T>,
    ) -> Option<T> {
        let node = self.value_node(key)?;
        let before = problems.count();
        let entries = self.parse_list_with(key, problems, |text| Ok(text.to_owned()));
        if problems.count() > before {
            return None;
        }
        problems.ok_or_add(
            node.spot,
            &self.key_path(key),
            grammar(&entries.join(separator)),
        )
    }

    /// Whether a switch is on.
    pub fn parse_flag(&self, key: &str, problems: &mut FileProblems) -> bool {
        let read = self.parse_one_with(key, problems, |text| {
            parse_yaml_bool(text).ok_or_else(|| {
                Error::usage(format!(
                    "`{}` is neither true nor false",
                    escape_and_truncate(text)
                ))
                .with_hint("write true, or leave it out")
            })
        });
        read.unwrap_or_default()
    }

    /// Notes that a key is missing, with what could be written.
    pub fn report_missing_key(&self, key: &str, hint: &str, problems: &mut FileProblems) {
        let error = Error::usage(format!("there is no `{key}`")).with_hint(hint);
        problems.add(self.spot, &self.path, error);
    }

    /// The same unless it is there.
    pub fn require_key(&self, key: &str, hint: &str, problems: &mut FileProblems) {
        if self.value_node(key).is_none() {
            self.report_missing_key(key, hint, problems);
        }
    }

    /// Notes a problem of one of its keys.
    pub fn report_error_at_key(&self, key: &str, problems: &mut FileProblems, error: Error) {
        let spot = self.value_node(key).map_or(self.spot, |node| node.spot);
        problems.add(spot, &self.key_path(key), error);
    }
}

/// The path of a part.
pub(super) fn join_key_path(path: &str, key: &str) -> String {
    if path.is_empty() {
        escape_and_truncate(key)
    } else {
        format!("{path}.{}", escape_and_truncate(key))
    }
}

/// Reads one thing, or each of a list.
pub(super) fn parse_one_or_many<T>(
    node: &YamlNode,
    path: &str,
    mut read: impl FnMut(&YamlNode, &str) -> Option<T>,
) -> Vec<T> {
    let YamlValue::List(list) = &node.value else {
        return read(node, path).into_iter().collect();
    };
    let items = list.iter().enumerate();
    items
        .filter_map(|(nth, item)| read(item, &format!("{path}[{nth}]")))
        .collect()
}

/// A value that has to be a text, by a grammar.
pub(super) fn parse_scalar<T>(
    node: &YamlNode,
    path: &str,
    problems: &mut FileProblems,
    grammar: impl Fn(&str) -> Result<T>,
) -> Option<T> {
    let read = match &node.value {
        YamlValue::Text(text) => grammar(text),
        YamlValue::Empty => {
            Err(Error::usage("there is no value").with_hint("specify one, or leave the key out"))
        }
        _ => Err(Error::usage(format!(
            "this is {}, not one value",
            node.type_description()
        ))
        .with_hint("quote a text that starts with `[` or `{`")),
    };
    problems.ok_or_add(node.spot, path, read)
}

/// A number.
pub(super) fn parse_u32(text: &str) -> Result<u32> {
    let hint = "write digits, up to 4294967295";
    parse_digits_only_number(text).ok_or_else(|| invalid_value_error(text, "a number", hint))
}

/// A number of seconds to wait, up to `longest`.
pub(super) fn parse_wait_seconds(text: &str, longest: u32, hint: &str) -> Result<u32> {
    let seconds =
        crate::parse_duration_as_seconds(text).filter(|seconds| (1..=longest).contains(seconds));
    seconds.ok_or_else(|| invalid_value_error(text, "a time to wait", hint))
}
