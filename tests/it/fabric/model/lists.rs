//! The access lists of a run. They follow from the names of containers and networks, so they need no steps, and
//! survive the shrinking of a run. No I/O.

use super::step::{ContainerNumber, ModelNetwork};

/// The port that every list opens to all.
pub const OPEN_PORT: u16 = 7;
/// The port that a list opens to one of two groups of containers.
pub const GROUP_PORT: u16 = 8;
/// The port that no list opens.
pub const CLOSED_PORT: u16 = 9;
/// A port like [`GROUP_PORT`], from which containers send too, as gossip and VPN peers do.
pub const PEER_PORT: u16 = 10;

/// The alias of a container's group.
fn group(name: ContainerNumber) -> &'static str {
    ["even", "odd"][usize::from(name % 2)]
}

/// A routed network has a default list, unless its tenant is `c`.
fn networks_group(network: ModelNetwork) -> Option<&'static str> {
    (network.number == 1 && network.tenant != 'c').then_some("odd")
}

/// Two of three containers in a routed network have a list of their own.
fn own_group(name: ContainerNumber, network: ModelNetwork) -> Option<&'static str> {
    (network.number == 1 && !name.is_multiple_of(3)).then(|| group(name / 3))
}

fn option(group: Option<&str>) -> String {
    let option = group.map(|it| {
        format!(" --in '{OPEN_PORT}/udp from any, {GROUP_PORT}/udp {PEER_PORT}/udp from {it}'")
    });
    option.unwrap_or_default()
}

pub fn format_network_options(network: ModelNetwork) -> String {
    option(networks_group(network))
}

pub fn format_attach_options(name: ContainerNumber, network: ModelNetwork) -> String {
    format!(" --alias {}{}", group(name), option(own_group(name, network)))
}

/// Whether the lists let a container of the same tenant send to a port of this one.
pub fn is_allowed(
    from: ContainerNumber,
    (to, network): (ContainerNumber, ModelNetwork),
    port: u16,
) -> bool {
    let admitted = own_group(to, network).or(networks_group(network));
    admitted.is_none_or(|it| {
        port == OPEN_PORT || [GROUP_PORT, PEER_PORT].contains(&port) && it == group(from)
    })
}
