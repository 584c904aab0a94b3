//! Captures an interface's addresses, routes and neighbours as the kernel reports them, so that
//! they can be moved to another interface and later restored unchanged.

mod address;
mod neighbour;
mod route;

pub use address::{
    RawAddress, add_address, delete_address, list_addresses_of_all_links, replace_address,
};
pub use neighbour::{StaticNeighbour, add_neighbour, delete_neighbour, list_static_neighbours};
pub(super) use route::default_metric;
pub use route::{RawRoute, add_route, delete_route, list_routes_of_all_links, prepend_route};

use netlink_packet_core::DefaultNla;

/// A netlink attribute that netpipe passes on without interpreting it: its type, and its value. The
/// value is in hexadecimal, so that it can be saved as text.
pub type PreservedAttribute = (u16, String);

/// Converts preserved attributes back to netlink attributes, omitting any whose type is not in
/// `allowed_kinds`.
pub(super) fn preserved_attributes_to_nlas<'a>(
    preserved: &'a [PreservedAttribute],
    allowed_kinds: &'a [u16],
) -> impl Iterator<Item = DefaultNla> + 'a {
    preserved
        .iter()
        .filter(|(kind, _)| allowed_kinds.contains(kind))
        .filter_map(|(kind, value)| Some(DefaultNla::new(*kind, hex::decode(value).ok()?)))
}

#[cfg(test)]
mod properties;
