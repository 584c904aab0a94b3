//! Finds inbound access lists that parse, but probably do not mean what their author intended.
//!
//! Almost any word is a valid container name, so `80 from any except db` shuts out nobody. Such
//! lists are errors. A word that excludes nobody, such as `and`, gets a warning.

use std::net::IpAddr;

use super::{InboundEntry, InboundSource};
use netpipe_base::{Error, Result};

/// English words by which a user might try to exclude a client. Access lists have no negation, so
/// these words are rejected.
const NEGATION_WORDS: &str = "not except but without excluding unless";

/// Words that may be either an attempt to exclude a client or a container's name. In an inbound
/// list, such a word is rejected if another client follows it.
const AMBIGUOUS_NEGATION_WORDS: &str = "no never minus exclude block drop reject disallow forbid";

/// Keywords of other rule languages, and YAML literals. An inbound list reads these words as
/// container names, so they get a warning.
const UNSUPPORTED_KEYWORDS: &str =
    "and or to on only allow port ports tcp udp icmp true false yes no off null";

/// Rejects an entry that tries to exclude a client. An ambiguous word such as `block` is accepted
/// as the entry's last client, where it would negate nothing.
pub(super) fn reject_english_negation_words(entry: &InboundEntry) -> Result<()> {
    let hint = "list only the clients to allow; all others are denied";
    let mut clients = entry.from.iter();
    if let Some(word) = clients.find(|source| is_source_name_one_of(NEGATION_WORDS, source)) {
        return Err(ineffective_negation_error(word).with_hint(hint));
    }

    let mut before_last = entry.from.iter().rev().skip(1);
    match before_last.find(|source| is_source_name_one_of(AMBIGUOUS_NEGATION_WORDS, source)) {
        Some(word) => Err(ineffective_negation_error(word)
            .with_hint(hint)
            .with_hint(format!("if `{word}` is a container, put it last"))),
        None => Ok(()),
    }
}

pub(super) fn misleading_inbound_entry_warnings(entries: &[InboundEntry]) -> Vec<String> {
    let clients = entries.iter().flat_map(|entry| &entry.from);
    clients.filter_map(warning_if_word_misread_as_container).collect()
}

/// Warns about a word that counts as a container's name, but was hardly meant as one.
fn warning_if_word_misread_as_container(source: &InboundSource) -> Option<String> {
    if is_source_name_one_of(UNSUPPORTED_KEYWORDS, source) {
        return Some(format!("`{source}` is not a keyword, and counts as a container's name"));
    }
    if let InboundSource::Name(name) = source
        && looks_like_address_range(name.as_str())
    {
        return Some(format!(
            "`{source}` counts as a container's name; write a subnet, or each address"
        ));
    }
    None
}

fn is_source_name_one_of(words: &str, source: &InboundSource) -> bool {
    matches!(source, InboundSource::Name(name) if words.split(' ').any(|word| word == name.as_str()))
}

pub(super) fn is_english_negation_word(word: &str) -> bool {
    NEGATION_WORDS
        .split(' ')
        .chain(AMBIGUOUS_NEGATION_WORDS.split(' '))
        .any(|negation| negation == word)
}

/// Returns whether a syntactically valid name looks like an address range, such as `10.0.0.1-9`.
pub(super) fn looks_like_address_range(name: &str) -> bool {
    name.split_once('-').is_some_and(|(first, last)| {
        first.parse::<IpAddr>().is_ok()
            && last.bytes().all(|byte| byte == b'.' || byte.is_ascii_digit())
    })
}

fn ineffective_negation_error(word: &InboundSource) -> Error {
    Error::usage(format!(
        "`{word}` excludes nobody: it counts as a container's name, and each client in its \
         entry is allowed"
    ))
}
