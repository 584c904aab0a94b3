//! The keys and algorithms that sign JWTs (RFC 7518, section 3), limited to what etcd accepts.

use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, KeyPair as _, RsaKeyPair, UnparsedPublicKey};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer};
use webpki::EndEntityCert;
use yasna::models::ObjectIdentifier;

use netpipe_base::{Error, Result, escape_and_truncate};

/// The OID `rsaEncryption` (RFC 3279, section 2.3.1).
const RSA_KEY_OID: &[u64] = &[1, 2, 840, 113_549, 1, 1, 1];
/// The OID `id-ecPublicKey` (RFC 5480, section 2.1.1).
const EC_KEY_OID: &[u64] = &[1, 2, 840, 10_045, 2, 1];

/// A signing key, bound to one algorithm.
#[derive(Debug)]
pub(super) enum JwtKey {
    /// An HMAC secret, used both to sign and to verify.
    Shared(hmac::Key),
    /// A private key (`None` if this member only verifies tokens) and its public key.
    Pair(Option<JwtPrivateKey>, UnparsedPublicKey<Vec<u8>>),
}

#[derive(Debug)]
pub(super) enum JwtPrivateKey {
    Rsa(&'static dyn signature::RsaEncoding, Box<RsaKeyPair>),
    Ecdsa(Box<EcdsaKeyPair>),
}

/// The signing and verification algorithms of a key pair.
enum SignatureAlgorithm {
    Rsa(
        &'static dyn signature::RsaEncoding,
        &'static signature::RsaParameters,
    ),
    Ecdsa(
        &'static signature::EcdsaSigningAlgorithm,
        &'static signature::EcdsaVerificationAlgorithm,
    ),
}

impl JwtKey {
    /// Parses the keys for the algorithm `method`: PEM for a key pair, or arbitrary bytes for an
    /// HMAC secret.
    pub(super) fn new(method: &str, private: Option<&[u8]>, public: Option<&[u8]>) -> Result<Self> {
        use signature as s;
        let algorithm = match method {
            "HS256" => return Self::from_hmac_secret(hmac::HMAC_SHA256, private),
            "HS384" => return Self::from_hmac_secret(hmac::HMAC_SHA384, private),
            "HS512" => return Self::from_hmac_secret(hmac::HMAC_SHA512, private),
            "RS256" => {
                SignatureAlgorithm::Rsa(&s::RSA_PKCS1_SHA256, &s::RSA_PKCS1_2048_8192_SHA256)
            }
            "RS384" => {
                SignatureAlgorithm::Rsa(&s::RSA_PKCS1_SHA384, &s::RSA_PKCS1_2048_8192_SHA384)
            }
            "RS512" => {
                SignatureAlgorithm::Rsa(&s::RSA_PKCS1_SHA512, &s::RSA_PKCS1_2048_8192_SHA512)
            }
            "PS256" => SignatureAlgorithm::Rsa(&s::RSA_PSS_SHA256, &s::RSA_PSS_2048_8192_SHA256),
            "PS384" => SignatureAlgorithm::Rsa(&s::RSA_PSS_SHA384, &s::RSA_PSS_2048_8192_SHA384),
            "PS512" => SignatureAlgorithm::Rsa(&s::RSA_PSS_SHA512, &s::RSA_PSS_2048_8192_SHA512),
            "ES256" => SignatureAlgorithm::Ecdsa(
                &s::ECDSA_P256_SHA256_FIXED_SIGNING,
                &s::ECDSA_P256_SHA256_FIXED,
            ),
            "ES384" => SignatureAlgorithm::Ecdsa(
                &s::ECDSA_P384_SHA384_FIXED_SIGNING,
                &s::ECDSA_P384_SHA384_FIXED,
            ),
            _ => {
                return Err(Error::usage(format!(
                    "unknown sign-method `{}`",
                    escape_and_truncate(method)
                ))
                .with_hint(
                    "it is one of HS256, HS384, HS512, RS256, RS384, RS512, PS256, PS384, \
                         PS512, ES256 and ES384",
                ));
            }
        };

        algorithm.parse_key_pair(private, public)
    }

    fn from_hmac_secret(algorithm: hmac::Algorithm, secret: Option<&[u8]>) -> Result<Self> {
        let secret = secret
            .filter(|secret| !secret.is_empty())
            .ok_or_else(|| missing_key_error("priv-key"))?;
        Ok(Self::Shared(hmac::Key::new(algorithm, secret)))
    }

    /// Signs `text`. Returns `None` if there is no private key, or signing fails.
    pub(super) fn sign(&self, text: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        match self {
            Self::Shared(key) => Some(hmac::sign(key, text).as_ref().to_vec()),
            Self::Pair(Some(JwtPrivateKey::Rsa(encoding, pair)), _) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(*encoding, &random, text, &mut signature).ok()?;
                Some(signature)
            }
            Self::Pair(Some(JwtPrivateKey::Ecdsa(pair)), _) => {
                Some(pair.sign(&random, text).ok()?.as_ref().to_vec())
            }
            Self::Pair(None, _) => None,
        }
    }

    pub(super) fn is_valid_signature(&self, text: &[u8], signature: &[u8]) -> bool {
        match self {
            Self::Shared(key) => hmac::verify(key, text, signature).is_ok(),
            Self::Pair(_, public) => public.verify(text, signature).is_ok(),
        }
    }
}

impl SignatureAlgorithm {
    /// Parses the PEM keys, of which at least one is required. If both are given, they must match.
    fn parse_key_pair(
        self,
        private_key: Option<&[u8]>,
        public_key: Option<&[u8]>,
    ) -> Result<JwtKey> {
        let private_key = private_key
            .map(|pem| self.parse_private_key(pem))
            .transpose()?;
        let public_key = public_key
            .map(|pem| self.parse_public_key(pem))
            .transpose()?;

        let derived_public = private_key.as_ref().map(|private_key| match private_key {
            JwtPrivateKey::Rsa(_, pair) => pair.public_key().as_ref().to_vec(),
            JwtPrivateKey::Ecdsa(pair) => pair.public_key().as_ref().to_vec(),
        });
        if let (Some(derived_public), Some(public_key)) = (&derived_public, &public_key)
            && derived_public != public_key
        {
            return Err(Error::usage("pub-key does not belong to priv-key"));
        }

        let public_key = derived_public
            .or(public_key)
            .ok_or_else(|| missing_key_error("priv-key or pub-key"))?;
        let public_key = match self {
            Self::Rsa(_, verification) => UnparsedPublicKey::new(verification, public_key),
            Self::Ecdsa(_, verification) => UnparsedPublicKey::new(verification, public_key),
        };
        Ok(JwtKey::Pair(private_key, public_key))
    }

    fn parse_public_key(&self, pem: &[u8]) -> Result<Vec<u8>> {
        let expected_oid = match self {
            Self::Rsa(..) => RSA_KEY_OID,
            Self::Ecdsa(..) => EC_KEY_OID,
        };

        parse_public_key_info(pem)
            .filter(|(oid, _)| oid.components() == expected_oid)
            .map(|(_, key)| key)
            .ok_or_else(|| Error::usage("pub-key is not a PEM public key for this sign-method"))
    }

    fn parse_private_key(&self, pem: &[u8]) -> Result<JwtPrivateKey> {
        let invalid_key_error =
            || Error::usage("priv-key is not a PEM private key for this sign-method");
        let key = PrivateKeyDer::from_pem_slice(pem).map_err(|_| invalid_key_error())?;

        let random = SystemRandom::new();
        let pair = match (self, &key) {
            (Self::Rsa(encoding, _), PrivateKeyDer::Pkcs1(key)) => {
                RsaKeyPair::from_der(key.secret_pkcs1_der())
                    .map(|pair| JwtPrivateKey::Rsa(*encoding, Box::new(pair)))
            }
            (Self::Rsa(encoding, _), PrivateKeyDer::Pkcs8(key)) => {
                RsaKeyPair::from_pkcs8(key.secret_pkcs8_der())
                    .map(|pair| JwtPrivateKey::Rsa(*encoding, Box::new(pair)))
            }
            (Self::Ecdsa(curve, _), PrivateKeyDer::Pkcs8(key)) => {
                EcdsaKeyPair::from_pkcs8(curve, key.secret_pkcs8_der(), &random)
                    .map(|pair| JwtPrivateKey::Ecdsa(Box::new(pair)))
            }
            (Self::Ecdsa(curve, _), PrivateKeyDer::Sec1(key)) => {
                let (private, public) =
                    parse_sec1_key(key.secret_sec1_der()).ok_or_else(invalid_key_error)?;
                EcdsaKeyPair::from_private_key_and_public_key(curve, &private, &public, &random)
                    .map(|pair| JwtPrivateKey::Ecdsa(Box::new(pair)))
            }
            _ => return Err(invalid_key_error()),
        };

        pair.map_err(|cause| invalid_key_error().with_cause(anyhow::Error::msg(cause)))
    }
}

/// Returns the algorithm's OID and the key's bytes from a PEM public key or certificate (RFC 5280,
/// section 4.1).
fn parse_public_key_info(pem: &[u8]) -> Option<(ObjectIdentifier, Vec<u8>)> {
    let info = match CertificateDer::from_pem_slice(pem) {
        Ok(certificate) => EndEntityCert::try_from(&certificate)
            .ok()?
            .subject_public_key_info(),
        Err(_) => SubjectPublicKeyInfoDer::from_pem_slice(pem).ok()?,
    };

    let oid_and_key = yasna::parse_der(&info, |reader| {
        reader.read_sequence(|fields| {
            let oid = fields.next().read_sequence(|algorithm| {
                let oid = algorithm.next().read_oid()?;
                let _parameters = algorithm.read_optional(|parameters| parameters.read_der())?;
                Ok(oid)
            })?;
            let (key, _bit_count) = fields.next().read_bitvec_bytes()?;
            Ok((oid, key))
        })
    });
    oid_and_key.ok()
}

/// Returns the private and public key from a SEC1 key, OpenSSL's older format for elliptic curves
/// (RFC 5915).
fn parse_sec1_key(der: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let curve_tag = yasna::Tag::context(0);
    let public_key_tag = yasna::Tag::context(1);

    let keys = yasna::parse_der(der, |reader| {
        reader.read_sequence(|fields| {
            let _version = fields.next().read_u8()?;
            let private = fields.next().read_bytes()?;
            let _curve = fields
                .read_optional(|field| field.read_tagged(curve_tag, |curve| curve.read_der()))?;
            let (public, _bit_count) = fields
                .next()
                .read_tagged(public_key_tag, |public| public.read_bitvec_bytes())?;
            Ok((private, public))
        })
    });
    keys.ok()
}

fn missing_key_error(option_name: &str) -> Error {
    Error::usage(format!("there is no {option_name}")).with_hint("specify the file: priv-key=FILE")
}
