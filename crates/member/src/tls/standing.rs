//! Ends an open connection when the other side would no longer be let in.

use std::fmt;
use std::io;
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};

use super::Tls;

/// Tells whether the common name of a client's certificate is still welcome.
#[derive(Clone)]
pub struct Welcome(pub Arc<dyn Fn(&str) -> bool + Send + Sync>);

impl fmt::Debug for Welcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Welcome")
    }
}

/// What an accepted connection was let in by.
pub(super) struct Standing {
    pub tls: Arc<Tls>,
    pub chain: Vec<CertificateDer<'static>>,
    /// The time of the handshake. A certificate that expires later does not end its connections.
    pub since: UnixTime,
    /// The edition of the files by which the chain was verified last.
    pub edition: u64,
    pub name: Option<(Arc<str>, Welcome)>,
}

impl Standing {
    /// To be called before each read and write.
    pub(super) fn check(&mut self) -> io::Result<()> {
        let refused = |why| Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
        let edition = self.tls.edition();
        if edition != self.edition {
            if !self.tls.verifies(&self.chain, self.since) {
                return refused("its certificate is no longer trusted");
            }
            self.edition = edition;
        }
        match &self.name {
            Some((name, welcome)) if !welcome.0(name) => refused("its certificate names no user"),
            _ => Ok(()),
        }
    }
}
