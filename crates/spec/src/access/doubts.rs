//! Finds the valid lists `in` that probably mean something else than they say. Most words are valid names.

use std::net::IpAddr;

use super::{InEntry, Who};
use crate::listed;
use netpipe_base::{Error, Result};

/// The words that exclude a client.
const NEGATIONS: &str = "not except but without excluding unless";

/// The same, for words that may also be a container's name. Before another client, they get a warning.
const VERBS: &str = "no never minus exclude block drop reject disallow forbid";

/// The words of other grammars, and YAML's values.
const FOREIGN: &str = "and or to on only allow port ports tcp udp icmp true false yes no off null";

fn is_one_of(words: &str, who: &Who) -> bool {
    matches!(who, Who::Name(name) if words.split(' ').any(|word| word == name.as_str()))
}

/// Whether a word was meant to exclude what follows it.
pub(super) fn is_negation(word: &str) -> bool {
    NEGATIONS
        .split(' ')
        .chain(VERBS.split(' '))
        .any(|it| it == word)
}

/// Whether a valid name is meant as a range of addresses.
pub(super) fn is_range(name: &str) -> bool {
    name.split_once('-').is_some_and(|(first, last)| {
        first.parse::<IpAddr>().is_ok() && last.bytes().all(|it| it == b'.' || it.is_ascii_digit())
    })
}

fn explain_negation(word: &Who) -> String {
    format!(
        "`{word}` excludes nobody: it counts as a container's name, and each client in its entry is allowed"
    )
}

/// A verb is refused only before clients outside the tenant, as in `block internet`.
pub(super) fn refuse_negation(entry: &InEntry) -> Result<()> {
    let verb = entry.from.array_windows().find_map(|[word, next]| {
        let is_inside = matches!(next, Who::Name(_) | Who::Network(_) | Who::Host);
        (is_one_of(VERBS, word) && !is_inside).then_some(word)
    });
    let found = entry.from.iter().find(|who| is_one_of(NEGATIONS, who));
    let hint = "list only the clients to allow; all others are denied";
    found.or(verb).map_or(Ok(()), |word| {
        Err(Error::usage(explain_negation(word)).hint(hint))
    })
}

pub(super) fn all(entries: &[InEntry]) -> Vec<String> {
    let before_others = entries.iter().flat_map(|it| it.from.iter().rev().skip(1));
    let verbs = before_others.filter(|who| is_one_of(VERBS, who));
    let mut all = Vec::from_iter(verbs.map(|it| explain_negation(it) + "; put such a name last"));
    for who in entries.iter().flat_map(|entry| &entry.from) {
        if is_one_of(FOREIGN, who) {
            all.push(format!(
                "`{who}` is no keyword, and counts as a container's name"
            ));
        } else if matches!(who, Who::Name(name) if is_range(name.as_str())) {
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
                listed(&before.ports)
            ));
        }
    }
    all
}
