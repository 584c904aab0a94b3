//! Fills the user's own words into a tip, such as `netpipe shape {CONTAINER} --rate {RATE}`.
//!
//! A wrong guess has no grammar, so a word is recognised by its form: `10mbit` is a quantity, and
//! `br0` a link. A placeholder that no word fits is printed by its name.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use netpipe_base::command;

/// The placeholder for the options that the command has, as the user typed them.
const OPTIONS: &str = "OPTIONS";

/// Words that continue a guessed command, as in `link show` or `ip route`, and are no names.
const COMMAND_WORDS: [&str; 10] =
    ["add", "del", "get", "link", "list", "ls", "rm", "route", "set", "show"];

/// iproute2 puts these before a value, as in `dev eth1`. Neither word names a container.
const IPROUTE_KEYWORDS: [&str; 4] = ["dev", "master", "type", "via"];

const BRIDGE_PREFIXES: [&str; 3] = ["br", "ovs", "ovsbr"];
const NIC_PREFIXES: [&str; 4] = ["eth", "eno", "enp", "ens"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WordForm {
    Address,
    /// A number with or without a unit, or a pair of ports.
    Quantity,
    /// A name that bridges commonly have.
    Bridge,
    /// A name that network interfaces commonly have.
    Nic,
    /// A name with its kind, such as `net:shop` or `netns:blue`.
    QualifiedName,
    Name,
}

impl WordForm {
    pub fn classify_typed_word(word: &str) -> Self {
        let address = word.split(['/', '@']).next().unwrap_or(word);
        let is_numbered = |prefix: &&str| {
            let rest = word.strip_prefix(prefix);
            rest.is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
        };

        if address.parse::<IpAddr>().is_ok() {
            Self::Address
        } else if word.starts_with(|c: char| c.is_ascii_digit()) {
            Self::Quantity
        } else if word.contains(':') {
            Self::QualifiedName
        } else if BRIDGE_PREFIXES.iter().any(is_numbered) {
            Self::Bridge
        } else if NIC_PREFIXES.iter().any(is_numbered) {
            Self::Nic
        } else {
            Self::Name
        }
    }

    fn fits(self, placeholder: &str) -> bool {
        match placeholder {
            "ADDRESS" | "PEER" => self == Self::Address,
            "N" | "RATE" | "TIME" | "PERCENT" | "HOST-PORT:PORT" => self == Self::Quantity,
            "BRIDGE" => matches!(self, Self::Bridge | Self::Name),
            "NIC" => matches!(self, Self::Nic | Self::Name),
            "LINK" => !matches!(self, Self::Address | Self::Quantity),
            "TO" => self != Self::Quantity,
            _ => matches!(self, Self::Name | Self::QualifiedName),
        }
    }
}

/// The user's word for each placeholder that has one.
pub(super) struct PlaceholderValues(Vec<(&'static str, String)>);

impl PlaceholderValues {
    /// Leaves each placeholder its name.
    pub fn none() -> Self {
        Self(vec![(OPTIONS, String::new())])
    }

    /// Gives each placeholder the first unused operand that fits it. Returns `None` if an operand is
    /// left over, because the filled command would then do less than the user has asked for.
    pub fn assign(
        placeholders: &[&'static str],
        operands: &[&str],
        options: &[&str],
    ) -> Option<Self> {
        let has_keyword = operands.iter().rev().skip(1).any(|word| IPROUTE_KEYWORDS.contains(word));
        if has_keyword || operands.first().is_some_and(|word| COMMAND_WORDS.contains(word)) {
            return None;
        }

        let mut unused = operands.to_vec();
        let mut values = vec![(OPTIONS, quote_words(options))];
        for &placeholder in placeholders {
            let fits = |word: &&str| WordForm::classify_typed_word(word).fits(placeholder);
            let Some(index) = unused.iter().position(fits) else {
                continue;
            };

            let word = unused.remove(index);
            if placeholder == "ADDRESS" {
                values.extend(find_subnet_of(word).map(|subnet| ("SUBNET", subnet)));
            }
            values.push((placeholder, quote_words(&[word])));
        }
        unused.is_empty().then_some(Self(values))
    }

    pub fn substitute_into_template(&self, template: &str) -> String {
        let mut text = String::new();
        // Between the braces, the pieces alternate between plain text and placeholders.
        for (index, piece) in template.split(['{', '}']).enumerate() {
            let value = self.0.iter().find(|(name, _)| index % 2 == 1 && *name == piece);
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
    command!(..words).into()
}
