//! Shortens the names of one column, so that no two of them look the same.

use std::collections::{BTreeSet, HashMap, HashSet};

use netpipe_base::cut_middle;

/// Returns each name with at most `max_chars` characters. Different names stay different if there
/// is room for a number that counts them.
///
/// A long name loses its middle. If that would also describe another name, it loses another part,
/// and as a last resort it gets a number.
pub fn shorten_names(names: &[String], max_chars: usize) -> Vec<String> {
    let distinct = BTreeSet::from_iter(names.iter().map(String::as_str));
    let (long_names, short_names): (Vec<_>, Vec<_>) =
        distinct.into_iter().partition(|name| name.chars().count() > max_chars);
    let mut taken: HashSet<String> = short_names.into_iter().map(Into::into).collect();
    let mut labels: HashMap<&str, String> = HashMap::new();

    let longest = long_names.iter().map(|name| name.chars().count()).max().unwrap_or(0);
    for cut in list_cuts(max_chars, longest) {
        if labels.len() == long_names.len() {
            break;
        }
        let mut names_by_label: HashMap<String, Vec<&str>> = HashMap::new();
        for name in &long_names {
            names_by_label.entry(cut.apply(name)).or_default().push(name);
        }
        for (label, names) in names_by_label {
            if let [name] = names[..]
                && !labels.contains_key(name)
                && taken.insert(label.clone())
            {
                labels.insert(name, label);
            }
        }
    }

    let mut number = 0;
    for name in long_names {
        labels.entry(name).or_insert_with(|| {
            loop {
                number += 1;
                let label = format_numbered(name, number, max_chars);
                if taken.insert(label.clone()) {
                    break label;
                }
            }
        });
    }
    names.iter().map(|name| labels.get(name.as_str()).unwrap_or(name).clone()).collect()
}

/// The characters of a name that stay: `head` from position `skipped` on, and `tail` at the end.
struct Cut {
    skipped: usize,
    head: usize,
    tail: usize,
}

impl Cut {
    fn apply(&self, name: &str) -> String {
        let rest: String = name.chars().skip(self.skipped).collect();
        let mark = if self.skipped > 0 { "…" } else { "" };
        mark.to_owned() + &cut_middle(&rest, self.head, self.tail)
    }
}

/// Lists the cuts that leave `max_chars` characters, the most readable first.
fn list_cuts(max_chars: usize, longest_name_chars: usize) -> Vec<Cut> {
    /// A command line can be very long, and each cut costs a pass over all names.
    const MAX_SKIPPED_CHARS: usize = 256;

    let kept = max_chars.saturating_sub(1);
    let mut cuts =
        Vec::from_iter((0..=kept).map(|head| Cut { skipped: 0, head, tail: kept - head }));
    cuts.sort_by_key(|cut| cut.head.abs_diff(kept / 2));

    if let Some(kept) = max_chars.checked_sub(2) {
        let positions = 1..longest_name_chars.saturating_sub(kept).min(MAX_SKIPPED_CHARS);
        cuts.extend(positions.map(|skipped| Cut {
            skipped,
            head: kept / 2,
            tail: kept - kept / 2,
        }));
    }
    cuts
}

fn format_numbered(name: &str, number: usize, max_chars: usize) -> String {
    let suffix = format!("#{number}");
    match max_chars.checked_sub(suffix.len() + 1) {
        Some(kept) => cut_middle(name, kept / 2, kept - kept / 2) + &suffix,
        None => suffix,
    }
}

#[cfg(test)]
mod tests {
    use super::shorten_names;

    fn shorten(names: &str, max_chars: usize) -> String {
        let names = Vec::from_iter(names.split(' ').map(String::from));
        shorten_names(&names, max_chars).join(" ")
    }

    #[test]
    fn a_long_name_loses_its_middle() {
        let names = "db customer-portal-production-web-1 customer-portal-production-web-2";
        assert_eq!(shorten(names, 17), "db customer…on-web-1 customer…on-web-2");
    }

    #[test]
    fn the_part_that_tells_names_apart_stays() {
        let names = "customer-portal-eu-production-web-1 customer-portal-us-production-web-1";
        assert_eq!(shorten(names, 14), "…rtal-e…-web-1 …rtal-u…-web-1");
    }

    #[test]
    fn different_names_stay_different_and_fit() {
        netpipe_fuzz::fuzz_generated(1000, &|generator| {
            let max_chars = 4 + generator.gen_below(20);
            let stem = "a".repeat(generator.gen_below(20));
            let mut names = Vec::new();
            for _ in 0..generator.gen_below(30) {
                let parts = [(); 3].map(|()| generator.gen_string(3, "ab#1"));
                names.push(parts.join(&stem).replace('b', "…"));
            }

            let labels = shorten_names(&names, max_chars);
            for (name, label) in names.iter().zip(&labels) {
                assert!(label.chars().count() <= max_chars, "{label}");
                assert!(name.chars().count() > max_chars || label == name, "{label}");
                for (other_name, other_label) in names.iter().zip(&labels) {
                    assert_eq!(name == other_name, label == other_label, "{names:?} {labels:?}");
                }
            }
        });
    }
}
