//! Reading the tree: keys are known ones, values pass their grammars, and whatever does not
//! is noted with its place. Reading goes on, so that all of a file's mistakes are told at once.

use std::str::FromStr;
use std::sync::LazyLock;

use super::problem::{Problems, Spot};
use super::tree::{Entry, Node, Value};
use crate::{digits, listed, refused, shown};
use netpipe_base::{Error, Result};

/// A key that a mapping may have.
#[derive(Debug, Clone, Copy)]
pub(super) struct Key {
    /// Its name, the option's.
    pub name: &'static str,
    /// Another spelling of one that may have several values.
    pub plural: Option<&'static str>,
}

/// The keys of a kind of mapping.
pub(super) type Keys = LazyLock<Vec<Key>>;

/// Keys by their names; behind a slash stands the other spelling.
pub(super) fn keys(names: &'static str) -> Vec<Key> {
    let key = |text: &'static str| match text.split_once('/') {
        Some((name, plural)) => (name, Some(plural)),
        None => (text, None),
    };
    let keys = names.split_whitespace().map(key);
    keys.map(|(name, plural)| Key { name, plural }).collect()
}

/// How alike two words must be for one to be taken for the other, 0 to 1.
const ALIKE: f64 = 0.75;

/// The longest word that may be a known one misspelt.
const LONGEST: usize = 64;

/// The known word that is nearest to this one, if one is near.
pub(super) fn nearest<'w>(word: &str, known: impl Iterator<Item = &'w str>) -> Option<&'w str> {
    if word.len() > LONGEST {
        return None;
    }
    let word = word.to_lowercase().replace('_', "-");
    let scored = known.map(|other| (strsim::jaro_winkler(&word, other), other));
    scored
        .filter(|(score, _)| *score >= ALIKE)
        .max_by(|one, other| one.0.total_cmp(&other.0))
        .map(|(_, other)| other)
}

/// A mapping with the keys it may have.
pub(super) struct Fields<'n> {
    pub spot: Spot,
    /// Its name in messages.
    pub path: String,
    found: Vec<(&'static str, &'n Entry)>,
}

fn no_mapping(node: &Node, known: &[Key]) -> Error {
    let words: Vec<_> = known.iter().take(3).map(|key| key.name).collect();
    let words = words.join(": …, ");
    Error::usage(format!("this is {}, not a mapping", node.kind()))
        .hint(format!("write keys with values: {words}: …"))
}

/// Reads a mapping; what of it is no known key is a problem.
pub(super) fn fields<'n>(
    node: &'n Node,
    path: &str,
    known: &[Key],
    problems: &mut Problems,
) -> Option<Fields<'n>> {
    let entries: &[Entry] = match &node.value {
        Value::Map(entries) => entries,
        Value::Empty => &[],
        _ => {
            problems.add(node.spot, path, no_mapping(node, known));
            return None;
        }
    };
    let mut found: Vec<(&'static str, &Entry)> = Vec::with_capacity(entries.len());
    for entry in entries {
        let key = known
            .iter()
            .find(|key| key.name == entry.key || key.plural == Some(entry.key.as_str()));
        match key {
            Some(key) if found.iter().any(|(name, _)| *name == key.name) => {
                let plural = key.plural.unwrap_or(key.name);
                let error = Error::usage(format!("both `{}` and `{plural}` are given", key.name))
                    .hint("they mean the same: specify one, with a list");
                problems.add(entry.spot, path, error);
            }
            Some(key) => found.push((key.name, entry)),
            None => problems.add_with(entry.spot, path, || unknown(&entry.key, known)),
        }
    }
    Some(Fields {
        spot: node.spot,
        path: path.to_owned(),
        found,
    })
}

fn unknown(key: &str, known: &[Key]) -> Error {
    let spellings = known.iter().map(|key| [Some(key.name), key.plural]);
    let names = spellings.flatten().flatten();
    let error = Error::usage(format!("unknown key `{}`", shown(key)));
    match nearest(key, names.clone()) {
        Some(near) => error.hint(format!("did you mean `{near}`?")),
        None => {
            let names = listed(known.iter().map(|key| key.name));
            error.hint(format!("the keys are: {names}"))
        }
    }
}

/// A boolean as YAML's core schema spells it (YAML 1.2.2 section 10.3.2).
pub(super) fn boolean(text: &str) -> Option<bool> {
    match text {
        "true" | "True" | "TRUE" => Some(true),
        "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

impl<'n> Fields<'n> {
    /// The path of one of its keys.
    pub fn path_of(&self, key: &str) -> String {
        join(&self.path, key)
    }

    /// The value of a key, if it is given.
    pub fn node(&self, key: &str) -> Option<&'n Node> {
        let (_, entry) = self.found.iter().find(|(name, _)| *name == key)?;
        Some(&entry.node)
    }

    /// The one value of a key by a grammar.
    pub fn parsed<T>(
        &self,
        key: &str,
        problems: &mut Problems,
        grammar: impl Fn(&str) -> Result<T>,
    ) -> Option<T> {
        let node = self.node(key)?;
        value(node, &self.path_of(key), problems, grammar)
    }

    /// The one value of a key by the grammar of its type.
    pub fn one<T: FromStr<Err = Error>>(&self, key: &str, problems: &mut Problems) -> Option<T> {
        self.parsed(key, problems, str::parse)
    }

    /// All values of a key, one or a list, by a grammar.
    pub fn all_parsed<T>(
        &self,
        key: &str,
        problems: &mut Problems,
        grammar: impl Fn(&str) -> Result<T>,
    ) -> Vec<T> {
        let Some(node) = self.node(key) else {
            return Vec::new();
        };
        each(node, &self.path_of(key), |node, path| {
            value(node, path, problems, &grammar)
        })
    }

    /// The same by the grammar of their type.
    pub fn all<T: FromStr<Err = Error>>(&self, key: &str, problems: &mut Problems) -> Vec<T> {
        self.all_parsed(key, problems, str::parse)
    }

    /// The values of a key that may also have commas between them, as netpipe prints them.
    pub fn several_parsed<T>(
        &self,
        key: &str,
        problems: &mut Problems,
        grammar: impl Fn(&str) -> Result<T>,
    ) -> Vec<T> {
        let lists = self.all_parsed(key, problems, |text| {
            let parts = text.split(',').map(|part| grammar(part.trim()));
            parts.collect::<Result<Vec<T>>>()
        });
        lists.into_iter().flatten().collect()
    }

    /// The same by the grammar of their type.
    pub fn several<T: FromStr<Err = Error>>(&self, key: &str, problems: &mut Problems) -> Vec<T> {
        self.several_parsed(key, problems, str::parse)
    }

    /// One text, or a list of the parts between its separators.
    pub fn joined<T>(
        &self,
        key: &str,
        separator: &str,
        problems: &mut Problems,
        grammar: impl Fn(&str) -> Result<T>,
    ) -> Option<T> {
        let (node, before) = (self.node(key)?, problems.count());
        let entries = self.all_parsed(key, problems, |text| Ok(text.to_owned()));
        if problems.count() > before {
            return None;
        }
        problems.sift(
            node.spot,
            &self.path_of(key),
            grammar(&entries.join(separator)),
        )
    }

    /// Whether a switch is on.
    pub fn flag(&self, key: &str, problems: &mut Problems) -> bool {
        let read = self.parsed(key, problems, |text| {
            boolean(text).ok_or_else(|| {
                Error::usage(format!("`{}` is neither true nor false", shown(text)))
                    .hint("write true, or leave it out")
            })
        });
        read.unwrap_or_default()
    }

    /// Notes that a key is missing, with what could be written.
    pub fn missing(&self, key: &str, hint: &str, problems: &mut Problems) {
        let error = Error::usage(format!("there is no `{key}`")).hint(hint);
        problems.add(self.spot, &self.path, error);
    }

    /// The same unless it is there.
    pub fn need(&self, key: &str, hint: &str, problems: &mut Problems) {
        if self.node(key).is_none() {
            self.missing(key, hint, problems);
        }
    }

    /// Notes a problem of one of its keys.
    pub fn refuse(&self, key: &str, problems: &mut Problems, error: Error) {
        let spot = self.node(key).map_or(self.spot, |node| node.spot);
        problems.add(spot, &self.path_of(key), error);
    }
}

/// The path of a part.
pub(super) fn join(path: &str, key: &str) -> String {
    match path.is_empty() {
        true => shown(key),
        false => format!("{path}.{}", shown(key)),
    }
}

/// Reads one thing, or each of a list.
pub(super) fn each<T>(
    node: &Node,
    path: &str,
    mut read: impl FnMut(&Node, &str) -> Option<T>,
) -> Vec<T> {
    let Value::List(list) = &node.value else {
        return read(node, path).into_iter().collect();
    };
    let items = list.iter().enumerate();
    items
        .filter_map(|(nth, item)| read(item, &format!("{path}[{nth}]")))
        .collect()
}

/// A value that has to be a text, by a grammar.
pub(super) fn value<T>(
    node: &Node,
    path: &str,
    problems: &mut Problems,
    grammar: impl Fn(&str) -> Result<T>,
) -> Option<T> {
    let read = match &node.value {
        Value::Text(text) => grammar(text),
        Value::Empty => {
            Err(Error::usage("there is no value").hint("specify one, or leave the key out"))
        }
        _ => Err(
            Error::usage(format!("this is {}, not one value", node.kind()))
                .hint("quote a text that starts with `[` or `{`"),
        ),
    };
    problems.sift(node.spot, path, read)
}

/// A number.
pub(super) fn number(text: &str) -> Result<u32> {
    let hint = "write digits, up to 4294967295";
    digits(text).ok_or_else(|| refused(text, "a number", hint))
}

/// A number of seconds to wait, up to `longest`.
pub(super) fn seconds(text: &str, longest: u32, hint: &str) -> Result<u32> {
    let seconds = crate::seconds(text).filter(|seconds| (1..=longest).contains(seconds));
    seconds.ok_or_else(|| refused(text, "a time to wait", hint))
}
