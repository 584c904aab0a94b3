//! The types that openraft works with.

use serde::{Deserialize, Serialize};

use super::{ApplyOutcome, RaftCommand};

/// The id of a member: 64 bits, never used twice, for openraft would take a new member of an old
/// id for the old one.
pub type MemberId = u64;

/// The shared information about a member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMember {
    /// Its name; empty until it has started.
    pub name: String,
    /// Where the other members reach it.
    pub peer_urls: Vec<String>,
    /// Where clients reach it; empty until it has started.
    pub client_urls: Vec<String>,
    /// Whether it was added to learn, and not to vote, and was not promoted since. One that was
    /// added to vote learns too until it has what the others have, so that a member that never
    /// starts costs no majority.
    pub learner: bool,
}

openraft::declare_raft_types!(
    /// The terms are numbers, of which each has one leader, as etcd's have.
    pub TypeConfig:
        D = RaftCommand,
        R = ApplyOutcome,
        NodeId = MemberId,
        Node = RaftMember,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, MemberId>,
);
