//! Parses YAML (1.2.2, which includes JSON) into a tree of netpipe's own, for three reasons. Each
//! node keeps its position, for errors. All scalars stay text, so that `010` or `no` is never
//! silently converted. And the size is limited: an alias shares its anchor's node, but counts as if
//! it were written out, and nesting is tracked on a stack rather than by recursion.

use std::collections::{HashMap, HashSet};
use std::ops::AddAssign;
use std::rc::Rc;

use saphyr_parser::{Event, Marker, Parser, ScalarStyle, Span, Tag};

use super::problem::{FilePosition, FileProblems};
use crate::escape_and_truncate;
use netpipe_base::Error;

/// The maximum nesting depth of a document. A topology needs seven levels.
const MAX_DEPTH: usize = 16;

/// The maximum number of values in a document, counting every alias as fully expanded.
const MAX_VALUES: usize = 1 << 19;

/// The maximum length of all texts in a document, counting every alias as fully expanded.
pub(super) const MAX_TEXT_BYTES: usize = 8 << 20;

/// The anchor ID that the YAML parser reports for a node without an anchor.
const NO_ANCHOR: usize = 0;

#[derive(Debug)]
pub(super) struct YamlNode {
    pub position: FilePosition,
    pub value: YamlValue,
    /// Whether the node is an unquoted `<<`, the merge key. A quoted `<<` is ordinary text, such as
    /// a link's name.
    is_merge_key: bool,
}

#[derive(Debug)]
pub(super) enum YamlValue {
    /// A null value: `key:` without a value, `~` or `null`.
    Empty,
    /// Any other scalar, including numbers and booleans, as text.
    Text(String),
    List(Vec<Rc<YamlNode>>),
    /// A mapping's entries, without duplicate keys: first its own in file order, then those merged
    /// in with `<<`.
    Map(Vec<YamlMapEntry>),
}

impl YamlValue {
    fn from_scalar(text: &str, style: ScalarStyle) -> Self {
        let is_null = ["", "~", "null", "Null", "NULL"].contains(&text);
        // Only an unquoted (`Plain`) scalar can be null. A quoted `"null"` is text.
        if style == ScalarStyle::Plain && is_null {
            Self::Empty
        } else {
            Self::Text(text.to_owned())
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct YamlMapEntry {
    /// The position of the key in the file.
    pub position: FilePosition,
    pub key: String,
    pub node: Rc<YamlNode>,
}

impl YamlNode {
    pub fn type_description(&self) -> &'static str {
        match self.value {
            YamlValue::Empty => "nothing",
            YamlValue::Text(_) => "a text",
            YamlValue::List(_) => "a list",
            YamlValue::Map(_) => "a mapping",
        }
    }
}

/// An error that stops parsing, with its position.
type FatalParseError = (FilePosition, Error);

/// Parses the single YAML document in `text`, adding errors to `problems`. Returns `None` if there
/// is no document, or parsing stopped early.
pub(super) fn parse(text: &str, problems: &mut FileProblems) -> Option<Rc<YamlNode>> {
    let mut builder = TreeBuilder {
        stack: Vec::new(),
        anchors: HashMap::new(),
        size: ExpandedSize::default(),
        root: None,
        problems,
    };

    let mut has_document = false;
    for event in Parser::new_from_str(text) {
        let result = match event {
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
                Error::usage(format!("invalid YAML: {}", error.info()))
                    .with_hint("see examples/topology.yaml for what a topology looks like"),
            )),
        };
        if let Err((position, error)) = result {
            builder.problems.add(position, "", error);
            return None;
        }
    }

    builder.root
}

fn marker_to_position(mark: Marker) -> FilePosition {
    FilePosition {
        line: mark.line(),
        // The YAML parser counts lines from 1, but columns from 0.
        column: mark.col() + 1,
    }
}

struct TreeBuilder<'p> {
    /// The collections that are still open, the innermost last.
    stack: Vec<OpenCollection>,
    /// The completed nodes that have an anchor, by the parser's anchor ID.
    anchors: HashMap<usize, CompletedNode>,
    size: ExpandedSize,
    root: Option<Rc<YamlNode>>,
    problems: &'p mut FileProblems,
}

impl TreeBuilder<'_> {
    fn handle_event(&mut self, event: Event<'_>, span: Span) -> Result<(), FatalParseError> {
        let position = marker_to_position(span.start);
        match event {
            Event::Scalar(text, style, anchor, tag) => {
                reject_unsupported_yaml_tag(position, tag.as_deref())?;
                self.add_scalar(position, &text, style, anchor)
            }
            Event::SequenceStart(anchor, tag) => {
                reject_unsupported_yaml_tag(position, tag.as_deref())?;
                self.open_collection(position, anchor, CollectionItems::List(Vec::new()))
            }
            Event::MappingStart(anchor, tag) => {
                reject_unsupported_yaml_tag(position, tag.as_deref())?;
                self.open_collection(position, anchor, CollectionItems::Map(OpenMapping::default()))
            }
            Event::SequenceEnd | Event::MappingEnd => self.close_collection(),
            Event::Alias(anchor) => self.expand_alias(position, anchor),
            _ => Ok(()),
        }
    }

    fn add_scalar(
        &mut self,
        position: FilePosition,
        text: &str,
        style: ScalarStyle,
        anchor: usize,
    ) -> Result<(), FatalParseError> {
        let node = Rc::new(YamlNode {
            position,
            value: YamlValue::from_scalar(text, style),
            is_merge_key: style == ScalarStyle::Plain && text == "<<",
        });
        let size = ExpandedSize::expanded_size_of_scalar(text);
        let completed = CompletedNode { node, size, depth: 1 };
        self.add_expanded_size_and_check_limits(position, size)?;
        self.add_completed_node(completed, anchor)
    }

    fn expand_alias(
        &mut self,
        position: FilePosition,
        anchor: usize,
    ) -> Result<(), FatalParseError> {
        // An anchor is registered when its node is complete. So it is missing if the alias stands
        // inside that very node, as in `&a [*a]`.
        let Some(completed) = self.anchors.get(&anchor).cloned() else {
            return Err((
                position,
                Error::usage("this alias is inside its own anchor")
                    .with_hint("write the value itself"),
            ));
        };
        self.add_expanded_size_and_check_limits(position, completed.size)?;
        self.add_completed_node(completed, NO_ANCHOR)
    }

    fn add_expanded_size_and_check_limits(
        &mut self,
        position: FilePosition,
        size: ExpandedSize,
    ) -> Result<(), FatalParseError> {
        self.size += size;
        if self.size.text_bytes > MAX_TEXT_BYTES {
            return Err((position, too_much_text_error()));
        }
        if self.size.values > MAX_VALUES {
            return Err((position, too_large_error(&format!("{MAX_VALUES} values"))));
        }
        Ok(())
    }

    fn open_collection(
        &mut self,
        position: FilePosition,
        anchor: usize,
        items: CollectionItems,
    ) -> Result<(), FatalParseError> {
        self.add_expanded_size_and_check_limits(position, ExpandedSize::COLLECTION)?;
        if self.stack.len() == MAX_DEPTH {
            return Err(too_deep_error(position));
        }
        self.reject_collection_as_key(position)?;

        self.stack.push(OpenCollection {
            position,
            anchor,
            size: ExpandedSize::COLLECTION,
            depth: 1,
            items,
        });
        Ok(())
    }

    fn reject_collection_as_key(&self, position: FilePosition) -> Result<(), FatalParseError> {
        // A mapping with no pending key is waiting for a key, so the collection that starts here
        // would be that key.
        match self.stack.last().map(|collection| &collection.items) {
            Some(CollectionItems::Map(OpenMapping { pending_key: None, .. })) => Err((
                position,
                Error::usage("a list or mapping cannot be a key")
                    .with_hint("quote a string that starts with `[` or `{`"),
            )),
            _ => Ok(()),
        }
    }

    /// Finishes the innermost open list or mapping, and adds it to its parent. A mapping's `<<`
    /// keys are merged now.
    fn close_collection(&mut self) -> Result<(), FatalParseError> {
        let Some(collection) = self.stack.pop() else {
            return Ok(());
        };

        let value = match collection.items {
            CollectionItems::List(list) => YamlValue::List(list),
            CollectionItems::Map(mut map) => {
                for (position, node) in map.merge_values {
                    apply_merge_key(&mut map.entries, &mut map.keys, position, &node)?;
                }
                YamlValue::Map(map.entries)
            }
        };

        let completed = CompletedNode {
            node: Rc::new(YamlNode { position: collection.position, value, is_merge_key: false }),
            size: collection.size,
            depth: collection.depth,
        };
        self.add_completed_node(completed, collection.anchor)
    }

    fn add_completed_node(
        &mut self,
        completed: CompletedNode,
        anchor: usize,
    ) -> Result<(), FatalParseError> {
        if anchor != NO_ANCHOR {
            self.anchors.insert(anchor, completed.clone());
        }

        let open_depth = self.stack.len();
        let Some(collection) = self.stack.last_mut() else {
            self.root = Some(completed.node);
            return Ok(());
        };

        collection.size += completed.size;
        collection.depth = collection.depth.max(completed.depth + 1);
        // Check the depth again. `open_collection` limits only the nesting written in the file, but
        // an alias (`*NAME`) can insert a deep subtree. `MAX_DEPTH` counts collections, and the
        // scalars in the innermost one add a level.
        if open_depth + completed.depth > MAX_DEPTH + 1 {
            return Err(too_deep_error(completed.node.position));
        }

        match &mut collection.items {
            CollectionItems::List(list) => list.push(completed.node),
            CollectionItems::Map(map) => map.push_key_or_value(completed.node, self.problems)?,
        }
        Ok(())
    }
}

/// The size of a node as if its aliases were written out.
#[derive(Clone, Copy, Default)]
struct ExpandedSize {
    values: usize,
    text_bytes: usize,
}

impl ExpandedSize {
    const COLLECTION: Self = Self { values: 1, text_bytes: 0 };

    /// Many keys split their text at commas, so each part counts as a value.
    fn expanded_size_of_scalar(text: &str) -> Self {
        Self { values: 1 + text.matches(',').count(), text_bytes: text.len() }
    }
}

impl AddAssign for ExpandedSize {
    fn add_assign(&mut self, other: Self) {
        self.values += other.values;
        self.text_bytes += other.text_bytes;
    }
}

#[derive(Clone)]
struct CompletedNode {
    node: Rc<YamlNode>,
    size: ExpandedSize,
    depth: usize,
}

struct OpenCollection {
    position: FilePosition,
    /// The parser's ID for the collection's anchor (`&NAME`), or `NO_ANCHOR`.
    anchor: usize,
    /// The size of the collection so far, including itself.
    size: ExpandedSize,
    /// The number of levels in the collection so far, including itself.
    depth: usize,
    items: CollectionItems,
}

enum CollectionItems {
    List(Vec<Rc<YamlNode>>),
    Map(OpenMapping),
}

/// A mapping key whose value has not been parsed yet.
struct PendingKey {
    position: FilePosition,
    text: String,
    is_merge_key: bool,
}

/// A mapping whose entries are still being read.
#[derive(Default)]
struct OpenMapping {
    entries: Vec<YamlMapEntry>,
    keys: HashSet<String>,
    pending_key: Option<PendingKey>,
    /// The values of `<<` keys, which are merged once all of the mapping's explicit keys are known.
    merge_values: Vec<(FilePosition, Rc<YamlNode>)>,
}

impl OpenMapping {
    /// Adds the mapping's next node, which is alternately a key and a value.
    fn push_key_or_value(
        &mut self,
        node: Rc<YamlNode>,
        problems: &mut FileProblems,
    ) -> Result<(), FatalParseError> {
        let Some(pending_key) = self.pending_key.take() else {
            self.pending_key = Some(PendingKey {
                position: node.position,
                text: key_text(&node)?,
                is_merge_key: node.is_merge_key,
            });
            return Ok(());
        };

        let position = pending_key.position;
        let key = pending_key.text;
        if pending_key.is_merge_key {
            self.merge_values.push((position, node));
        } else if self.keys.contains(&key) {
            let error = Error::usage(format!("`{}` is given twice", escape_and_truncate(&key)))
                .with_hint("use only one of them");
            problems.add(position, "", error);
        } else {
            self.keys.insert(key.clone());
            self.entries.push(YamlMapEntry { position, key, node });
        }
        Ok(())
    }
}

pub(super) fn too_much_text_error() -> Error {
    too_large_error(&format!("{} MiB of text", MAX_TEXT_BYTES >> 20))
}

fn too_large_error(limit: &str) -> Error {
    Error::usage(format!("the file has more than {limit}"))
        .with_hint("split it into several; aliases count in full")
}

fn too_deep_error(position: FilePosition) -> FatalParseError {
    (
        position,
        Error::usage(format!("the file is more than {MAX_DEPTH} levels deep"))
            .with_hint("see examples/topology.yaml for what a topology looks like"),
    )
}

fn key_text(node: &YamlNode) -> Result<String, FatalParseError> {
    match &node.value {
        YamlValue::Text(text) => Ok(text.clone()),
        _ => Err((
            node.position,
            Error::usage(format!("{} cannot be a key", node.type_description())),
        )),
    }
}

/// Merges the entries of a `<<` value into a mapping. Keys that the mapping already has take
/// precedence (yaml.org/type/merge.html).
fn apply_merge_key(
    entries: &mut Vec<YamlMapEntry>,
    keys: &mut HashSet<String>,
    position: FilePosition,
    node: &YamlNode,
) -> Result<(), FatalParseError> {
    let is_mapping = |item: &Rc<YamlNode>| matches!(item.value, YamlValue::Map(_));
    match &node.value {
        YamlValue::Map(merged_entries) => {
            for entry in merged_entries {
                let is_new_key = keys.insert(entry.key.clone());
                if is_new_key {
                    entries.push(entry.clone());
                }
            }
            Ok(())
        }
        // A list merges several mappings, as in `<<: [*a, *b]`. The earlier ones take precedence.
        YamlValue::List(list) if list.iter().all(is_mapping) => {
            for item in list {
                apply_merge_key(entries, keys, position, item)?;
            }
            Ok(())
        }
        _ => Err((
            position,
            Error::usage(format!("`<<` merges a mapping, and this is {}", node.type_description()))
                .with_hint("write `<<: *NAME`, where `&NAME` is at a mapping"),
        )),
    }
}

/// Rejects YAML tags other than the basic tags of the core schema, because this parser would ignore
/// their meaning.
fn reject_unsupported_yaml_tag(
    position: FilePosition,
    tag: Option<&Tag>,
) -> Result<(), FatalParseError> {
    const ALLOWED_TAGS: [&str; 6] = ["str", "int", "bool", "null", "map", "seq"];
    let Some(tag) = tag else {
        return Ok(());
    };
    if tag.is_yaml_core_schema() && ALLOWED_TAGS.contains(&tag.suffix.as_str()) {
        return Ok(());
    }

    let error = Error::usage(format!(
        "the tag `{}` is not supported",
        escape_and_truncate(&tag.to_string())
    ))
    .with_hint("omit it; quote a string that starts with `!`");
    Err((position, error))
}
