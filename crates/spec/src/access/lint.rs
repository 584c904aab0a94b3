//! Finds the valid lists `in` that probably mean something else than they say. Most words are valid names.

use std::net::IpAddr;

use super::{InboundEntry, InboundSource};
use crate::join_with_commas;
use netpipe_base::{Error, Result};

/// The words that exclude a client.
const NEGATION_WORDS: &str = "not except but without excluding unless";

/// The same, for words that may also be a container's name. Before another client, they get a warning.
const AMBIGUOUS_NEGATION_WORDS: &str = "no never minus exclude block drop reject disallow forbid";

/// The words of other grammars, and YAML's values.
const UNSUPPORTED_KEYWORDS: &str =
    "and or to on only allow port ports tcp udp icmp true false yes no off null";

fn is_source_name_one_of(words: &str, who: &InboundSource) -> bool {
    matches!(who, InboundSource::Name(name) if words.split(' ').any(|word| word == name.as_str()))
}

/// Whether a word was meant to exclude what follows it.
pub(super) fn is_english_negation_word(word: &str) -> bool {
    NEGATION_WORDS
        .split(' ')
        .chain(AMBIGUOUS_NEGATION_WORDS.split(' '))
        .any(|it| it == word)
}

/// Whether a valid name is meant as a range of addresses.
pub(super) fn looks_like_address_range(name: &str) -> bool {
    name.split_once('-').is_some_and(|(first, last)| {
        first.parse::<IpAddr>().is_ok() && last.bytes().all(|it| it == b'.' || it.is_ascii_digit())
    })
}

fn ineffective_negation_warning(word: &InboundSource) -> String {
    format!(
        "`{word}` excludes nobody: it counts as a container's name, and each client in its entry is allowed"
    )
}

/// A verb is refused only before clients outside the tenant, as in `block internet`.
pub(super) fn reject_english_negation_words(entry: &InboundEntry) -> Result<()> {
    let verb = entry.from.array_windows().find_map(|[word, next]| {
        let is_inside = matches!(
            next,
            InboundSource::Name(_) | InboundSource::Network(_) | InboundSource::Host
        );
        (is_source_name_one_of(AMBIGUOUS_NEGATION_WORDS, word) && !is_inside).then_some(word)
    });
    let found = entry
        .from
        .iter()
        .find(|who| is_source_name_one_of(NEGATION_WORDS, who));
    let hint = "list only the clients to allow; all others are denied";
    found.or(verb).map_or(Ok(()), |word| {
        Err(Error::usage(ineffective_negation_warning(word)).with_hint(hint))
    })
}

pub(super) fn misleading_inbound_entry_warnings(entries: &[InboundEntry]) -> Vec<String> {
    let before_others = entries.iter().flat_map(|it| it.from.iter().rev().skip(1));
    let verbs = before_others.filter(|who| is_source_name_one_of(AMBIGUOUS_NEGATION_WORDS, who));
    let mut all =
        Vec::from_iter(verbs.map(|it| ineffective_negation_warning(it) + "; put such a name last"));
    for who in entries.iter().flat_map(|entry| &entry.from) {
        if is_source_name_one_of(UNSUPPORTED_KEYWORDS, who) {
            all.push(format!(
                "`{who}` is no keyword, and counts as a container's name"
            ));
        } else if matches!(who, InboundSource::Name(name) if looks_like_address_range(name.as_str()))
        {
            all.push(format!(
                "`{who}` counts as a container's name; write a subnet, or each address"
            ));
        }
    }
    for [before, entry] in entries.array_windows() {
        if !before.ports.is_empty() && entry.ports.is_empty() {
            all.push(format!(
                "`{entry}` may connect to all ports, because a comma starts a new entry; remove the comma to \
                 allow only {}, or put this entry first",
                join_with_commas(&before.ports)
            ));
        }
    }
    all
}
