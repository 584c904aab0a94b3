//! Changes of users, roles and tokens, in their form in the log.

use serde::{Deserialize, Serialize};

/// The user of a request, as the member that accepted it found out; it goes into the log with the
/// request and is checked again when that is applied (etcd: `RequestHeader`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserIdentity {
    pub user: String,
    /// The revision of the users and roles when the user was found out; 0 without a user.
    pub auth_revision: u64,
}

impl UserIdentity {
    /// Nobody: a request without a token or a certificate. All that is asked for while
    /// authentication is off.
    pub fn anonymous() -> Self {
        Self::default()
    }

    /// A member itself, as where a lease ran out: it may do everything. No request can be told
    /// to be from a member, for the revisions of users and roles do not get that far.
    pub fn internal() -> Self {
        Self {
            user: String::new(),
            auth_revision: u64::MAX,
        }
    }

    pub fn is_internal(&self) -> bool {
        self.auth_revision == u64::MAX
    }

    pub fn is_anonymous(&self) -> bool {
        self.auth_revision == 0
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

/// A range of keys and what may be done with it (etcd: `authpb.Permission`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    pub access: PermissionType,
    pub key: Vec<u8>,
    pub range_end: Vec<u8>,
}

/// A change of users, roles or tokens (etcd: the `Auth…` fields of `InternalRaftRequest`).
///
/// It is the same on every member: passwords are hashed, and tokens drawn, before it enters the
/// log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthCommand {
    /// Turns authentication on; there must be a user `root` with the role `root`.
    Enable,
    /// Turns it off, which ends every token.
    Disable,
    /// Makes a token known on all members: `prefix.INDEX`, the index being the log's. The
    /// password was checked before.
    Authenticate {
        user: String,
        /// The start of the token, a random text.
        prefix: String,
    },
    UserAdd {
        name: String,
        /// The password's hash; `None` for a user who can only come with a certificate.
        hash: Option<Vec<u8>>,
    },
    /// Deletes a user and ends the user's tokens.
    UserDelete {
        name: String,
    },
    /// Changes a password and ends the user's tokens.
    UserChangePassword {
        name: String,
        /// The new password's hash; left out of account for a user without a password.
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
    /// Deletes a role, and takes it from all who have it.
    RoleDelete {
        name: String,
    },
    /// Adds a permission to a role, or changes what the same range allows.
    RoleGrantPermission {
        role: String,
        permission: Permission,
    },
    /// Takes the permission on exactly this range from a role.
    RoleRevokePermission {
        role: String,
        key: Vec<u8>,
        range_end: Vec<u8>,
    },
}

/// The result of an accepted command.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IssuedTokenAndAuthRowUpdates {
    /// The token, of [`AuthCommand::Authenticate`].
    pub token: Option<String>,
    /// The rows to write in the same transaction as the applied index: a key, and a value or
    /// `None` for a row that is gone. None for a command that changes nothing durable.
    pub rows: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}
