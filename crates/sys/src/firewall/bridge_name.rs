//! Validates a bridge's name for use in a firewall rule, and derives the rule's owner mark from it.
//!
//! Linux allows names that iptables would misread: `-j` looks like an option, and `br+` like a
//! wildcard. They are refused here, also when they are read from a record.

use std::fmt;

use serde::{Deserialize, Serialize};

use netpipe_base::{Error, Result};

/// The kernel's buffer size for an interface name, including the trailing NUL (linux/if.h).
pub(super) const IFNAMSIZ: usize = 16;

const RULE_COMMENT_PREFIX: &str = "netpipe:";

/// A bridge name that is safe to put in a firewall rule. It is a valid interface name
/// (`dev_valid_name` in net/core/dev.c) that iptables cannot mistake for an option, a negation or a
/// wildcard.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct IptablesSafeBridgeName(String);

impl IptablesSafeBridgeName {
    pub fn new(name: &str) -> Result<Self> {
        match invalid_name_reason(name) {
            None => Ok(Self(name.to_owned())),
            Some(reason) => Err(Error::usage(format!(
                "bridge name {name:?} cannot be used in a firewall rule: {reason}"
            ))),
        }
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn owner_comment(&self) -> String {
        format!("{RULE_COMMENT_PREFIX}{}", self.0)
    }
}

fn invalid_name_reason(name: &str) -> Option<&'static str> {
    if name.is_empty() || name.len() >= IFNAMSIZ {
        return Some("it must have 1 to 15 bytes");
    }
    if name == "." || name == ".." {
        return Some("it is a directory's name");
    }
    if name.chars().any(|c| c == '/' || c == ':' || c.is_whitespace() || c.is_control()) {
        return Some("it has a slash, a colon, a space or a control character");
    }

    if name.starts_with(['-', '!']) {
        return Some("iptables reads a leading '-' as an option and '!' as a negation");
    }

    // Reject a name that ends in a wildcard character. The kernel would match it exactly, but after
    // saving and restoring the table with iptables, the rule would accept every bridge with that
    // prefix.
    if name.ends_with(['+', '*']) {
        return Some("a '+' or '*' at the end is a wildcard in a rule");
    }
    None
}

impl TryFrom<String> for IptablesSafeBridgeName {
    type Error = Error;

    fn try_from(name: String) -> Result<Self> {
        Self::new(&name)
    }
}

impl fmt::Display for IptablesSafeBridgeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refuses_names_a_rule_would_misread() {
        let too_long = "a".repeat(16);
        for invalid_name in
            ["", ".", "..", "a/b", "a b", "a\tb", "a\u{a0}b", "a\0", "-j", "!x", "br+", "*"]
        {
            assert!(
                IptablesSafeBridgeName::new(invalid_name).is_err(),
                "{invalid_name:?} was accepted"
            );
        }
        assert!(IptablesSafeBridgeName::new(&too_long).is_err());

        for valid_name in ["br0", "br-1a2b3c", "a+b", "lan.10", &too_long[1..]] {
            assert!(IptablesSafeBridgeName::new(valid_name).is_ok(), "{valid_name:?} was refused");
        }
    }
}
