//! A client of the database that configures an Open vSwitch: OVSDB (RFC 7047), JSON-RPC over the
//! server's socket. Everything is bounded: how long an answer may take, how long it may be, how
//! deep. The functions that change the switch are in `change`, and only `exec` calls them.

mod change;
mod client;
mod read;
mod transport;
mod value;
mod vlan;

pub use change::{
    BridgeSetting, NewBridge, NewPort, add_bridge, add_port, delete_bridge, delete_port,
    set_bridge, set_mark, set_port,
};
pub use client::{Client, Refusal};
pub use read::{Bridge, Facts, Interface, MARK_KEY, Port, bridges, facts, port_of};
pub use vlan::columns;

#[cfg(test)]
mod properties;
