//! The TLS versions and cipher suites that `netpipe kv serve` allows.
//!
//! A user may have copied `--cipher-suites` from etcd, whose Go knows more suites than rustls. Such
//! a name is ignored, as long as the list also has a supported one. A name that Go does not know
//! either is probably a typing mistake, and is an error.

use std::fmt;
use std::sync::Arc;

use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{SupportedCipherSuite, SupportedProtocolVersion};

use netpipe_base::{Error, Result, escape_and_truncate};
use netpipe_store::etcd::crypto_provider;

#[derive(Debug, Clone)]
pub struct TlsHandshakePolicy {
    pub(super) versions: Vec<&'static SupportedProtocolVersion>,
    pub(super) provider: Arc<CryptoProvider>,
}

impl Default for TlsHandshakePolicy {
    fn default() -> Self {
        Self { versions: vec![&TLS13, &TLS12], provider: Arc::new(crypto_provider()) }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TlsVersion {
    Tls12,
    Tls13,
}

impl TlsVersion {
    /// Parses a version flag. An empty flag means `default`.
    fn parse(text: &str, default: Self) -> Result<Self> {
        match text {
            "" => Ok(default),
            "TLS1.2" => Ok(Self::Tls12),
            "TLS1.3" => Ok(Self::Tls13),
            _ => Err(Error::usage(format!(
                "unexpected TLS version \"{}\" (must be one of: TLS1.2, TLS1.3)",
                escape_and_truncate(text)
            ))),
        }
    }

    fn to_rustls(self) -> &'static SupportedProtocolVersion {
        match self {
            Self::Tls12 => &TLS12,
            Self::Tls13 => &TLS13,
        }
    }
}

impl fmt::Display for TlsVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tls12 => "TLS1.2",
            Self::Tls13 => "TLS1.3",
        })
    }
}

impl TlsHandshakePolicy {
    /// Parses `--tls-min-version`, `--tls-max-version` and `--cipher-suites`. As in etcd, the
    /// cipher list applies only to TLS 1.2, and empty means all. Only ciphers with forward secrecy
    /// and authenticated encryption are supported.
    pub fn new(min_version: &str, max_version: &str, ciphers: &[String]) -> Result<Self> {
        let min_version = TlsVersion::parse(min_version, TlsVersion::Tls12)?;
        let max_version = TlsVersion::parse(max_version, TlsVersion::Tls13)?;
        if min_version > max_version {
            return Err(Error::usage(format!(
                "min version ({min_version}) is greater than max version ({max_version})"
            ))
            .with_hint("leave out --tls-max-version"));
        }
        if min_version == TlsVersion::Tls13 && !ciphers.is_empty() {
            return Err(Error::usage(
                "cipher suites cannot be configured when only TLS1.3 is enabled",
            )
            .with_hint("omit the cipher suites"));
        }

        let versions = [TlsVersion::Tls13, TlsVersion::Tls12]
            .into_iter()
            .filter(|version| (min_version..=max_version).contains(version))
            .map(TlsVersion::to_rustls)
            .collect();
        let provider = match ciphers {
            [] => crypto_provider(),
            names => build_provider_with_ciphers(names)?,
        };
        Ok(Self { versions, provider: Arc::new(provider) })
    }
}

fn build_provider_with_ciphers(ciphers: &[String]) -> Result<CryptoProvider> {
    if let Some(name) = ciphers.iter().find(|name| !is_go_cipher_suite_name(name)) {
        return Err(Error::usage(format!(
            "unexpected TLS cipher suite \"{}\"",
            escape_and_truncate(name)
        )));
    }

    let mut provider = crypto_provider();
    let is_tls12 = |suite: &SupportedCipherSuite| suite.tls13().is_none();
    provider.cipher_suites.retain(|suite| {
        !is_tls12(suite) || ciphers.iter().any(|name| matches_cipher_name(suite, name))
    });
    if !provider.cipher_suites.iter().any(is_tls12) {
        return Err(no_supported_cipher_error(ciphers));
    }
    Ok(provider)
}

/// The cipher names that Go's `crypto/tls` knows and that netpipe accepts but ignores. The TLS 1.3
/// suites are always enabled, and the rest are too weak to support.
const OTHER_GO_CIPHER_NAMES: &str = "\
    TLS_AES_128_GCM_SHA256 TLS_AES_256_GCM_SHA384 TLS_CHACHA20_POLY1305_SHA256 \
    TLS_RSA_WITH_RC4_128_SHA TLS_RSA_WITH_3DES_EDE_CBC_SHA TLS_RSA_WITH_AES_128_CBC_SHA \
    TLS_RSA_WITH_AES_256_CBC_SHA TLS_RSA_WITH_AES_128_CBC_SHA256 TLS_RSA_WITH_AES_128_GCM_SHA256 \
    TLS_RSA_WITH_AES_256_GCM_SHA384 TLS_ECDHE_ECDSA_WITH_RC4_128_SHA \
    TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA \
    TLS_ECDHE_RSA_WITH_RC4_128_SHA TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA \
    TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA \
    TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256 TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256";

fn is_go_cipher_suite_name(name: &str) -> bool {
    let supported = crypto_provider().cipher_suites;
    OTHER_GO_CIPHER_NAMES.split(' ').any(|go_name| go_name == name)
        || supported.iter().any(|suite| matches_cipher_name(suite, name))
}

/// Returns whether `name` names `suite`. Go allows some names without the `_SHA256` suffix.
fn matches_cipher_name(suite: &SupportedCipherSuite, name: &str) -> bool {
    let suite_name = cipher_suite_name(suite);
    suite_name == name || suite_name.strip_suffix("_SHA256") == Some(name)
}

/// Returns the suite's name as rustls's `Debug` prints it. For TLS 1.2, that is the IANA name.
fn cipher_suite_name(suite: &SupportedCipherSuite) -> String {
    format!("{:?}", suite.suite())
}

fn no_supported_cipher_error(ciphers: &[String]) -> Error {
    let supported: Vec<_> = crypto_provider()
        .cipher_suites
        .into_iter()
        .filter(|suite| suite.tls13().is_none())
        .map(|suite| cipher_suite_name(&suite))
        .collect();
    Error::usage(format!(
        "none of the cipher suites `{}` is supported",
        escape_and_truncate(&ciphers.join(","))
    ))
    .with_hint(format!("choose from {}", supported.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_cipher_suites(policy: &TlsHandshakePolicy) -> usize {
        policy.provider.cipher_suites.len()
    }

    #[test]
    fn flags_restrict_the_versions_and_ciphers() {
        let defaults = TlsHandshakePolicy::new("TLS1.2", "", &[]).unwrap();
        // Both versions, and all nine suites of the provider.
        assert_eq!((defaults.versions.len(), count_cipher_suites(&defaults)), (2, 9));

        let tls13_only = TlsHandshakePolicy::new("TLS1.3", "TLS1.3", &[]).unwrap();
        assert_eq!(tls13_only.versions, [&TLS13]);

        let tls12_only = TlsHandshakePolicy::new("", "TLS1.2", &[]).unwrap();
        assert_eq!(tls12_only.versions, [&TLS12]);

        let names = [
            "TLS_RSA_WITH_AES_128_CBC_SHA",
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
            "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        ];
        let restricted = TlsHandshakePolicy::new("", "", &names.map(str::to_owned)).unwrap();
        // The three TLS 1.3 suites, and the two of `names` that are supported.
        assert_eq!(count_cipher_suites(&restricted), 3 + 2);
    }

    #[test]
    fn invalid_or_contradictory_flags_are_rejected() {
        let unsupported = ["TLS_RSA_WITH_AES_128_CBC_SHA".to_owned()];
        let supported = ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256".to_owned()];
        let misspelt = [supported[0].clone(), supported[0].replace("GCM", "GMC")];
        for (min_version, max_version, ciphers) in [
            // Unknown versions.
            ("TLS1.1", "", &[][..]),
            ("", "1.3", &[]),
            // The minimum is above the maximum.
            ("TLS1.3", "TLS1.2", &[]),
            // No usable cipher, ciphers without TLS 1.2, and an unknown cipher.
            ("", "", &unsupported),
            ("TLS1.3", "", &supported),
            ("", "", &misspelt),
        ] {
            assert!(
                TlsHandshakePolicy::new(min_version, max_version, ciphers).is_err(),
                "{min_version} {max_version}"
            );
        }
    }
}
