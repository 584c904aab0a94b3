//! Issues and verifies JSON Web Tokens, for `netpipe kv serve --auth-token jwt,…`.
//!
//! Unlike a simple token, a JWT need not go through the Raft log: any member that has the key can
//! verify it. Its claims look like `{"username":"alice","revision":3,"exp":1800000000}`. See RFC
//! 7519, and etcd's `server/auth/jwt.go`.

use std::collections::BTreeMap;

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::command::UserIdentity;
use super::jwt_keys::JwtKey;
use crate::EtcdError;
use crate::error::EtcdResult;
use netpipe_base::{Error, Result, ResultExt as _, duration, escape_and_truncate, unix_now_secs};

/// How long a JWT is valid by default (etcd: `DefaultTTL`).
const DEFAULT_JWT_TTL: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub struct JwtTokenProvider {
    /// The signing algorithm's JWT name, such as `RS256`.
    method: String,
    key: JwtKey,
    ttl: Duration,
}

#[derive(Serialize, Deserialize)]
struct JwtHeader<'a> {
    alg: &'a str,
    #[serde(default)]
    typ: &'a str,
}

/// The second part of a token: its claims. Times are floats, because other JWT issuers write
/// fractional seconds.
#[derive(Deserialize)]
struct JwtClaims {
    username: String,
    /// The auth revision when the token was issued. Once users or roles change, the token no longer
    /// grants access to keys.
    revision: u64,
    /// The expiry, in seconds since the Unix epoch.
    exp: Option<f64>,
    /// The time before which the token is invalid, in seconds since the Unix epoch.
    nbf: Option<f64>,
    /// The time at which the token was issued, in seconds since the Unix epoch.
    iat: Option<f64>,
}

impl JwtClaims {
    fn is_valid_at(&self, now: f64) -> bool {
        self.iat.is_none_or(|issued| issued <= now)
            && self.nbf.is_none_or(|start| start <= now)
            && self.exp.is_none_or(|expiry| now < expiry)
    }
}

impl JwtTokenProvider {
    /// Parses `--auth-token`. Returns `None` for `simple`, and a signer for `jwt` and its options,
    /// as in `jwt,sign-method=RS256,priv-key=FILE,pub-key=FILE,ttl=5m`.
    pub fn from_auth_token_flag(text: &str) -> Result<Option<Arc<Self>>> {
        let mut parts = text.split(',');
        let kind = parts.next().unwrap_or_default();
        let options = parse_flag_options(parts)?;

        match kind {
            "simple" => Ok(None),
            "jwt" => Ok(Some(Arc::new(Self::new(&options)?))),
            _ => Err(flag_error(&format!("unknown token type `{}`", escape_and_truncate(kind)))),
        }
    }

    fn new(options: &BTreeMap<&str, &str>) -> Result<Self> {
        // An option with an empty value, such as `ttl=`, counts as not given.
        let option = |name: &str| options.get(name).copied().filter(|value| !value.is_empty());

        let ttl = match option("ttl") {
            None => DEFAULT_JWT_TTL,
            Some(text) => duration::parse(text).ok_or_else(|| {
                let text = escape_and_truncate(text);
                Error::usage(format!("--auth-token: the ttl `{text}` is not a duration"))
            })?,
        };

        let method = option("sign-method").unwrap_or_default();
        let private_key = option("priv-key").map(read_key_file).transpose()?;
        let public_key = option("pub-key").map(read_key_file).transpose()?;
        let key = JwtKey::new(method, private_key.as_deref(), public_key.as_deref())
            .map_err(|error| error.with_prefix("--auth-token"))?;

        Ok(Self { method: method.to_owned(), key, ttl })
    }

    pub fn sign(&self, user: &str, revision: u64) -> EtcdResult<String> {
        let header = JwtHeader { alg: &self.method, typ: "JWT" };
        let expiry = unix_now_secs().saturating_add(self.ttl.as_secs());
        let claims = json!({ "username": user, "revision": revision, "exp": expiry });

        let signing_input =
            format!("{}.{}", encode_base64url_json(&header)?, encode_base64url_json(&claims)?);
        let signature = self.key.sign(signing_input.as_bytes()).ok_or_else(|| {
            EtcdError::unknown("auth: token signing attempted with verify-only key")
        })?;

        Ok(format!("{signing_input}.{}", BASE64.encode(signature)))
    }

    /// Verifies a JWT, and returns the user that it names. Returns `None` if the token is
    /// malformed, has the wrong signature or algorithm, or is outside its validity period. Also
    /// rejects an empty user name, and the server's internal identity.
    pub fn verify_token(&self, token: &str) -> Option<UserIdentity> {
        let claims = self.read_signed_claims(token)?;
        if !claims.is_valid_at(unix_now_secs() as f64) {
            return None;
        }

        let identity = UserIdentity { user: claims.username, auth_revision: claims.revision };
        // The server marks its own requests, which pass every permission check, with a special auth
        // revision. No token may claim that identity.
        if identity.user.is_empty() || identity.is_internal() {
            return None;
        }
        Some(identity)
    }

    fn read_signed_claims(&self, token: &str) -> Option<JwtClaims> {
        let (signing_input, signature_part) = token.rsplit_once('.')?;
        let (header_part, claims_part) = signing_input.split_once('.')?;

        // Accept only the configured algorithm: a token must not choose how it is verified.
        let header_json = BASE64.decode(header_part).ok()?;
        let header: JwtHeader<'_> = serde_json::from_slice(&header_json).ok()?;
        if header.alg != self.method {
            return None;
        }

        let signature = BASE64.decode(signature_part).ok()?;
        let is_signed = self.key.is_valid_signature(signing_input.as_bytes(), &signature);
        if !is_signed {
            return None;
        }

        let claims_json = BASE64.decode(claims_part).ok()?;
        serde_json::from_slice(&claims_json).ok()
    }
}

/// Parses the `NAME=VALUE` options of `--auth-token`. Each must have exactly one `=`.
fn parse_flag_options<'a>(
    parts: impl Iterator<Item = &'a str>,
) -> Result<BTreeMap<&'a str, &'a str>> {
    let mut options = BTreeMap::new();
    for part in parts {
        let option = part.split_once('=').filter(|(_, value)| !value.contains('='));
        let Some((name, value)) = option else {
            let part = escape_and_truncate(part);
            return Err(flag_error(&format!("unknown option `{part}`")));
        };
        if options.insert(name, value).is_some() {
            let name = escape_and_truncate(name);
            return Err(flag_error(&format!("`{name}` is given twice")));
        }
    }
    Ok(options)
}

fn flag_error(reason: &str) -> Error {
    Error::usage(format!("--auth-token: {reason}"))
        .with_hint("use simple, or jwt,sign-method=RS256,priv-key=FILE")
}

fn read_key_file(path: &str) -> Result<Vec<u8>> {
    netpipe_base::file::read_key_file(path).or_fail_with(|| format!("cannot read `{path}`"))
}

fn encode_base64url_json(value: &impl Serialize) -> EtcdResult<String> {
    let text = serde_json::to_vec(value).map_err(EtcdError::internal)?;
    Ok(BASE64.encode(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unexpired_tokens_of_real_users_are_accepted() {
        let key = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(key.path(), "secret").unwrap();
        let signer = |ttl: &str| {
            let path = key.path().display();
            let flag = format!("jwt,sign-method=HS256,priv-key={path},ttl={ttl}");
            JwtTokenProvider::from_auth_token_flag(&flag).unwrap().unwrap()
        };
        let sign_and_verify = |ttl: &str, user: &str, revision| {
            let token = signer(ttl).sign(user, revision).unwrap();
            signer("1m")
                .verify_token(&token)
                .map(|identity| (identity.user, identity.auth_revision))
        };

        assert_eq!(sign_and_verify("1m", "alice", 3), Some(("alice".into(), 3)));
        assert_eq!(sign_and_verify("0s", "alice", 3), None);
        assert_eq!(sign_and_verify("1m", "", 3), None);
        assert_eq!(sign_and_verify("1m", "alice", u64::MAX), None);
    }
}
