//! The commands that the members of a cluster replicate, and their results.
//!
//! Every change is first written to the Raft log, which all members then apply in the same order.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::state_machine::{AlarmRequest, MemberAlarm};
use super::{AuthCommand, EtcdError, UserIdentity};
use netpipe_store::{LeaseGrant, LeaseId, Revision, Txn, TxnResponse};

/// A change and the user who requested it, as stored in the Raft log. Cheap to clone.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RaftCommand {
    pub identity: UserIdentity,
    pub change: Arc<StateMachineOperation>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateMachineOperation {
    /// A put, a delete or a transaction.
    Txn(Txn),
    /// Discards the key history before this revision.
    Compact(Revision),
    /// Grants a lease. The id is chosen before the command enters the log.
    LeaseGrant {
        /// The lease's id, not 0.
        id: LeaseId,
        /// The lease's time to live, in seconds.
        ttl: i64,
    },
    LeaseRevoke(LeaseId),
    Auth(AuthCommand),
    /// Lists, raises or clears alarms, such as the alarm for a full database.
    Alarm(AlarmRequest),
    /// Records that a downgrade of the cluster to the previous version is enabled (`true`) or
    /// cancelled.
    Downgrade(bool),
}

impl RaftCommand {
    /// Creates a command that the server itself issues, and that passes all permission checks.
    pub fn with_internal_identity(change: StateMachineOperation) -> Self {
        Self { identity: UserIdentity::internal(), change: Arc::new(change) }
    }
}

impl fmt::Display for RaftCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match &*self.change {
            StateMachineOperation::Txn(_) => "txn",
            StateMachineOperation::Compact(_) => "compact",
            StateMachineOperation::LeaseGrant { .. } => "lease grant",
            StateMachineOperation::LeaseRevoke(_) => "lease revoke",
            StateMachineOperation::Auth(_) => "auth",
            StateMachineOperation::Alarm(_) => "alarm",
            StateMachineOperation::Downgrade(_) => "downgrade",
        })
    }
}

/// The result of applying a command. Every member computes an identical result.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ApplyOutcome {
    /// The store's revision after the command; 0 for a log entry that is not a command.
    pub revision: Revision,
    pub result: Result<ApplyResponse, EtcdError>,
}

impl ApplyOutcome {
    /// Returns the outcome for a log entry that is not a command, such as a membership change.
    pub fn empty() -> Self {
        Self { revision: 0, result: Ok(ApplyResponse::Done) }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplyResponse {
    Done,
    Txn(TxnResponse),
    Lease(LeaseGrant),
    /// The token issued by [`AuthCommand::Authenticate`].
    Token(String),
    Alarms(Vec<MemberAlarm>),
}
