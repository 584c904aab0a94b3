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
    pub fn check_admin(&self, who: &UserIdentity) -> EtcdResult {
        if !self.enabled || who.is_internal() {
            return Ok(());
        }
        if who.user.is_empty() {
            return Err(EtcdError::UserEmpty);
        }
        match self.users.get(&who.user) {
            None => Err(EtcdError::UserNotFound),
            Some(user) if user.is_root() => Ok(()),
            Some(_) => Err(EtcdError::PermissionDenied),
        }
    }

    /// Checks that `who` is somebody; of all requests that need no right but that (etcd:
    /// `requireAuthInfo`).
    pub fn check_authenticated(&self, who: &UserIdentity) -> EtcdResult {
        if self.enabled && who.is_anonymous() {
            return Err(EtcdError::UserEmpty);
        }
        Ok(())
    }

    /// Checks that `who` may do this with all keys of a range, as a request gives it. A watch
    /// reads its range.
    pub fn check_range(
        &self,
        who: &UserIdentity,
        key: &[u8],
        range_end: &[u8],
        access: PermissionType,
    ) -> EtcdResult {
        if !self.enabled || who.is_internal() {
            return Ok(());
        }
        if who.is_anonymous() {
            return Err(EtcdError::UserEmpty);
        }
        self.check_auth_revision(who)?;
        let user = self.users.get(&who.user);
        if user.ok_or(EtcdError::PermissionDenied)?.is_root() {
            return Ok(());
        }
        let rights = self.rights.get(&who.user);
        let allowed = rights.is_some_and(|rights| {
            (!access.includes_read() || rights.read.contains_range(key, range_end))
                && (!access.includes_write() || rights.write.contains_range(key, range_end))
        });
        allowed.then_some(()).ok_or(EtcdError::PermissionDenied)
    }

    /// Checks that users and roles did not change since `who` was found out: asked once more
    /// after a read was made.
    pub fn check_auth_revision(&self, who: &UserIdentity) -> EtcdResult {
        if self.enabled && !who.is_anonymous() && who.auth_revision < self.revision {
            return Err(EtcdError::AuthOldRevision);
        }
        Ok(())
    }

    /// Checks a command before it is applied. One that changes users and roles is checked as it
    /// is applied.
    /// Compacting takes an administrator, for it takes history from all.
    pub fn check_change(
        &self,
        who: &UserIdentity,
        change: &StateMachineOperation,
        leases: LeaseKeysLookup<'_>,
    ) -> EtcdResult {
        match change {
            StateMachineOperation::Auth(_) => Ok(()),
            StateMachineOperation::Alarm(AlarmRequest::Get(_)) => self.check_authenticated(who),
            StateMachineOperation::Alarm(_) => self.check_admin(who),
            StateMachineOperation::Txn(txn) => self.check_txn(who, txn, leases),
            StateMachineOperation::Compact(_) | StateMachineOperation::Downgrade(_) => {
                self.check_admin(who)
            }
            StateMachineOperation::LeaseGrant { .. } => self.check_authenticated(who),
            StateMachineOperation::LeaseRevoke(_) if !self.enabled => Ok(()),
            StateMachineOperation::LeaseRevoke(id) => {
                self.check_authenticated(who)?;
                self.check_lease_write(who, &leases(*id)?)
            }
        }
    }

    /// Checks a put: the right to write the key, to read it if the former value is asked for,
    /// and to write all keys of the lease it is attached to (for they go with the lease).
    pub fn check_put(
        &self,
        who: &UserIdentity,
        put: &PutRequest,
        leases: LeaseKeysLookup<'_>,
    ) -> EtcdResult {
        self.check_range(who, &put.key, &[], PermissionType::Write)?;
        if self.enabled && put.lease != 0 {
            self.check_lease_write(who, &leases(put.lease)?)?;
        }
        if put.prev_kv {
            self.check_range(who, &put.key, &[], PermissionType::Read)?;
        }
        Ok(())
    }

    /// Checks a delete: the right to write the range, and to read it if what was there is asked
    /// for.
    pub fn check_delete(&self, who: &UserIdentity, delete: &DeleteRequest) -> EtcdResult {
        self.check_range(who, &delete.key, &delete.range_end, PermissionType::Write)?;
        if delete.prev_kv {
            self.check_range(who, &delete.key, &delete.range_end, PermissionType::Read)?;
        }
        Ok(())
    }

    /// Checks a transaction: the rights for its conditions and for all operations of both
    /// branches, whichever is taken.
    pub fn check_txn(
        &self,
        who: &UserIdentity,
        txn: &Txn,
        leases: LeaseKeysLookup<'_>,
    ) -> EtcdResult {
        if !self.enabled {
            return Ok(());
        }
        for compare in &txn.compares {
            self.check_range(who, &compare.key, &compare.range_end, PermissionType::Read)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                Op::Range(range) => {
                    self.check_range(who, &range.key, &range.range_end, PermissionType::Read)?;
                }
                Op::Put(put) => self.check_put(who, put, leases)?,
                Op::DeleteRange(delete) => self.check_delete(who, delete)?,
                Op::Txn(txn) => self.check_txn(who, txn, leases)?,
            }
        }
        Ok(())
    }

    /// Checks what ends a lease or keeps it: the right to write all its keys.
    pub fn check_lease_write(&self, who: &UserIdentity, keys: &[Vec<u8>]) -> EtcdResult {
        self.check_keys(who, keys, PermissionType::Write)
    }

    /// Checks what shows a lease's keys: the right to read them all.
    pub fn check_lease_read(&self, who: &UserIdentity, keys: &[Vec<u8>]) -> EtcdResult {
        self.check_keys(who, keys, PermissionType::Read)
    }

    fn check_keys(
        &self,
        who: &UserIdentity,
        keys: &[Vec<u8>],
        access: PermissionType,
    ) -> EtcdResult {
        if self.check_admin(who).is_ok() {
            return Ok(());
        }
        keys.iter()
            .try_for_each(|key| self.check_range(who, key, &[], access))
    }

    /// Returns a user's roles; users may ask for themselves.
    pub fn user_get(&self, who: &UserIdentity, name: &str) -> EtcdResult<Vec<String>> {
        match self.check_admin(who) {
            Err(refusal) if name != who.user => return Err(refusal),
            _ => {}
        }
        let user = self.users.get(name).ok_or(EtcdError::UserNotFound)?;
        Ok(user.roles.clone())
    }

    pub fn user_list(&self, who: &UserIdentity) -> EtcdResult<Vec<String>> {
        self.check_admin(who)?;
        Ok(self.users.keys().cloned().collect())
    }

    /// Returns a role's permissions; users may ask for the roles that they have.
    pub fn role_get(&self, who: &UserIdentity, name: &str) -> EtcdResult<Vec<Permission>> {
        if let Err(refusal) = self.check_admin(who) {
            let user = self.users.get(&who.user);
            if !user.is_some_and(|user| user.has_role(name)) {
                return Err(refusal);
            }
        }
        self.roles.get(name).cloned().ok_or(EtcdError::RoleNotFound)
    }

    pub fn role_list(&self, who: &UserIdentity) -> EtcdResult<Vec<String>> {
        self.check_admin(who)?;
        Ok(self.roles.keys().cloned().collect())
    }
}
