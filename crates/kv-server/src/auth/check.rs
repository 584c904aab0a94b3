//! Decides whether a user may make a request, once `netpipe kv auth enable` has been run.
//!
//! A change is checked when it is applied from the Raft log, because users and roles may have
//! changed since the request arrived. Every check passes while authentication is off. The rules
//! follow etcd's `server/etcdserver/apply_auth.go` and `server/auth/range_perm_cache.go`.

use super::command::{Permission, PermissionType, UserIdentity};
use super::state::AuthState;
use crate::error::EtcdResult;
use crate::state_machine::AlarmRequest;
use crate::{EtcdError, StateMachineOperation};
use netpipe_store::{DeleteRequest, LeaseId, Op, PutRequest, Txn};

/// Returns the keys attached to a lease, or an empty list for an unknown lease.
pub type LeaseKeysLookup<'a> = &'a dyn Fn(LeaseId) -> EtcdResult<Vec<Vec<u8>>>;

impl AuthState {
    pub fn enabled(&self) -> bool {
        self.enabled
    }

    /// Returns the auth revision. Every change of users or roles increments it, and so does
    /// disabling authentication; enabling authentication does not.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns whether `user` exists and the key of the client's certificate has not been revoked.
    /// Always true while authentication is off.
    ///
    /// netpipe revokes a certificate's key by creating a role that is named after the key's
    /// fingerprint. `revocation_role` is that name for the client's key.
    pub fn has_unrevoked_user(&self, user: &str, revocation_role: &str) -> bool {
        let is_revoked = self.roles.contains_key(revocation_role);
        !self.enabled || (self.users.contains_key(user) && !is_revoked)
    }

    /// Checks that `identity` is an administrator, that is, a user with the role `root`.
    pub fn check_admin(&self, identity: &UserIdentity) -> EtcdResult {
        if !self.enabled || identity.is_internal() {
            return Ok(());
        }
        if identity.user.is_empty() {
            return Err(EtcdError::UserEmpty);
        }

        match self.users.get(&identity.user) {
            None => Err(EtcdError::UserNotFound),
            Some(user) if user.is_root() => Ok(()),
            Some(_) => Err(EtcdError::PermissionDenied),
        }
    }

    /// Checks that the request is not anonymous, for requests that need no further permission
    /// (etcd: `requireAuthInfo`).
    pub fn check_authenticated(&self, identity: &UserIdentity) -> EtcdResult {
        if self.enabled && identity.is_anonymous() {
            return Err(EtcdError::UserEmpty);
        }
        Ok(())
    }

    pub fn check_key_range_permission(
        &self,
        identity: &UserIdentity,
        key: &[u8],
        range_end: &[u8],
        access: PermissionType,
    ) -> EtcdResult {
        if !self.enabled || identity.is_internal() {
            return Ok(());
        }
        if identity.is_anonymous() {
            return Err(EtcdError::UserEmpty);
        }
        self.check_auth_revision(identity)?;

        let user = self.users.get(&identity.user).ok_or(EtcdError::PermissionDenied)?;
        if user.is_root() {
            return Ok(());
        }

        let Some(permitted) = self.permitted_ranges.get(&identity.user) else {
            return Err(EtcdError::PermissionDenied);
        };
        if access.includes_read() && !permitted.read.contains_range(key, range_end) {
            return Err(EtcdError::PermissionDenied);
        }
        if access.includes_write() && !permitted.write.contains_range(key, range_end) {
            return Err(EtcdError::PermissionDenied);
        }
        Ok(())
    }

    /// Checks that no user or role has changed since `identity` was authenticated. Repeat this
    /// check after a read, because a permission may have been revoked during the read.
    pub fn check_auth_revision(&self, identity: &UserIdentity) -> EtcdResult {
        if self.enabled && !identity.is_anonymous() && identity.auth_revision < self.revision {
            return Err(EtcdError::AuthOldRevision);
        }
        Ok(())
    }

    /// Checks the permissions for a command before it is applied. Auth commands are checked later,
    /// by `apply`. Compaction requires an administrator, because it deletes every user's history.
    pub fn check_state_change_permission(
        &self,
        identity: &UserIdentity,
        change: &StateMachineOperation,
        keys_of_lease: LeaseKeysLookup<'_>,
    ) -> EtcdResult {
        if !self.enabled {
            return Ok(());
        }

        match change {
            StateMachineOperation::Auth(_) => Ok(()),
            StateMachineOperation::Alarm(AlarmRequest::Get(_)) => {
                self.check_authenticated(identity)
            }
            StateMachineOperation::Alarm(_) => self.check_admin(identity),
            StateMachineOperation::Txn(txn) => self.check_txn(identity, txn, keys_of_lease),
            StateMachineOperation::Compact(_) | StateMachineOperation::Downgrade(_) => {
                self.check_admin(identity)
            }
            StateMachineOperation::LeaseGrant { .. } => self.check_authenticated(identity),
            StateMachineOperation::LeaseRevoke(id) => {
                self.check_authenticated(identity)?;
                self.check_lease_write(identity, &keys_of_lease(*id)?)
            }
        }
    }

    /// Checks a put. The user needs write access to the key, read access if `prev_kv` is set, and
    /// write access to all keys on the put's lease, because they expire together.
    pub fn check_put(
        &self,
        identity: &UserIdentity,
        put: &PutRequest,
        keys_of_lease: LeaseKeysLookup<'_>,
    ) -> EtcdResult {
        // An empty range end selects the single key.
        self.check_key_range_permission(identity, &put.key, &[], PermissionType::Write)?;
        // The lease id 0 means that the key is put without a lease.
        if self.enabled && put.lease != 0 {
            self.check_lease_write(identity, &keys_of_lease(put.lease)?)?;
        }
        if put.prev_kv {
            self.check_key_range_permission(identity, &put.key, &[], PermissionType::Read)?;
        }
        Ok(())
    }

    /// Checks a delete. The user needs write access to the range, and read access if `prev_kv` is
    /// set.
    pub fn check_delete_permission(
        &self,
        identity: &UserIdentity,
        delete: &DeleteRequest,
    ) -> EtcdResult {
        let DeleteRequest { key, range_end, .. } = delete;
        self.check_key_range_permission(identity, key, range_end, PermissionType::Write)?;
        if delete.prev_kv {
            self.check_key_range_permission(identity, key, range_end, PermissionType::Read)?;
        }
        Ok(())
    }

    /// Checks the permissions for a transaction's compares, and for the operations of both
    /// branches, whichever branch runs.
    pub fn check_txn(
        &self,
        identity: &UserIdentity,
        txn: &Txn,
        keys_of_lease: LeaseKeysLookup<'_>,
    ) -> EtcdResult {
        if !self.enabled {
            return Ok(());
        }

        for compare in &txn.compares {
            self.check_key_range_permission(
                identity,
                &compare.key,
                &compare.range_end,
                PermissionType::Read,
            )?;
        }

        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                Op::Range(range) => {
                    self.check_key_range_permission(
                        identity,
                        &range.key,
                        &range.range_end,
                        PermissionType::Read,
                    )?;
                }
                Op::Put(put) => self.check_put(identity, put, keys_of_lease)?,
                Op::DeleteRange(delete) => self.check_delete_permission(identity, delete)?,
                Op::Txn(txn) => self.check_txn(identity, txn, keys_of_lease)?,
            }
        }

        Ok(())
    }

    /// Checks the permission to revoke or renew a lease: write access to all its keys.
    pub fn check_lease_write(&self, identity: &UserIdentity, keys: &[Vec<u8>]) -> EtcdResult {
        self.check_permission_for_each_key(identity, keys, PermissionType::Write)
    }

    /// Checks the permission to list a lease's keys: read access to all of them.
    pub fn check_lease_read(&self, identity: &UserIdentity, keys: &[Vec<u8>]) -> EtcdResult {
        self.check_permission_for_each_key(identity, keys, PermissionType::Read)
    }

    fn check_permission_for_each_key(
        &self,
        identity: &UserIdentity,
        keys: &[Vec<u8>],
        access: PermissionType,
    ) -> EtcdResult {
        if self.check_admin(identity).is_ok() {
            return Ok(());
        }
        for key in keys {
            self.check_key_range_permission(identity, key, &[], access)?;
        }
        Ok(())
    }

    /// Returns a user's roles. Users who are not administrators may query only themselves.
    pub fn user_get(&self, identity: &UserIdentity, name: &str) -> EtcdResult<Vec<String>> {
        let is_self = name == identity.user;
        if !is_self {
            self.check_admin(identity)?;
        }

        let user = self.users.get(name).ok_or(EtcdError::UserNotFound)?;
        Ok(user.roles.clone())
    }

    pub fn user_list(&self, identity: &UserIdentity) -> EtcdResult<Vec<String>> {
        self.check_admin(identity)?;
        Ok(self.users.keys().cloned().collect())
    }

    /// Returns a role's permissions. Users who are not administrators may query only their own
    /// roles.
    pub fn role_get(&self, identity: &UserIdentity, name: &str) -> EtcdResult<Vec<Permission>> {
        let caller = self.users.get(&identity.user);
        let is_own_role = caller.is_some_and(|user| user.has_role(name));
        if !is_own_role {
            self.check_admin(identity)?;
        }

        self.roles.get(name).cloned().ok_or(EtcdError::RoleNotFound)
    }

    pub fn role_list(&self, identity: &UserIdentity) -> EtcdResult<Vec<String>> {
        self.check_admin(identity)?;
        Ok(self.roles.keys().cloned().collect())
    }
}
