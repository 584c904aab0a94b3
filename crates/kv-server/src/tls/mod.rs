//! TLS for the connections of `netpipe kv serve`, both to clients and to peers.
//!
//! Certificates are renewed without a restart: each new connection reloads the files if they have
//! changed. Each successful reload increments a *generation*, from which open connections learn
//! that they have to check their client again.

mod cert_names;
mod connector;
mod files;
mod flags;
mod gate;
mod h2_authority;
mod handshake_log;
mod listener;
mod policy;
mod revalidation;
mod tcp_keepalive;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use tokio_rustls::rustls;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};

pub(super) use cert_names::parse_common_name;
pub use connector::{AsyncByteStream, PeerConnector};
use files::{RustlsConfigs, TlsFileChangeStamps};
pub use flags::{
    TlsListenerKind, load_or_create_from_flags, reject_non_loopback_plaintext,
    validate_and_select_listener_tls,
};
pub use gate::ConnectionGate;
use handshake_log::HandshakeFailureLog;
pub use listener::{ConnectionListener, ConnectionPeer, IncomingConnection};
pub use policy::TlsHandshakePolicy;
pub use revalidation::{ClientAllowedPredicate, ClientCertIdentity};

use netpipe_base::{Error, Result, lock_ignoring_poison};

/// The minimum interval at which open connections check the TLS files for changes, in milliseconds.
const RELOAD_CHECK_INTERVAL_MILLIS: u64 = 200;

/// The TLS files and rules for either client or peer connections, from etcd's flags.
#[derive(Debug, Clone, Default)]
pub struct TlsEndpointConfig {
    /// The certificate, followed by any intermediates (`--cert-file`).
    pub cert: PathBuf,
    /// The certificate's private key (`--key-file`).
    pub key: PathBuf,
    /// A separate certificate and key for outgoing connections (`--peer-client-cert-file`); `None`
    /// uses `cert` and `key`.
    pub client_cert_and_key: Option<(PathBuf, PathBuf)>,
    /// The CAs that must have signed the remote side's certificate (`--trusted-ca-file`). If set, a
    /// client certificate is required.
    pub trusted_ca: Option<PathBuf>,
    /// The certificate revocation list (`--client-crl-file`).
    pub crl: Option<PathBuf>,
    /// The common names allowed in the remote side's certificate; empty allows any
    /// (`--peer-cert-allowed-cn`).
    pub allowed_cn: Vec<String>,
    /// The host names or addresses allowed in the remote side's certificate, which must match at
    /// least one. Empty allows any (`--peer-cert-allowed-hostname`).
    pub allowed_hostname: Vec<String>,
    pub policy: TlsHandshakePolicy,
    /// Whether outgoing connections accept any server certificate, because the members'
    /// certificates are self-signed (`--peer-auto-tls`).
    pub skip_verification: bool,
}

/// The TLS configuration for client or peer connections, reloaded when its files change.
#[derive(Debug)]
pub struct ReloadingTls {
    files: TlsEndpointConfig,
    current: Mutex<LoadedTlsState>,
    failure_log: HandshakeFailureLog,
    /// The number of successful reloads so far.
    generation: AtomicU64,
    created_at: Instant,
    /// When the files were last checked for changes, as the number of
    /// [`RELOAD_CHECK_INTERVAL_MILLIS`] periods since `created_at`.
    last_checked_period: AtomicU64,
}

#[derive(Debug)]
struct LoadedTlsState {
    configs: RustlsConfigs,
    /// The size, modification time and inode of each file at the last attempt to read the files,
    /// even if that attempt failed.
    stamp: TlsFileChangeStamps,
}

impl ReloadingTls {
    pub fn load(files: TlsEndpointConfig) -> Result<Arc<Self>> {
        let stamp = TlsFileChangeStamps::stat_files(&files);
        let configs = RustlsConfigs::read(&files)?;
        let current = Mutex::new(LoadedTlsState { configs, stamp });
        Ok(Arc::new(Self {
            files,
            current,
            failure_log: HandshakeFailureLog::default(),
            generation: AtomicU64::new(0),
            created_at: Instant::now(),
            last_checked_period: AtomicU64::new(0),
        }))
    }

    pub fn reload_and_get_server_config(&self) -> Arc<rustls::ServerConfig> {
        Arc::clone(&self.reload_changed_files_and_lock_config().configs.server)
    }

    pub fn reload_and_get_client_config(&self) -> Result<Arc<rustls::ClientConfig>> {
        let config = self.reload_changed_files_and_lock_config().configs.client.clone();
        config.ok_or_else(|| {
            Error::usage("there is no CA to check the other members against")
                .with_hint("pass --peer-trusted-ca-file")
        })
    }

    pub fn check_allowed_names(&self, chain: Option<&[CertificateDer<'_>]>) -> Result<()> {
        cert_names::require_allowed_cn_and_hostname(&self.files, chain)
    }

    /// Reloads the TLS files if they have changed, and returns `generation`. The files are checked
    /// at most once per `RELOAD_CHECK_INTERVAL_MILLIS`, so this is cheap enough to call on every
    /// read and write.
    fn reload_if_due_and_get_reload_count(&self) -> u64 {
        let period = self.created_at.elapsed().as_millis() as u64 / RELOAD_CHECK_INTERVAL_MILLIS;
        if self.try_claim_periodic_reload_check(period) {
            self.reload_if_changed(&mut lock_ignoring_poison(&self.current));
        }
        self.generation.load(Ordering::Acquire)
    }

    /// Returns whether the caller should check the TLS files for changes. True only for the first
    /// caller in the time interval numbered `period`.
    fn try_claim_periodic_reload_check(&self, period: u64) -> bool {
        // Try a plain load first, which is cheaper than an atomic write.
        if self.last_checked_period.load(Ordering::Relaxed) >= period {
            return false;
        }
        let previous = self.last_checked_period.fetch_max(period, Ordering::Relaxed);
        previous < period
    }

    /// Returns whether the currently loaded CAs and revocation lists accept a client with the
    /// certificate chain `chain`, as of `time`.
    fn is_client_chain_trusted(&self, chain: &[CertificateDer<'_>], time: UnixTime) -> bool {
        let verifier =
            Arc::clone(&self.reload_changed_files_and_lock_config().configs.client_verifier);
        let Some((end_entity, intermediates)) = chain.split_first() else {
            return false;
        };
        verifier.verify_client_cert(end_entity, intermediates, time).is_ok()
    }

    fn log_handshake_failure(&self, error: Error) -> Error {
        self.failure_log.log_rate_limited(&error);
        error
    }

    fn reload_changed_files_and_lock_config(&self) -> MutexGuard<'_, LoadedTlsState> {
        let mut current = lock_ignoring_poison(&self.current);
        self.reload_if_changed(&mut current);
        current
    }

    /// Updates `current` if the files have changed. If the new files are invalid, for example half
    /// written, the old configurations stay in use.
    fn reload_if_changed(&self, current: &mut LoadedTlsState) {
        let stamp = TlsFileChangeStamps::stat_files(&self.files);
        if stamp == current.stamp {
            return;
        }
        current.stamp = stamp;

        let cert = self.files.cert.display();
        match RustlsConfigs::read(&self.files) {
            Ok(configs) => {
                current.configs = configs;
                self.generation.fetch_add(1, Ordering::Release);
                tracing::info!("reloaded the certificate {cert}");
            }
            Err(error) => {
                tracing::warn!(
                    "cannot reload the certificate {cert}, the old one stays in use: {error}"
                );
            }
        }
    }
}
