//! Fills the user's own words into a tip, such as `netpipe shape {CONTAINER} --rate {RATE}`.
//!
//! A wrong guess has no grammar, so a word is recognised by its form: `10mbit` is a quantity, and
//! `br0` a link. A placeholder that no word fits is printed by its name.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

/// The placeholder for the options that the command has, as the user typed them.
const OPTIONS: &str = "OPTIONS";

/// The form of a word on the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WordForm {
    Address,
    /// A number with or without a unit, or a pair of ports.
    Quantity,
    /// A name that bridges and network interfaces commonly have.
    Link,
    Name,
}

impl WordForm {
    fn of_word(word: &str) -> Self {
        let address = word.split(['/', '@']).next().unwrap_or(word);
        let is_link_prefix = |prefix: &&str| {
            let rest = word.strip_prefix(prefix);
            rest.is_some_and(|rest| rest.contains(|c: char| c.is_ascii_digit()))
        };

        if address.parse::<IpAddr>().is_ok() {
            Self::Address
        } else if word.starts_with(|c: char| c.is_ascii_digit()) {
            Self::Quantity
        } else if ["br", "ovs", "eth", "en"].iter().any(is_link_prefix) {
            Self::Link
        } else {
            Self::Name
        }
    }

    fn of_placeholder(placeholder: &str) -> Self {
        match placeholder {
            "ADDRESS" | "SUBNET" | "PEER" => Self::Address,
            "N" | "RATE" | "TIME" | "PERCENT" | "HOST-PORT:PORT" => Self::Quantity,
            "LINK" | "BRIDGE" | "NIC" => Self::Link,
            _ => Self::Name,
        }
    }
}

/// The user's word for each placeholder that has one.
pub(super) struct PlaceholderValues(Vec<(&'static str, String)>);

impl PlaceholderValues {
    /// Gives each placeholder the first unused operand of its form.
    pub fn assign(placeholders: &[&'static str], operands: &[&str], options: &[&str]) -> Self {
        let mut unused = operands.to_vec();
        let mut take_word = |form| {
            let index = unused
                .iter()
                .position(|word| WordForm::of_word(word) == form)?;
            Some(unused.remove(index))
        };

        let mut values = Vec::new();
        for &placeholder in placeholders {
            let form = WordForm::of_placeholder(placeholder);
            let word = match take_word(form) {
                // A link can have any name.
                None if form == WordForm::Link => take_word(WordForm::Name),
                word => word,
            };
            let Some(word) = word else { continue };

            if placeholder == "ADDRESS" {
                values.extend(find_subnet_of(word).map(|subnet| ("SUBNET", subnet)));
            }
            values.push((placeholder, quote_words(&[word])));
        }
        values.push((OPTIONS, quote_words(options)));
        Self(values)
    }

    pub fn fill_into(&self, template: &str) -> String {
        let mut text = String::new();
        // Between the braces, the pieces alternate between plain text and placeholders.
        for (index, piece) in template.split(['{', '}']).enumerate() {
            let value = self
                .0
                .iter()
                .find(|(name, _)| index % 2 == 1 && *name == piece);
            match value {
                Some((_, value)) if value.is_empty() => text.truncate(text.trim_end().len()),
                Some((_, value)) => text.push_str(value),
                None => text.push_str(piece),
            }
        }
        text
    }
}

/// Returns `10.0.0.0/24` for `10.0.0.5/24`, and `None` for an address without a prefix length.
fn find_subnet_of(word: &str) -> Option<String> {
    let address = word.split('@').next().filter(|text| text.contains('/'))?;
    let address: IpNetwork = address.parse().ok()?;
    Some(format!("{}/{}", address.network(), address.prefix()))
}

fn quote_words(words: &[&str]) -> String {
    // Only a NUL cannot be quoted, and no argument of a process has one.
    shlex::try_join(words.iter().copied()).unwrap_or_default()
}
