//! TLS as the command line asks for it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{ReloadingTls, TlsPathsAndPolicy, TlsVersionsAndCiphers};
use crate::certs;
use crate::config::MemberTlsConfig;
use netpipe_base::{Error, Result};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsListenerKind {
    Client,
    Peer,
}

impl TlsListenerKind {
    /// The flag of this side (etcd: those of peers begin with `peer-`).
    fn flag_name(self, name: &str) -> String {
        match self {
            Self::Client => format!("--{name}"),
            Self::Peer => format!("--peer-{name}"),
        }
    }

    /// The error that one flag of this side is given without another.
    fn missing_flag_error<T>(self, flag: &str, other: &str) -> Result<T> {
        let flag = self.flag_name(flag);
        let other = self.flag_name(other);
        Err(Error::usage(format!("{flag} needs {other}")))
    }
}

/// Refuses demands on the others' certificates that need an authority, if none is named.
fn require_ca_for_cert_checks(side: TlsListenerKind, flags: &MemberTlsConfig) -> Result<()> {
    if flags.ca.is_some() {
        return Ok(());
    }
    if flags.client_auth && flags.auto.is_none() {
        return side.missing_flag_error("client-cert-auth", "trusted-ca-file");
    }
    if !flags.allowed_names.is_empty() || !flags.allowed_hosts.is_empty() {
        return side.missing_flag_error("cert-allowed-…", "trusted-ca-file");
    }
    Ok(())
}

/// The certificate to show as a client and its key, if they are others.
fn client_cert_and_key_paths(
    side: TlsListenerKind,
    flags: &MemberTlsConfig,
) -> Result<Option<(PathBuf, PathBuf)>> {
    match (&flags.client_cert, &flags.client_key) {
        (Some(cert), Some(key)) => Ok(Some((cert.clone(), key.clone()))),
        (None, None) => Ok(None),
        (Some(_), None) => side.missing_flag_error("client-cert-file", "client-key-file"),
        (None, Some(_)) => side.missing_flag_error("client-key-file", "client-cert-file"),
    }
}

/// The TLS that a side's flags ask for; `None` if they ask for none. With `--auto-tls` the
/// certificate is made for `hosts` and kept in `directory`.
pub fn load_or_create_from_flags(
    side: TlsListenerKind,
    flags: &MemberTlsConfig,
    terms: &TlsVersionsAndCiphers,
    directory: &Path,
    hosts: &[String],
) -> Result<Option<Arc<ReloadingTls>>> {
    let needs = |flag, other| side.missing_flag_error(flag, other);
    require_ca_for_cert_checks(side, flags)?;
    let dialling = client_cert_and_key_paths(side, flags)?;
    let (cert, key, unchecked) = match (&flags.cert, &flags.key, flags.auto) {
        (Some(cert), Some(key), _) => (cert.clone(), key.clone(), false),
        (Some(_), None, _) => return needs("cert-file", "key-file"),
        (None, Some(_), _) => return needs("key-file", "cert-file"),
        (None, None, Some(days)) => {
            let (cert, key) = certs::ensure_self_signed(directory, hosts, days)?;
            (cert, key, true)
        }
        _ if flags.client_auth => return needs("client-cert-auth", "cert-file"),
        _ if flags.ca.is_some() => return needs("trusted-ca-file", "cert-file"),
        _ => return Ok(None),
    };
    ReloadingTls::load(TlsPathsAndPolicy {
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
pub fn require_https_cert_or_loopback(
    flag: &str,
    https: bool,
    address: SocketAddr,
    tls: Option<&Arc<ReloadingTls>>,
    insecure: bool,
) -> Result<Option<Arc<ReloadingTls>>> {
    match (https, tls) {
        (true, Some(tls)) => Ok(Some(Arc::clone(tls))),
        (true, None) => Err(
            Error::usage(format!("{flag} https://{address} needs a certificate"))
                .with_hint("create one with `netpipe kv certs`, and specify its files"),
        ),
        (false, tls) => {
            if tls.is_some() {
                tracing::warn!(
                    "{flag} http://{address} is without TLS: the certificate is not used"
                );
            }
            reject_non_loopback_plaintext(flag, address, insecure)?;
            Ok(None)
        }
    }
}

/// Refuses to be reached in the clear from elsewhere: without TLS, a listener must be on a
/// loopback address.
pub fn reject_non_loopback_plaintext(
    flag: &str,
    address: SocketAddr,
    insecure: bool,
) -> Result<()> {
    if insecure || address.ip().to_canonical().is_loopback() {
        return Ok(());
    }
    Err(Error::usage(format!(
        "{flag} {address} can be reached from other hosts, and would be without TLS"
    ))
    .with_hint("create certificates with `netpipe kv certs` and use https://")
    .with_hint("or pass --insecure, in a network without other users"))
}
