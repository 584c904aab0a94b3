//! A manager's operations on tokens. The store has only the digest of each secret.

use crate::admin::Admin;
use crate::pki;
use crate::token::{Token, TokenId};
use netpipe_base::{Error, Result, now};
use netpipe_registry::fabric::{self, TokenRecord};
use netpipe_registry::keys;
use netpipe_registry::record::{VERSION, encode};
use netpipe_spec::Hex32;
use netpipe_store::{Kv as _, Op, Txn};

impl Admin {
    /// Creates a token, and deletes the expired ones.
    pub fn token(&self, seconds: u64, uses: Option<u32>) -> Result<Token> {
        for (digest, token) in fabric::tokens(&self.kv)? {
            if token.expires < now() {
                self.kv.delete(&keys::token(digest))?;
            }
        }
        let fabric = self.fabric()?;
        let token = Token {
            fabric: self.ca()?.digest,
            secret: pki::random()?,
            expires: now() + seconds,
            port: fabric.control_port,
            managers: fabric.managers,
        };
        let record = TokenRecord {
            version: VERSION,
            expires: token.expires,
            uses,
        };
        let key = keys::token(Hex32::digest(&token.secret));
        self.kv.put(&key, &encode(&record)?)?;
        Ok(token)
    }

    /// The tokens that still admit a host, in the order in which they expire.
    pub fn tokens(&self) -> Result<Vec<(TokenId, TokenRecord)>> {
        let mut all = fabric::tokens(&self.kv)?;
        all.retain(|(_, token)| token.expires >= now() && token.uses != Some(0));
        all.sort_by_key(|(_, token)| token.expires);
        let all = all.into_iter();
        Ok(all.map(|(digest, token)| (digest.into(), token)).collect())
    }

    pub fn revoke_token(&self, id: TokenId) -> Result<()> {
        let mut found = fabric::tokens(&self.kv)?;
        found.retain(|(digest, _)| TokenId::from(*digest) == id);
        if found.is_empty() {
            return Err(Error::not_found(format!("the fabric has no token {id}"))
                .hint("see `netpipe fabric token list`"));
        }
        let ops = found.iter().map(|it| Op::delete(keys::token(it.0)));
        Ok(self.kv.txn(&Txn::all(ops)).map(drop)?)
    }

    /// Revokes all tokens, and returns those that still admitted a host.
    pub fn revoke_tokens(&self) -> Result<Vec<TokenId>> {
        let all = self.tokens()?;
        self.kv
            .txn(&Txn::all([Op::delete_prefix(keys::tokens())]))?;
        Ok(all.into_iter().map(|(id, _)| id).collect())
    }
}
