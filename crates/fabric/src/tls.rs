//! TLS between controllers. The handshake only proves that each side has the key of its certificate. The peer is
//! authenticated right after it, before any message is sent, so that a refusal can name its cause.

use std::sync::Arc;

use rcgen::KeyPair;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, CryptoProvider};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::version::TLS13;
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, DistinguishedName, Error as TlsError,
    ServerConfig, ServerConnection, SignatureScheme,
};

use crate::pki;
use netpipe_base::{Context as _, Error, Result};
use netpipe_context::records::membership::MANAGER;
use netpipe_spec::Hex32;

pub type Chain = Vec<CertificateDer<'static>>;

/// A certificate chain with its private key.
pub struct Identity {
    pub chain: Chain,
    pub key: KeyPair,
}

#[derive(Debug)]
struct AnyKey(Arc<CryptoProvider>);

macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _certificate: &CertificateDer<'_>,
            _signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, TlsError> {
            Err(TlsError::General("TLS 1.2 is not offered".into()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, TlsError> {
            let algorithms = &self.0.signature_verification_algorithms;
            crypto::verify_tls13_signature(message, certificate, signed, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ECDSA_NISTP256_SHA256]
        }
    };
}

impl ServerCertVerifier for AnyKey {
    fn verify_server_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

impl ClientCertVerifier for AnyKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, TlsError> {
        Ok(ClientCertVerified::assertion())
    }

    signatures!();
}

impl Identity {
    fn parts(&self) -> (Arc<CryptoProvider>, PrivateKeyDer<'static>) {
        let key = PrivateKeyDer::Pkcs8(self.key.serialize_der().into());
        (Arc::new(crypto::ring::default_provider()), key)
    }

    pub fn client(&self) -> Result<ClientConnection> {
        let (provider, key) = self.parts();
        let make = || {
            let builder = ClientConfig::builder_with_provider(provider.clone());
            let builder = builder.with_protocol_versions(&[&TLS13])?.dangerous();
            let builder = builder.with_custom_certificate_verifier(Arc::new(AnyKey(provider)));
            let config = builder.with_client_auth_cert(self.chain.clone(), key)?;
            let name = ServerName::try_from(MANAGER).map_err(|_| TlsError::UnsupportedNameType)?;
            ClientConnection::new(Arc::new(config), name)
        };
        make().or_failed(|| "cannot use this host's certificate".into())
    }

    pub fn server(&self) -> Result<ServerConnection> {
        let (provider, key) = self.parts();
        let make = || {
            let builder = ServerConfig::builder_with_provider(provider.clone());
            let builder = builder.with_protocol_versions(&[&TLS13])?;
            let builder = builder.with_client_cert_verifier(Arc::new(AnyKey(provider)));
            let mut config = builder.with_single_cert(self.chain.clone(), key)?;
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            ServerConnection::new(Arc::new(config))
        };
        make().or_failed(|| "cannot use this host's certificate".into())
    }
}

/// Fails unless `chain` belongs to a manager and is valid at the time `now`. Its CA is the one with the digest
/// `trusted`, or has replaced that one.
pub fn require_manager(chain: &[CertificateDer<'_>], trusted: Hex32, now: u64) -> Result<()> {
    let ca = chain
        .iter()
        .skip(1)
        .find(|certificate| Hex32::digest(certificate) == trusted);
    let Some((own, ca)) = chain.first().zip(ca) else {
        return Err(Error::conflict(
            "it is a host of another fabric: its CA is not the expected one",
        )
        .hint("get a token from a manager of the intended fabric: netpipe fabric token"));
    };
    match pki::verify(own, &chain[1..], ca, now, Some(MANAGER)) {
        Ok(()) => Ok(()),
        Err(webpki::Error::CertExpired { .. }) => Err(wrong_clock("far ahead of")),
        Err(webpki::Error::CertNotValidYet { .. }) => Err(wrong_clock("far behind")),
        Err(_) => Err(Error::unreachable("it is not a manager of the fabric")),
    }
}

pub fn wrong_clock(how: &str) -> Error {
    Error::failed(format!("this host's clock is {how} the manager's"))
        .hint("set both clocks, as with `timedatectl set-ntp true`, and try again")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::{Authority, PublicKey, der, new_key};
    use netpipe_base::now;

    #[test]
    fn each_refusal_of_a_manager_names_its_cause() {
        let (ca, other) = (
            Authority::generate().unwrap(),
            Authority::generate().unwrap(),
        );
        let key = PublicKey::from_pair(&new_key().unwrap());
        let manager = |ca: &Authority| ca.for_manager(&key, [192, 0, 2, 1].into()).unwrap();
        let check = |own: String, shown: &Authority, at| {
            let chain = [der(&own).unwrap(), der(&shown.certificate).unwrap()];
            require_manager(&chain, ca.id().unwrap(), at).map_err(|error| error.to_string())
        };
        assert_eq!(check(manager(&ca), &ca, now()), Ok(()));
        for (own, shown, at, cause) in [
            (manager(&other), &other, now(), "another fabric"),
            (manager(&other), &ca, now(), "not a manager"),
            (ca.for_host(&key).unwrap(), &ca, now(), "not a manager"),
            (manager(&ca), &ca, now() - 7200, "clock is far behind"),
            (manager(&ca), &ca, now() + 10_000_000, "clock is far ahead"),
        ] {
            assert!(
                check(own, shown, at).unwrap_err().contains(cause),
                "{cause}"
            );
        }
    }
}
