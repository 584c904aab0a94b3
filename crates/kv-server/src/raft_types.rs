//! The types that openraft works with.

use serde::{Deserialize, Serialize};

use super::{ApplyOutcome, RaftCommand};

/// The id of a member. Ids are never reused, because openraft would mistake the new member for the
/// old member.
pub type MemberId = u64;

/// A member's replicated description, stored in the Raft membership.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMember {
    /// The member's name. For a member that was added later or found through DNS, it is empty until
    /// the member has started.
    pub name: String,
    pub peer_urls: Vec<String>,
    /// The URLs at which clients reach this member; empty until the member has started.
    pub client_urls: Vec<String>,
    /// Whether the member was added as a learner and has not been promoted. This can differ from
    /// Raft's view: a member added as a voter stays a Raft learner until it has caught up, so that
    /// the cluster keeps its quorum if the member never starts.
    pub learner: bool,
}

openraft::declare_raft_types!(
    /// openraft's type configuration. As in etcd, a term is a number and has at most one leader.
    pub TypeConfig:
        D = RaftCommand,
        R = ApplyOutcome,
        NodeId = MemberId,
        Node = RaftMember,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, MemberId>,
);
