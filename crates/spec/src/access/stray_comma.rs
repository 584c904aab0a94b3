//! Finds the comma in `5432 from api, backup`, after which `backup` may be meant for port 5432 or
//! for all ports. New input is refused, and a stored list gets the narrower meaning.

use super::{InboundEntry, InboundList, MAX_SUGGESTION_BYTES};
use crate::escape_and_truncate;
use netpipe_base::{Error, Result};

fn find_portless_entry_after_port_entry(entries: &[InboundEntry]) -> Option<&InboundEntry> {
    entries.iter().skip_while(|entry| entry.ports.is_empty()).find(|entry| entry.ports.is_empty())
}

/// Fails if an entry is ambiguous, with the spellings of both meanings as hints.
pub(super) fn reject_ambiguous_list(list: &InboundList) -> Result<()> {
    let Some(entry) = find_portless_entry_after_port_entry(&list.entries) else {
        return Ok(());
    };

    let mut narrow = list.clone();
    narrow.entries = merge_portless_entries_into_previous(&list.entries);
    let mut wide = list.clone();
    move_portless_entries_first(&mut wide.entries);

    let error = Error::usage(format!(
        "`{}` is ambiguous: it has no ports, but follows an entry with ports",
        escape_and_truncate(&entry.to_string())
    ));
    if wide.to_string().len() > MAX_SUGGESTION_BYTES / 2 {
        return Err(error
            .with_hint("for the same ports, remove the comma before it")
            .with_hint("for all ports, put it first"));
    }
    Err(error
        .with_hint(format!("for the same ports, write `{narrow}`"))
        .with_hint(format!("for all ports, write `{wide}`")))
}

/// Gives each ambiguous entry only the ports of the entry before it. If the list then exceeds its
/// size limits, the ambiguous entries allow nothing.
pub(super) fn restrict_ambiguous_entries_to_prior_ports(list: &mut InboundList) {
    if find_portless_entry_after_port_entry(&list.entries).is_none() {
        return;
    }

    let mut merged = list.clone();
    merged.entries = merge_portless_entries_into_previous(&list.entries);
    if let Ok(merged) = super::parse_list(&merged.to_string()) {
        *list = merged;
        return;
    }

    let mut follows_ports = false;
    list.entries.retain(|entry| {
        follows_ports |= !entry.ports.is_empty();
        !follows_ports || !entry.ports.is_empty()
    });
}

/// Orders entries so that their text is not ambiguous. Each keeps its meaning.
pub(super) fn move_portless_entries_first(entries: &mut [InboundEntry]) {
    entries.sort_by_key(|entry| !entry.ports.is_empty());
}

fn merge_portless_entries_into_previous(entries: &[InboundEntry]) -> Vec<InboundEntry> {
    let mut merged: Vec<InboundEntry> = Vec::new();
    for entry in entries {
        match merged.last_mut() {
            Some(previous) if entry.ports.is_empty() && !previous.ports.is_empty() => {
                previous.from.extend_from_slice(&entry.from);
            }
            _ => merged.push(entry.clone()),
        }
    }
    merged
}
