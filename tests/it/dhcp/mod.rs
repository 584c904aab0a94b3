//! Addresses that servers and routers give: real servers, and one that says anything.

mod acquire;
mod away;
mod hold;
mod hostile;
mod ipv6;
mod port;
mod relay;
mod routes;
pub mod server;
mod taken;
