//! Tenants and NAT, tested with packets: who reaches whom, and from which source address.
//!
//! Addresses are written in IPv4. Each has an IPv6 twin ([`sockets::dual_stack_ips`]), and every
//! assertion covers both.

mod advice;
mod bound;
mod changes;
mod engines;
mod exit;
mod flush;
mod host_rules;
mod in_place;
mod limits;
mod nat;
mod ports;
mod rate;
mod reach;
mod recovery;
mod router;
pub mod site;
pub mod sockets;
mod store;
mod uplinks;
mod vlan;
mod vlan_defaults;
mod vlan_routers;
mod walls;
