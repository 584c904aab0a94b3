//! Finds the valid lists `in` that probably mean something else than they say. Most words are valid names.

use std::net::IpAddr;

use super::{InEntry, Who};
use crate::listed;
use netpipe_base::{Error, Result};

/// The words that exclude a client.
const NEGATIONS: &str = "not except but without excluding unless";

/// The same, for words that may also be a container's name. They count only before another client.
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

pub(super) fn refuse_negation(entry: &InEntry) -> Result<()> {
    let mut before_others = entry.from.iter().rev().skip(1);
    let found = entry.from.iter().find(|who| is_one_of(NEGATIONS, who));
    let Some(word) = found.or_else(|| before_others.find(|who| is_one_of(VERBS, who))) else {
        return Ok(());
    };
    Err(Error::usage(format!(
        "`{word}` excludes nobody: it counts as a container's name, and each client in its entry is allowed"
    ))
    .hint("list only the clients to allow; all others are denied"))
}

pub(super) fn all(entries: &[InEntry]) -> Vec<String> {
    let negations = entries
        .iter()
        .filter_map(|entry| refuse_negation(entry).err());
    let mut all = Vec::from_iter(negations.map(|error| error.to_string()));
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
