//! Checks the permissions of a request: when it arrives, and again when it is applied.
//!
//! Every check passes while authentication is off. The rules are those of etcd's
//! `server/etcdserver/apply_auth.go` and `server/auth/range_perm_cache.go`.

use super::command::{Permission, PermissionType, UserIdentity};
use super::state::AuthState;
use crate::error::EtcdResult;
use crate::state_machine::AlarmRequest;
use crate::{EtcdError, StateMachineOperation};
use netpipe_store::{DeleteRequest, LeaseId, Op, PutRequest, Txn};

/// Returns the keys attached to a lease; none for an unknown one.
pub type LeaseKeysLookup<'a> = &'a dyn Fn(LeaseId) -> EtcdResult<Vec<Vec<u8>>>;

impl AuthState {
    pub fn enabled(&self) -> bool {
        self.enabled
    }

    /// The revision of the users and roles; every change adds one, but turning it on.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Whether there is a user of that name and no role `revocation`, or authentication is off.
    pub fn has_unrevoked_user(&self, user: &str, revocation: &str) -> bool {
        !self.enabled || self.users.contains_key(user) && !self.roles.contains_key(revocation)
    }

    /// Checks that `who` is an administrator: has the role `root`.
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

    /// Checks that `who` is somebody; of all requests that need no right but that (etcd:
    /// `requireAuthInfo`).
    pub fn check_authenticated(&self, identity: &UserIdentity) -> EtcdResult {
        if self.enabled && identity.is_anonymous() {
            return Err(EtcdError::UserEmpty);
        }
        Ok(())
    }

    /// Checks that `who` may do this with all keys of a range, as a request gives it. A watch
    /// reads its range.
    pub fn check_range(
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
        let user = self.users.get(&identity.user);
        if user.ok_or(EtcdError::PermissionDenied)?.is_root() {
            return Ok(());
        }
        let rights = self.rights.get(&identity.user);
        let allowed = rights.is_some_and(|rights| {
            (!access.includes_read() || rights.read.contains_range(key, range_end))
                && (!access.includes_write() || rights.write.contains_range(key, range_end))
        });
        allowed.then_some(()).ok_or(EtcdError::PermissionDenied)
    }

    /// Checks that users and roles did not change since `who` was found out: asked once more
    /// after a read was made.
    pub fn check_auth_revision(&self, identity: &UserIdentity) -> EtcdResult {
        if self.enabled && !identity.is_anonymous() && identity.auth_revision < self.revision {
            return Err(EtcdError::AuthOldRevision);
        }
        Ok(())
    }

    /// Checks a command before it is applied. One that changes users and roles is checked as it
    /// is applied.
    /// Compacting takes an administrator, for it takes history from all.
    pub fn check_change(
        &self,
        identity: &UserIdentity,
        change: &StateMachineOperation,
        leases: LeaseKeysLookup<'_>,
    ) -> EtcdResult {
        match change {
            StateMachineOperation::Auth(_) => Ok(()),
            StateMachineOperation::Alarm(AlarmRequest::Get(_)) => {
                self.check_authenticated(identity)
            }
            StateMachineOperation::Alarm(_) => self.check_admin(identity),
            StateMachineOperation::Txn(txn) => self.check_txn(identity, txn, leases),
            StateMachineOperation::Compact(_) | StateMachineOperation::Downgrade(_) => {
                self.check_admin(identity)
            }
            StateMachineOperation::LeaseGrant { .. } => self.check_authenticated(identity),
            StateMachineOperation::LeaseRevoke(_) if !self.enabled => Ok(()),
            StateMachineOperation::LeaseRevoke(id) => {
                self.check_authenticated(identity)?;
                self.check_lease_write(identity, &leases(*id)?)
            }
        }
    }

    /// Checks a put: the right to write the key, to read it if the former value is asked for,
    /// and to write all keys of the lease it is attached to (for they go with the lease).
    pub fn check_put(
        &self,
        identity: &UserIdentity,
        put: &PutRequest,
        leases: LeaseKeysLookup<'_>,
    ) -> EtcdResult {
        self.check_range(identity, &put.key, &[], PermissionType::Write)?;
        if self.enabled && put.lease != 0 {
            self.check_lease_write(identity, &leases(put.lease)?)?;
        }
        if put.prev_kv {
            self.check_range(identity, &put.key, &[], PermissionType::Read)?;
        }
        Ok(())
    }

    /// Checks a delete: the right to write the range, and to read it if what was there is asked
    /// for.
    pub fn check_delete(&self, identity: &UserIdentity, delete: &DeleteRequest) -> EtcdResult {
        self.check_range(
            identity,
            &delete.key,
            &delete.range_end,
            PermissionType::Write,
        )?;
        if delete.prev_kv {
            self.check_range(
                identity,
                &delete.key,
                &delete.range_end,
                PermissionType::Read,
            )?;
        }
        Ok(())
    }

    /// Checks a transaction: the rights for its conditions and for all operations of both
    /// branches, whichever is taken.
    pub fn check_txn(
        &self,
        identity: &UserIdentity,
        txn: &Txn,
        leases: LeaseKeysLookup<'_>,
    ) -> EtcdResult {
        if !self.enabled {
            return Ok(());
        }
        for compare in &txn.compares {
            self.check_range(
                identity,
                &compare.key,
                &compare.range_end,
                PermissionType::Read,
            )?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                Op::Range(range) => {
                    self.check_range(identity, &range.key, &range.range_end, PermissionType::Read)?;
                }
                Op::Put(put) => self.check_put(identity, put, leases)?,
                Op::DeleteRange(delete) => self.check_delete(identity, delete)?,
                Op::Txn(txn) => self.check_txn(identity, txn, leases)?,
            }
        }
        Ok(())
    }

    /// Checks what ends a lease or keeps it: the right to write all its keys.
    pub fn check_lease_write(&self, identity: &UserIdentity, keys: &[Vec<u8>]) -> EtcdResult {
        self.check_keys(identity, keys, PermissionType::Write)
    }

    /// Checks what shows a lease's keys: the right to read them all.
    pub fn check_lease_read(&self, identity: &UserIdentity, keys: &[Vec<u8>]) -> EtcdResult {
        self.check_keys(identity, keys, PermissionType::Read)
    }

    fn check_keys(
        &self,
        identity: &UserIdentity,
        keys: &[Vec<u8>],
        access: PermissionType,
    ) -> EtcdResult {
        if self.check_admin(identity).is_ok() {
            return Ok(());
        }
        keys.iter()
            .try_for_each(|key| self.check_range(identity, key, &[], access))
    }

    /// Returns a user's roles; users may ask for themselves.
    pub fn user_get(&self, identity: &UserIdentity, name: &str) -> EtcdResult<Vec<String>> {
        match self.check_admin(identity) {
            Err(refusal) if name != identity.user => return Err(refusal),
            _ => {}
        }
        let user = self.users.get(name).ok_or(EtcdError::UserNotFound)?;
        Ok(user.roles.clone())
    }

    pub fn user_list(&self, identity: &UserIdentity) -> EtcdResult<Vec<String>> {
        self.check_admin(identity)?;
        Ok(self.users.keys().cloned().collect())
    }

    /// Returns a role's permissions; users may ask for the roles that they have.
    pub fn role_get(&self, identity: &UserIdentity, name: &str) -> EtcdResult<Vec<Permission>> {
        if let Err(refusal) = self.check_admin(identity) {
            let user = self.users.get(&identity.user);
            if !user.is_some_and(|user| user.has_role(name)) {
                return Err(refusal);
            }
        }
        self.roles.get(name).cloned().ok_or(EtcdError::RoleNotFound)
    }

    pub fn role_list(&self, identity: &UserIdentity) -> EtcdResult<Vec<String>> {
        self.check_admin(identity)?;
        Ok(self.roles.keys().cloned().collect())
    }
}
