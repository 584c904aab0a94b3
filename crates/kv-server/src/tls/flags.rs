//! Validates the TLS flags of `netpipe kv serve`, and loads the configuration that they describe.
//!
//! The checks catch a setup that looks protected but is not, such as `--client-cert-auth` without a
//! CA, or plain `http://` on an address that other hosts can reach.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{ReloadingTls, TlsEndpointConfig, TlsHandshakePolicy};
use crate::certs;
use crate::config::MemberTlsConfig;
use netpipe_base::{Error, Result};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsListenerKind {
    Client,
    Peer,
}

impl TlsListenerKind {
    /// Returns the flag's full name: `--NAME` for clients, and `--peer-NAME` for peers, as in etcd.
    fn flag_name(self, name: &str) -> String {
        match self {
            Self::Client => format!("--{name}"),
            Self::Peer => format!("--peer-{name}"),
        }
    }

    fn missing_flag_error<T>(self, given: &str, required: &str) -> Result<T> {
        let given = self.flag_name(given);
        let required = self.flag_name(required);
        Err(Error::usage(format!("{given} needs {required}")))
    }
}

/// Fails if the flags ask for checks of client certificates, but name no CA to verify them against.
/// With `--auto-tls`, `--client-cert-auth` needs no CA.
fn require_ca_for_cert_checks(kind: TlsListenerKind, flags: &MemberTlsConfig) -> Result<()> {
    if flags.ca.is_some() {
        return Ok(());
    }
    if flags.client_auth && flags.self_signed_days.is_none() {
        return kind.missing_flag_error("client-cert-auth", "trusted-ca-file");
    }
    if !flags.allowed_names.is_empty() || !flags.allowed_hosts.is_empty() {
        return kind.missing_flag_error("cert-allowed-…", "trusted-ca-file");
    }
    Ok(())
}

/// Returns the separate certificate and key for outgoing connections, if the flags name them.
fn client_cert_and_key_paths(
    kind: TlsListenerKind,
    flags: &MemberTlsConfig,
) -> Result<Option<(PathBuf, PathBuf)>> {
    match (&flags.client_cert, &flags.client_key) {
        (Some(cert), Some(key)) => Ok(Some((cert.clone(), key.clone()))),
        (None, None) => Ok(None),
        (Some(_), None) => kind.missing_flag_error("client-cert-file", "client-key-file"),
        (None, Some(_)) => kind.missing_flag_error("client-key-file", "client-cert-file"),
    }
}

struct ServerCert {
    cert: PathBuf,
    key: PathBuf,
    is_self_signed: bool,
}

/// Returns the certificate that the flags name, or a self-signed one, or `None` without TLS.
fn find_or_create_server_cert(
    kind: TlsListenerKind,
    flags: &MemberTlsConfig,
    directory: &Path,
    hosts: &[String],
) -> Result<Option<ServerCert>> {
    match (&flags.cert, &flags.key) {
        (Some(cert), Some(key)) => {
            return Ok(Some(ServerCert {
                cert: cert.clone(),
                key: key.clone(),
                is_self_signed: false,
            }));
        }
        (Some(_), None) => return kind.missing_flag_error("cert-file", "key-file"),
        (None, Some(_)) => return kind.missing_flag_error("key-file", "cert-file"),
        (None, None) => {}
    }

    if let Some(days) = flags.self_signed_days {
        let (cert, key) = certs::ensure_self_signed(directory, hosts, days)?;
        return Ok(Some(ServerCert { cert, key, is_self_signed: true }));
    }

    if flags.client_auth {
        return kind.missing_flag_error("client-cert-auth", "cert-file");
    }
    if flags.ca.is_some() {
        return kind.missing_flag_error("trusted-ca-file", "cert-file");
    }
    Ok(None)
}

/// Loads the TLS configuration from the client or peer flags; `None` if they enable no TLS. With
/// `--auto-tls` and no certificate file, uses a self-signed certificate in `directory`, which is
/// created for `hosts` if it is missing.
pub fn load_or_create_from_flags(
    kind: TlsListenerKind,
    flags: &MemberTlsConfig,
    policy: &TlsHandshakePolicy,
    directory: &Path,
    hosts: &[String],
) -> Result<Option<Arc<ReloadingTls>>> {
    require_ca_for_cert_checks(kind, flags)?;
    let client_cert_and_key = client_cert_and_key_paths(kind, flags)?;
    let Some(server_cert) = find_or_create_server_cert(kind, flags, directory, hosts)? else {
        return Ok(None);
    };

    ReloadingTls::load(TlsEndpointConfig {
        cert: server_cert.cert,
        key: server_cert.key,
        client_cert_and_key,
        trusted_ca: flags.ca.clone(),
        crl: flags.crl.clone(),
        allowed_cn: flags.allowed_names.clone(),
        allowed_hostname: flags.allowed_hosts.clone(),
        policy: policy.clone(),
        skip_verification: server_cert.is_self_signed,
    })
    .map(Some)
}

/// Returns the TLS configuration for a listener, or `None` for an `http` URL. Fails if an `https`
/// URL has no certificate, or if an `http` URL is not on a loopback address and `insecure` is not
/// set.
pub fn validate_and_select_listener_tls(
    flag: &str,
    https: bool,
    address: SocketAddr,
    tls: Option<&Arc<ReloadingTls>>,
    insecure: bool,
) -> Result<Option<Arc<ReloadingTls>>> {
    if https {
        let Some(tls) = tls else {
            return Err(Error::usage(format!("{flag} https://{address} needs a certificate"))
                .with_hint("create one with `netpipe kv certs`, and specify its files"));
        };
        return Ok(Some(Arc::clone(tls)));
    }

    if tls.is_some() {
        tracing::warn!("{flag} http://{address} is without TLS: the certificate is not used");
    }
    reject_non_loopback_plaintext(flag, address, insecure)?;
    Ok(None)
}

/// Fails if a listener without TLS is on a non-loopback address, unless `insecure` is set.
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
