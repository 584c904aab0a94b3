//! The access lists of a run. They follow from the names of containers and networks, so they need no steps, and
//! survive the shrinking of a run. No I/O.

use super::step::{Name, Network};

/// The port that every list opens to all.
pub const OPEN: u16 = 7;
/// The port that a list opens to one of two groups of containers.
pub const NAMED: u16 = 8;
/// The port that no list opens.
pub const CLOSED: u16 = 9;
/// A port like [`NAMED`], from which containers send too, as gossip and VPN peers do.
pub const PEER: u16 = 10;

/// The alias of a container's group.
fn group(name: Name) -> &'static str {
    ["even", "odd"][usize::from(name % 2)]
}

/// A routed network has a default list, unless its tenant is `c`.
fn networks_group(network: Network) -> Option<&'static str> {
    (network.number == 1 && network.tenant != 'c').then_some("odd")
}

/// Two of three containers in a routed network have a list of their own.
fn own_group(name: Name, network: Network) -> Option<&'static str> {
    (network.number == 1 && !name.is_multiple_of(3)).then(|| group(name / 3))
}

fn option(group: Option<&str>) -> String {
    let option =
        group.map(|it| format!(" --in '{OPEN}/udp from any, {NAMED}/udp {PEER}/udp from {it}'"));
    option.unwrap_or_default()
}

/// The options of `network add`.
pub fn of_network(network: Network) -> String {
    option(networks_group(network))
}

/// The options of `attach`.
pub fn of_container(name: Name, network: Network) -> String {
    format!(
        " --alias {}{}",
        group(name),
        option(own_group(name, network))
    )
}

/// Whether the lists let a container of the same tenant send to a port of this one.
pub fn allow(from: Name, (to, network): (Name, Network), port: u16) -> bool {
    let admitted = own_group(to, network).or(networks_group(network));
    admitted.is_none_or(|it| port == OPEN || [NAMED, PEER].contains(&port) && it == group(from))
}
