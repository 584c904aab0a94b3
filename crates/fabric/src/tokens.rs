//! A manager's operations on tokens. The store has only the digest of each secret.

use crate::admin::Admin;
use crate::pki;
use crate::token::{Token, TokenId};
use netpipe_base::{Error, Result};
use netpipe_registry::fabric::TokenRecord;
use netpipe_registry::keys;
use netpipe_registry::lease::now;
use netpipe_registry::record::{VERSION, decode, encode};
use netpipe_spec::Hex32;
use netpipe_store::{Kv as _, Op, Txn};

impl Admin {
    fn stored_tokens(&self) -> Result<Vec<(Hex32, TokenRecord)>> {
        let all = self.kv.prefix(&keys::tokens())?.into_iter();
        let all = all.filter_map(|pair| {
            let record = decode(&pair.key, &pair.value).ok()?;
            Some((keys::parse_token(&pair.key)?, record))
        });
        Ok(all.collect())
    }

    /// Creates a token, and deletes the expired ones.
    pub fn token(&self, seconds: u64, uses: Option<u32>) -> Result<Token> {
        for (digest, token) in self.stored_tokens()? {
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
        let mut all = self.stored_tokens()?;
        all.retain(|(_, token)| token.expires >= now() && token.uses != Some(0));
        all.sort_by_key(|(_, token)| token.expires);
        let all = all.into_iter();
        Ok(all.map(|(digest, token)| (digest.into(), token)).collect())
    }

    pub fn revoke_token(&self, id: TokenId) -> Result<()> {
        let all = self.stored_tokens()?.into_iter().map(|(digest, _)| digest);
        let found = Vec::from_iter(all.filter(|digest| TokenId::from(*digest) == id));
        if found.is_empty() {
            return Err(Error::not_found(format!("the fabric has no token {id}"))
                .hint("see `netpipe fabric token list`"));
        }
        let ops = found.into_iter().map(keys::token).map(Op::delete);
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
