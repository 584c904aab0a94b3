//! Which versions and ciphers of TLS are spoken.

use std::sync::Arc;

use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ProtocolVersion, SupportedCipherSuite, SupportedProtocolVersion};

use netpipe_base::{Error, Result, escape_and_truncate};

/// The versions and ciphers that a handshake may end with.
#[derive(Debug, Clone)]
pub struct TlsVersionsAndCiphers {
    pub(super) versions: Vec<&'static SupportedProtocolVersion>,
    pub(super) provider: Arc<CryptoProvider>,
}

impl Default for TlsVersionsAndCiphers {
    fn default() -> Self {
        Self {
            versions: vec![&TLS13, &TLS12],
            provider: Arc::new(ring::default_provider()),
        }
    }
}

impl TlsVersionsAndCiphers {
    /// Interprets `--tls-min-version`, `--tls-max-version` and `--cipher-suites`. As with etcd,
    /// ciphers are chosen for TLS 1.2 alone; empty is all. This server supports only ciphers with
    /// forward secrecy and authentication.
    pub fn new(least: &str, most: &str, ciphers: &[String]) -> Result<Self> {
        let all = Self::default();
        let least = parse_tls_version(least, "TLS1.2")?;
        let most = parse_tls_version(most, "TLS1.3")?;
        if least > most {
            return Err(Error::usage(format!(
                "min version ({least}) is greater than max version ({most})"
            ))
            .with_hint("leave out --tls-max-version"));
        }
        let within = |version: &&SupportedProtocolVersion| {
            let name = if version.version == ProtocolVersion::TLSv1_3 {
                "TLS1.3"
            } else {
                "TLS1.2"
            };
            (least..=most).contains(&name)
        };
        let versions: Vec<_> = all.versions.into_iter().filter(within).collect();
        if least == "TLS1.3" && !ciphers.is_empty() {
            return Err(Error::usage(
                "cipher suites cannot be configured when only TLS1.3 is enabled",
            )
            .with_hint("leave out the cipher suites"));
        }
        let provider = match ciphers {
            [] => ring::default_provider(),
            some => build_provider_with_ciphers(some)?,
        };
        Ok(Self {
            versions,
            provider: Arc::new(provider),
        })
    }
}

/// Leaves of the ciphers for TLS 1.2 those that are named.
fn build_provider_with_ciphers(ciphers: &[String]) -> Result<CryptoProvider> {
    if let Some(name) = ciphers.iter().find(|name| !is_go_cipher_suite_name(name)) {
        return Err(Error::usage(format!(
            "unexpected TLS cipher suite \"{}\"",
            escape_and_truncate(name)
        )));
    }
    let mut provider = ring::default_provider();
    let older = |suite: &SupportedCipherSuite| suite.tls13().is_none();
    provider.cipher_suites.retain(|suite| {
        !older(suite) || ciphers.iter().any(|name| matches_cipher_name(suite, name))
    });
    if !provider.cipher_suites.iter().any(older) {
        return Err(no_supported_cipher_error(ciphers));
    }
    Ok(provider)
}

fn parse_tls_version(given: &str, default: &'static str) -> Result<&'static str> {
    match given {
        "" => Ok(default),
        "TLS1.2" => Ok("TLS1.2"),
        "TLS1.3" => Ok("TLS1.3"),
        _ => Err(Error::usage(format!(
            "unexpected TLS version \"{}\" (must be one of: TLS1.2, TLS1.3)",
            escape_and_truncate(given)
        ))),
    }
}

/// Go's other ciphers, which are weak: they are known and not spoken (`crypto/tls`). Those of TLS
/// 1.3 are always spoken.
const OTHER_GO_CIPHER_NAMES: &str = "\
    TLS_AES_128_GCM_SHA256 TLS_AES_256_GCM_SHA384 TLS_CHACHA20_POLY1305_SHA256 \
    TLS_RSA_WITH_RC4_128_SHA TLS_RSA_WITH_3DES_EDE_CBC_SHA TLS_RSA_WITH_AES_128_CBC_SHA \
    TLS_RSA_WITH_AES_256_CBC_SHA TLS_RSA_WITH_AES_128_CBC_SHA256 TLS_RSA_WITH_AES_128_GCM_SHA256 \
    TLS_RSA_WITH_AES_256_GCM_SHA384 TLS_ECDHE_ECDSA_WITH_RC4_128_SHA \
    TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA \
    TLS_ECDHE_RSA_WITH_RC4_128_SHA TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA \
    TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA \
    TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256 TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256";

/// Whether Go has a cipher of this name.
fn is_go_cipher_suite_name(name: &str) -> bool {
    let spoken = ring::default_provider().cipher_suites;
    OTHER_GO_CIPHER_NAMES.split(' ').any(|other| other == name)
        || spoken.iter().any(|suite| matches_cipher_name(suite, name))
}

/// Whether a cipher has this name, in which Go lets the hash be left out of some.
fn matches_cipher_name(suite: &SupportedCipherSuite, name: &str) -> bool {
    let known = format!("{:?}", suite.suite());
    known == name || known.strip_suffix("_SHA256") == Some(name)
}

fn no_supported_cipher_error(ciphers: &[String]) -> Error {
    let spoken = ring::default_provider().cipher_suites.into_iter();
    let spoken = spoken.filter(|suite| suite.tls13().is_none());
    let spoken: Vec<_> = spoken.map(|suite| format!("{:?}", suite.suite())).collect();
    Error::usage(format!(
        "none of the cipher suites `{}` is supported",
        escape_and_truncate(&ciphers.join(","))
    ))
    .with_hint(format!("choose from {}", spoken.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_cipher_suites(terms: &TlsVersionsAndCiphers) -> usize {
        terms.provider.cipher_suites.len()
    }

    #[test]
    fn what_is_named_is_left() {
        let all = TlsVersionsAndCiphers::new("TLS1.2", "", &[]).unwrap();
        assert_eq!((all.versions.len(), count_cipher_suites(&all)), (2, 9));
        let newest = TlsVersionsAndCiphers::new("TLS1.3", "TLS1.3", &[]).unwrap();
        assert_eq!(newest.versions, [&TLS13]);
        let older = TlsVersionsAndCiphers::new("", "TLS1.2", &[]).unwrap();
        assert_eq!(older.versions, [&TLS12]);
        let named = [
            "TLS_RSA_WITH_AES_128_CBC_SHA",
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
            "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        ];
        let some = TlsVersionsAndCiphers::new("", "", &named.map(str::to_owned)).unwrap();
        assert_eq!(count_cipher_suites(&some), 3 + 2);
    }

    #[test]
    fn what_leaves_nothing_is_refused() {
        let none = ["TLS_RSA_WITH_AES_128_CBC_SHA".to_owned()];
        let good = ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256".to_owned()];
        let misspelt = [good[0].clone(), good[0].replace("GCM", "GMC")];
        for (least, most, ciphers) in [
            ("TLS1.1", "", &[][..]),
            ("", "1.3", &[]),
            ("TLS1.3", "TLS1.2", &[]),
            ("", "", &none),
            ("TLS1.3", "", &good),
            ("", "", &misspelt),
        ] {
            assert!(
                TlsVersionsAndCiphers::new(least, most, ciphers).is_err(),
                "{least} {most}"
            );
        }
    }
}
