//! The replicated users and roles, and how an `AuthCommand` changes them.
//!
//! A command is validated first, so that a rejected one changes nothing. Nothing here writes to the
//! database: the caller writes the returned rows. The rules and the order of the errors follow
//! etcd's `server/auth/store.go`.

use std::collections::{BTreeMap, HashMap};

use super::command::{AuthCommand, AuthCommandEffects, Permission, PermissionType, UserIdentity};
use super::key_ranges::{KeyRangeSet, is_valid_permission_range};
use super::rows;
use crate::error::{EtcdError, EtcdResult};

/// The maximum total size of the keys and range ends in a role's permissions, which are stored in
/// one row.
const MAX_ROLE_PERMISSION_BYTES: usize = 8 << 20;

/// The name of the administrator user, and of the role that grants every permission.
pub(super) const ROOT_NAME: &str = "root";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuthUser {
    /// The password's bcrypt hash; empty if the user has no password.
    pub hash: Vec<u8>,
    /// Whether the user can only authenticate with a certificate.
    pub no_password: bool,
    pub roles: Vec<String>,
}

impl AuthUser {
    pub(super) fn is_root(&self) -> bool {
        self.has_role(ROOT_NAME)
    }

    pub(super) fn has_role(&self, role: &str) -> bool {
        self.roles.iter().any(|role_name| role_name == role)
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct UserPermittedRanges {
    pub(super) read: KeyRangeSet,
    pub(super) write: KeyRangeSet,
}

#[derive(Debug, PartialEq, Eq)]
pub struct AuthState {
    pub(super) enabled: bool,
    /// The auth revision: incremented when a user or role changes, or authentication is disabled.
    pub(super) revision: u64,
    pub(super) users: BTreeMap<String, AuthUser>,
    /// Each role's permissions, by the role's name.
    pub(super) roles: BTreeMap<String, Vec<Permission>>,
    /// Each user's permitted key ranges, derived from `users` and `roles`.
    pub(super) permitted_ranges: HashMap<String, UserPermittedRanges>,
}

impl Default for AuthState {
    /// As in etcd, the auth revision starts at 1.
    fn default() -> Self {
        Self {
            enabled: false,
            revision: 1,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            permitted_ranges: HashMap::new(),
        }
    }
}

const NO_CHANGE: AuthCommandEffects = AuthCommandEffects { token: None, rows: Vec::new() };

#[derive(Default)]
struct ChangedNames<'a> {
    users: &'a [&'a str],
    roles: &'a [&'a str],
}

impl AuthState {
    pub fn apply(
        &mut self,
        index: u64,
        identity: &UserIdentity,
        command: &AuthCommand,
    ) -> EtcdResult<AuthCommandEffects> {
        if !matches!(command, AuthCommand::Authenticate { .. }) {
            self.check_admin(identity)?;
        }

        match command {
            AuthCommand::Enable => self.enable(),
            AuthCommand::Disable => Ok(self.disable()),
            AuthCommand::Authenticate { user, prefix } => {
                self.build_simple_token(user, prefix, index)
            }
            AuthCommand::UserAdd { name, hash } => self.add_user(name, hash.as_deref()),
            AuthCommand::UserDelete { name } => self.delete_user(name),
            AuthCommand::UserChangePassword { name, hash } => self.change_password(name, hash),
            AuthCommand::UserGrantRole { user, role } => self.grant_role(user, role),
            AuthCommand::UserRevokeRole { user, role } => self.revoke_role(user, role),
            AuthCommand::RoleAdd { name } => self.add_role(name),
            AuthCommand::RoleDelete { name } => self.delete_role(name),
            AuthCommand::RoleGrantPermission { role, permission } => {
                self.grant_permission(role, permission)
            }
            AuthCommand::RoleRevokePermission { role, key, range_end } => {
                self.revoke_permission(role, key, range_end)
            }
        }
    }

    /// Turns authentication on, which requires a user `root` with the role `root`. Unlike
    /// `disable`, leaves the auth revision as it is.
    fn enable(&mut self) -> EtcdResult<AuthCommandEffects> {
        if self.enabled {
            return Ok(NO_CHANGE);
        }

        // Without an administrator, nobody could manage users or turn authentication off again.
        let root = self.users.get(ROOT_NAME).ok_or(EtcdError::RootUserNotExist)?;
        if !root.is_root() {
            return Err(EtcdError::RootRoleNotExist);
        }

        self.enabled = true;
        Ok(AuthCommandEffects {
            rows: vec![rows::encode_enabled_and_revision_row(self)],
            token: None,
        })
    }

    fn disable(&mut self) -> AuthCommandEffects {
        if !self.enabled {
            return NO_CHANGE;
        }
        self.enabled = false;
        self.bump_revision_and_build_changed_rows(&ChangedNames::default())
    }

    /// Builds the login token `prefix.index` for the user `name`, who must exist and have a
    /// password.
    ///
    /// The server that proposed the command has already checked the password. `prefix` is random,
    /// and `index` is the command's position in the Raft log.
    fn build_simple_token(
        &self,
        name: &str,
        prefix: &str,
        index: u64,
    ) -> EtcdResult<AuthCommandEffects> {
        if !self.enabled {
            return Err(EtcdError::AuthNotEnabled);
        }

        match self.users.get(name) {
            Some(user) if !user.no_password => Ok(AuthCommandEffects {
                token: Some(format!("{prefix}.{index}")),
                rows: Vec::new(),
            }),
            _ => Err(EtcdError::AuthFailed),
        }
    }

    /// Adds a user without roles. `hash` is the password's hash, or `None` for a user without a
    /// password.
    fn add_user(&mut self, name: &str, hash: Option<&[u8]>) -> EtcdResult<AuthCommandEffects> {
        if name.is_empty() {
            return Err(EtcdError::UserEmpty);
        }
        if self.users.contains_key(name) {
            return Err(EtcdError::UserAlreadyExists);
        }

        let user = AuthUser {
            hash: hash.unwrap_or_default().to_vec(),
            no_password: hash.is_none(),
            roles: Vec::new(),
        };
        self.users.insert(name.to_owned(), user);
        Ok(self.bump_revision_for_changed_user(name))
    }

    fn delete_user(&mut self, name: &str) -> EtcdResult<AuthCommandEffects> {
        // Deleting `root` while authentication is on could leave the cluster without an
        // administrator.
        if self.enabled && name == ROOT_NAME {
            return Err(EtcdError::InvalidAuthMgmt);
        }
        self.users.remove(name).ok_or(EtcdError::UserNotFound)?;
        Ok(self.bump_revision_for_changed_user(name))
    }

    fn change_password(&mut self, name: &str, hash: &[u8]) -> EtcdResult<AuthCommandEffects> {
        let user = self.user_mut(name)?;
        // A user who was created without a password stays without one, although the command
        // succeeds.
        if !user.no_password {
            hash.clone_into(&mut user.hash);
        }
        Ok(self.bump_revision_for_changed_user(name))
    }

    fn grant_role(&mut self, user_name: &str, role: &str) -> EtcdResult<AuthCommandEffects> {
        // The role `root` can be granted without having been added.
        let role_exists = role == ROOT_NAME || self.roles.contains_key(role);
        let user = self.user_mut(user_name)?;
        if !role_exists {
            return Err(EtcdError::RoleNotFound);
        }
        if user.has_role(role) {
            return Ok(NO_CHANGE);
        }

        user.roles.push(role.to_owned());
        user.roles.sort_unstable();
        Ok(self.bump_revision_for_changed_user(user_name))
    }

    fn revoke_role(&mut self, user_name: &str, role: &str) -> EtcdResult<AuthCommandEffects> {
        // The user `root` has to remain an administrator for as long as authentication is on.
        if self.enabled && user_name == ROOT_NAME && role == ROOT_NAME {
            return Err(EtcdError::InvalidAuthMgmt);
        }

        let user = self.user_mut(user_name)?;
        if !user.has_role(role) {
            return Err(EtcdError::RoleNotGranted);
        }
        user.roles.retain(|role_name| role_name != role);
        Ok(self.bump_revision_for_changed_user(user_name))
    }

    fn add_role(&mut self, name: &str) -> EtcdResult<AuthCommandEffects> {
        if name.is_empty() {
            return Err(EtcdError::RoleEmpty);
        }
        if self.roles.contains_key(name) {
            return Err(EtcdError::RoleAlreadyExists);
        }
        self.roles.insert(name.to_owned(), Vec::new());
        Ok(self.bump_revision_and_build_changed_rows(&ChangedNames { users: &[], roles: &[name] }))
    }

    fn delete_role(&mut self, role: &str) -> EtcdResult<AuthCommandEffects> {
        // Deleting the role `root` would take it from every administrator.
        if self.enabled && role == ROOT_NAME {
            return Err(EtcdError::InvalidAuthMgmt);
        }

        self.roles.remove(role).ok_or(EtcdError::RoleNotFound)?;

        let affected_users = self.users_with_role(role);
        for name in &affected_users {
            self.user_mut(name)?.roles.retain(|role_name| role_name != role);
        }

        let affected_users: Vec<_> = affected_users.iter().map(String::as_str).collect();
        Ok(self.bump_revision_and_build_changed_rows(&ChangedNames {
            users: &affected_users,
            roles: &[role],
        }))
    }

    fn grant_permission(
        &mut self,
        role: &str,
        permission: &Permission,
    ) -> EtcdResult<AuthCommandEffects> {
        if !is_valid_permission_range(&permission.key, &permission.range_end) {
            return Err(EtcdError::InvalidAuthMgmt);
        }

        let permissions = self.role_mut(role)?;
        let size_of_range =
            |permission: &Permission| permission.key.len() + permission.range_end.len();
        let used_bytes: usize = permissions.iter().map(size_of_range).sum();
        if used_bytes + size_of_range(permission) > MAX_ROLE_PERMISSION_BYTES {
            return Err(EtcdError::RequestTooLarge);
        }

        let existing = permissions.iter_mut().find(|granted| {
            granted.key == permission.key && granted.range_end == permission.range_end
        });
        if let Some(granted) = existing {
            granted.access = permission.access;
        } else {
            permissions.push(permission.clone());
            permissions.sort_by(|left, right| left.key.cmp(&right.key));
        }

        Ok(self.refresh_role_users_and_bump_revision(role))
    }

    /// Removes the permission of `role` for exactly this range. Permissions for ranges that merely
    /// overlap it stay.
    fn revoke_permission(
        &mut self,
        role: &str,
        key: &[u8],
        range_end: &[u8],
    ) -> EtcdResult<AuthCommandEffects> {
        let permissions = self.role_mut(role)?;
        let count_before = permissions.len();
        permissions.retain(|granted| granted.key != key || granted.range_end != range_end);
        if permissions.len() == count_before {
            return Err(EtcdError::PermissionNotGranted);
        }

        Ok(self.refresh_role_users_and_bump_revision(role))
    }

    fn user_mut(&mut self, name: &str) -> EtcdResult<&mut AuthUser> {
        self.users.get_mut(name).ok_or(EtcdError::UserNotFound)
    }

    fn role_mut(&mut self, name: &str) -> EtcdResult<&mut Vec<Permission>> {
        self.roles.get_mut(name).ok_or(EtcdError::RoleNotFound)
    }

    fn users_with_role(&self, role: &str) -> Vec<String> {
        self.users
            .iter()
            .filter(|(_, user)| user.has_role(role))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// The role's users get new permitted ranges. Their rows are not rewritten, because a user's
    /// row has just the names of the user's roles.
    fn refresh_role_users_and_bump_revision(&mut self, role: &str) -> AuthCommandEffects {
        for name in self.users_with_role(role) {
            self.rebuild_user_permissions(&name);
        }
        self.bump_revision_and_build_changed_rows(&ChangedNames { users: &[], roles: &[role] })
    }

    fn bump_revision_for_changed_user(&mut self, user: &str) -> AuthCommandEffects {
        self.bump_revision_and_build_changed_rows(&ChangedNames { users: &[user], roles: &[] })
    }

    /// Completes a change: increments the auth revision, and recomputes the permitted ranges of the
    /// changed users.
    ///
    /// Returns the rows of the changed users and roles, and the settings row, which stores
    /// `enabled` and the auth revision. For a user or role that no longer exists, the row is a
    /// deletion.
    fn bump_revision_and_build_changed_rows(
        &mut self,
        changed: &ChangedNames<'_>,
    ) -> AuthCommandEffects {
        let ChangedNames { users, roles } = *changed;
        self.revision += 1;
        for name in users {
            self.rebuild_user_permissions(name);
        }

        let user_rows = users.iter().map(|name| rows::encode_user_row(self, name));
        let role_rows = roles.iter().map(|name| rows::encode_role_row(self, name));
        AuthCommandEffects {
            token: None,
            rows: user_rows
                .chain(role_rows)
                .chain([rows::encode_enabled_and_revision_row(self)])
                .collect(),
        }
    }

    pub(super) fn rebuild_user_permissions(&mut self, name: &str) {
        let Some(user) = self.users.get(name) else {
            self.permitted_ranges.remove(name);
            return;
        };

        let ranges = UserPermittedRanges {
            read: self.merge_permitted_ranges(user, PermissionType::includes_read),
            write: self.merge_permitted_ranges(user, PermissionType::includes_write),
        };
        self.permitted_ranges.insert(name.to_owned(), ranges);
    }

    fn merge_permitted_ranges(
        &self,
        user: &AuthUser,
        allows: fn(PermissionType) -> bool,
    ) -> KeyRangeSet {
        let ranges = user
            .roles
            .iter()
            // A user can have the role `root` without that role having been added, so the lookup
            // may find nothing.
            .filter_map(|role| self.roles.get(role))
            .flatten()
            .filter(|permission| allows(permission.access))
            .map(|permission| (permission.key.as_slice(), permission.range_end.as_slice()));
        KeyRangeSet::union(ranges)
    }
}
