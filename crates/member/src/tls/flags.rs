//! TLS as the command line asks for it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Terms, Tls, TlsFiles};
use crate::certs;
use crate::config::TlsFiles as Flags;
use netpipe_base::{Error, Result};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Client,
    Peer,
}

impl Side {
    /// The flag of this side (etcd: those of peers begin with `peer-`).
    fn flag(self, name: &str) -> String {
        match self {
            Self::Client => format!("--{name}"),
            Self::Peer => format!("--peer-{name}"),
        }
    }

    /// The error that one flag of this side is given without another.
    fn needs<T>(self, flag: &str, other: &str) -> Result<T> {
        let (flag, other) = (self.flag(flag), self.flag(other));
        Err(Error::usage(format!("{flag} needs {other}")))
    }
}

/// Refuses demands on the others' certificates that need an authority, if none is named.
fn check_authority(side: Side, flags: &Flags) -> Result<()> {
    if flags.ca.is_some() {
        return Ok(());
    }
    if flags.client_auth && flags.auto.is_none() {
        return side.needs("client-cert-auth", "trusted-ca-file");
    }
    if !flags.allowed_names.is_empty() || !flags.allowed_hosts.is_empty() {
        return side.needs("cert-allowed-…", "trusted-ca-file");
    }
    Ok(())
}

/// The certificate to show as a client and its key, if they are others.
fn dialling(side: Side, flags: &Flags) -> Result<Option<(PathBuf, PathBuf)>> {
    match (&flags.client_cert, &flags.client_key) {
        (Some(cert), Some(key)) => Ok(Some((cert.clone(), key.clone()))),
        (None, None) => Ok(None),
        (Some(_), None) => side.needs("client-cert-file", "client-key-file"),
        (None, Some(_)) => side.needs("client-key-file", "client-cert-file"),
    }
}

/// The TLS that a side's flags ask for; `None` if they ask for none. With `--auto-tls` the
/// certificate is made for `hosts` and kept in `directory`.
pub fn asked_for(
    side: Side,
    flags: &Flags,
    terms: &Terms,
    directory: &Path,
    hosts: &[String],
) -> Result<Option<Arc<Tls>>> {
    let needs = |flag, other| side.needs(flag, other);
    check_authority(side, flags)?;
    let dialling = dialling(side, flags)?;
    let (cert, key, unchecked) = match (&flags.cert, &flags.key, flags.auto) {
        (Some(cert), Some(key), _) => (cert.clone(), key.clone(), false),
        (Some(_), None, _) => return needs("cert-file", "key-file"),
        (None, Some(_), _) => return needs("key-file", "cert-file"),
        (None, None, Some(days)) => {
            let (cert, key) = certs::make_own(directory, hosts, days)?;
            (cert, key, true)
        }
        _ if flags.client_auth => return needs("client-cert-auth", "cert-file"),
        _ if flags.ca.is_some() => return needs("trusted-ca-file", "cert-file"),
        _ => return Ok(None),
    };
    Tls::load(TlsFiles {
        cert,
        key,
        dialling,
        trusted_ca: flags.ca.clone(),
        revoked: flags.crl.clone(),
        allowed_cn: flags.allowed_names.clone(),
        allowed_hostname: flags.allowed_hosts.clone(),
        terms: terms.clone(),
        unchecked,
    })
    .map(Some)
}

/// Checks a listener against the TLS there is: one whose URL says `https` needs a certificate,
/// and one without TLS must be on a loopback address. Returns the TLS to listen with.
pub fn for_listener(
    flag: &str,
    https: bool,
    address: SocketAddr,
    tls: Option<&Arc<Tls>>,
    insecure: bool,
) -> Result<Option<Arc<Tls>>> {
    match (https, tls) {
        (true, Some(tls)) => Ok(Some(Arc::clone(tls))),
        (true, None) => Err(
            Error::usage(format!("{flag} https://{address} needs a certificate"))
                .hint("create one with `netpipe kv certs`, and specify its files"),
        ),
        (false, tls) => {
            if tls.is_some() {
                tracing::warn!(
                    "{flag} http://{address} is without TLS: the certificate is not used"
                );
            }
            refuse_plaintext(flag, address, insecure)?;
            Ok(None)
        }
    }
}

/// Refuses to be reached in the clear from elsewhere: without TLS, a listener must be on a
/// loopback address.
pub fn refuse_plaintext(flag: &str, address: SocketAddr, insecure: bool) -> Result<()> {
    if insecure || address.ip().to_canonical().is_loopback() {
        return Ok(());
    }
    Err(Error::usage(format!(
        "{flag} {address} can be reached from other hosts, and would be without TLS"
    ))
    .hint("create certificates with `netpipe kv certs` and use https://")
    .hint("or pass --insecure, in a network without other users"))
}
