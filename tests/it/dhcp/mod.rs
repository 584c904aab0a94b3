//! Addresses from DHCP servers and router advertisements, with real servers and a scripted one.

mod acquire;
mod bad_replies;
mod conflicts;
mod hold;
mod ipv6;
mod port;
mod relay;
mod routes;
pub mod server;
mod server_down;
