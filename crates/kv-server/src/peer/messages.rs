//! The messages between members.

use openraft::alias::{SnapshotMetaOf, VoteOf};
use serde::{Deserialize, Serialize};

use super::super::{ApplyOutcome, EtcdError, MemberId, RaftCommand, RaftMember, TypeConfig};
use netpipe_store::{LeaseId, LeaseTtl, Revision};

/// The version of all this; members of different ones do not talk.
pub(super) const PROTOCOL_VERSION: u16 = 1;

/// The first message of a member.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PeerHello {
    pub(super) magic: [u8; 8],
    pub(super) version: u16,
    /// The cluster it is of; 0 if it is about to join and may only ask who is there.
    pub(super) cluster: u64,
    pub(super) from: MemberId,
    /// The member to reach; 0 is any.
    pub(super) to: MemberId,
}

impl PeerHello {
    pub(super) fn new(cluster: u64, from: MemberId, to: MemberId) -> Self {
        Self {
            magic: MAGIC,
            version: PROTOCOL_VERSION,
            cluster,
            from,
            to,
        }
    }
}

/// The start of a hello, which distinguishes it from other protocols.
pub(super) const MAGIC: [u8; 8] = *b"netpipe\x01";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum PeerHelloResponse {
    Yes(MemberId),
    /// It does not talk with whom said hello.
    No(HandshakeRejectionReason),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in super::super) enum HandshakeRejectionReason {
    /// It speaks this version of the protocol.
    Version(u16),
    Cluster(u64),
    Member(MemberId),
    /// The cluster works, and has no such member.
    Stranger,
    /// It has as many connections as it may have.
    Busy,
}

impl std::fmt::Display for HandshakeRejectionReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Version(version) => write!(f, "it speaks version {version} of the protocol"),
            Self::Cluster(id) => write!(f, "cluster ID mismatch: it is of the cluster {id:x}"),
            Self::Member(id) => write!(f, "it is the member {id:x}"),
            Self::Stranger => f.write_str("its cluster does not know this member"),
            Self::Busy => f.write_str("it has too many connections"),
        }
    }
}

/// A request to another member, beside openraft's own for votes and entries.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in super::super) enum PeerRequest {
    /// The list of members: the only question of a member that is about to join.
    Who,
    /// Have this change made. For the leader.
    Propose(RaftCommand),
    /// Up to where must a state be applied to have all that was acknowledged? For the leader.
    ReadIndex,
    /// Renew a lease. For the leader.
    KeepAlive(LeaseId),
    /// The remaining time of a lease, and its keys if requested. For the leader.
    TimeToLive(LeaseId, bool),
    /// Change the members. For the leader.
    Change(MemberChange),
    /// Hand over to that member. For the leader.
    MoveLeader(MemberId),
    /// Whether the cluster has taken the member that is asked out of it.
    Removed,
    /// The hash of all changes up to that revision.
    Hash(Revision),
    /// The one who asks has handed over, and ends once no answer of it is waited for. A member
    /// that is too old to know this closes the connection.
    Leaving,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in super::super) enum MemberChange {
    /// Add one that is reached so, to vote or to learn.
    Add {
        peer_urls: Vec<String>,
        learner: bool,
    },
    Promote(MemberId),
    /// Say where it is reached.
    Update {
        id: MemberId,
        peer_urls: Vec<String>,
    },
    /// Take it out for ever.
    Remove(MemberId),
    /// It has started, with this name and these client URLs.
    Started {
        id: MemberId,
        name: String,
        client_urls: Vec<String>,
    },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in super::super) enum PeerResponse {
    /// The cluster's id, and its members.
    Members(u64, Vec<(MemberId, RaftMember)>),
    /// The result of a change, and its place in the log.
    Proposed(u64, ApplyOutcome),
    Index(u64),
    /// Seconds.
    Ttl(i64),
    Lease(LeaseTtl),
    /// The member that was added or changed, and all members after it.
    Changed(MemberId, Vec<(MemberId, RaftMember)>),
    Done,
    /// The one asked does not lead, and has done nothing.
    NotLeader,
    Refused(EtcdError),
    /// A hash, and up to where history was compacted before it.
    Hash(u32, Revision),
}

#[derive(Debug)]
pub(in super::super) enum PeerCallError {
    /// It never left this member.
    NotSent(String),
    /// The connection broke, or the time was up: it may have been heard.
    Unknown(String),
    /// The other member could not answer.
    Failed(String),
}

impl std::fmt::Display for PeerCallError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NotSent(why) | Self::Unknown(why) | Self::Failed(why) => f.write_str(why),
        }
    }
}

impl std::error::Error for PeerCallError {}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotStartMessage {
    pub(super) vote: VoteOf<TypeConfig>,
    pub(super) meta: SnapshotMetaOf<TypeConfig>,
}

impl PeerRequest {
    /// Whether it can be asked again when nobody knows if it was heard.
    pub(in super::super) fn is_idempotent(&self) -> bool {
        !matches!(
            self,
            Self::Propose(_) | Self::Change(_) | Self::MoveLeader(_)
        )
    }
}
