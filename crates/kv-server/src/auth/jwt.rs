//! Signed tokens: each says whose it is and when it ends, and is good at every member that has the
//! key, without the log (RFC 7519; etcd: `server/auth/jwt.go`).

use std::collections::BTreeMap;
use std::fs;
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

/// How long a token lives (etcd: `DefaultTTL`).
const DEFAULT_JWT_TTL: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub struct JwtTokenProvider {
    method: String,
    key: JwtKey,
    ttl: Duration,
}

/// The first part of a token: its signing method.
#[derive(Serialize, Deserialize)]
struct JwtHeader<'a> {
    alg: &'a str,
    #[serde(default)]
    typ: &'a str,
}

/// The second part of a token. Other programs write times with fractions.
#[derive(Deserialize)]
struct JwtClaims {
    username: String,
    /// That of the users and roles when it was made: after a later one it opens no keys.
    revision: u64,
    /// When it ends, in seconds since 1970.
    exp: Option<f64>,
    nbf: Option<f64>,
    iat: Option<f64>,
}

impl JwtTokenProvider {
    /// Makes sense of `--auth-token`: `simple` is none, and `jwt` has its options behind it, as in
    /// `jwt,sign-method=RS256,priv-key=FILE,pub-key=FILE,ttl=5m`.
    pub fn from_auth_token_flag(text: &str) -> Result<Option<Arc<Self>>> {
        let mut words = text.split(',');
        let kind = words.next().unwrap_or_default();
        let wrong = |why: String| {
            Error::usage(format!("--auth-token: {why}"))
                .with_hint("use simple, or jwt,sign-method=RS256,priv-key=FILE")
        };
        let mut options = BTreeMap::new();
        for word in words {
            let option = word.split_once('=').filter(|(_, v)| !v.contains('='));
            let (name, value) = option
                .ok_or_else(|| wrong(format!("unknown option `{}`", escape_and_truncate(word))))?;
            if options.insert(name, value).is_some() {
                return Err(wrong(format!(
                    "`{}` is given twice",
                    escape_and_truncate(name)
                )));
            }
        }
        match kind {
            "simple" => Ok(None),
            "jwt" => Self::new(&options).map(|signer| Some(Arc::new(signer))),
            _ => Err(wrong(format!(
                "there is no kind `{}`",
                escape_and_truncate(kind)
            ))),
        }
    }

    fn new(options: &BTreeMap<&str, &str>) -> Result<Self> {
        let option = |name: &str| options.get(name).filter(|value| !value.is_empty());
        let file = |name: &str| {
            let path = option(name);
            let read = |path| fs::read(path).or_fail_with(|| format!("cannot read `{path}`"));
            let bytes = path.map(read).transpose()?;
            Ok::<_, Error>(bytes.map(netpipe_base::strip_bom))
        };
        let ttl = match option("ttl") {
            None => DEFAULT_JWT_TTL,
            Some(text) => duration::parse(text).ok_or_else(|| {
                let text = escape_and_truncate(text);
                Error::usage(format!("--auth-token: the ttl `{text}` is not a duration"))
            })?,
        };
        let method = option("sign-method").copied().unwrap_or_default();
        let key = JwtKey::new(
            method,
            file("priv-key")?.as_deref(),
            file("pub-key")?.as_deref(),
        )
        .map_err(|error| error.with_prefix("--auth-token"))?;
        Ok(Self {
            method: method.to_owned(),
            key,
            ttl,
        })
    }

    /// Makes a token for a user whose password was right as of `revision`.
    pub fn sign(&self, user: &str, revision: u64) -> EtcdResult<String> {
        let header = JwtHeader {
            alg: &self.method,
            typ: "JWT",
        };
        let end = unix_now_secs().saturating_add(self.ttl.as_secs());
        let claims = json!({ "username": user, "revision": revision, "exp": end });
        let text = format!(
            "{}.{}",
            encode_base64url_json(&header)?,
            encode_base64url_json(&claims)?
        );
        let signature = self.key.sign(text.as_bytes()).ok_or_else(|| {
            EtcdError::unknown("auth: token signing attempted with verify-only key")
        })?;
        Ok(format!("{text}.{}", BASE64.encode(signature)))
    }

    /// The user of a token; `None` if it is not signed with this key and method, has expired, or
    /// does not name a user.
    pub fn verify_token(&self, token: &str) -> Option<UserIdentity> {
        let (text, signature) = token.rsplit_once('.')?;
        let (header, claims) = text.split_once('.')?;
        let header = BASE64.decode(header).ok()?;
        let header: JwtHeader<'_> = serde_json::from_slice(&header).ok()?;
        // The token does not get to choose.
        if header.alg != self.method {
            return None;
        }
        let signature = BASE64.decode(signature).ok()?;
        if !self.key.is_valid_signature(text.as_bytes(), &signature) {
            return None;
        }
        let claims: JwtClaims = serde_json::from_slice(&BASE64.decode(claims).ok()?).ok()?;
        let now = unix_now_secs() as f64;
        let begun = [claims.nbf, claims.iat]
            .into_iter()
            .flatten()
            .all(|begin| begin <= now);
        let known = UserIdentity {
            user: claims.username,
            auth_revision: claims.revision,
        };
        let good = begun && claims.exp.is_none_or(|end| now < end);
        // A member itself has an identity that none may claim.
        (good && !known.user.is_empty() && !known.is_internal()).then_some(known)
    }
}

fn encode_base64url_json(value: &impl Serialize) -> EtcdResult<String> {
    let text = serde_json::to_vec(value).map_err(EtcdError::internal)?;
    Ok(BASE64.encode(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_names_a_user_for_a_while() {
        let key = tempfile::NamedTempFile::new().unwrap();
        fs::write(key.path(), "secret").unwrap();
        let signer = |ttl: &str| {
            let path = key.path().display();
            let asked = format!("jwt,sign-method=HS256,priv-key={path},ttl={ttl}");
            JwtTokenProvider::from_auth_token_flag(&asked)
                .unwrap()
                .unwrap()
        };
        let read = |ttl: &str, user: &str, revision| {
            let token = signer(ttl).sign(user, revision).unwrap();
            signer("1m")
                .verify_token(&token)
                .map(|who| (who.user, who.auth_revision))
        };
        assert_eq!(read("1m", "alice", 3), Some(("alice".into(), 3)));
        assert_eq!(read("0s", "alice", 3), None);
        assert_eq!(read("1m", "", 3), None);
        // Nobody is a member itself.
        assert_eq!(read("1m", "alice", u64::MAX), None);
    }
}
