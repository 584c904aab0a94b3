//! Finds the subcommands or options that a user has mistyped.

use std::collections::BTreeSet;

use netpipe_spec::find_similar_name;

/// The prefixes that turn a name into its opposite, which looks alike and must not be offered.
const NEGATING_PREFIXES: [&str; 4] = ["no-", "un", "de", "dis"];

/// Returns the names that are closest to `word`, if they differ by a typing error, or else the only
/// name that starts with `word`. The names are quoted and joined; `None` means that there is none.
pub(super) fn format_closest_name_suggestions<'n>(
    word: &str,
    prefix: &str,
    names: impl Iterator<Item = &'n str>,
) -> Option<String> {
    // One edit turns almost any word of two letters into `ip`, `gc`, `kv` or `tc`.
    if word.len() <= 2 {
        return None;
    }
    let names: Vec<_> = names
        .filter(|name| !is_negated_form_of_name(word, name) && !is_negated_form_of_name(name, word))
        .collect();

    // The shared `no-` would make `no-nat` look like `no-out`, which removes an access list.
    if let Some(rest) = word.strip_prefix("no-") {
        let negated = Vec::from_iter(names.iter().filter_map(|name| name.strip_prefix("no-")));
        if !negated.is_empty() {
            return format_closest_name_suggestions(
                rest,
                &format!("{prefix}no-"),
                negated.into_iter(),
            );
        }
    }

    let intended: Vec<_> = if let Some(name) = names.iter().find(|name| has_same_words(word, name))
    {
        vec![*name]
    } else if let Some(closest) = find_similar_name(word, names.iter().copied()) {
        let distance = strsim::osa_distance(word, closest);
        let is_as_close = |name: &&str| {
            find_similar_name(word, [*name]).is_some()
                && strsim::osa_distance(word, name) == distance
        };
        names.into_iter().filter(is_as_close).collect()
    } else {
        let longer_names: Vec<_> =
            names.into_iter().filter(|name| name.starts_with(word)).collect();
        if longer_names.len() != 1 {
            return None;
        }
        longer_names
    };

    let quoted: Vec<_> = intended.iter().map(|name| format!("'{prefix}{name}'")).collect();
    Some(quoted.join(" or "))
}

/// Whether the names differ only in the order of their words, as `route-default` and `default-route` do.
fn has_same_words(typed: &str, name: &str) -> bool {
    BTreeSet::from_iter(typed.split('-')) == BTreeSet::from_iter(name.split('-'))
}

fn is_negated_form_of_name(negated: &str, name: &str) -> bool {
    NEGATING_PREFIXES.iter().any(|prefix| negated.strip_prefix(prefix) == Some(name))
}
