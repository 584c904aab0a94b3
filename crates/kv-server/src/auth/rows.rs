//! Encodes a cluster's users and roles as key-value rows, and decodes them again.
//!
//! The user `alice` is stored under `user/alice`, and the role `reader` under `role/reader`, with
//! etcd's `authpb` messages as values.

use prost::Message;

use super::command::{Permission, PermissionType, RowUpdate};
use super::state::{AuthState, AuthUser};
use netpipe_store::proto::authpb;
use netpipe_store::{KvError, damaged_store_error};

/// The key of the row that holds the enabled flag and the auth revision.
pub const SETTINGS_KEY: &[u8] = b"settings";
pub const USER_KEY_PREFIX: &[u8] = b"user/";
pub const ROLE_KEY_PREFIX: &[u8] = b"role/";

impl AuthState {
    /// Encodes the roles, settings and users as database rows, sorted by key.
    /// [`AuthState::from_rows`] decodes them.
    pub fn to_rows(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let roles = self.roles.keys().map(|name| encode_role_row(self, name));
        let settings = encode_enabled_and_revision_row(self);
        let users = self.users.keys().map(|name| encode_user_row(self, name));
        roles
            .chain([settings])
            .chain(users)
            // No row is a deletion here, because all the names exist.
            .filter_map(|(key, value)| Some((key, value?)))
            .collect()
    }

    /// Loads the rows from [`AuthState::to_rows`] or [`super::AuthCommandEffects::rows`].
    /// Without rows, returns the state of a new store.
    pub fn from_rows<K, V>(rows: impl IntoIterator<Item = (K, V)>) -> Result<Self, KvError>
    where
        K: AsRef<[u8]>,
        V: AsRef<[u8]>,
    {
        let mut state = Self::default();
        for (key, value) in rows {
            if state.load_row(key.as_ref(), value.as_ref()).is_none() {
                let error = damaged_store_error("a row of a user or role is damaged");
                return Err(KvError::from_storage_error(error));
            }
        }

        // Each user's merged permissions are not stored, so compute them now that all roles are
        // loaded.
        let names: Vec<_> = state.users.keys().cloned().collect();
        for name in &names {
            state.rebuild_user_permissions(name);
        }
        Ok(state)
    }

    /// Adds one row to the state. Returns `None` if the row is damaged.
    fn load_row(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        if key == SETTINGS_KEY {
            return self.load_auth_enabled_flag_and_revision(value);
        }

        if let Some(name) = key.strip_prefix(USER_KEY_PREFIX) {
            self.users.insert(decode_name(name)?, decode_user(value)?);
        } else {
            let name = key.strip_prefix(ROLE_KEY_PREFIX)?;
            self.roles.insert(decode_name(name)?, decode_role_permissions(value)?);
        }
        Some(())
    }

    /// The reverse of `encode_enabled_and_revision`. Returns `None` if `value` is damaged.
    fn load_auth_enabled_flag_and_revision(&mut self, value: &[u8]) -> Option<()> {
        let (enabled, revision) = value.split_first()?;
        self.enabled = *enabled == 1;
        self.revision = u64::from_be_bytes(revision.try_into().ok()?);
        Some(())
    }
}

/// Encodes the value of the [`SETTINGS_KEY`] row: one byte for whether authentication is on, and
/// the auth revision as eight big-endian bytes.
pub fn encode_enabled_and_revision(enabled: bool, revision: u64) -> Vec<u8> {
    let mut value = vec![u8::from(enabled)];
    value.extend_from_slice(&revision.to_be_bytes());
    value
}

pub(super) fn encode_enabled_and_revision_row(state: &AuthState) -> RowUpdate {
    let value = encode_enabled_and_revision(state.enabled, state.revision);
    (SETTINGS_KEY.to_vec(), Some(value))
}

/// Encodes the row of the user `name`, or its deletion if `state` has no such user.
pub(super) fn encode_user_row(state: &AuthState, name: &str) -> RowUpdate {
    let value = state.users.get(name).map(|user| {
        authpb::User {
            name: name.into(),
            password: user.hash.clone(),
            roles: user.roles.clone(),
            options: Some(authpb::UserAddOptions { no_password: user.no_password }),
        }
        .encode_to_vec()
    });
    ([USER_KEY_PREFIX, name.as_bytes()].concat(), value)
}

/// Encodes the row of the role `name`, or its deletion if `state` has no such role.
pub(super) fn encode_role_row(state: &AuthState, name: &str) -> RowUpdate {
    let value = state.roles.get(name).map(|permissions| {
        authpb::Role {
            name: name.into(),
            key_permission: permissions.iter().cloned().map(Into::into).collect(),
        }
        .encode_to_vec()
    });
    ([ROLE_KEY_PREFIX, name.as_bytes()].concat(), value)
}

fn decode_name(bytes: &[u8]) -> Option<String> {
    String::from_utf8(bytes.to_vec()).ok()
}

fn decode_user(value: &[u8]) -> Option<AuthUser> {
    let user = authpb::User::decode(value).ok()?;
    Some(AuthUser {
        hash: user.password,
        no_password: user.options.is_some_and(|options| options.no_password),
        roles: user.roles,
    })
}

fn decode_role_permissions(value: &[u8]) -> Option<Vec<Permission>> {
    let role = authpb::Role::decode(value).ok()?;
    role.key_permission.into_iter().map(|permission| permission.try_into().ok()).collect()
}

impl From<Permission> for authpb::Permission {
    fn from(permission: Permission) -> Self {
        let access = match permission.access {
            PermissionType::Read => authpb::permission::Type::Read,
            PermissionType::Write => authpb::permission::Type::Write,
            PermissionType::ReadWrite => authpb::permission::Type::Readwrite,
        };

        Self { perm_type: access.into(), key: permission.key, range_end: permission.range_end }
    }
}

impl TryFrom<authpb::Permission> for Permission {
    type Error = prost::UnknownEnumValue;

    fn try_from(permission: authpb::Permission) -> Result<Self, Self::Error> {
        let access = match authpb::permission::Type::try_from(permission.perm_type)? {
            authpb::permission::Type::Read => PermissionType::Read,
            authpb::permission::Type::Write => PermissionType::Write,
            authpb::permission::Type::Readwrite => PermissionType::ReadWrite,
        };

        Ok(Self { access, key: permission.key, range_end: permission.range_end })
    }
}
