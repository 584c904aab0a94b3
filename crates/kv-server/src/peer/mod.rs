//! The way to the other members and from them: connections over which frames go, with openraft's
//! messages and what a member asks of the leader.
//!
//! Each connection begins with who speaks, of which cluster, in which version: who is of another
//! cluster, or no member, is refused, and nobody else notices. Everything that comes is bounded.

mod client;
mod frame;
mod lag;
mod messages;
mod raft_network;
mod server;
#[cfg(test)]
mod tests;

pub(super) use client::{PeerConnectionPool, fetch_member_list};
pub(super) use messages::{MemberChange, PeerCallError, PeerRequest, PeerResponse};
pub(super) use raft_network::RaftClientFactory;
pub(super) use server::{PeerRequestHandler, serve_peers, tell_joining_peers_no_members_yet};
