//! Writing a topology, in the block style of YAML with lists of values in one line.

use std::fmt::Write as _;

use serde::ser::{Serialize, Serializer};

use crate::{list_options, listed};

/// A part of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    Text(String),
    List(Vec<Part>),
    /// A mapping, in order.
    Map(Vec<(String, Part)>),
}

/// A mapping being filled.
#[derive(Debug, Default)]
pub struct Fill(Vec<(String, Part)>);

impl Fill {
    pub fn new() -> Self {
        Self::default()
    }

    #[allow(clippy::needless_pass_by_value)] // Whatever can be written, owned or not.
    pub fn part(&mut self, key: impl ToString, part: Part) {
        self.0.push((key.to_string(), part));
    }

    #[allow(clippy::needless_pass_by_value)] // As above.
    pub fn value(&mut self, key: &str, value: impl ToString) {
        self.part(key, Part::Text(value.to_string()));
    }

    /// Adds a value if there is one.
    pub fn some(&mut self, key: &str, value: Option<impl ToString>) {
        if let Some(value) = value {
            self.value(key, value);
        }
    }

    /// Adds a switch if it is on.
    pub fn flag(&mut self, key: &str, on: bool) {
        if on {
            self.value(key, true);
        }
    }

    /// Adds values if there are any: one by itself, several as a list.
    pub fn all(&mut self, key: &str, values: impl IntoIterator<Item = impl ToString>) {
        let parts = values
            .into_iter()
            .map(|value| Part::Text(value.to_string()));
        let mut parts: Vec<Part> = parts.collect();
        if parts.len() > 1 {
            self.part(key, Part::List(parts));
        } else if let Some(part) = parts.pop() {
            self.part(key, part);
        }
    }

    /// Adds the declared options that differ from their defaults.
    pub fn add_options(&mut self, options: &(impl clap::Args + Serialize)) {
        for option in list_options(options) {
            self.all(&option.key, option.values);
        }
    }

    /// Adds a mapping if anything is in it.
    pub fn section(&mut self, key: &str, filled: Self) {
        if !filled.0.is_empty() {
            self.part(key, filled.into());
        }
    }

    /// Sorts the keys as the words of `order`. Other keys follow.
    pub fn sort(&mut self, order: &str) {
        let rank = |key: &str| {
            order
                .split_whitespace()
                .take_while(|word| *word != key)
                .count()
        };
        self.0.sort_by_cached_key(|(key, _)| rank(key));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<Fill> for Part {
    fn from(filled: Fill) -> Self {
        Self::Map(filled.0)
    }
}

impl Part {
    pub fn to_yaml(&self) -> String {
        let mut out = String::new();
        self.write(&mut out, 0, false);
        out
    }

    fn is_flat(&self) -> bool {
        match self {
            Self::Text(_) => true,
            Self::List(list) => list.iter().all(|part| matches!(part, Self::Text(_))),
            Self::Map(entries) => entries.is_empty(),
        }
    }

    /// Writes it at an indentation; `inline` if the line has begun.
    fn write(&self, out: &mut String, indent: usize, inline: bool) {
        let pad = " ".repeat(indent);
        match self {
            Self::Text(text) => out.push_str(&quoted(text)),
            Self::List(list) if self.is_flat() => {
                let words = list.iter().map(|part| match part {
                    Self::Text(text) => quoted(text),
                    _ => String::new(),
                });
                let _ = write!(out, "[{}]", listed(words));
            }
            Self::List(list) => {
                for item in list {
                    let _ = write!(out, "{pad}- ");
                    item.write(out, indent + 2, true);
                    if item.is_flat() {
                        out.push('\n');
                    }
                }
            }
            Self::Map(entries) if entries.is_empty() => out.push_str("{}"),
            Self::Map(entries) => {
                for (nth, (key, part)) in entries.iter().enumerate() {
                    if nth > 0 || !inline {
                        out.push_str(&pad);
                    }
                    let _ = write!(out, "{}:", quoted(key));
                    if part.is_flat() {
                        out.push(' ');
                        part.write(out, indent, true);
                        out.push('\n');
                    } else {
                        out.push('\n');
                        part.write(out, indent + 2, false);
                    }
                }
            }
        }
    }
}

/// A text as YAML reads it back: plain where that is beyond doubt, in JSON's quotes else.
fn quoted(text: &str) -> String {
    let plain = text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "._/:@=+-%".contains(c))
        && text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '/')
        && !text.ends_with(':')
        && !["null", "Null", "NULL"].contains(&text);
    match plain {
        true => text.to_owned(),
        false => serde_json::Value::String(text.to_owned()).to_string(),
    }
}

impl Serialize for Part {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Text(text) => out.serialize_str(text),
            Self::List(list) => out.collect_seq(list),
            Self::Map(entries) => out.collect_map(entries.iter().map(|(key, part)| (key, part))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Fill, Part};
    use crate::topology::problem::Problems;
    use crate::topology::tree::{Node, Value, parse};

    fn part(node: &Node) -> Part {
        match &node.value {
            Value::Empty => panic!("{} has no value", node.spot),
            Value::Text(text) => Part::Text(text.clone()),
            Value::List(list) => Part::List(list.iter().map(|node| part(node)).collect()),
            Value::Map(entries) => {
                let entries = entries.iter();
                Part::Map(
                    entries
                        .map(|one| (one.key.clone(), part(&one.node)))
                        .collect(),
                )
            }
        }
    }

    #[test]
    fn what_is_written_is_read_back() {
        let words =
            "10.0.0.5/24 fd00:: ::1/128 null #x ~ é\"\\ a,b [x] 10,20-29,native=5 netns:blue
                     *x &x !x << 02:00:00:00:00:01";
        let others = ["", "a: b", "- x", "x #y", "a\nb"];
        for text in words.split_whitespace().chain(others) {
            let mut one = Fill::new();
            one.value("key", text);
            one.all("list", [text, text]);
            // As the ports of a bridge: names, then mappings.
            let mapping = Part::Map(vec![(text.into(), Part::Text(text.into()))]);
            one.part("mixed", Part::List(vec![Part::Text(text.into()), mapping]));
            let mut file = Fill::new();
            file.part(format!("k{text}"), Part::List(vec![one.into()]));
            let file = Part::from(file);
            let root = parse(&file.to_yaml(), &mut Problems::default()).unwrap();
            assert_eq!(part(&root), file);
        }
    }
}
