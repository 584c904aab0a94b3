//! Addresses and routes of an interface word for word as the kernel tells them, so that
//! they can move to another one and come back as they were.

mod address;
mod route;

pub use address::{
    RawAddress, add_address, delete_address, list_addresses_of_all_links, replace_address,
};
pub(super) use route::default_metric;
pub use route::{RawRoute, add_route, delete_route, list_routes_of_all_links, prepend_route};

use netlink_packet_core::DefaultNla;

/// An attribute that netpipe hands on without reading it: its kind, and its value in
/// hexadecimal.
pub type PreservedAttribute = (u16, String);

pub(super) fn to_hex(value: &[u8]) -> String {
    value.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// None of what is no hexadecimal: a record may be anybody's.
pub(super) fn from_hex(text: &str) -> Option<Vec<u8>> {
    let pair = |pair: &[u8]| {
        let digits = pair.len() == 2 && pair.iter().all(u8::is_ascii_hexdigit);
        let text = std::str::from_utf8(pair).ok().filter(|_| digits)?;
        u8::from_str_radix(text, 16).ok()
    };
    text.as_bytes().chunks(2).map(pair).collect()
}

/// The attributes to send; those of other kinds than `known` are left out.
pub(super) fn preserved_attributes_to_nlas<'a>(
    kept: &'a [PreservedAttribute],
    known: &'a [u16],
) -> impl Iterator<Item = DefaultNla> + 'a {
    let known = kept.iter().filter(|(kind, _)| known.contains(kind));
    known.filter_map(|(kind, value)| Some(DefaultNla::new(*kind, from_hex(value)?)))
}

#[cfg(test)]
mod properties;
