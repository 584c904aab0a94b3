//! The commands that change users, roles and tokens, as stored in the Raft log.

use serde::{Deserialize, Serialize};

/// The `auth_revision` of the two identities that are not users. No real revision has these values.
const ANONYMOUS_REVISION: u64 = 0;
const INTERNAL_REVISION: u64 = u64::MAX;

/// The user who sent a request, as authenticated by the member that received it. The identity is
/// stored in the Raft log with the request, and checked when the request is applied (etcd:
/// `RequestHeader`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserIdentity {
    pub user: String,
    /// The auth revision at which the user was authenticated, or else `ANONYMOUS_REVISION` or
    /// `INTERNAL_REVISION`.
    pub auth_revision: u64,
}

impl UserIdentity {
    /// Returns the identity of a request without a token or certificate, and of every request while
    /// authentication is off.
    pub fn anonymous() -> Self {
        Self::default()
    }

    /// Returns the server's own identity, which has every permission; used, for example, to revoke
    /// an expired lease. No client can get this identity.
    pub fn internal() -> Self {
        Self { user: String::new(), auth_revision: INTERNAL_REVISION }
    }

    pub fn is_internal(&self) -> bool {
        self.auth_revision == INTERNAL_REVISION
    }

    pub fn is_anonymous(&self) -> bool {
        self.auth_revision == ANONYMOUS_REVISION
    }
}

/// The access that a permission allows on its range (etcd: `authpb.Permission.Type`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PermissionType {
    /// Reading and watching.
    Read,
    /// Putting and deleting.
    Write,
    ReadWrite,
}

impl PermissionType {
    pub(super) fn includes_read(self) -> bool {
        self != Self::Write
    }

    pub(super) fn includes_write(self) -> bool {
        self != Self::Read
    }
}

/// A range of keys and the access allowed to it (etcd: `authpb.Permission`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    pub access: PermissionType,
    pub key: Vec<u8>,
    /// The range's exclusive end. Empty means only `key`; a zero byte means all keys from `key` on.
    pub range_end: Vec<u8>,
}

/// A change of users, roles or tokens (etcd: the `Auth…` fields of `InternalRaftRequest`).
///
/// Applying a command is deterministic: passwords are hashed, and random tokens generated, before
/// the command enters the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthCommand {
    /// Turns authentication on. Fails unless a user `root` with the role `root` exists.
    Enable,
    /// Turns authentication off, and revokes all tokens.
    Disable,
    /// Registers the token `prefix.INDEX` on all members, where `INDEX` is this command's log
    /// index. The proposing member has already checked the password.
    Authenticate {
        user: String,
        /// The random first part of the token.
        prefix: String,
    },
    UserAdd {
        name: String,
        /// The password's hash; `None` for a user who can only authenticate with a certificate.
        hash: Option<Vec<u8>>,
    },
    /// Deletes a user and revokes the user's tokens.
    UserDelete {
        name: String,
    },
    /// Changes a password and revokes the user's tokens.
    UserChangePassword {
        name: String,
        /// The new password's hash; ignored for a user who was created without a password.
        hash: Vec<u8>,
    },
    UserGrantRole {
        user: String,
        role: String,
    },
    UserRevokeRole {
        user: String,
        role: String,
    },
    RoleAdd {
        name: String,
    },
    /// Deletes a role, and removes it from all users.
    RoleDelete {
        name: String,
    },
    /// Adds a permission to a role, or replaces the role's permission for an identical range.
    RoleGrantPermission {
        role: String,
        permission: Permission,
    },
    /// Removes a role's permission for exactly this range.
    RoleRevokePermission {
        role: String,
        key: Vec<u8>,
        range_end: Vec<u8>,
    },
}

/// The result of a successful `AuthCommand`: any token issued, and the database rows to write.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuthCommandEffects {
    /// The token issued by [`AuthCommand::Authenticate`]; `None` for other commands.
    pub token: Option<String>,
    /// The database rows to write, in the same transaction as the applied log index. Empty if
    /// nothing durable changes.
    pub rows: Vec<RowUpdate>,
}

/// A database row's key and its new value, or `None` if the row is deleted.
pub(super) type RowUpdate = (Vec<u8>, Option<Vec<u8>>);
