//! The messages that members send to each other.
//!
//! They are encoded with postcard, which stores no names, and members of different releases talk to
//! each other during an upgrade. Variants and fields must therefore keep their order.

use openraft::alias::{LogIdOf, SnapshotMetaOf, VoteOf};
use openraft::raft::VoteRequest;
use serde::{Deserialize, Serialize};

use super::super::{ApplyOutcome, EtcdError, MemberId, RaftCommand, RaftMember, TypeConfig};
use netpipe_store::{LeaseId, LeaseTtl, Revision};

/// The version of the peer protocol. Members reject connections with a different version.
pub(super) const PROTOCOL_VERSION: u16 = 1;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PeerHello {
    pub(super) magic: [u8; 8],
    pub(super) version: u16,
    /// The sender's cluster id. It is 0 if the sender is not a member yet; such a sender may only
    /// list the members.
    pub(super) cluster: u64,
    pub(super) from: MemberId,
    /// The id of the member that the sender wants to reach; 0 for any member.
    pub(super) to: MemberId,
}

impl PeerHello {
    pub(super) fn new(cluster: u64, from: MemberId, to: MemberId) -> Self {
        Self { magic: MAGIC, version: PROTOCOL_VERSION, cluster, from, to }
    }
}

/// The first bytes of a `PeerHello`, which distinguish it from other protocols.
pub(super) const MAGIC: [u8; 8] = *b"netpipe\x01";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum PeerHelloResponse {
    /// The receiver accepts the connection. Holds the receiver's id.
    Yes(MemberId),
    No(HandshakeRejectionReason),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in super::super) enum HandshakeRejectionReason {
    /// The receiver speaks a different protocol version, which is given here.
    Version(u16),
    /// The receiver belongs to a different cluster, whose id is given here.
    Cluster(u64),
    /// The receiver is not the member that the sender wanted, or has the sender's own id. Holds the
    /// receiver's id.
    Member(MemberId),
    /// The receiver's cluster has a leader, and the sender is not one of its members.
    Stranger,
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

/// A request to another member, other than openraft's own RPCs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in super::super) enum PeerRequest {
    /// Lists the members. This is the only request allowed before the sender has joined.
    #[serde(rename = "Who")]
    ListMembers,
    /// Asks the leader to replicate and apply a command.
    Propose(RaftCommand),
    /// Asks the leader for the log index that a linearizable read must wait for.
    ReadIndex,
    KeepAlive(LeaseId),
    /// Asks the leader for a lease's remaining time, and for its keys if the flag is set.
    TimeToLive(LeaseId, bool),
    Change(MemberChange),
    MoveLeader(MemberId),
    /// Notifies the receiver that it has been removed from the cluster. The receiver checks this
    /// with its peers before it stops.
    Removed,
    /// Requests the hash of the receiver's key-value history up to this revision.
    Hash(Revision),
    /// Announces that the sender has transferred leadership and will stop. The receiver responds
    /// once it has no requests in flight to the sender, or after a timeout.
    Leaving,
}

impl PeerRequest {
    /// Returns whether the request is safe to repeat when the first attempt may have arrived.
    pub(in super::super) fn is_idempotent(&self) -> bool {
        !matches!(self, Self::Propose(_) | Self::Change(_) | Self::MoveLeader(_))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in super::super) enum MemberChange {
    Add {
        peer_urls: Vec<String>,
        learner: bool,
    },
    Promote(MemberId),
    Update {
        id: MemberId,
        peer_urls: Vec<String>,
    },
    Remove(MemberId),
    /// Publishes the name and client URLs of a member that has started.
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
    /// The log index of a proposed command, and its result.
    Proposed(u64, ApplyOutcome),
    /// The log index that a linearizable read must wait for.
    Index(u64),
    /// A renewed lease's TTL, in seconds.
    Ttl(i64),
    Lease(LeaseTtl),
    /// The id of the affected member, and all members after the change.
    Changed(MemberId, Vec<(MemberId, RaftMember)>),
    Done,
    /// The receiver is not the leader, and the request may be sent again.
    NotLeader,
    Refused(EtcdError),
    /// The key-value hash, and the revision up to which history is compacted.
    Hash(u32, Revision),
}

#[derive(Debug)]
pub(in super::super) enum PeerCallError {
    /// The request was never sent, so it is safe to retry.
    NotSent(String),
    /// The connection broke or the request timed out. The peer may have received the request.
    Unknown(String),
    /// The peer reported an error, or sent an invalid response.
    Failed(String),
}

impl std::fmt::Display for PeerCallError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NotSent(reason) | Self::Unknown(reason) | Self::Failed(reason) => {
                f.write_str(reason)
            }
        }
    }
}

impl std::error::Error for PeerCallError {}

/// A request for a vote or a pre-vote. openraft's own type changes its layout between versions.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct VoteMessage {
    vote: VoteOf<TypeConfig>,
    last_log_id: Option<LogIdOf<TypeConfig>>,
    /// Whether the leader of the term before has handed its leadership to the candidate.
    is_transfer: bool,
}

impl From<VoteRequest<TypeConfig>> for VoteMessage {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote,
            last_log_id: request.last_log_id,
            is_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl VoteMessage {
    /// Returns the request for a voter that holds `own_vote`. openraft asks which leader has handed
    /// over. A term has one leader, so it is the voter's if the candidate's term is the next.
    pub(super) fn into_request(self, own_vote: VoteOf<TypeConfig>) -> VoteRequest<TypeConfig> {
        let is_next_term = self.vote.leader_id.term == own_vote.leader_id.term + 1;
        VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: (self.is_transfer && is_next_term).then_some(own_vote),
        }
    }
}

/// The first message of a snapshot transfer: the leader's vote, and what the snapshot covers.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotStartMessage {
    pub(super) vote: VoteOf<TypeConfig>,
    pub(super) meta: SnapshotMetaOf<TypeConfig>,
}
