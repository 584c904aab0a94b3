//! Loads the keys with which `netpipe kv serve` signs and verifies JSON Web Tokens.
//!
//! The algorithms are those of RFC 7518, section 3, except `ES512` and `none`. `ring` takes public
//! keys and SEC1 private keys as raw bytes, so those are extracted from their ASN.1 structures
//! here.

use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, KeyPair as _, RsaKeyPair, UnparsedPublicKey};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer};
use webpki::EndEntityCert;
use yasna::models::ObjectIdentifier;
use yasna::{ASN1Result, BERReader};

use netpipe_base::{Error, Result, escape_and_truncate};

/// The OID `rsaEncryption` (RFC 3279, section 2.3.1).
const RSA_KEY_OID: &[u64] = &[1, 2, 840, 113_549, 1, 1, 1];
/// The OID `id-ecPublicKey` (RFC 5480, section 2.1.1).
const EC_KEY_OID: &[u64] = &[1, 2, 840, 10_045, 2, 1];

#[derive(Debug)]
pub(super) enum JwtKey {
    Shared(hmac::Key),
    /// A private key (`None` if this member only verifies tokens) and its public key.
    Pair(Option<JwtPrivateKey>, UnparsedPublicKey<Vec<u8>>),
}

#[derive(Debug)]
pub(super) enum JwtPrivateKey {
    /// The padding and digest to sign with, and the key.
    Rsa(&'static dyn signature::RsaEncoding, Box<RsaKeyPair>),
    Ecdsa(Box<EcdsaKeyPair>),
}

enum SignatureAlgorithm {
    Rsa {
        signing: &'static dyn signature::RsaEncoding,
        verification: &'static signature::RsaParameters,
    },
    Ecdsa {
        signing: &'static signature::EcdsaSigningAlgorithm,
        verification: &'static signature::EcdsaVerificationAlgorithm,
    },
}

impl JwtKey {
    /// Parses the keys for the algorithm `method`: PEM for a key pair, or arbitrary bytes for an
    /// HMAC secret.
    pub(super) fn new(
        method: &str,
        private_key: Option<&[u8]>,
        public_key: Option<&[u8]>,
    ) -> Result<Self> {
        match method {
            "HS256" => Self::from_hmac_secret(hmac::HMAC_SHA256, private_key),
            "HS384" => Self::from_hmac_secret(hmac::HMAC_SHA384, private_key),
            "HS512" => Self::from_hmac_secret(hmac::HMAC_SHA512, private_key),
            _ => SignatureAlgorithm::from_method(method)?.parse_key_pair(private_key, public_key),
        }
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
                // An RSA signature is exactly as long as the key's modulus, and `ring` writes it
                // into this buffer.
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

impl JwtPrivateKey {
    fn derive_public_key(&self) -> Vec<u8> {
        match self {
            Self::Rsa(_, pair) => pair.public_key().as_ref().to_vec(),
            Self::Ecdsa(pair) => pair.public_key().as_ref().to_vec(),
        }
    }
}

impl SignatureAlgorithm {
    fn from_method(method: &str) -> Result<Self> {
        let algorithm = match method {
            "RS256" => Self::Rsa {
                signing: &signature::RSA_PKCS1_SHA256,
                verification: &signature::RSA_PKCS1_2048_8192_SHA256,
            },
            "RS384" => Self::Rsa {
                signing: &signature::RSA_PKCS1_SHA384,
                verification: &signature::RSA_PKCS1_2048_8192_SHA384,
            },
            "RS512" => Self::Rsa {
                signing: &signature::RSA_PKCS1_SHA512,
                verification: &signature::RSA_PKCS1_2048_8192_SHA512,
            },
            "PS256" => Self::Rsa {
                signing: &signature::RSA_PSS_SHA256,
                verification: &signature::RSA_PSS_2048_8192_SHA256,
            },
            "PS384" => Self::Rsa {
                signing: &signature::RSA_PSS_SHA384,
                verification: &signature::RSA_PSS_2048_8192_SHA384,
            },
            "PS512" => Self::Rsa {
                signing: &signature::RSA_PSS_SHA512,
                verification: &signature::RSA_PSS_2048_8192_SHA512,
            },
            "ES256" => Self::Ecdsa {
                signing: &signature::ECDSA_P256_SHA256_FIXED_SIGNING,
                verification: &signature::ECDSA_P256_SHA256_FIXED,
            },
            "ES384" => Self::Ecdsa {
                signing: &signature::ECDSA_P384_SHA384_FIXED_SIGNING,
                verification: &signature::ECDSA_P384_SHA384_FIXED,
            },
            _ => return Err(unknown_method_error(method)),
        };
        Ok(algorithm)
    }

    /// Parses the PEM keys, of which at least one is required. If both are given, they must match.
    fn parse_key_pair(
        self,
        private_pem: Option<&[u8]>,
        public_pem: Option<&[u8]>,
    ) -> Result<JwtKey> {
        let Some(private_pem) = private_pem else {
            let public_pem = public_pem.ok_or_else(|| missing_key_error("priv-key or pub-key"))?;
            let public_key = self.parse_public_key(public_pem)?;
            return Ok(JwtKey::Pair(None, self.build_verifier(public_key)));
        };

        let private_key = self.parse_private_key(private_pem)?;
        let derived_public_key = private_key.derive_public_key();
        if let Some(public_pem) = public_pem
            && self.parse_public_key(public_pem)? != derived_public_key
        {
            return Err(Error::usage("pub-key does not belong to priv-key"));
        }

        let verifier = self.build_verifier(derived_public_key);
        Ok(JwtKey::Pair(Some(private_key), verifier))
    }

    fn build_verifier(&self, public_key: Vec<u8>) -> UnparsedPublicKey<Vec<u8>> {
        match *self {
            Self::Rsa { verification, .. } => UnparsedPublicKey::new(verification, public_key),
            Self::Ecdsa { verification, .. } => UnparsedPublicKey::new(verification, public_key),
        }
    }

    /// Returns the key's bytes from a PEM public key or certificate. Fails for a key of another type.
    fn parse_public_key(&self, pem: &[u8]) -> Result<Vec<u8>> {
        let expected_oid = match self {
            Self::Rsa { .. } => RSA_KEY_OID,
            Self::Ecdsa { .. } => EC_KEY_OID,
        };

        match parse_public_key_info(pem) {
            Some(info) if info.algorithm.components() == expected_oid => Ok(info.key),
            _ => Err(Error::usage("pub-key is not a PEM public key for this sign-method")),
        }
    }

    fn parse_private_key(&self, pem: &[u8]) -> Result<JwtPrivateKey> {
        let key = PrivateKeyDer::from_pem_slice(pem).map_err(|_| invalid_private_key_error())?;
        match *self {
            Self::Rsa { signing, .. } => {
                let pair = parse_rsa_key_pair(&key)?;
                Ok(JwtPrivateKey::Rsa(signing, Box::new(pair)))
            }
            Self::Ecdsa { signing, .. } => {
                let pair = parse_ecdsa_key_pair(signing, &key)?;
                Ok(JwtPrivateKey::Ecdsa(Box::new(pair)))
            }
        }
    }
}

/// Parses an RSA key in the format PKCS#1 (`BEGIN RSA PRIVATE KEY`) or PKCS#8
/// (`BEGIN PRIVATE KEY`).
fn parse_rsa_key_pair(key: &PrivateKeyDer<'_>) -> Result<RsaKeyPair> {
    let pair = match key {
        PrivateKeyDer::Pkcs1(key) => RsaKeyPair::from_der(key.secret_pkcs1_der()),
        PrivateKeyDer::Pkcs8(key) => RsaKeyPair::from_pkcs8(key.secret_pkcs8_der()),
        _ => return Err(invalid_private_key_error()),
    };
    pair.map_err(rejected_private_key_error)
}

/// Parses an elliptic-curve key in the format PKCS#8 (`BEGIN PRIVATE KEY`) or SEC1
/// (`BEGIN EC PRIVATE KEY`).
fn parse_ecdsa_key_pair(
    curve: &'static signature::EcdsaSigningAlgorithm,
    key: &PrivateKeyDer<'_>,
) -> Result<EcdsaKeyPair> {
    let random = SystemRandom::new();
    let pair = match key {
        PrivateKeyDer::Pkcs8(key) => {
            EcdsaKeyPair::from_pkcs8(curve, key.secret_pkcs8_der(), &random)
        }
        // `ring` cannot read SEC1, so take the two halves of the key out of that structure first.
        PrivateKeyDer::Sec1(key) => {
            let Sec1Key { private, public } =
                parse_sec1_key(key.secret_sec1_der()).ok_or_else(invalid_private_key_error)?;
            EcdsaKeyPair::from_private_key_and_public_key(curve, &private, &public, &random)
        }
        _ => return Err(invalid_private_key_error()),
    };
    pair.map_err(rejected_private_key_error)
}

/// The needed parts of a `SubjectPublicKeyInfo` (RFC 5280, section 4.1):
///
/// ```text
/// SEQUENCE { SEQUENCE { algorithm OID, parameters OPTIONAL }, key BIT STRING }
/// ```
struct PublicKeyInfo {
    algorithm: ObjectIdentifier,
    key: Vec<u8>,
}

/// Parses a PEM public key, or the public key in a PEM certificate. Returns `None` if `pem` is
/// neither.
fn parse_public_key_info(pem: &[u8]) -> Option<PublicKeyInfo> {
    let der = match CertificateDer::from_pem_slice(pem) {
        Ok(certificate) => EndEntityCert::try_from(&certificate).ok()?.subject_public_key_info(),
        Err(_) => SubjectPublicKeyInfoDer::from_pem_slice(pem).ok()?,
    };
    yasna::parse_der(&der, read_public_key_info).ok()
}

fn read_public_key_info(reader: BERReader<'_, '_>) -> ASN1Result<PublicKeyInfo> {
    reader.read_sequence(|fields| {
        let algorithm = read_algorithm_oid(fields.next())?;
        let (key, _bit_count) = fields.next().read_bitvec_bytes()?;
        Ok(PublicKeyInfo { algorithm, key })
    })
}

/// Reads an `AlgorithmIdentifier` and returns its OID. The parameters are read just to reach the
/// end of the sequence.
fn read_algorithm_oid(reader: BERReader<'_, '_>) -> ASN1Result<ObjectIdentifier> {
    reader.read_sequence(|fields| {
        let oid = fields.next().read_oid()?;
        let _parameters = fields.read_optional(|parameters| parameters.read_der())?;
        Ok(oid)
    })
}

/// The needed parts of a SEC1 key, OpenSSL's older format for elliptic curves (RFC 5915):
///
/// ```text
/// SEQUENCE { version INTEGER, private OCTET STRING, [0] curve OPTIONAL, [1] public BIT STRING }
/// ```
struct Sec1Key {
    private: Vec<u8>,
    public: Vec<u8>,
}

fn parse_sec1_key(der: &[u8]) -> Option<Sec1Key> {
    yasna::parse_der(der, read_sec1_key).ok()
}

/// Reads the ASN.1 structure that `Sec1Key` describes. Fails if the key lacks its public half.
fn read_sec1_key(reader: BERReader<'_, '_>) -> ASN1Result<Sec1Key> {
    let curve_tag = yasna::Tag::context(0);
    let public_key_tag = yasna::Tag::context(1);

    reader.read_sequence(|fields| {
        let _version = fields.next().read_u8()?;
        let private = fields.next().read_bytes()?;
        let _curve =
            fields.read_optional(|field| field.read_tagged(curve_tag, |curve| curve.read_der()))?;
        let (public, _bit_count) =
            fields.next().read_tagged(public_key_tag, |public| public.read_bitvec_bytes())?;
        Ok(Sec1Key { private, public })
    })
}

fn unknown_method_error(method: &str) -> Error {
    Error::usage(format!("unknown sign-method `{}`", escape_and_truncate(method))).with_hint(
        "it is one of HS256, HS384, HS512, RS256, RS384, RS512, PS256, PS384, \
         PS512, ES256 and ES384",
    )
}

fn missing_key_error(option_name: &str) -> Error {
    Error::usage(format!("there is no {option_name}")).with_hint("specify the file: priv-key=FILE")
}

fn invalid_private_key_error() -> Error {
    Error::usage("priv-key is not a PEM private key for this sign-method")
}

/// Builds the error for a key that is valid PEM, but that `ring` refuses, such as one on the wrong
/// curve.
fn rejected_private_key_error(cause: ring::error::KeyRejected) -> Error {
    invalid_private_key_error().with_cause(anyhow::Error::msg(cause))
}
