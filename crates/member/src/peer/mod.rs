//! The way to the other members and from them: connections over which frames go, with openraft's
//! messages and what a member asks of the leader.
//!
//! Each connection begins with who speaks, of which cluster, in which version: who is of another
//! cluster, or no member, is refused, and nobody else notices. Everything that comes is bounded.

mod frame;
mod lag;
mod link;
mod network;
mod server;
#[cfg(test)]
mod tests;
mod wire;

pub(super) use link::{PeerConnectionPool, fetch_member_list};
pub(super) use network::RaftClientFactory;
pub(super) use server::{PeerRequestHandler, serve_during_bootstrap, serve_peers};
pub(super) use wire::{MemberChange, PeerCallError, PeerRequest, PeerResponse};
