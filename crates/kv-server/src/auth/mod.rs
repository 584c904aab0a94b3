//! A cluster's users, roles, permissions and tokens, compatible with etcd's.
//!
//! The users and roles are in `AuthState`, which is changed by `AuthCommand`s from the Raft log.
//! Its *auth revision* counts those changes. A request's identity carries the revision at which it
//! was authenticated, so that an outdated one is refused.
//!
//! The state machine checks each command ([`AuthState::check_state_change_permission`]). For the following requests,
//! the gRPC service runs the checks itself:
//!
//! | request | check |
//! |---|---|
//! | Range, read-only Txn | `check_key_range_permission`, `check_txn`; after the read `check_auth_revision` |
//! | Watch (create) | `check_key_range_permission` with [`PermissionType::Read`]; a refusal cancels the watch |
//! | LeaseKeepAlive | `check_authenticated`, `check_lease_write` with the lease's keys |
//! | LeaseTimeToLive | `check_authenticated` |
//! | LeaseTimeToLive that lists the keys | also `check_lease_read`, `check_auth_revision` |
//! | LeaseLeases | `check_authenticated`, `check_lease_read` with the keys of all leases |
//! | Alarm get, MemberList | `check_authenticated` |
//! | other Alarm and Maintenance requests; membership changes | `check_admin` |

mod check;
mod command;
mod credentials;
mod jwt;
mod jwt_keys;
mod key_ranges;
mod password;
mod rows;
mod simple_token;
mod state;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

use tokio::sync::watch;

pub use check::LeaseKeysLookup;
pub use command::{AuthCommand, AuthCommandEffects, Permission, PermissionType, UserIdentity};
pub use credentials::RequestCredentials;
pub use jwt::JwtTokenProvider;
pub use password::DEFAULT_BCRYPT_COST;
use password::PasswordHasher;
pub use rows::{ROLE_KEY_PREFIX, SETTINGS_KEY, USER_KEY_PREFIX, encode_enabled_and_revision};
use simple_token::SimpleTokens;
pub use simple_token::generate_random_token_prefix;
pub use state::{AuthState, AuthUser};

use super::error::{EtcdError, EtcdResult};
use netpipe_base::lock_ignoring_poison;

/// How long a token stays valid after its last use, by default (etcd: `--auth-token-ttl`).
pub const DEFAULT_TOKEN_TTL: Duration = Duration::from_secs(300);

/// How long a request waits for its token to be replicated to this member.
const TOKEN_REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The authentication settings that are local to a member, and not replicated.
#[derive(Debug, Clone)]
pub struct MemberAuthConfig {
    pub token_ttl: Duration,
    /// Signs tokens as JWTs. With `None`, tokens are random strings kept in memory.
    pub signer: Option<Arc<JwtTokenProvider>>,
    /// The bcrypt cost for password hashes: 4 to 31. Each step doubles the work.
    pub bcrypt_cost: u32,
    /// Whether the common name of a client certificate identifies the user when a request has no
    /// token (etcd: `--client-cert-auth`).
    pub client_cert_auth: bool,
}

impl Default for MemberAuthConfig {
    fn default() -> Self {
        Self {
            token_ttl: DEFAULT_TOKEN_TTL,
            signer: None,
            bcrypt_cost: DEFAULT_BCRYPT_COST,
            client_cert_auth: false,
        }
    }
}

#[derive(Debug)]
pub struct AuthStore {
    /// A copy of `state.enabled`, so that requests need no lock while authentication is off.
    enabled: AtomicBool,
    state: RwLock<AuthState>,
    tokens: Mutex<SimpleTokens>,
    signer: Option<Arc<JwtTokenProvider>>,
    applied_index: watch::Sender<u64>,
    passwords: PasswordHasher,
    client_cert_auth: bool,
    token_timeout: Duration,
}

impl AuthStore {
    pub fn new(config: &MemberAuthConfig, state: AuthState) -> Self {
        Self {
            enabled: AtomicBool::new(state.enabled()),
            state: RwLock::new(state),
            tokens: Mutex::new(SimpleTokens::new(config.token_ttl)),
            signer: config.signer.clone(),
            applied_index: watch::Sender::new(0),
            passwords: PasswordHasher::new(config.bcrypt_cost),
            client_cert_auth: config.client_cert_auth,
            token_timeout: TOKEN_REPLICATION_TIMEOUT,
        }
    }

    pub fn enabled(&self) -> bool {
        self.enabled.load(Ordering::Acquire)
    }

    /// Returns a read guard for the users and roles. Do not hold the guard across an `await`.
    pub fn state(&self) -> RwLockReadGuard<'_, AuthState> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the users and roles with a snapshot's. All tokens are kept, unless the snapshot has
    /// authentication off. That includes tokens that the other members have revoked in the skipped
    /// log entries, as for a changed password.
    pub fn replace_state(&self, state: AuthState) {
        let enabled = state.enabled();
        *self.state.write().unwrap_or_else(PoisonError::into_inner) = state;
        self.enabled.store(enabled, Ordering::Release);
        if !enabled {
            lock_ignoring_poison(&self.tokens).revoke_all();
        }
    }

    /// Applies `command`, which `identity` requested and which is at `index` in the log. The caller
    /// must store the returned rows. A rejected command changes nothing.
    pub fn apply(
        &self,
        index: u64,
        identity: &UserIdentity,
        command: &AuthCommand,
    ) -> EtcdResult<AuthCommandEffects> {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        let result = state.apply(index, identity, command)?;
        let enabled = state.enabled();
        drop(state);
        self.enabled.store(enabled, Ordering::Release);

        match command {
            AuthCommand::Authenticate { user, .. } => {
                if let Some(token) = &result.token {
                    lock_ignoring_poison(&self.tokens).add(token.clone(), user, Instant::now());
                }
            }
            AuthCommand::UserDelete { name } | AuthCommand::UserChangePassword { name, .. } => {
                lock_ignoring_poison(&self.tokens).revoke_for_user(name);
            }
            AuthCommand::Disable => lock_ignoring_poison(&self.tokens).revoke_all(),
            _ => {}
        }

        Ok(result)
    }

    /// Records that the log has been applied up to `index`. From then on, an unknown token that was
    /// issued at or before `index` is rejected without waiting for replication.
    pub fn set_applied_index(&self, index: u64) {
        self.applied_index.send_if_modified(|applied_index| {
            let advanced = index > *applied_index;
            *applied_index = index.max(*applied_index);
            advanced
        });
    }

    /// Identifies the user of a request: the token's owner, or else the certificate's common name
    /// if `client_cert_auth` is set, or else anonymous. Every request is anonymous while
    /// authentication is off.
    ///
    /// Waits for a token that has not been replicated to this member yet.
    pub async fn identify_user(
        &self,
        credentials: &RequestCredentials,
    ) -> EtcdResult<UserIdentity> {
        if !self.enabled() {
            return Ok(UserIdentity::anonymous());
        }

        if let Some(token) = &credentials.token {
            return self.identify_by_token(token).await;
        }
        match &credentials.common_name {
            Some(name) if self.client_cert_auth => Ok(self.current_identity_of(name.clone())),
            _ => Ok(UserIdentity::anonymous()),
        }
    }

    async fn identify_by_token(&self, token: &str) -> EtcdResult<UserIdentity> {
        // A member that issues JWTs needs no table of tokens, because a JWT names its own user.
        if let Some(signer) = &self.signer {
            return signer.verify_token(token).ok_or(EtcdError::InvalidAuthToken);
        }

        let user = self.resolve_and_renew_token(token).await?;
        Ok(self.current_identity_of(user))
    }

    fn current_identity_of(&self, user: String) -> UserIdentity {
        UserIdentity { user, auth_revision: self.state().revision() }
    }

    /// Returns the user of a simple token, and renews the token. If the token is unknown, first
    /// waits until this member has applied the log entry that issued it.
    async fn resolve_and_renew_token(&self, token: &str) -> EtcdResult<String> {
        let index =
            simple_token::parse_token_raft_index(token).ok_or(EtcdError::InvalidAuthToken)?;
        let look_up_user =
            || lock_ignoring_poison(&self.tokens).renew_token_and_get_user(token, Instant::now());
        if let Some(user) = look_up_user() {
            return Ok(user);
        }

        // The client may have logged in at another member a moment ago, and this member may not
        // have applied that login yet.
        let mut applied_index = self.applied_index.subscribe();
        let caught_up = applied_index.wait_for(|applied_index| *applied_index >= index);
        // Ignore a timeout: the lookup below then fails and rejects the token.
        let _ = tokio::time::timeout(self.token_timeout, caught_up).await;
        look_up_user().ok_or(EtcdError::InvalidAuthToken)
    }

    /// Returns the JWT signer, or `None` if the member issues simple tokens.
    pub fn signer(&self) -> Option<&JwtTokenProvider> {
        self.signer.as_deref()
    }

    /// Hashes a password on another thread, so that bcrypt does not block request handling.
    pub async fn hash_password(&self, password: String) -> EtcdResult<Vec<u8>> {
        self.passwords.hash(password).await
    }

    /// Checks a user's password, and returns the auth revision at which the password was valid.
    pub async fn check_password(&self, name: &str, password: String) -> EtcdResult<u64> {
        // Copy the hash, so that the lock on the users is released before the slow bcrypt check.
        let (hash, revision) = {
            let state = self.state();
            if !state.enabled() {
                return Err(EtcdError::AuthNotEnabled);
            }
            let user = state.users.get(name).ok_or(EtcdError::AuthFailed)?;
            if user.no_password {
                return Err(no_password_user_error());
            }
            (user.hash.clone(), state.revision())
        };

        if self.passwords.verify(password, hash).await? {
            return Ok(revision);
        }

        tracing::info!("a wrong password was given for the user `{name}`");
        Err(EtcdError::AuthFailed)
    }
}

/// Returns etcd's error for a password sent for a user who has none (`auth.ErrNoPasswordUser`,
/// which is not in etcd's gRPC error table).
pub(super) fn no_password_user_error() -> EtcdError {
    EtcdError::unknown("auth: authentication failed, password was given for no password user")
}
