//! TLS of the listeners and between members: rustls, from files that are read again when they
//! change, so that a certificate is renewed without a restart.
//!
//! [`asked_for`] makes sense of the flags; [`Tls`] is a set of files and what was made of them.
//! [`for_listener`] decides what a listener uses, and [`Listener`] accepts clients or members, in
//! the clear or with TLS; [`Connector`] opens connections to members.

mod authority;
mod connector;
mod files;
mod flags;
mod listener;
mod names;
mod refused;
mod silence;
mod standing;
mod terms;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio_rustls::rustls;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};

pub use connector::{Connector, Opened};
use files::{Made, Stamp};
pub use flags::{Side, asked_for, for_listener, refuse_plaintext};
pub use listener::{Connection, Listener, PeerInfo};
pub(super) use names::common_name;
use refused::Refused;
pub use standing::{Client, Welcome};
pub use terms::Terms;

use netpipe_base::{Error, Result, locked};

/// How often open connections have the files looked at, in milliseconds.
const LOOK: u64 = 200;

/// The files of one side, clients or members, as etcd's flags name them.
#[derive(Debug, Clone, Default)]
pub struct TlsFiles {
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
    pub terms: Terms,
    /// Whether the certificate is one that a member made for itself (`--peer-auto-tls`): it cannot
    /// be checked, so members that connect accept any.
    pub unchecked: bool,
}

/// The TLS of one side. Its answers follow the current files.
#[derive(Debug)]
pub struct Tls {
    files: TlsFiles,
    current: Mutex<Current>,
    refused: Refused,
    /// It rises with each reload.
    edition: AtomicU64,
    loaded: Instant,
    /// The last period of [`LOOK`] since `loaded` in which the files were looked at.
    looked: AtomicU64,
}

#[derive(Debug)]
struct Current {
    made: Made,
    /// The state of the last files read, whatever the result was.
    stamp: Stamp,
}

impl Tls {
    pub fn load(files: TlsFiles) -> Result<Arc<Self>> {
        let stamp = Stamp::of(&files);
        let made = Made::read(&files)?;
        let current = Mutex::new(Current { made, stamp });
        Ok(Arc::new(Self {
            files,
            current,
            refused: Refused::default(),
            edition: AtomicU64::new(0),
            loaded: Instant::now(),
            looked: AtomicU64::new(0),
        }))
    }

    /// The configuration for accepted connections.
    pub fn server(&self) -> Arc<rustls::ServerConfig> {
        self.made(|made| Arc::clone(&made.server))
    }

    /// The configuration for connections to members.
    pub fn client(&self) -> Result<Arc<rustls::ClientConfig>> {
        self.made(|made| made.client.clone()).ok_or_else(|| {
            Error::usage("there is no CA to check the other members against")
                .hint("pass --peer-trusted-ca-file")
        })
    }

    /// Whether the other side may be who it is, by its certificate that the handshake checked.
    pub fn allows(&self, chain: Option<&[CertificateDer<'_>]>) -> Result<()> {
        names::allowed(&self.files, chain)
    }

    /// The number of reloads so far. It is cheap enough for each read and write of a connection.
    fn edition(&self) -> u64 {
        let period = self.loaded.elapsed().as_millis() as u64 / LOOK;
        if self.looked.load(Ordering::Relaxed) < period
            && self.looked.fetch_max(period, Ordering::Relaxed) < period
        {
            self.made(|_| ());
        }
        self.edition.load(Ordering::Acquire)
    }

    /// Whether the current files would have let in a client with this chain at that time.
    fn verifies(&self, chain: &[CertificateDer<'_>], at: UnixTime) -> bool {
        let verifier = self.made(|made| Arc::clone(&made.clients));
        let verified = |(own, between)| verifier.verify_client_cert(own, between, at).is_ok();
        chain.split_first().is_some_and(verified)
    }

    /// Notes on the log why a handshake failed; returns that.
    fn told(&self, why: Error) -> Error {
        self.refused.tell(&why);
        why
    }

    /// Reads the files again if they changed. If the new ones are broken, as while they are
    /// being written, the former ones stay in use.
    fn made<T>(&self, work: impl FnOnce(&Made) -> T) -> T {
        let mut current = locked(&self.current);
        let stamp = Stamp::of(&self.files);
        if stamp != current.stamp {
            current.stamp = stamp;
            let cert = self.files.cert.display();
            match Made::read(&self.files) {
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
