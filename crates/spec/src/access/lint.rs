//! Finds inbound lists that parse, but probably do not mean what their author intended. This
//! happens easily, because almost any word is a valid container name.

use std::net::IpAddr;

use super::{InboundEntry, InboundSource};
use crate::join_with_commas;
use netpipe_base::{Error, Result};

/// English words by which a user might try to exclude a client. Access lists have no negation, so
/// these words are rejected.
const NEGATION_WORDS: &str = "not except but without excluding unless";

/// Words that may be either an attempt to exclude a client or a container's name. In an inbound
/// list, such a word causes a warning if another client follows it. The list is rejected if that
/// following client may be outside the tenant.
const AMBIGUOUS_NEGATION_WORDS: &str = "no never minus exclude block drop reject disallow forbid";

/// Keywords of other rule languages, and YAML literals. An inbound list reads these words as
/// container names, so they get a warning.
const UNSUPPORTED_KEYWORDS: &str =
    "and or to on only allow port ports tcp udp icmp true false yes no off null";

/// Returns whether `source` is a container name that is one of the space-separated `words`.
fn is_source_name_one_of(words: &str, source: &InboundSource) -> bool {
    matches!(source, InboundSource::Name(name) if words.split(' ').any(|word| word == name.as_str()))
}

/// Returns whether `word` looks like an attempt to exclude the client or destination that follows.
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
            && last
                .bytes()
                .all(|byte| byte == b'.' || byte.is_ascii_digit())
    })
}

fn ineffective_negation_warning(word: &InboundSource) -> String {
    format!(
        "`{word}` excludes nobody: it counts as a container's name, and each client in its \
         entry is allowed"
    )
}

/// Rejects an entry that tries to exclude a client. An ambiguous word such as `block` is rejected
/// only directly before `lan`, `internet`, `any` or an address, as in `block internet`.
pub(super) fn reject_english_negation_words(entry: &InboundEntry) -> Result<()> {
    let is_inside_tenant = |source: &InboundSource| {
        matches!(
            source,
            InboundSource::Name(_) | InboundSource::Network(_) | InboundSource::Host
        )
    };
    let ambiguous_negation = entry
        .from
        .array_windows()
        .find(|[word, next]| {
            is_source_name_one_of(AMBIGUOUS_NEGATION_WORDS, word) && !is_inside_tenant(next)
        })
        .map(|[word, _]| word);
    let negation = entry
        .from
        .iter()
        .find(|source| is_source_name_one_of(NEGATION_WORDS, source));

    match negation.or(ambiguous_negation) {
        Some(word) => {
            let hint = "list only the clients to allow; all others are denied";
            Err(Error::usage(ineffective_negation_warning(word)).with_hint(hint))
        }
        None => Ok(()),
    }
}

/// Returns warnings about entries that parse, but probably allow other clients or ports than
/// intended.
pub(super) fn misleading_inbound_entry_warnings(entries: &[InboundEntry]) -> Vec<String> {
    // Warn about words that look like a negation. The last client of an entry is skipped, because a
    // negation there would negate nothing.
    let mut warnings: Vec<_> = entries
        .iter()
        .flat_map(|entry| entry.from.iter().rev().skip(1))
        .filter(|source| is_source_name_one_of(AMBIGUOUS_NEGATION_WORDS, source))
        .map(|source| ineffective_negation_warning(source) + "; put such a name last")
        .collect();

    // Warn about other words that count as a container's name, but were hardly meant as one.
    for source in entries.iter().flat_map(|entry| &entry.from) {
        if is_source_name_one_of(UNSUPPORTED_KEYWORDS, source) {
            warnings.push(format!(
                "`{source}` is not a keyword, and counts as a container's name"
            ));
        } else if matches!(source, InboundSource::Name(name) if looks_like_address_range(name.as_str()))
        {
            warnings.push(format!(
                "`{source}` counts as a container's name; write a subnet, or each address"
            ));
        }
    }

    // Warn about a list such as `80 from a, b`. The comma starts a new entry, so `b` may connect to
    // all ports, and not only to port 80.
    for [previous, entry] in entries.array_windows() {
        if !previous.ports.is_empty() && entry.ports.is_empty() {
            warnings.push(format!(
                "`{entry}` may connect to all ports, because a comma starts a new entry; remove \
                 the comma to allow only {}, or put this entry first",
                join_with_commas(&previous.ports)
            ));
        }
    }

    warnings
}
