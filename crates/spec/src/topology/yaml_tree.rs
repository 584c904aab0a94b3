//! A YAML document (YAML 1.2.2) as a tree whose nodes know their places. Values are texts:
//! what a text means is for the grammar of its key, so that `010` or `no` are never taken
//! for something else. JSON is YAML too.
//!
//! An alias shares the node of its anchor, and counts as if it were written out, so that a
//! few lines cannot stand for millions. The parser keeps its own stack, and so does this.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use saphyr_parser::{Event, Marker, Parser, ScalarStyle, Span, Tag};

use super::problem::{FilePosition, FileProblems};
use crate::escape_and_truncate;
use netpipe_base::Error;

/// How deep a document may be: a topology needs seven levels.
const MAX_DEPTH: usize = 16;

/// The most nodes, those behind aliases included.
const MAX_NODES: usize = 1 << 19;

/// A part of the document.
#[derive(Debug)]
pub(super) struct YamlNode {
    /// Where it begins.
    pub spot: FilePosition,
    pub value: YamlValue,
    /// Whether it is a bare `<<`. In quotes that is a text like any other, such as a link's name.
    merges: bool,
}

/// The value of a node.
#[derive(Debug)]
pub(super) enum YamlValue {
    /// Nothing: `key:`, `~` or `null`.
    Empty,
    /// A text, a number or a word.
    Text(String),
    List(Vec<Rc<YamlNode>>),
    /// A mapping, in the order of the file; no key is there twice.
    Map(Vec<YamlMapEntry>),
}

impl YamlValue {
    fn from_scalar(text: &str, style: ScalarStyle) -> Self {
        let nothing = ["", "~", "null", "Null", "NULL"].contains(&text);
        if style == ScalarStyle::Plain && nothing {
            Self::Empty
        } else {
            Self::Text(text.to_owned())
        }
    }
}

/// One key of a mapping with its value.
#[derive(Debug, Clone)]
pub(super) struct YamlMapEntry {
    /// Where the key is.
    pub spot: FilePosition,
    pub key: String,
    pub node: Rc<YamlNode>,
}

impl YamlNode {
    /// Its type, for a message.
    pub fn type_description(&self) -> &'static str {
        match self.value {
            YamlValue::Empty => "nothing",
            YamlValue::Text(_) => "a text",
            YamlValue::List(_) => "a list",
            YamlValue::Map(_) => "a mapping",
        }
    }
}

/// A node that has been read whole, with what it counts for.
#[derive(Clone)]
struct CompletedNode {
    node: Rc<YamlNode>,
    nodes: usize,
    levels: usize,
}

/// A list or mapping that is being read.
struct OpenCollection {
    spot: FilePosition,
    anchor: usize,
    nodes: usize,
    levels: usize,
    parts: CollectionItems,
}

enum CollectionItems {
    List(Vec<Rc<YamlNode>>),
    Map(OpenMapping),
}

#[derive(Default)]
struct OpenMapping {
    entries: Vec<YamlMapEntry>,
    keys: HashSet<String>,
    /// The key whose value comes next, and whether it merges that.
    key: Option<(FilePosition, String, bool)>,
    /// The values of `<<`, merged once all own keys are known.
    merged: Vec<(FilePosition, Rc<YamlNode>)>,
}

impl OpenMapping {
    /// Adds the next node; keys and values take turns.
    fn push_key_or_value(
        &mut self,
        node: Rc<YamlNode>,
        problems: &mut FileProblems,
    ) -> Result<(), FatalParseError> {
        match self.key.take() {
            None => self.key = Some((node.spot, key_text(&node)?, node.merges)),
            Some((spot, _, true)) => self.merged.push((spot, node)),
            Some((spot, key, _)) if self.keys.insert(key.clone()) => {
                self.entries.push(YamlMapEntry { spot, key, node });
            }
            Some((spot, key, _)) => {
                let error = Error::usage(format!("`{}` is given twice", escape_and_truncate(&key)))
                    .with_hint("leave one of the two out");
                problems.add(spot, "", error);
            }
        }
        Ok(())
    }
}

/// The reason why the reading stops.
type FatalParseError = (FilePosition, Error);

/// Reads the one document of a text; none if it could not be read to the end. Mistakes are added to
/// `problems`.
pub(super) fn parse(text: &str, problems: &mut FileProblems) -> Option<Rc<YamlNode>> {
    let mut builder = TreeBuilder {
        stack: Vec::new(),
        anchors: HashMap::new(),
        nodes: 0,
        root: None,
        problems,
    };
    // A byte order mark is no part of the document (YAML 1.2.2 section 5.2).
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut has_document = false;
    for event in Parser::new_from_str(text) {
        let took = match event {
            Ok((Event::DocumentStart(_), span)) if has_document => Err((
                marker_to_position(span.start),
                Error::usage("a second document begins here")
                    .with_hint("a file holds one topology; give each a file of its own"),
            )),
            Ok((Event::DocumentStart(_), _)) => {
                has_document = true;
                Ok(())
            }
            Ok((event, span)) => builder.handle_event(event, span),
            Err(error) => Err((
                marker_to_position(*error.marker()),
                Error::usage(format!("this is not YAML: {}", error.info()))
                    .with_hint("see examples/topology.yaml for what a topology looks like"),
            )),
        };
        if let Err((spot, error)) = took {
            builder.problems.add(spot, "", error);
            return None;
        }
    }
    builder.root
}

fn marker_to_position(mark: Marker) -> FilePosition {
    FilePosition {
        line: mark.line(),
        column: mark.col() + 1,
    }
}

struct TreeBuilder<'p> {
    stack: Vec<OpenCollection>,
    anchors: HashMap<usize, CompletedNode>,
    nodes: usize,
    root: Option<Rc<YamlNode>>,
    problems: &'p mut FileProblems,
}

impl TreeBuilder<'_> {
    fn handle_event(&mut self, event: Event<'_>, span: Span) -> Result<(), FatalParseError> {
        let at = marker_to_position(span.start);
        match event {
            Event::Scalar(text, style, anchor, tag) => {
                reject_unsupported_yaml_tag(at, tag.as_deref())?;
                let value = YamlValue::from_scalar(&text, style);
                let merges = style == ScalarStyle::Plain && text == "<<";
                let node = Rc::new(YamlNode {
                    spot: at,
                    value,
                    merges,
                });
                let whole = CompletedNode {
                    node,
                    nodes: 1,
                    levels: 1,
                };
                self.add_to_node_count(at, 1)?;
                self.add_completed_node(whole, anchor)
            }
            Event::SequenceStart(anchor, tag) => {
                reject_unsupported_yaml_tag(at, tag.as_deref())?;
                self.open_collection(at, anchor, CollectionItems::List(Vec::new()))
            }
            Event::MappingStart(anchor, tag) => {
                reject_unsupported_yaml_tag(at, tag.as_deref())?;
                self.open_collection(at, anchor, CollectionItems::Map(OpenMapping::default()))
            }
            Event::SequenceEnd | Event::MappingEnd => self.close_collection(),
            Event::Alias(anchor) => self.expand_alias(at, anchor),
            _ => Ok(()),
        }
    }

    fn expand_alias(&mut self, at: FilePosition, anchor: usize) -> Result<(), FatalParseError> {
        let Some(whole) = self.anchors.get(&anchor).cloned() else {
            return Err((
                at,
                Error::usage("this alias is inside its own anchor")
                    .with_hint("write the value itself"),
            ));
        };
        self.add_to_node_count(at, whole.nodes)?;
        self.add_completed_node(whole, 0)
    }

    /// Counts further nodes against the bounds.
    fn add_to_node_count(&mut self, at: FilePosition, more: usize) -> Result<(), FatalParseError> {
        self.nodes += more;
        if self.nodes <= MAX_NODES {
            return Ok(());
        }
        Err((
            at,
            Error::usage(format!("the file has more than {MAX_NODES} values"))
                .with_hint("split it into several; aliases count in full"),
        ))
    }

    fn open_collection(
        &mut self,
        at: FilePosition,
        anchor: usize,
        parts: CollectionItems,
    ) -> Result<(), FatalParseError> {
        self.add_to_node_count(at, 1)?;
        if self.stack.len() == MAX_DEPTH {
            return Err(too_deep_error(at));
        }
        self.reject_collection_as_key(at)?;
        self.stack.push(OpenCollection {
            spot: at,
            anchor,
            nodes: 1,
            levels: 1,
            parts,
        });
        Ok(())
    }

    /// Refuses a list or mapping where a key has to be.
    fn reject_collection_as_key(&self, at: FilePosition) -> Result<(), FatalParseError> {
        match self.stack.last().map(|open| &open.parts) {
            Some(CollectionItems::Map(OpenMapping { key: None, .. })) => Err((
                at,
                Error::usage("a list or mapping cannot be a key")
                    .with_hint("quote a text that starts with `[` or `{`"),
            )),
            _ => Ok(()),
        }
    }

    fn close_collection(&mut self) -> Result<(), FatalParseError> {
        let Some(open) = self.stack.pop() else {
            return Ok(());
        };
        let value = match open.parts {
            CollectionItems::List(list) => YamlValue::List(list),
            CollectionItems::Map(mut map) => {
                for (at, node) in map.merged {
                    apply_merge_key(&mut map.entries, &mut map.keys, at, &node)?;
                }
                YamlValue::Map(map.entries)
            }
        };
        let whole = CompletedNode {
            node: Rc::new(YamlNode {
                spot: open.spot,
                value,
                merges: false,
            }),
            nodes: open.nodes,
            levels: open.levels,
        };
        self.add_completed_node(whole, open.anchor)
    }

    /// Puts a whole node where it belongs.
    fn add_completed_node(
        &mut self,
        whole: CompletedNode,
        anchor: usize,
    ) -> Result<(), FatalParseError> {
        if anchor != 0 {
            self.anchors.insert(anchor, whole.clone());
        }
        let depth = self.stack.len();
        let Some(open) = self.stack.last_mut() else {
            self.root = Some(whole.node);
            return Ok(());
        };
        open.nodes += whole.nodes;
        open.levels = open.levels.max(whole.levels + 1);
        if depth + whole.levels > MAX_DEPTH + 1 {
            return Err(too_deep_error(whole.node.spot));
        }
        match &mut open.parts {
            CollectionItems::List(list) => list.push(whole.node),
            CollectionItems::Map(map) => map.push_key_or_value(whole.node, self.problems)?,
        }
        Ok(())
    }
}

fn too_deep_error(at: FilePosition) -> FatalParseError {
    (
        at,
        Error::usage(format!("the file is more than {MAX_DEPTH} levels deep"))
            .with_hint("see examples/topology.yaml for what a topology looks like"),
    )
}

fn key_text(node: &YamlNode) -> Result<String, FatalParseError> {
    match &node.value {
        YamlValue::Text(text) => Ok(text.clone()),
        _ => Err((
            node.spot,
            Error::usage(format!("{} cannot be a key", node.type_description())),
        )),
    }
}

/// Adds the keys of `<<`, those that are not given beside it (yaml.org/type/merge.html).
fn apply_merge_key(
    entries: &mut Vec<YamlMapEntry>,
    keys: &mut HashSet<String>,
    at: FilePosition,
    node: &YamlNode,
) -> Result<(), FatalParseError> {
    match &node.value {
        YamlValue::Map(more) => {
            let new = more.iter().filter(|entry| keys.insert(entry.key.clone()));
            entries.extend(new.cloned());
            Ok(())
        }
        YamlValue::List(list)
            if list
                .iter()
                .all(|one| matches!(one.value, YamlValue::Map(_))) =>
        {
            list.iter()
                .try_for_each(|one| apply_merge_key(entries, keys, at, one))
        }
        _ => Err((
            at,
            Error::usage(format!(
                "`<<` merges a mapping, and this is {}",
                node.type_description()
            ))
            .with_hint("write `<<: *NAME`, where `&NAME` is at a mapping"),
        )),
    }
}

/// Refuses a tag that says more than a grammar would.
fn reject_unsupported_yaml_tag(at: FilePosition, tag: Option<&Tag>) -> Result<(), FatalParseError> {
    const ALLOWED_TAGS: [&str; 6] = ["str", "int", "bool", "null", "map", "seq"];
    match tag {
        Some(tag)
            if !(tag.is_yaml_core_schema() && ALLOWED_TAGS.contains(&tag.suffix.as_str())) =>
        {
            Err((
                at,
                Error::usage(format!(
                    "the tag `{}` is not supported",
                    escape_and_truncate(&tag.to_string())
                ))
                .with_hint("leave it out; quote a text that starts with `!`"),
            ))
        }
        _ => Ok(()),
    }
}
