//! Addresses that servers and routers give: real servers, and one that says anything.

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
