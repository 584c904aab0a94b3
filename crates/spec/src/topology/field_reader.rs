//! Reads typed values from the YAML of a topology file.
//!
//! So that the user hears of all mistakes at once, the readers do not return errors. They add each
//! one to `problems`, and then return `None` or skip the value. The methods that end in `_with`
//! take a parser instead of using `FromStr`.

use std::str::FromStr;

use super::allowed_keys::AllowedYamlKey;
use super::problem::{FilePosition, FileProblems};
use super::yaml_tree::{YamlMapEntry, YamlNode, YamlValue};
use crate::{escape_and_truncate, invalid_value_error, join_with_commas, parse_digits_only_number};
use netpipe_base::{Error, Result};

/// The entries of a YAML mapping whose keys have been checked against the allowed keys.
pub(super) struct MappingFields<'n> {
    pub position: FilePosition,
    /// The mapping's key path for messages, such as `attachments.web[0]`.
    pub path: String,
    /// The entries with known keys, each under the key's singular name.
    entries: Vec<(&'static str, &'n YamlMapEntry)>,
}

/// Reads a mapping, and adds a problem for each unknown or repeated key. A null value counts as an
/// empty mapping. Returns `None` for a list or any other scalar.
pub(super) fn parse_mapping_with_known_keys<'n>(
    node: &'n YamlNode,
    path: &str,
    allowed_keys: &[AllowedYamlKey],
    problems: &mut FileProblems,
) -> Option<MappingFields<'n>> {
    let entries: &[YamlMapEntry] = match &node.value {
        YamlValue::Map(entries) => entries,
        YamlValue::Empty => &[],
        _ => {
            problems.add(node.position, path, not_a_mapping_error(node, allowed_keys));
            return None;
        }
    };

    let mut known_entries: Vec<(&'static str, &YamlMapEntry)> = Vec::with_capacity(entries.len());
    for entry in entries {
        let key = allowed_keys
            .iter()
            .find(|key| key.name == entry.key || key.plural == Some(entry.key.as_str()));
        let Some(key) = key else {
            problems.add_lazily_built_problem(entry.position, path, || {
                unknown_key_error(&entry.key, allowed_keys)
            });
            continue;
        };

        // Report a key that is given in both its singular and its plural spelling. No other
        // repetition is possible, because the YAML tree has no duplicate keys.
        if known_entries.iter().any(|(name, _)| *name == key.name) {
            let plural = key.plural.unwrap_or(key.name);
            let error = Error::usage(format!("both `{}` and `{plural}` are given", key.name))
                .with_hint("they mean the same: specify one, with a list");
            problems.add(entry.position, path, error);
        } else {
            known_entries.push((key.name, entry));
        }
    }

    Some(MappingFields { position: node.position, path: path.to_owned(), entries: known_entries })
}

impl<'n> MappingFields<'n> {
    pub fn key_path(&self, key: &str) -> String {
        join_key_path(&self.path, key)
    }

    pub fn value_node(&self, key: &str) -> Option<&'n YamlNode> {
        let (_, entry) = self.entries.iter().find(|(name, _)| *name == key)?;
        Some(&entry.node)
    }

    /// Parses the single value of `key` with `parse`. Returns `None` if the key is absent, or after
    /// adding a problem.
    pub fn parse_one_with<T>(
        &self,
        key: &str,
        problems: &mut FileProblems,
        parse: impl Fn(&str) -> Result<T>,
    ) -> Option<T> {
        let node = self.value_node(key)?;
        parse_scalar(node, &self.key_path(key), problems, parse)
    }

    pub fn parse_one<T: FromStr<Err = Error>>(
        &self,
        key: &str,
        problems: &mut FileProblems,
    ) -> Option<T> {
        self.parse_one_with(key, problems, str::parse)
    }

    /// Parses the value of `key`, which is a single value or a list, with `parse`. Invalid values
    /// are reported and skipped.
    pub fn parse_list_with<T>(
        &self,
        key: &str,
        problems: &mut FileProblems,
        parse: impl Fn(&str) -> Result<T>,
    ) -> Vec<T> {
        let Some(node) = self.value_node(key) else {
            return Vec::new();
        };
        parse_one_or_many(node, &self.key_path(key), |node, path| {
            parse_scalar(node, path, problems, &parse)
        })
    }

    pub fn parse_list<T: FromStr<Err = Error>>(
        &self,
        key: &str,
        problems: &mut FileProblems,
    ) -> Vec<T> {
        self.parse_list_with(key, problems, str::parse)
    }

    /// Parses the values of `key` with `parse`, also splitting each value at commas, because
    /// netpipe prints lists that way.
    pub fn parse_comma_list_with<T>(
        &self,
        key: &str,
        problems: &mut FileProblems,
        parse: impl Fn(&str) -> Result<T>,
    ) -> Vec<T> {
        let lists = self.parse_list_with(key, problems, |text| {
            text.split(',').map(|part| parse(part.trim())).collect::<Result<Vec<T>>>()
        });
        lists.into_iter().flatten().collect()
    }

    pub fn parse_comma_list<T: FromStr<Err = Error>>(
        &self,
        key: &str,
        problems: &mut FileProblems,
    ) -> Vec<T> {
        self.parse_comma_list_with(key, problems, str::parse)
    }

    /// Parses the value of `key` as one text. If the value is a YAML list, its items are first
    /// joined with `separator`.
    pub fn parse_yaml_list_as_joined_text<T>(
        &self,
        key: &str,
        separator: &str,
        problems: &mut FileProblems,
        parse: impl Fn(&str) -> Result<T>,
    ) -> Option<T> {
        let node = self.value_node(key)?;
        let initial_problem_count = problems.count();
        let entries = self.parse_list_with(key, problems, |text| Ok(text.to_owned()));
        if problems.count() > initial_problem_count {
            return None;
        }

        problems.ok_or_record_problem(
            node.position,
            &self.key_path(key),
            parse(&entries.join(separator)),
        )
    }

    /// Parses a boolean key. Returns `false` if the key is absent or invalid.
    pub fn parse_flag(&self, key: &str, problems: &mut FileProblems) -> bool {
        let flag = self.parse_one_with(key, problems, |text| {
            parse_yaml_bool(text).ok_or_else(|| {
                Error::usage(format!("`{}` is neither true nor false", escape_and_truncate(text)))
                    .with_hint("write true, or omit it")
            })
        });
        flag.unwrap_or_default()
    }

    pub fn report_missing_key(&self, key: &str, hint: &str, problems: &mut FileProblems) {
        let error = Error::usage(format!("`{key}` is missing")).with_hint(hint);
        problems.add(self.position, &self.path, error);
    }

    pub fn require_key(&self, key: &str, hint: &str, problems: &mut FileProblems) {
        if self.value_node(key).is_none() {
            self.report_missing_key(key, hint, problems);
        }
    }

    /// Adds a problem at the position of the value of `key`, or of the mapping if the key is
    /// absent.
    pub fn report_error_at_key(&self, key: &str, problems: &mut FileProblems, error: Error) {
        let position = self.value_node(key).map_or(self.position, |node| node.position);
        problems.add(position, &self.key_path(key), error);
    }
}

fn not_a_mapping_error(node: &YamlNode, allowed_keys: &[AllowedYamlKey]) -> Error {
    let example_keys: Vec<_> = allowed_keys.iter().take(3).map(|key| key.name).collect();
    let example_keys = example_keys.join(": …, ");
    Error::usage(format!("expected a mapping, found {}", node.type_description()))
        .with_hint(format!("write keys with values: {example_keys}: …"))
}

fn unknown_key_error(key: &str, allowed_keys: &[AllowedYamlKey]) -> Error {
    let names =
        allowed_keys.iter().flat_map(|allowed| [Some(allowed.name), allowed.plural]).flatten();
    let error = Error::usage(format!("unknown key `{}`", escape_and_truncate(key)));
    match find_similar_key(key, names.clone()) {
        Some(similar_key) => error.with_hint(format!("did you mean `{similar_key}`?")),
        None => {
            let names = join_with_commas(allowed_keys.iter().map(|allowed| allowed.name));
            error.with_hint(format!("the keys are: {names}"))
        }
    }
}

/// The minimum Jaro-Winkler similarity, from 0 to 1, at which an unknown key counts as a typo of a
/// known key.
const MIN_TYPO_SIMILARITY: f64 = 0.75;

const MAX_TYPO_KEY_BYTES: usize = 64;

pub(super) fn find_similar_key<'w>(
    key: &str,
    known_keys: impl Iterator<Item = &'w str>,
) -> Option<&'w str> {
    if key.len() > MAX_TYPO_KEY_BYTES {
        return None;
    }

    let key = key.to_lowercase().replace('_', "-");
    known_keys
        .map(|known_key| (strsim::jaro_winkler(&key, known_key), known_key))
        .filter(|(score, _)| *score >= MIN_TYPO_SIMILARITY)
        .max_by(|(a, _), (b, _)| a.total_cmp(b))
        .map(|(_, known_key)| known_key)
}

/// Parses a boolean as YAML's core schema spells it (YAML 1.2.2 section 10.3.2).
pub(crate) fn parse_yaml_bool(text: &str) -> Option<bool> {
    match text {
        "true" | "True" | "TRUE" => Some(true),
        "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// Appends `key` to a dotted key path, escaping the key for use in messages.
pub(super) fn join_key_path(path: &str, key: &str) -> String {
    if path.is_empty() {
        escape_and_truncate(key)
    } else {
        format!("{path}.{}", escape_and_truncate(key))
    }
}

/// Parses each item of a list, or the node itself if it is not a list. Items for which `parse_item`
/// returns `None` are skipped.
pub(super) fn parse_one_or_many<T>(
    node: &YamlNode,
    path: &str,
    mut parse_item: impl FnMut(&YamlNode, &str) -> Option<T>,
) -> Vec<T> {
    let YamlValue::List(list) = &node.value else {
        return parse_item(node, path).into_iter().collect();
    };

    list.iter()
        .enumerate()
        .filter_map(|(index, item)| parse_item(item, &format!("{path}[{index}]")))
        .collect()
}

/// Parses a scalar node with `parse`. Adds a problem and returns `None` if the node is empty, not a
/// scalar, or invalid.
pub(super) fn parse_scalar<T>(
    node: &YamlNode,
    path: &str,
    problems: &mut FileProblems,
    parse: impl Fn(&str) -> Result<T>,
) -> Option<T> {
    let result = match &node.value {
        YamlValue::Text(text) => parse(text),
        YamlValue::Empty => {
            Err(Error::usage("the value is missing").with_hint("specify one, or omit the key"))
        }
        _ => {
            Err(Error::usage(format!("expected a single value, found {}", node.type_description()))
                .with_hint("quote a string that starts with `[` or `{`"))
        }
    };
    problems.ok_or_record_problem(node.position, path, result)
}

pub(super) fn parse_u32(text: &str) -> Result<u32> {
    let hint = "write digits, up to 4294967295";
    parse_digits_only_number(text).ok_or_else(|| invalid_value_error(text, "a number", hint))
}

/// Parses a duration into a number of seconds from 1 to `max_seconds`.
pub(super) fn parse_wait_seconds(text: &str, max_seconds: u32, hint: &str) -> Result<u32> {
    let seconds = crate::parse_duration_as_seconds(text)
        .filter(|seconds| (1..=max_seconds).contains(seconds));
    seconds.ok_or_else(|| invalid_value_error(text, "a time to wait", hint))
}
