//! The options of a DHCP client, and its time limit.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{
    bounded_number_type, invalid_value_error, is_valid_name, serde_as_text, validated_string_type,
};
use netpipe_base::{Error, Result};

validated_string_type! {
    /// The name a client gives itself (option 12 of RFC 2132): labels of letters, digits and
    /// hyphens, at most 253 characters in all (RFC 1123 section 2.1).
    DhcpHostname, |text| text.len() <= 253 && text.split('.').all(is_hostname_label), "a host name",
    "it has letters, digits and hyphens, in parts of at most 63 between dots"
}

fn is_hostname_label(text: &str) -> bool {
    is_valid_name(text, 63, "", "-") && !text.ends_with('-')
}

impl DhcpHostname {
    /// The nearest host name to any text: what no host name may have becomes a hyphen. None
    /// if nothing is left.
    pub fn from_text_lossy(text: &str) -> Option<Self> {
        let usable = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
        let name: String = text.chars().take(63).map(usable).collect();
        name.trim_matches('-').parse().ok()
    }
}

/// The client id for a DHCP server (option 61 of RFC 2132): its type and value. Written as text,
/// which is of type 0, or as hex octets such as `01:02:00:00:00:00:01`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhcpClientId(Vec<u8>);

impl DhcpClientId {
    /// The most octets: an option has 255, and records and messages should stay readable.
    pub const MAX_BYTES: usize = 128;

    /// A client id of type 0, from octets that are not a hardware address; a longer text is cut.
    pub fn from_opaque_bytes(value: &[u8]) -> Self {
        let value = &value[..value.len().min(Self::MAX_BYTES - 1)];
        Self([&[0], value].concat())
    }

    /// Its type, the first octet.
    pub fn type_byte(&self) -> u8 {
        self.0.first().copied().unwrap_or(0)
    }

    /// The value after the type.
    pub fn value(&self) -> &[u8] {
        self.0.get(1..).unwrap_or_default()
    }
}

impl FromStr for DhcpClientId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let wrong = |why: &str| {
            let hint = "specify a text such as web-1, or the octets with their type: \
                        01:02:00:00:00:00:01";
            Err(invalid_value_error(
                text,
                format_args!("a client id: {why}"),
                hint,
            ))
        };
        let hex = |octet: &str| match octet.len() {
            2 if octet.bytes().all(|b| b.is_ascii_hexdigit()) => u8::from_str_radix(octet, 16).ok(),
            _ => None,
        };
        if text.contains(':') {
            let octets: Option<Vec<u8>> = text.split(':').map(hex).collect();
            return match octets {
                // A type and at least one octet (RFC 2132 section 9.14).
                Some(octets) if (2..=Self::MAX_BYTES).contains(&octets.len()) => Ok(Self(octets)),
                Some(_) => wrong("it needs 2 to 128 octets"),
                None => wrong("with colons it is octets of two hex digits"),
            };
        }
        match text.len() {
            0 => wrong("it is empty"),
            length if length >= Self::MAX_BYTES => wrong("it is longer than 127 characters"),
            _ if !text.bytes().all(|b| b.is_ascii_graphic()) => {
                wrong("a text has letters, digits and signs of ASCII only")
            }
            _ => Ok(Self::from_opaque_bytes(text.as_bytes())),
        }
    }
}

impl fmt::Display for DhcpClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_text = |b: &u8| b.is_ascii_graphic() && *b != b':';
        if self.type_byte() == 0 && !self.value().is_empty() && self.value().iter().all(is_text) {
            return f.write_str(&String::from_utf8_lossy(self.value()));
        }
        for (nth, octet) in self.0.iter().enumerate() {
            let colon = if nth == 0 { "" } else { ":" };
            write!(f, "{colon}{octet:02x}")?;
        }
        Ok(())
    }
}

serde_as_text!(DhcpClientId);

bounded_number_type! {
    /// How many seconds a server is waited for: 1 to 3600.
    DhcpTimeout(u32), 1..=3600, "a time to wait for a server",
    "it is a number of seconds from 1 to 3600", crate::parse_duration_as_seconds
}

impl Default for DhcpTimeout {
    fn default() -> Self {
        Self(20)
    }
}

/// The options for an attachment's DHCP client.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DhcpOptions {
    /// The client id; one made from the owner if none is given.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub client_id: Option<DhcpClientId>,
    /// The host name that is sent; the target's if none is given.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub hostname: Option<DhcpHostname>,
    /// How long a server is waited for; 20 seconds if nothing is given.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub timeout: Option<DhcpTimeout>,
}

impl DhcpOptions {
    /// Whether nothing is given.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::{DhcpClientId, DhcpHostname};

    #[test]
    fn client_ids_are_text_or_octets() {
        let id: DhcpClientId = "web".parse().unwrap();
        assert_eq!((id.type_byte(), id.value()), (0, &b"web"[..]));
    }

    #[test]
    fn a_host_name_is_near_any_text() {
        let near = DhcpHostname::from_text_lossy("my_app.1_").unwrap();
        assert_eq!(near.as_str(), "my-app-1");
        assert_eq!(DhcpHostname::from_text_lossy("__"), None);
    }
}
