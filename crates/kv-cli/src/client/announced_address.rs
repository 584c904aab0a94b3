//! An address that is announced under a service name: how it is validated, read from its key and
//! printed.

use std::collections::BTreeSet;

use super::key_changes::KeyRangeWatcher;
use super::prelude::*;
use netpipe_registry::service_announcement::SERVICES_KEY_PREFIX;
use netpipe_store::types::prefix_range_end;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AnnouncedAddress {
    pub(super) service: String,
    /// The announced address, usually as `HOST:PORT`.
    pub(super) address: String,
}

pub(super) fn validate_service_name_chars(text: &str) -> Result<String, String> {
    if netpipe_spec::AnnouncedPort::is_valid_name(text) {
        Ok(text.to_owned())
    } else {
        Err("a service name may contain only letters, digits, '.', '-' and '_'".into())
    }
}

/// Validates the length and the characters of an address. Unlike `validate_host_and_port`, this
/// requires no port.
fn validate_address_chars(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-:[]%".contains(c);
    if (1..=253).contains(&text.len()) && text.chars().all(is_allowed) {
        Ok(text.to_owned())
    } else {
        Err(invalid_address_message())
    }
}

fn invalid_address_message() -> String {
    "write an address as HOST:PORT, such as 10.0.0.5:8080".into()
}

/// Validates an address to announce, which must be `HOST:PORT`. Addresses that other programs
/// announce need not have a port.
pub(super) fn validate_host_and_port(text: &str) -> Result<String, String> {
    let parts = text.rsplit_once(':');
    let has_port = parts.is_some_and(|(host, port)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0)
    });
    if !has_port {
        return Err(invalid_address_message());
    }
    validate_address_chars(text)
}

/// Returns the announced addresses in the next snapshot from `watcher`. Skips keys with an invalid
/// name or address.
///
/// A new watcher's first snapshot is the present state, so this also serves for a single read.
pub(super) async fn next_announced_address_set(
    watcher: &mut KeyRangeWatcher<'_>,
) -> Result<BTreeSet<AnnouncedAddress>> {
    let kvs = watcher.next_snapshot().await?.kvs;
    Ok(kvs.iter().filter_map(|kv| parse_announcement_key(&kv.key)).collect())
}

/// Parses a key of the form `services/NAME/ADDRESS`, which may have more parts after the address.
fn parse_announcement_key(key: &[u8]) -> Option<AnnouncedAddress> {
    let text = std::str::from_utf8(key).ok()?;
    let (service, rest) = text.strip_prefix(SERVICES_KEY_PREFIX)?.split_once('/')?;
    let address = rest.split('/').next()?;
    Some(AnnouncedAddress {
        service: validate_service_name_chars(service).ok()?,
        address: validate_address_chars(address).ok()?,
    })
}

pub(super) fn prefix_to_key_range(prefix: String) -> (Vec<u8>, Vec<u8>) {
    let end = prefix_range_end(prefix.as_bytes());
    (prefix.into(), end)
}

impl PrintableResponse for Vec<AnnouncedAddress> {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        for announced in self {
            output.push_line(format!("{} {}", announced.service, announced.address));
        }
    }

    fn to_table(&self) -> Option<ResponseTable> {
        let rows =
            self.iter().map(|announced| vec![announced.service.clone(), announced.address.clone()]);
        Some(("SERVICE|ADDRESS", rows.collect()))
    }

    fn to_json(&self) -> OrderedJson {
        OrderedJson::from_items(self.iter().map(announced_address_to_json))
    }
}

pub(super) fn announced_address_to_json(announced: &AnnouncedAddress) -> OrderedJson {
    json_object! { "service": &announced.service, "address": &announced.address }
}
