//! Hashes and verifies the passwords of the users of `netpipe kv serve`, with bcrypt.
//!
//! bcrypt is slow on purpose, so it runs on blocking threads, where it stalls no other client.

use std::num::NonZeroUsize;
use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::error::{EtcdError, EtcdResult};
use netpipe_base::Error;

/// The default bcrypt cost; each step doubles the hashing time (etcd: `--bcrypt-cost`).
pub const DEFAULT_BCRYPT_COST: u32 = 10;

const BCRYPT_COST_RANGE: std::ops::RangeInclusive<u32> = 4..=31;

/// Computes and verifies bcrypt hashes. A hash takes tens of milliseconds, so at most half the CPUs
/// hash at once: password guessing must not starve other clients.
#[derive(Debug)]
pub(super) struct PasswordHasher {
    cost: u32,
    permits: Arc<Semaphore>,
}

impl PasswordHasher {
    pub(super) fn new(cost: u32) -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let cost = if BCRYPT_COST_RANGE.contains(&cost) {
            cost
        } else {
            tracing::warn!("invalid bcrypt cost {cost}: using {DEFAULT_BCRYPT_COST}");
            DEFAULT_BCRYPT_COST
        };

        Self { cost, permits: Arc::new(Semaphore::new((cpus / 2).max(1))) }
    }

    pub(super) async fn hash(&self, password: String) -> EtcdResult<Vec<u8>> {
        let cost = self.cost;
        self.run_blocking_with_permit(move || hash_blocking(password, cost)).await?
    }

    /// Returns whether `password` matches `hash`. An invalid hash matches nothing.
    pub(super) async fn verify(&self, password: String, hash: Vec<u8>) -> EtcdResult<bool> {
        self.run_blocking_with_permit(move || {
            std::str::from_utf8(&hash)
                .is_ok_and(|hash| bcrypt::verify(password, hash).unwrap_or(false))
        })
        .await
    }

    async fn run_blocking_with_permit<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> EtcdResult<T> {
        let permits = Arc::clone(&self.permits);
        let permit = permits.acquire_owned().await.map_err(hash_failed_error)?;
        let task = tokio::task::spawn_blocking(move || {
            // The task holds the permit, because it keeps running if the caller gives up.
            let _permit = permit;
            work()
        });
        task.await.map_err(hash_failed_error)
    }
}

fn hash_blocking(password: String, cost: u32) -> EtcdResult<Vec<u8>> {
    match bcrypt::non_truncating_hash(password, cost) {
        Ok(hash) => Ok(hash.into_bytes()),
        // Use the message of Go's bcrypt, which etcd passes to its clients unchanged.
        Err(bcrypt::BcryptError::Truncation(_)) => {
            Err(EtcdError::unknown("bcrypt: password length exceeds 72 bytes"))
        }
        Err(error) => Err(EtcdError::internal(error)),
    }
}

fn hash_failed_error(error: impl Into<anyhow::Error>) -> EtcdError {
    Error::failed("cannot hash a password").with_cause(error).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lowest cost, which keeps the tests fast.
    const MIN_COST: u32 = *BCRYPT_COST_RANGE.start();

    fn block_on<T>(work: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(work)
    }

    #[test]
    fn only_the_password_matches_its_hash() {
        let passwords = PasswordHasher::new(MIN_COST);
        let matches = |password: &str, hash: &[u8]| {
            block_on(passwords.verify(password.to_owned(), hash.to_vec())).unwrap()
        };
        let hash = block_on(passwords.hash("secret".to_owned())).unwrap();

        assert!(matches("secret", &hash));
        assert!(!matches("Secret", &hash));
        assert!(!matches("", &hash));
        // A hash has 60 bytes, so the last one here is cut off.
        for invalid_hash in [&b""[..], b"secret", b"$2b$", b"\xff", &hash[..59]] {
            assert!(!matches("secret", invalid_hash), "{invalid_hash:?}");
        }

        let second_hash = block_on(passwords.hash("secret".to_owned())).unwrap();
        assert_ne!(hash, second_hash);
    }

    /// Go's bcrypt writes hash version `2a`, while netpipe writes `2b`.
    #[test]
    fn hashes_of_etcd_are_read() {
        let hash = bcrypt::hash_with_result("rootpwd", MIN_COST).unwrap();
        let hash = hash.format_for_version(bcrypt::Version::TwoA);
        assert!(
            block_on(PasswordHasher::new(10).verify("rootpwd".to_owned(), hash.into())).unwrap()
        );
    }

    #[test]
    fn passwords_over_72_bytes_are_rejected() {
        let passwords = PasswordHasher::new(MIN_COST);
        assert!(block_on(passwords.hash("x".repeat(71))).is_ok());
        let error = block_on(passwords.hash("x".repeat(73))).unwrap_err();
        assert_eq!(error.text(), "bcrypt: password length exceeds 72 bytes");
    }

    #[test]
    fn an_out_of_range_cost_falls_back_to_the_default() {
        assert_eq!(PasswordHasher::new(3).cost, DEFAULT_BCRYPT_COST);
        assert_eq!(PasswordHasher::new(32).cost, DEFAULT_BCRYPT_COST);
        assert_eq!(PasswordHasher::new(5).cost, 5);
    }
}
