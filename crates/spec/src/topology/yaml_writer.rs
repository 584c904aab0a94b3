//! Writes the YAML that `netpipe export` prints. People edit that file, so keys keep the caller's
//! order, a list of scalars stays on one line, and simple text is left unquoted.

use std::fmt::Write as _;

use serde::ser::{Serialize, Serializer};

use crate::{collect_given_option_values, join_with_commas};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum YamlOutputNode {
    Text(String),
    List(Vec<YamlOutputNode>),
    /// A mapping, whose entries are written in this order.
    Map(Vec<(String, YamlOutputNode)>),
}

#[derive(Debug, Default)]
pub struct MappingBuilder(Vec<(String, YamlOutputNode)>);

impl MappingBuilder {
    pub fn new() -> Self {
        Self::default()
    }

    #[allow(clippy::needless_pass_by_value)] // Accepts both owned and borrowed keys.
    pub fn add_node(&mut self, key: impl ToString, node: YamlOutputNode) {
        self.0.push((key.to_string(), node));
    }

    #[allow(clippy::needless_pass_by_value)] // Accepts both owned and borrowed values.
    pub fn add_value(&mut self, key: &str, value: impl ToString) {
        self.add_node(key, YamlOutputNode::Text(value.to_string()));
    }

    pub fn add_optional(&mut self, key: &str, value: Option<impl ToString>) {
        if let Some(value) = value {
            self.add_value(key, value);
        }
    }

    pub fn add_flag(&mut self, key: &str, is_set: bool) {
        if is_set {
            self.add_value(key, true);
        }
    }

    /// Adds a single value as a scalar, or several values as a list. Adds nothing if `values` is
    /// empty.
    pub fn add_values(&mut self, key: &str, values: impl IntoIterator<Item = impl ToString>) {
        let mut nodes: Vec<YamlOutputNode> =
            values.into_iter().map(|value| YamlOutputNode::Text(value.to_string())).collect();
        if nodes.len() > 1 {
            self.add_node(key, YamlOutputNode::List(nodes));
        } else if let Some(node) = nodes.pop() {
            self.add_node(key, node);
        }
    }

    /// Adds an entry for each command-line option in `options` that differs from its default.
    pub fn add_options(&mut self, options: &(impl clap::Args + Serialize)) {
        for option in collect_given_option_values(options) {
            self.add_values(&option.key, option.values);
        }
    }

    /// Adds a nested mapping, unless that mapping is empty.
    pub fn add_section(&mut self, key: &str, mapping: Self) {
        if !mapping.0.is_empty() {
            self.add_node(key, mapping.into());
        }
    }

    /// Sorts the entries by the position of their keys in the whitespace-separated `order`.
    /// Unlisted keys come last.
    pub fn sort_keys(&mut self, order: &str) {
        let rank = |key: &str| order.split_whitespace().take_while(|word| *word != key).count();
        self.0.sort_by_cached_key(|(key, _)| rank(key));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<MappingBuilder> for YamlOutputNode {
    fn from(mapping: MappingBuilder) -> Self {
        Self::Map(mapping.0)
    }
}

impl YamlOutputNode {
    pub fn to_yaml(&self) -> String {
        let mut out = String::new();
        self.append_yaml(&mut out, 0, LineState::Empty);
        out
    }

    fn is_single_line(&self) -> bool {
        match self {
            Self::Text(_) => true,
            Self::List(list) => list.iter().all(|node| matches!(node, Self::Text(_))),
            Self::Map(entries) => entries.is_empty(),
        }
    }

    fn append_yaml(&self, out: &mut String, indent: usize, line: LineState) {
        match self {
            Self::Text(text) => out.push_str(&quote_if_needed(text)),
            Self::List(list) if self.is_single_line() => {
                let items = list.iter().map(Self::to_yaml);
                let _ = write!(out, "[{}]", join_with_commas(items));
            }
            Self::List(list) => append_block_list(list, out, indent),
            Self::Map(entries) if entries.is_empty() => out.push_str("{}"),
            Self::Map(entries) => append_block_mapping(entries, out, indent, line),
        }
    }

    /// Appends the node after the `key:` of a mapping that is indented by `indent` spaces.
    fn append_as_mapping_value(&self, out: &mut String, indent: usize) {
        if self.is_single_line() {
            out.push(' ');
            self.append_yaml(out, indent, LineState::Started);
            out.push('\n');
        } else {
            out.push('\n');
            self.append_yaml(out, indent + 2, LineState::Empty);
        }
    }
}

/// Whether the current output line already has its indentation, or other text such as `- `.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LineState {
    Empty,
    Started,
}

fn append_block_list(list: &[YamlOutputNode], out: &mut String, indent: usize) {
    let pad = " ".repeat(indent);
    for item in list {
        let _ = write!(out, "{pad}- ");
        item.append_yaml(out, indent + 2, LineState::Started);
        if item.is_single_line() {
            out.push('\n');
        }
    }
}

fn append_block_mapping(
    entries: &[(String, YamlOutputNode)],
    out: &mut String,
    indent: usize,
    first_line: LineState,
) {
    let mut line = first_line;
    for (key, node) in entries {
        if line == LineState::Empty {
            out.push_str(&" ".repeat(indent));
        }
        let _ = write!(out, "{}:", quote_if_needed(key));
        node.append_as_mapping_value(out, indent);
        line = LineState::Empty;
    }
}

/// Formats a string as a YAML scalar: unquoted if it is simple enough that netpipe's parser is sure
/// to read it back unchanged, and otherwise as a JSON string. Words such as `true` and numbers stay
/// unquoted.
fn quote_if_needed(text: &str) -> String {
    let has_only_safe_chars =
        text.chars().all(|c| c.is_ascii_alphanumeric() || "._/:@=+-%".contains(c));
    let has_safe_start = text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '/');
    let reads_as_key = text.ends_with(':');
    let reads_as_null = ["null", "Null", "NULL"].contains(&text);

    let is_plain = has_only_safe_chars && has_safe_start && !reads_as_key && !reads_as_null;
    if is_plain { text.to_owned() } else { serde_json::Value::String(text.to_owned()).to_string() }
}

impl Serialize for YamlOutputNode {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Text(text) => out.serialize_str(text),
            Self::List(list) => out.collect_seq(list),
            Self::Map(entries) => out.collect_map(entries.iter().map(|(key, node)| (key, node))),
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
            YamlValue::Empty => panic!("{} has no value", node.position),
            YamlValue::Text(text) => YamlOutputNode::Text(text.clone()),
            YamlValue::List(list) => {
                YamlOutputNode::List(list.iter().map(|node| node_to_output(node)).collect())
            }
            YamlValue::Map(entries) => YamlOutputNode::Map(
                entries
                    .iter()
                    .map(|entry| (entry.key.clone(), node_to_output(&entry.node)))
                    .collect(),
            ),
        }
    }

    #[test]
    fn what_is_written_is_read_back() {
        let words =
            "10.0.0.5/24 fd00:: ::1/128 null #x ~ é\"\\ a,b [x] 10,20-29,native=5 netns:blue
                     *x &x !x << 02:00:00:00:00:01";
        let others = ["", "a: b", "- x", "x #y", "a\nb"];

        // With T for the text, the tree is `kT: [{key: T, list: [T, T], mixed: [T, {T: T}]}]`.
        for text in words.split_whitespace().chain(others) {
            let mut item = MappingBuilder::new();
            item.add_value("key", text);
            item.add_values("list", [text, text]);
            // Mix scalars and mappings in one list, as a bridge's ports do.
            let mapping =
                YamlOutputNode::Map(vec![(text.into(), YamlOutputNode::Text(text.into()))]);
            item.add_node(
                "mixed",
                YamlOutputNode::List(vec![YamlOutputNode::Text(text.into()), mapping]),
            );
            let mut file = MappingBuilder::new();
            file.add_node(format!("k{text}"), YamlOutputNode::List(vec![item.into()]));
            let file = YamlOutputNode::from(file);

            let root = parse(&file.to_yaml(), &mut FileProblems::default()).unwrap();
            assert_eq!(node_to_output(&root), file);
        }
    }
}
