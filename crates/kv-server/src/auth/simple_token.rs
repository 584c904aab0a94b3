//! *Simple tokens*: random strings that say nothing about their user. A login is replicated through
//! the Raft log, and every member remembers the token in memory (etcd:
//! `server/auth/simple_token.go`).
//!
//! A token such as `qYhWcTzKpLmNaBdE.17` ends in the log index at which it was issued, so that a
//! member that lags behind can wait for the token rather than refuse it.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use tokio_rustls::rustls::crypto::CryptoProvider;

use netpipe_base::{Error, Result};
use netpipe_store::etcd::crypto_provider;

/// The length of a token's random prefix. 16 letters from an alphabet of 52 give 91 random bits.
const TOKEN_PREFIX_LEN: usize = 16;

const TOKEN_ALPHABET: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";

/// The largest multiple of the alphabet's size that fits in a byte. Random bytes from this value up
/// are discarded, because they would make some letters likelier than others.
const UNBIASED_BYTE_LIMIT: usize = 4 * TOKEN_ALPHABET.len();

/// The maximum number of tokens checked for expiry each time a token is added.
const MAX_TOKENS_PER_SWEEP: usize = 64;

#[derive(Debug)]
pub(super) struct SimpleTokens {
    ttl: Duration,
    /// Each token's user and expiry.
    users: HashMap<String, (String, Instant)>,
    /// The tokens in the order in which they are next checked for expiry.
    order: std::collections::VecDeque<String>,
}

impl SimpleTokens {
    /// Creates an empty token table. A token expires once it has been unused for `ttl`.
    pub(super) fn new(ttl: Duration) -> Self {
        Self { ttl, users: HashMap::new(), order: std::collections::VecDeque::new() }
    }

    pub(super) fn add(&mut self, token: String, user: &str, now: Instant) {
        self.remove_expired(now);
        self.order.push_back(token.clone());
        self.users.insert(token, (user.to_owned(), now + self.ttl));
    }

    /// Returns the token's user and renews the token, or returns `None` if the token is unknown or
    /// expired.
    pub(super) fn renew_token_and_get_user(&mut self, token: &str, now: Instant) -> Option<String> {
        let (user, expiry) = self.users.get_mut(token)?;
        if *expiry <= now {
            self.users.remove(token);
            return None;
        }

        *expiry = now + self.ttl;
        Some(user.clone())
    }

    pub(super) fn revoke_for_user(&mut self, user: &str) {
        self.users.retain(|_, (owner, _)| owner != user);
    }

    pub(super) fn revoke_all(&mut self) {
        self.users.clear();
        self.order.clear();
    }

    /// Checks up to `MAX_TOKENS_PER_SWEEP` tokens, and removes the expired ones. Running this on
    /// every `add` keeps the table's size proportional to the tokens in use.
    fn remove_expired(&mut self, now: Instant) {
        for _ in 0..MAX_TOKENS_PER_SWEEP.min(self.order.len()) {
            let Some(token) = self.order.pop_front() else {
                return;
            };
            match self.users.get(&token) {
                Some((_, expiry)) if *expiry > now => self.order.push_back(token),
                Some(_) => {
                    self.users.remove(&token);
                }
                // The token was revoked, or removed by a lookup after it expired.
                None => {}
            }
        }
    }
}

pub fn generate_random_token_prefix() -> Result<String> {
    let provider: CryptoProvider = crypto_provider();
    let mut prefix = String::with_capacity(TOKEN_PREFIX_LEN);
    let mut bytes = [0; 64];

    while prefix.len() < TOKEN_PREFIX_LEN {
        provider
            .secure_random
            .fill(&mut bytes)
            .map_err(|_| Error::failed("cannot get random bytes from the kernel"))?;
        let letters = bytes
            .into_iter()
            .map(usize::from)
            .filter(|byte| *byte < UNBIASED_BYTE_LIMIT)
            .map(|byte| char::from(TOKEN_ALPHABET[byte % TOKEN_ALPHABET.len()]));
        prefix.extend(letters.take(TOKEN_PREFIX_LEN - prefix.len()));
    }

    Ok(prefix)
}

/// Returns the log index at which a token was issued, or `None` if the token is malformed.
pub(super) fn parse_token_raft_index(token: &str) -> Option<u64> {
    let (_, index) = token.split_once('.')?;
    index.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_lives_while_it_is_used() {
        let start = Instant::now();
        let time_at = |seconds| start + Duration::from_secs(seconds);
        let mut tokens = SimpleTokens::new(Duration::from_secs(10));
        tokens.add("a.1".to_owned(), "alice", time_at(0));
        tokens.add("b.2".to_owned(), "bob", time_at(0));

        assert_eq!(tokens.renew_token_and_get_user("a.1", time_at(9)).as_deref(), Some("alice"));
        assert_eq!(tokens.renew_token_and_get_user("a.1", time_at(18)).as_deref(), Some("alice"));
        assert_eq!(tokens.renew_token_and_get_user("b.2", time_at(18)), None);
        assert_eq!(tokens.renew_token_and_get_user("a.1", time_at(28)), None);
        // The expired token was removed, so it is unknown even at an earlier time.
        assert_eq!(tokens.renew_token_and_get_user("a.1", time_at(0)), None);
    }

    #[test]
    fn a_users_tokens_end_together() {
        let now = Instant::now();
        let mut tokens = SimpleTokens::new(Duration::from_secs(10));
        for (token, user) in [("a.1", "alice"), ("a.2", "alice"), ("b.3", "bob")] {
            tokens.add(token.to_owned(), user, now);
        }

        tokens.revoke_for_user("alice");
        assert_eq!(tokens.renew_token_and_get_user("a.1", now), None);
        assert_eq!(tokens.renew_token_and_get_user("a.2", now), None);
        assert_eq!(tokens.renew_token_and_get_user("b.3", now).as_deref(), Some("bob"));

        tokens.revoke_all();
        assert_eq!(tokens.renew_token_and_get_user("b.3", now), None);
    }

    #[test]
    fn expired_tokens_do_not_accumulate() {
        let start = Instant::now();
        let mut tokens = SimpleTokens::new(Duration::from_secs(1));
        for number in 0..1000 {
            let now = start + Duration::from_secs(number * 2);
            tokens.add(format!("a.{number}"), "alice", now);
        }

        assert!(tokens.users.len() <= 2 && tokens.order.len() <= 2);
    }

    #[test]
    fn the_log_index_is_parsed_from_a_token() {
        assert_eq!(parse_token_raft_index("abc.17"), Some(17));
        assert_eq!(parse_token_raft_index("abc"), None);
        assert_eq!(parse_token_raft_index("abc.1.2"), None);
        assert_eq!(parse_token_raft_index("abc.-1"), None);
    }

    #[test]
    fn prefixes_are_letters_and_differ() {
        let prefixes: std::collections::HashSet<_> =
            (0..100).map(|_| generate_random_token_prefix().unwrap()).collect();
        assert_eq!(prefixes.len(), 100);
        for prefix in prefixes {
            assert_eq!(prefix.len(), TOKEN_PREFIX_LEN);
            assert!(prefix.bytes().all(|byte| byte.is_ascii_alphabetic()), "{prefix}");
        }
    }
}
