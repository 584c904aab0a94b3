//! The replicated commands, and their results.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::state_machine::{AlarmRequest, MemberAlarm};
use super::{AuthCommand, EtcdError, UserIdentity};
use netpipe_store::{LeaseGrant, LeaseId, Revision, Txn, TxnResponse};

/// One change, as it is in the log of every member. Cheap to clone.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RaftCommand {
    pub identity: UserIdentity,
    pub change: Arc<StateMachineOperation>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateMachineOperation {
    /// A put, a delete or a transaction.
    Txn(Txn),
    Compact(Revision),
    /// Grant a lease; the id was chosen before.
    LeaseGrant {
        /// The lease's id, not 0.
        id: LeaseId,
        /// Seconds.
        ttl: i64,
    },
    LeaseRevoke(LeaseId),
    Auth(AuthCommand),
    Alarm(AlarmRequest),
    /// Note that the cluster is to go back to the version before, or is not.
    Downgrade(bool),
}

impl RaftCommand {
    /// A change that a member itself asks for.
    pub fn with_internal_identity(change: StateMachineOperation) -> Self {
        Self {
            identity: UserIdentity::internal(),
            change: Arc::new(change),
        }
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

/// The result of a command: the same on every member.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ApplyOutcome {
    pub revision: Revision,
    pub result: Result<ApplyResponse, EtcdError>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplyResponse {
    Done,
    Txn(TxnResponse),
    Lease(LeaseGrant),
    /// A token, of [`AuthCommand::Authenticate`].
    Token(String),
    Alarms(Vec<MemberAlarm>),
}

impl ApplyOutcome {
    /// The result of a log entry that is not a command.
    pub fn empty() -> Self {
        Self {
            revision: 0,
            result: Ok(ApplyResponse::Done),
        }
    }
}
