//! The options of an attachment's DHCP client.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{
    bounded_number_type, invalid_value_error, is_valid_name, serde_as_text, validated_string_type,
};
use netpipe_base::{Error, Result};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DhcpOptions {
    /// The client ID to send. If `None`, an ID is derived from the attachment's ID: its host,
    /// target and interface name.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub client_id: Option<DhcpClientId>,
    /// The host name to send. If `None`, the container's own host name or the target's name is
    /// sent, if there is one.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub hostname: Option<DhcpHostname>,
    /// How long to wait for a server. `None` means 20 seconds.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub timeout: Option<DhcpTimeout>,
}

impl DhcpOptions {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

validated_string_type! {
    /// The host name that a DHCP client sends (option 12 of RFC 2132): labels of letters, digits
    /// and hyphens, at most 253 characters in total (RFC 1123 section 2.1).
    DhcpHostname, |text| text.len() <= 253 && text.split('.').all(is_hostname_label), "a host name",
    "it has letters, digits and hyphens, in parts of at most 63 between dots"
}

const MAX_LABEL_BYTES: usize = 63;

fn is_hostname_label(text: &str) -> bool {
    let first_symbols = "";
    let later_symbols = "-";
    is_valid_name(text, MAX_LABEL_BYTES, first_symbols, later_symbols) && !text.ends_with('-')
}

impl DhcpHostname {
    /// Converts any text into a single-label host name: truncates it to 63 characters, replaces all
    /// but ASCII letters and digits with hyphens, and trims hyphens at both ends. Returns `None` if
    /// nothing remains.
    pub fn from_text_lossy(text: &str) -> Option<Self> {
        let replace_invalid = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
        let name: String = text.chars().take(MAX_LABEL_BYTES).map(replace_invalid).collect();
        name.trim_matches('-').parse().ok()
    }
}

/// A DHCP client ID (option 61 of RFC 2132): a type octet followed by a value. Users write either
/// plain text, which gets type 0, or hex octets such as `01:02:00:00:00:00:01`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhcpClientId(Vec<u8>);

impl DhcpClientId {
    /// The maximum length of a client ID. A DHCP option could hold 255 octets, but records and
    /// messages should stay readable.
    pub const MAX_BYTES: usize = 128;

    /// The type of a client ID that is not a hardware address (RFC 2132 section 9.14).
    const OPAQUE_TYPE: u8 = 0;

    /// Creates a client ID of type 0 (not a hardware address). Truncates `value` if it is too long.
    pub fn from_opaque_bytes(value: &[u8]) -> Self {
        let value = &value[..value.len().min(Self::MAX_BYTES - 1)];
        Self([&[Self::OPAQUE_TYPE], value].concat())
    }

    pub fn type_byte(&self) -> u8 {
        self.0.first().copied().unwrap_or(Self::OPAQUE_TYPE)
    }

    pub fn value(&self) -> &[u8] {
        self.0.get(1..).unwrap_or_default()
    }
}

impl FromStr for DhcpClientId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parsed =
            if text.contains(':') { parse_hex_client_id(text) } else { parse_text_client_id(text) };
        parsed.map_err(|reason| {
            let hint = "specify a text such as web-1, or the octets with their type: \
                                01:02:00:00:00:00:01";
            invalid_value_error(text, format_args!("a client id: {reason}"), hint)
        })
    }
}

fn parse_hex_client_id(text: &str) -> Result<DhcpClientId, &'static str> {
    let mut octets = Vec::new();
    for digits in text.split(':') {
        octets.push(parse_octet(digits).ok_or("with colons it is octets of two hex digits")?);
    }

    // A client ID needs a type octet and at least one value octet (RFC 2132 section 9.14).
    if !(2..=DhcpClientId::MAX_BYTES).contains(&octets.len()) {
        return Err("it needs 2 to 128 octets");
    }
    Ok(DhcpClientId(octets))
}

fn parse_text_client_id(text: &str) -> Result<DhcpClientId, &'static str> {
    if text.is_empty() {
        return Err("it is empty");
    }
    // The type octet takes one byte of the maximum.
    if text.len() >= DhcpClientId::MAX_BYTES {
        return Err("it is longer than 127 characters");
    }
    if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("a text ID may have only ASCII letters, digits and punctuation");
    }
    Ok(DhcpClientId::from_opaque_bytes(text.as_bytes()))
}

fn parse_octet(text: &str) -> Option<u8> {
    if text.len() != 2 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    u8::from_str_radix(text, 16).ok()
}

impl fmt::Display for DhcpClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The ID is written as text if that text would parse back to the same ID. Text with a colon
        // would be read as hex octets.
        let value = self.value();
        let is_plain_text =
            !value.is_empty() && value.iter().all(|byte| byte.is_ascii_graphic() && *byte != b':');
        if self.type_byte() == Self::OPAQUE_TYPE && is_plain_text {
            return f.write_str(&String::from_utf8_lossy(value));
        }

        for (index, octet) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { ":" };
            write!(f, "{separator}{octet:02x}")?;
        }
        Ok(())
    }
}

serde_as_text!(DhcpClientId);

bounded_number_type! {
    /// How long to wait for a DHCP server or router, in seconds: 1 to 3600.
    DhcpTimeout(u32), 1..=3600, "a time to wait for a server",
    "it is a number of seconds from 1 to 3600", crate::parse_duration_as_seconds
}

impl Default for DhcpTimeout {
    fn default() -> Self {
        Self(20)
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
    fn arbitrary_text_is_converted_to_a_host_name() {
        let hostname = DhcpHostname::from_text_lossy("my_app.1_").unwrap();
        assert_eq!(hostname.as_str(), "my-app-1");
        assert_eq!(DhcpHostname::from_text_lossy("__"), None);
    }
}
