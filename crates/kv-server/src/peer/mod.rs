//! The protocol between members: framed connections that carry openraft's messages, and requests
//! forwarded to the leader.
//!
//! Each connection starts with a handshake that states the sender, its cluster and the protocol
//! version. A sender of another cluster is rejected, and so is an unknown member while there is an
//! active leader. An anonymous sender may ask for the member list. All incoming data is limited in
//! size.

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
