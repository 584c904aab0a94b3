//! Writing a topology, in the block style of YAML with lists of values in one line.

use std::fmt::Write as _;

use serde::ser::{Serialize, Serializer};

use crate::{collect_given_option_values, join_with_commas};

/// A part of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum YamlOutputNode {
    Text(String),
    List(Vec<YamlOutputNode>),
    /// A mapping, in order.
    Map(Vec<(String, YamlOutputNode)>),
}

/// A mapping being filled.
#[derive(Debug, Default)]
pub struct MappingBuilder(Vec<(String, YamlOutputNode)>);

impl MappingBuilder {
    pub fn new() -> Self {
        Self::default()
    }

    #[allow(clippy::needless_pass_by_value)] // Whatever can be written, owned or not.
    pub fn add_node(&mut self, key: impl ToString, part: YamlOutputNode) {
        self.0.push((key.to_string(), part));
    }

    #[allow(clippy::needless_pass_by_value)] // As above.
    pub fn add_value(&mut self, key: &str, value: impl ToString) {
        self.add_node(key, YamlOutputNode::Text(value.to_string()));
    }

    /// Adds a value if there is one.
    pub fn add_optional(&mut self, key: &str, value: Option<impl ToString>) {
        if let Some(value) = value {
            self.add_value(key, value);
        }
    }

    /// Adds a switch if it is on.
    pub fn add_flag(&mut self, key: &str, on: bool) {
        if on {
            self.add_value(key, true);
        }
    }

    /// Adds values if there are any: one by itself, several as a list.
    pub fn add_values(&mut self, key: &str, values: impl IntoIterator<Item = impl ToString>) {
        let parts = values
            .into_iter()
            .map(|value| YamlOutputNode::Text(value.to_string()));
        let mut parts: Vec<YamlOutputNode> = parts.collect();
        if parts.len() > 1 {
            self.add_node(key, YamlOutputNode::List(parts));
        } else if let Some(part) = parts.pop() {
            self.add_node(key, part);
        }
    }

    /// Adds the declared options that differ from their defaults.
    pub fn add_options(&mut self, options: &(impl clap::Args + Serialize)) {
        for option in collect_given_option_values(options) {
            self.add_values(&option.key, option.values);
        }
    }

    /// Adds a mapping if anything is in it.
    pub fn add_section(&mut self, key: &str, filled: Self) {
        if !filled.0.is_empty() {
            self.add_node(key, filled.into());
        }
    }

    /// Sorts the keys as the words of `order`. Other keys follow.
    pub fn sort_keys(&mut self, order: &str) {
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

impl From<MappingBuilder> for YamlOutputNode {
    fn from(filled: MappingBuilder) -> Self {
        Self::Map(filled.0)
    }
}

impl YamlOutputNode {
    pub fn to_yaml(&self) -> String {
        let mut out = String::new();
        self.append_yaml(&mut out, 0, false);
        out
    }

    fn is_single_line(&self) -> bool {
        match self {
            Self::Text(_) => true,
            Self::List(list) => list.iter().all(|part| matches!(part, Self::Text(_))),
            Self::Map(entries) => entries.is_empty(),
        }
    }

    /// Writes it at an indentation; `inline` if the line has begun.
    fn append_yaml(&self, out: &mut String, indent: usize, inline: bool) {
        let pad = " ".repeat(indent);
        match self {
            Self::Text(text) => out.push_str(&quote_if_needed(text)),
            Self::List(list) if self.is_single_line() => {
                let words = list.iter().map(|part| match part {
                    Self::Text(text) => quote_if_needed(text),
                    _ => String::new(),
                });
                let _ = write!(out, "[{}]", join_with_commas(words));
            }
            Self::List(list) => {
                for item in list {
                    let _ = write!(out, "{pad}- ");
                    item.append_yaml(out, indent + 2, true);
                    if item.is_single_line() {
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
                    let _ = write!(out, "{}:", quote_if_needed(key));
                    if part.is_single_line() {
                        out.push(' ');
                        part.append_yaml(out, indent, true);
                        out.push('\n');
                    } else {
                        out.push('\n');
                        part.append_yaml(out, indent + 2, false);
                    }
                }
            }
        }
    }
}

/// A text as YAML reads it back: plain where that is beyond doubt, in JSON's quotes else.
fn quote_if_needed(text: &str) -> String {
    let plain = text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "._/:@=+-%".contains(c))
        && text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '/')
        && !text.ends_with(':')
        && !["null", "Null", "NULL"].contains(&text);
    if plain {
        text.to_owned()
    } else {
        serde_json::Value::String(text.to_owned()).to_string()
    }
}

impl Serialize for YamlOutputNode {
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
    use super::{MappingBuilder, YamlOutputNode};
    use crate::topology::problem::FileProblems;
    use crate::topology::yaml_tree::{YamlNode, YamlValue, parse};

    fn node_to_output(node: &YamlNode) -> YamlOutputNode {
        match &node.value {
            YamlValue::Empty => panic!("{} has no value", node.spot),
            YamlValue::Text(text) => YamlOutputNode::Text(text.clone()),
            YamlValue::List(list) => {
                YamlOutputNode::List(list.iter().map(|node| node_to_output(node)).collect())
            }
            YamlValue::Map(entries) => {
                let entries = entries.iter();
                YamlOutputNode::Map(
                    entries
                        .map(|one| (one.key.clone(), node_to_output(&one.node)))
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
            let mut one = MappingBuilder::new();
            one.add_value("key", text);
            one.add_values("list", [text, text]);
            // As the ports of a bridge: names, then mappings.
            let mapping =
                YamlOutputNode::Map(vec![(text.into(), YamlOutputNode::Text(text.into()))]);
            one.add_node(
                "mixed",
                YamlOutputNode::List(vec![YamlOutputNode::Text(text.into()), mapping]),
            );
            let mut file = MappingBuilder::new();
            file.add_node(format!("k{text}"), YamlOutputNode::List(vec![one.into()]));
            let file = YamlOutputNode::from(file);
            let root = parse(&file.to_yaml(), &mut FileProblems::default()).unwrap();
            assert_eq!(node_to_output(&root), file);
        }
    }
}
