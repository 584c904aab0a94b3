//! TLS of the listeners and between members: rustls, from files that are read again when they
//! change, so that a certificate is renewed without a restart.
//!
//! [`load_or_create_from_flags`] makes sense of the flags; [`ReloadingTls`] is a set of files and what was made of
//! them. [`require_https_cert_or_loopback`] decides what a listener uses, and [`ConnectionListener`] accepts clients or members,
//! in the clear or with TLS; [`PeerConnector`] opens connections to members.

mod cert_names;
mod connector;
mod files;
mod flags;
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
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio_rustls::rustls;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};

pub(super) use cert_names::parse_common_name;
pub use connector::{AsyncByteStream, PeerConnector};
use files::{RustlsConfigs, TlsFileChangeStamps};
pub use flags::{
    TlsListenerKind, load_or_create_from_flags, reject_non_loopback_plaintext,
    require_https_cert_or_loopback,
};
use handshake_log::HandshakeFailureLog;
pub use listener::{ConnectionListener, IncomingConnection, RemoteAddrAndTlsInfo};
pub use policy::TlsVersionsAndCiphers;
pub use revalidation::{CertNameAndRevokingAuthRole, ClientAllowedPredicate};

use netpipe_base::{Error, Result, lock_ignoring_poison};

/// How often open connections have the files looked at, in milliseconds.
const RELOAD_CHECK_INTERVAL_MILLIS: u64 = 200;

/// The files of one side, clients or members, as etcd's flags name them.
#[derive(Debug, Clone, Default)]
pub struct TlsPathsAndPolicy {
    /// The certificate, with those between it and the CA behind it (`--cert-file`).
    pub cert: PathBuf,
    /// Its private key (`--key-file`).
    pub key: PathBuf,
    /// The certificate and the key to dial with, if others (`--peer-client-cert-file`).
    pub dialling: Option<(PathBuf, PathBuf)>,
    /// The CAs that the others' certificates must come from (`--trusted-ca-file`); with it, each
    /// must present one.
    pub trusted_ca: Option<PathBuf>,
    /// Revoked certificates (`--client-crl-file`).
    pub revoked: Option<PathBuf>,
    /// The common names that the others' certificates may have; any, if there are none
    /// (`--peer-cert-allowed-cn`).
    pub allowed_cn: Vec<String>,
    /// The names or addresses of which the others' certificates must be for one; any, if there
    /// are none (`--peer-cert-allowed-hostname`).
    pub allowed_hostname: Vec<String>,
    pub terms: TlsVersionsAndCiphers,
    /// Whether the certificate is one that a member made for itself (`--peer-auto-tls`): it cannot
    /// be checked, so members that connect accept any.
    pub unchecked: bool,
}

/// The TLS of one side. Its answers follow the current files.
#[derive(Debug)]
pub struct ReloadingTls {
    files: TlsPathsAndPolicy,
    current: Mutex<LoadedTlsState>,
    refused: HandshakeFailureLog,
    /// It rises with each reload.
    edition: AtomicU64,
    loaded: Instant,
    /// The last period of [`RELOAD_CHECK_INTERVAL_MILLIS`] since `loaded` in which the files were looked at.
    looked: AtomicU64,
}

#[derive(Debug)]
struct LoadedTlsState {
    made: RustlsConfigs,
    /// The state of the last files read, whatever the result was.
    stamp: TlsFileChangeStamps,
}

impl ReloadingTls {
    pub fn load(files: TlsPathsAndPolicy) -> Result<Arc<Self>> {
        let stamp = TlsFileChangeStamps::stat_files(&files);
        let made = RustlsConfigs::read(&files)?;
        let current = Mutex::new(LoadedTlsState { made, stamp });
        Ok(Arc::new(Self {
            files,
            current,
            refused: HandshakeFailureLog::default(),
            edition: AtomicU64::new(0),
            loaded: Instant::now(),
            looked: AtomicU64::new(0),
        }))
    }

    /// The configuration for accepted connections.
    pub fn reload_and_get_server_config(&self) -> Arc<rustls::ServerConfig> {
        self.with_reloaded_configs(|made| Arc::clone(&made.server))
    }

    /// The configuration for connections to members.
    pub fn reload_and_get_client_config(&self) -> Result<Arc<rustls::ClientConfig>> {
        self.with_reloaded_configs(|made| made.client.clone())
            .ok_or_else(|| {
                Error::usage("there is no CA to check the other members against")
                    .with_hint("pass --peer-trusted-ca-file")
            })
    }

    /// Whether the other side may be who it is, by its certificate that the handshake checked.
    pub fn check_allowed_names(&self, chain: Option<&[CertificateDer<'_>]>) -> Result<()> {
        cert_names::require_allowed_cn_and_hostname(&self.files, chain)
    }

    /// The number of reloads so far. It is cheap enough for each read and write of a connection.
    fn refresh_and_get_generation(&self) -> u64 {
        let period = self.loaded.elapsed().as_millis() as u64 / RELOAD_CHECK_INTERVAL_MILLIS;
        if self.looked.load(Ordering::Relaxed) < period
            && self.looked.fetch_max(period, Ordering::Relaxed) < period
        {
            self.with_reloaded_configs(|_| ());
        }
        self.edition.load(Ordering::Acquire)
    }

    /// Whether the current files would have let in a client with this chain at that time.
    fn is_client_chain_trusted(&self, chain: &[CertificateDer<'_>], at: UnixTime) -> bool {
        let verifier = self.with_reloaded_configs(|made| Arc::clone(&made.clients));
        let verified = |(own, between)| verifier.verify_client_cert(own, between, at).is_ok();
        chain.split_first().is_some_and(verified)
    }

    /// Notes on the log why a handshake failed; returns that.
    fn log_handshake_failure(&self, why: Error) -> Error {
        self.refused.log_rate_limited(&why);
        why
    }

    /// Reads the files again if they changed. If the new ones are broken, as while they are
    /// being written, the former ones stay in use.
    fn with_reloaded_configs<T>(&self, work: impl FnOnce(&RustlsConfigs) -> T) -> T {
        let mut current = lock_ignoring_poison(&self.current);
        let stamp = TlsFileChangeStamps::stat_files(&self.files);
        if stamp != current.stamp {
            current.stamp = stamp;
            let cert = self.files.cert.display();
            match RustlsConfigs::read(&self.files) {
                Ok(made) => {
                    current.made = made;
                    self.edition.fetch_add(1, Ordering::Release);
                    tracing::info!("reloaded the certificate {cert}");
                }
                Err(error) => {
                    tracing::warn!(
                        "cannot reload the certificate {cert}, the old one stays in use: {error}"
                    );
                }
            }
        }
        work(&current.made)
    }
}
