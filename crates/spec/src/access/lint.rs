//! Finds inbound access lists that parse, but probably do not mean what their author intended.
//!
//! An inbound list, such as the label `netpipe.in=5432 from api`, names the clients that may
//! connect to a container. Almost any word is a valid container name, which makes English
//! dangerous. Read literally, `80 from any except db` allows `any` and two containers named
//! `except` and `db`, and so shuts out nobody.
//!
//! Clear cases such as that one are errors. Others get a warning, because the word might really be
//! a container's name, or the list might be meant as written. In `5432 from api, backup`, for
//! example, the comma starts a new entry, which opens all ports to `backup`.
//!
//! The *tenant* is the isolated group of networks that the container belongs to.

use std::net::IpAddr;

use super::{InboundEntry, InboundSource};
use crate::join_with_commas;
use netpipe_base::{Error, Result};

/// English words by which a user might try to exclude a client. Access lists have no negation, so
/// these words are rejected.
const NEGATION_WORDS: &str = "not except but without excluding unless";

/// Words that may be either an attempt to exclude a client or a container's name. In an inbound
/// list, such a word causes a warning if another client follows it. The list is rejected if that
/// client is `lan`, `internet`, `any` or an address.
const AMBIGUOUS_NEGATION_WORDS: &str = "no never minus exclude block drop reject disallow forbid";

/// Keywords of other rule languages, and YAML literals. An inbound list reads these words as
/// container names, so they get a warning.
const UNSUPPORTED_KEYWORDS: &str =
    "and or to on only allow port ports tcp udp icmp true false yes no off null";

/// Rejects an entry that tries to exclude a client. An ambiguous word such as `block` is rejected
/// only directly before `lan`, `internet`, `any` or an address, as in `block internet`.
pub(super) fn reject_english_negation_words(entry: &InboundEntry) -> Result<()> {
    let ambiguous_negation = find_ambiguous_negation_of_outsider(&entry.from);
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

/// Returns the first of the `AMBIGUOUS_NEGATION_WORDS` that directly precedes `lan`, `internet`,
/// `any` or an address.
fn find_ambiguous_negation_of_outsider(clients: &[InboundSource]) -> Option<&InboundSource> {
    for [word, next] in clients.array_windows() {
        let is_inside_tenant = matches!(
            next,
            InboundSource::Name(_) | InboundSource::Network(_) | InboundSource::Host
        );
        if is_source_name_one_of(AMBIGUOUS_NEGATION_WORDS, word) && !is_inside_tenant {
            return Some(word);
        }
    }
    None
}

/// Returns warnings about entries that parse, but probably allow other clients or ports than
/// intended.
pub(super) fn misleading_inbound_entry_warnings(entries: &[InboundEntry]) -> Vec<String> {
    let clients = entries.iter().flat_map(|entry| &entry.from);

    let mut warnings = Vec::new();
    warnings.extend(entries.iter().flat_map(ambiguous_negation_warnings));
    warnings.extend(clients.filter_map(unintended_name_warning));
    warnings.extend(
        entries
            .array_windows()
            .filter_map(|[previous, entry]| stray_comma_warning(previous, entry)),
    );
    warnings
}

/// Warns about words that look like a negation. The entry's last client is skipped, because a
/// negation there would negate nothing.
fn ambiguous_negation_warnings(entry: &InboundEntry) -> Vec<String> {
    entry
        .from
        .iter()
        .rev()
        .skip(1)
        .filter(|source| is_source_name_one_of(AMBIGUOUS_NEGATION_WORDS, source))
        .map(|source| ineffective_negation_warning(source) + "; put such a name last")
        .collect()
}

/// Warns about a word that counts as a container's name, but was hardly meant as one.
fn unintended_name_warning(source: &InboundSource) -> Option<String> {
    if is_source_name_one_of(UNSUPPORTED_KEYWORDS, source) {
        return Some(format!(
            "`{source}` is not a keyword, and counts as a container's name"
        ));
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

/// Warns about a list such as `80 from a, b`. The comma starts a new entry, so `b` may connect to
/// all ports, and not only to port 80.
fn stray_comma_warning(previous: &InboundEntry, entry: &InboundEntry) -> Option<String> {
    if previous.ports.is_empty() || !entry.ports.is_empty() {
        return None;
    }
    Some(format!(
        "`{entry}` may connect to all ports, because a comma starts a new entry; remove \
         the comma to allow only {}, or put this entry first",
        join_with_commas(&previous.ports)
    ))
}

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
