//! Users, roles, permissions and tokens of a cluster, as etcd's.
//!
//! [`AuthState`] is the replicated part: users and roles, changed by [`AuthCommand`]s from the
//! log and by nothing else. [`AuthStore`] is what a member has of it in memory, with the tokens, and
//! is shared by the state machine and the services:
//!
//! - The state machine reads it from its rows at the start and from a snapshot
//!   ([`AuthStore::replace_state`]), applies commands ([`AuthStore::apply`]) and writes the rows that it gets
//!   back, checks every other command with [`AuthState::check_change`] before it is applied, and
//!   tells ([`AuthStore::set_applied_index`]) how far it is.
//! - A service finds out who asks ([`AuthStore::identify_user`]) and puts the [`UserIdentity`] into the
//!   command, or checks it itself, with the `check_…` functions, where nothing enters the log:
//!
//!   | request | check |
//!   |---|---|
//!   | Range, read-only Txn | `check_range`, `check_txn`; after the read `check_auth_revision` |
//!   | Watch (create) | `check_range` with [`PermissionType::Read`]; refused in a cancelled answer |
//!   | LeaseKeepAlive | `check_authenticated`, `check_lease_write` with the lease's keys |
//!   | LeaseTimeToLive | `check_authenticated`; with keys `check_lease_read`, then `check_auth_revision` |
//!   | LeaseLeases | `check_authenticated`, `check_lease_read` with the keys of all leases |
//!   | Alarm get, MemberList | `check_authenticated` |
//!   | the rest of Alarm, Maintenance; changes of members | `check_admin` |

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
pub use command::{
    AuthCommand, IssuedTokenAndAuthRowUpdates, Permission, PermissionType, UserIdentity,
};
pub use credentials::RequestCredentials;
pub use jwt::JwtTokenProvider;
pub use password::DEFAULT_BCRYPT_COST;
use password::PasswordHasher;
pub use rows::{ROLE_KEY_PREFIX, SETTINGS_KEY, USER_KEY_PREFIX, encode_enabled_and_revision};
use simple_token::SimpleTokens;
pub use simple_token::generate_token_prefix;
pub use state::{AuthState, AuthUser};

use super::error::{EtcdError, EtcdResult};
use netpipe_base::lock_ignoring_poison;

/// How long a token lives after it was last used, unless told otherwise (etcd:
/// `--auth-token-ttl`).
pub const DEFAULT_TOKEN_TTL: Duration = Duration::from_secs(300);

/// How long a request waits for its token, which this member has not heard of yet.
const TOKEN_REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The authentication settings of this member alone.
#[derive(Debug, Clone)]
pub struct MemberAuthConfig {
    pub token_ttl: Duration,
    /// The signer of tokens; without one they are random and remembered.
    pub signer: Option<Arc<JwtTokenProvider>>,
    /// The cost of a password's hash: 4 to 31, each twice the one before.
    pub bcrypt_cost: u32,
    /// Whether the name in a client's certificate says who it is, where there is no token
    /// (etcd: `--client-cert-auth`).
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

/// A member's users, roles and tokens.
#[derive(Debug)]
pub struct AuthStore {
    /// A copy of the flag in `state`, for the many requests of a store without users.
    enabled: AtomicBool,
    state: RwLock<AuthState>,
    tokens: Mutex<SimpleTokens>,
    signer: Option<Arc<JwtTokenProvider>>,
    /// The index of the last command applied.
    applied: watch::Sender<u64>,
    passwords: PasswordHasher,
    client_cert_auth: bool,
    token_wait: Duration,
}

impl AuthStore {
    pub fn new(options: &MemberAuthConfig, state: AuthState) -> Self {
        Self {
            enabled: AtomicBool::new(state.enabled()),
            state: RwLock::new(state),
            tokens: Mutex::new(SimpleTokens::new(options.token_ttl)),
            signer: options.signer.clone(),
            applied: watch::Sender::new(0),
            passwords: PasswordHasher::new(options.bcrypt_cost),
            client_cert_auth: options.client_cert_auth,
            token_wait: TOKEN_REPLICATION_TIMEOUT,
        }
    }

    pub fn enabled(&self) -> bool {
        self.enabled.load(Ordering::Acquire)
    }

    /// The users and roles, to be checked or read. Not to be held over an `await`.
    pub fn state(&self) -> RwLockReadGuard<'_, AuthState> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the users and roles of a snapshot over. The tokens stay, as they are known to the
    /// other members too, unless authentication is off.
    pub fn replace_state(&self, state: AuthState) {
        let enabled = state.enabled();
        *self.state.write().unwrap_or_else(PoisonError::into_inner) = state;
        self.enabled.store(enabled, Ordering::Release);
        if !enabled {
            lock_ignoring_poison(&self.tokens).revoke_all();
        }
    }

    /// Applies the command at `index` of the log, asked for by `who`. The rows that it
    /// returns are to be stored; a refusal changes nothing.
    pub fn apply(
        &self,
        index: u64,
        identity: &UserIdentity,
        command: &AuthCommand,
    ) -> EtcdResult<IssuedTokenAndAuthRowUpdates> {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        let applied = state.apply(index, identity, command)?;
        let enabled = state.enabled();
        drop(state);
        self.enabled.store(enabled, Ordering::Release);
        match command {
            AuthCommand::Authenticate { user, .. } => {
                if let Some(token) = &applied.token {
                    lock_ignoring_poison(&self.tokens).add(token.clone(), user, Instant::now());
                }
            }
            AuthCommand::UserDelete { name } | AuthCommand::UserChangePassword { name, .. } => {
                lock_ignoring_poison(&self.tokens).revoke_for_user(name);
            }
            AuthCommand::Disable => lock_ignoring_poison(&self.tokens).revoke_all(),
            _ => {}
        }
        Ok(applied)
    }

    /// Takes note that everything up to `index` of the log is applied: a token that is not known
    /// by then is none.
    pub fn set_applied_index(&self, index: u64) {
        self.applied.send_if_modified(|applied| {
            let later = index > *applied;
            *applied = index.max(*applied);
            later
        });
    }

    /// Finds out the user of a request: the owner of the token, else the name in the certificate,
    /// if certificates count, else none. There are no users while authentication is off.
    ///
    /// A token that the other members know already is waited for.
    pub async fn identify_user(
        &self,
        credentials: &RequestCredentials,
    ) -> EtcdResult<UserIdentity> {
        if !self.enabled() {
            return Ok(UserIdentity::anonymous());
        }
        let user = match (&credentials.token, &credentials.common_name) {
            (Some(token), _) => match &self.signer {
                Some(signer) => {
                    return signer
                        .verify_token(token)
                        .ok_or(EtcdError::InvalidAuthToken);
                }
                None => self.resolve_and_renew_token(token).await?,
            },
            (None, Some(name)) if self.client_cert_auth => name.clone(),
            (None, _) => return Ok(UserIdentity::anonymous()),
        };
        Ok(UserIdentity {
            user,
            auth_revision: self.state().revision(),
        })
    }

    async fn resolve_and_renew_token(&self, token: &str) -> EtcdResult<String> {
        let index =
            simple_token::parse_token_raft_index(token).ok_or(EtcdError::InvalidAuthToken)?;
        let known = || lock_ignoring_poison(&self.tokens).renew_and_get_user(token, Instant::now());
        if let Some(user) = known() {
            return Ok(user);
        }
        let mut applied = self.applied.subscribe();
        let caught_up = applied.wait_for(|applied| *applied >= index);
        // If it takes too long, the result is the same: the user is unknown.
        let _ = tokio::time::timeout(self.token_wait, caught_up).await;
        known().ok_or(EtcdError::InvalidAuthToken)
    }

    /// The signer of tokens, if they are signed.
    pub fn signer(&self) -> Option<&JwtTokenProvider> {
        self.signer.as_deref()
    }

    /// Hashes a password, away from the thread that serves.
    pub async fn hash_password(&self, password: String) -> EtcdResult<Vec<u8>> {
        self.passwords.hash(password).await
    }

    /// Checks a password; returns the revision of the users and roles as of which it is right.
    pub async fn check_password(&self, name: &str, password: String) -> EtcdResult<u64> {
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

/// etcd's answer to a password for a user without one: an error that is not in its table
/// (`auth.ErrNoPasswordUser`).
pub(super) fn no_password_user_error() -> EtcdError {
    EtcdError::unknown("auth: authentication failed, password was given for no password user")
}
