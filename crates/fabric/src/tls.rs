//! TLS between the hosts of a fabric.
//!
//! The handshake accepts every certificate, and only proves that each side has its key. A joining
//! host has no certificate from the CA yet, one that was off for months has an expired one, and a
//! failed handshake would tell the user very little. So the code that uses the connection
//! authenticates the peer afterwards, as with `verify_manager_chain`.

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
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::records::membership::MANAGER_TLS_NAME;
use netpipe_spec::HexBytes32;

pub type CertificateChain = Vec<CertificateDer<'static>>;

pub struct HostTlsIdentity {
    pub chain: CertificateChain,
    pub key: KeyPair,
}

/// Accepts every certificate, but still verifies the handshake's signature.
#[derive(Debug)]
struct AcceptAnyCertVerifier(Arc<CryptoProvider>);

macro_rules! impl_signature_verification {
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

impl ServerCertVerifier for AcceptAnyCertVerifier {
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

    impl_signature_verification!();
}

impl ClientCertVerifier for AcceptAnyCertVerifier {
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

    impl_signature_verification!();
}

impl HostTlsIdentity {
    fn provider_and_private_key(&self) -> (Arc<CryptoProvider>, PrivateKeyDer<'static>) {
        let key = PrivateKeyDer::Pkcs8(self.key.serialize_der().into());
        (Arc::new(netpipe_store::etcd::crypto_provider()), key)
    }

    pub fn new_client_connection(&self) -> Result<ClientConnection> {
        let (provider, key) = self.provider_and_private_key();
        let build = || {
            let config = ClientConfig::builder_with_provider(provider.clone())
                .with_protocol_versions(&[&TLS13])?
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(AcceptAnyCertVerifier(provider)))
                .with_client_auth_cert(self.chain.clone(), key)?;
            let name = ServerName::try_from(MANAGER_TLS_NAME)
                .map_err(|_| TlsError::UnsupportedNameType)?;
            ClientConnection::new(Arc::new(config), name)
        };
        build().or_fail_with(|| "cannot use this host's certificate".into())
    }

    pub fn new_server_connection(&self) -> Result<ServerConnection> {
        let (provider, key) = self.provider_and_private_key();
        let build = || {
            let mut config = ServerConfig::builder_with_provider(provider.clone())
                .with_protocol_versions(&[&TLS13])?
                .with_client_cert_verifier(Arc::new(AcceptAnyCertVerifier(provider)))
                .with_single_cert(self.chain.clone(), key)?;
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            ServerConnection::new(Arc::new(config))
        };
        build().or_fail_with(|| "cannot use this host's certificate".into())
    }
}

/// Fails unless `chain` belongs to a manager and is valid at the Unix time `now`. The issuing CA
/// must have the digest `trusted`, or be a successor of that CA.
pub fn verify_manager_chain(
    chain: &[CertificateDer<'_>],
    trusted: HexBytes32,
    now: u64,
) -> Result<()> {
    // This host may know its CA just by a digest, as from a join token, so the CA's certificate is
    // taken from the peer's chain.
    let ca = chain.iter().skip(1).find(|certificate| HexBytes32::sha256(certificate) == trusted);
    let Some((certificate, ca)) = chain.first().zip(ca) else {
        return Err(Error::conflict(
            "it is a host of another fabric: its CA is not the expected one",
        )
        .with_hint("get a token from a manager of the intended fabric: netpipe fabric token"));
    };

    match pki::verify_certificate(certificate, &chain[1..], ca, now, Some(MANAGER_TLS_NAME)) {
        Ok(()) => Ok(()),
        Err(webpki::Error::CertExpired { .. }) => Err(clock_skew_error("far ahead of")),
        Err(webpki::Error::CertNotValidYet { .. }) => Err(clock_skew_error("far behind")),
        // The host is in the fabric, or claims to be, but has no manager's certificate. It counts
        // as unreachable, so that the caller tries the next manager.
        Err(_) => Err(Error::unreachable("it is not a manager of the fabric")),
    }
}

/// Returns the error for clocks that disagree. `direction` completes the message, as in
/// `far behind`.
pub fn clock_skew_error(direction: &str) -> Error {
    Error::failed(format!("this host's clock is {direction} the manager's"))
        .with_hint("set both clocks, as with `timedatectl set-ntp true`, and try again")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::{CaSigner, PublicKey, generate_key, pem_to_der};
    use netpipe_base::unix_now_secs;

    #[test]
    fn each_refusal_of_a_manager_names_its_cause() {
        let ca = CaSigner::generate().unwrap();
        let other = CaSigner::generate().unwrap();
        let key = PublicKey::from_pair(&generate_key().unwrap());
        let manager =
            |ca: &CaSigner| ca.issue_manager_certificate(&key, [192, 0, 2, 1].into()).unwrap();

        let check = |certificate: String, shown: &CaSigner, at| {
            let chain =
                [pem_to_der(&certificate).unwrap(), pem_to_der(&shown.certificate).unwrap()];
            verify_manager_chain(&chain, ca.certificate_digest().unwrap(), at)
                .map_err(|error| error.to_string())
        };

        assert_eq!(check(manager(&ca), &ca, unix_now_secs()), Ok(()));
        for (certificate, shown, at, cause) in [
            (manager(&other), &other, unix_now_secs(), "another fabric"),
            (manager(&other), &ca, unix_now_secs(), "not a manager"),
            (ca.issue_host_certificate(&key).unwrap(), &ca, unix_now_secs(), "not a manager"),
            (manager(&ca), &ca, unix_now_secs() - 7200, "clock is far behind"),
            (manager(&ca), &ca, unix_now_secs() + 10_000_000, "clock is far ahead"),
        ] {
            assert!(check(certificate, shown, at).unwrap_err().contains(cause), "{cause}");
        }
    }
}
