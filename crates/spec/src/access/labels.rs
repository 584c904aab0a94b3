//! The labels `netpipe.in` and `netpipe.out`.

use std::collections::BTreeMap;
use std::str::FromStr;

use strsim::osa_distance;

use super::{LONGEST_HINT, Lists};
use crate::shown;
use netpipe_base::{Error, Result};

pub const IN: &str = "netpipe.in";
pub const OUT: &str = "netpipe.out";

/// The words that people write in place of `in` and `out`. Those of three letters or more also count with
/// one letter wrong.
const MISTAKES: [(&str, &str); 2] = [
    (IN, "in i im ni ingress inbound incoming input allow from"),
    (OUT, "out o to egress outbound outgoing output"),
];

/// The label that a name is, or is a mistake for. Other labels may belong to the user's own tools, so they do
/// not fail a start.
pub fn meant(name: &str) -> Option<&'static str> {
    const OWN: &str = "netpipe";
    let lower: String = name.chars().take(64).collect::<String>().to_lowercase();
    let lower = lower.replace(OWN, ".netpipe.");
    let words = lower.split(|c: char| !c.is_alphabetic());
    let mut words = words.filter(|word| !word.is_empty());
    // As in `io.netpipe.in` and `netpipe.access.in`, one other word may stand before each part.
    let mut start = words.by_ref().take(2);
    start.find(|word| osa_distance(word, OWN) < 2)?;
    words.take(2).find_map(|word| {
        let is_near = |known: &str| osa_distance(word, known) <= usize::from(known.len() > 2);
        let is_doubled = matches!(word, "inn" | "iin" | "ins");
        let mut all = MISTAKES.into_iter();
        let found = all.find(|(_, known)| known.split(' ').any(is_near));
        found.map(|(label, _)| label).or(is_doubled.then_some(IN))
    })
}

/// Whether a label gives an access list, or was meant to.
pub fn is_list(name: &str) -> bool {
    meant(name).is_some()
}

impl Lists {
    /// The lists in a container's labels. A mistyped label is an error, because it would leave the container open.
    pub fn of_labels(all: &BTreeMap<String, String>) -> Result<Self> {
        for (name, value) in all {
            if let Some(label) = meant(name).filter(|label| *label != name) {
                return Err(mistyped(name, value, label));
            }
        }
        Ok(Self {
            inbound: read(all, IN)?,
            outbound: read(all, OUT)?,
        })
    }
}

fn read<L: FromStr<Err = Error>>(all: &BTreeMap<String, String>, label: &str) -> Result<Option<L>> {
    let list = all.get(label).map(|text| text.parse::<L>()).transpose();
    list.map_err(|error| error.while_doing(&format!("label {label}")))
}

fn mistyped(name: &str, value: &str, label: &str) -> Error {
    let corrected = Lists::of_labels(&BTreeMap::from([(label.to_owned(), value.to_owned())]));
    let Lists { inbound, outbound } = corrected.unwrap_or_default();
    let list = inbound.map(|list| list.to_string());
    let list = list.or(outbound.map(|list| list.to_string()));
    let error = Error::usage(format!("unknown netpipe label `{}`", shown(name)));
    let error = error.hint(format!("did you mean `{label}`?"));
    match list.filter(|list| list.len() <= LONGEST_HINT) {
        Some(list) => error.hint(format!("write `{label}={list}`")),
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::{IN, Lists, OUT, meant};

    #[test]
    fn mistakes_are_told_from_other_labels() {
        let inbound = "netpipe.in|netpipe.inn|netpipe.In|NETPIPE_IN|netpipe-in|netpipein|netpipe.ingres|\
                       netpip.in|io.netpipe.in|netpipe.in.1|netpipe.access.in|netpipe.in: 80 from any";
        let outbound = "netpipe.out|netpipe.otu|netpipe.ou|netpipe.egress|netpipe/out| netpipe.out";
        let others = "netpipe|netpipe.attach|netpipe.address|netpipe.publish|netpipe.optional|netpipe.dns|\
                      netpipe.service|netpipe.id|netpipe.test|netpipe-test|in|traefik.ingress|in.netpipe";
        for (names, label) in [(inbound, Some(IN)), (outbound, Some(OUT)), (others, None)] {
            for name in names.split('|') {
                assert_eq!(meant(name), label, "{name}");
            }
        }
    }

    #[test]
    fn an_error_has_the_corrected_line() {
        for (name, value, hint) in [
            ("netpipe.inn", "80 from api", "`netpipe.in=80 from api`"),
            ("netpipe.egress", "", "`netpipe.out`"),
            ("netpipe.in", "api:80", "`80 from api`"),
        ] {
            let error = Lists::of_labels(&[(name.into(), value.into())].into()).unwrap_err();
            assert!(error.to_string().contains(name), "{error}");
            assert!(error.hints().concat().contains(hint), "{:?}", error.hints());
        }
    }
}
