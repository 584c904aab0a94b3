//! Creates, lists and revokes join tokens. The store holds only the digest of a token's secret, so
//! a reader of the store cannot rebuild a token.

use crate::admin::FabricAdminClient;
use crate::pki;
use crate::token::{JoinToken, TokenId};
use netpipe_base::{Error, Result, unix_now_secs};
use netpipe_registry::fabric::{self, JoinTokenRecord};
use netpipe_registry::keys;
use netpipe_registry::record::{RECORD_VERSION, encode};
use netpipe_spec::HexBytes32;
use netpipe_store::{Kv as _, Op, Txn};

impl FabricAdminClient {
    /// Creates a join token that admits `uses` hosts within `seconds`, and deletes the expired
    /// tokens.
    pub fn create_token(&self, seconds: u64, uses: u32) -> Result<JoinToken> {
        for (digest, token) in fabric::list_join_tokens(&self.kv)? {
            if token.expires < unix_now_secs() {
                self.kv.delete(&keys::join_token_key(digest))?;
            }
        }

        let fabric = self.read_fabric_record()?;
        let token = JoinToken {
            fabric: self.read_ca_record()?.digest,
            secret: pki::random_bytes()?,
            expires: unix_now_secs() + seconds,
            port: fabric.control_port,
            managers: fabric.managers,
        };

        let record =
            JoinTokenRecord { version: RECORD_VERSION, expires: token.expires, uses: Some(uses) };
        let key = keys::join_token_key(HexBytes32::sha256(&token.secret));
        self.kv.put(&key, &encode(&record)?)?;
        Ok(token)
    }

    /// Returns the tokens that can still admit a host, ordered by expiry.
    pub fn list_valid_tokens(&self) -> Result<Vec<(TokenId, JoinTokenRecord)>> {
        let mut tokens = fabric::list_join_tokens(&self.kv)?;
        tokens.retain(|(_, token)| token.expires >= unix_now_secs() && token.uses != Some(0));
        tokens.sort_by_key(|(_, token)| token.expires);
        Ok(tokens.into_iter().map(|(digest, token)| (digest.into(), token)).collect())
    }

    pub fn revoke_token(&self, id: TokenId) -> Result<()> {
        let mut matching = fabric::list_join_tokens(&self.kv)?;
        matching.retain(|(digest, _)| TokenId::from(*digest) == id);
        if matching.is_empty() {
            return Err(Error::not_found(format!("the fabric has no token {id}"))
                .with_hint("see `netpipe fabric token list`"));
        }

        let ops = matching.iter().map(|(digest, _)| Op::delete(keys::join_token_key(*digest)));
        Ok(self.kv.txn(&Txn::unconditional(ops)).map(drop)?)
    }

    /// Revokes all tokens, and returns the IDs of those that were still valid.
    pub fn revoke_all_tokens(&self) -> Result<Vec<TokenId>> {
        let tokens = self.list_valid_tokens()?;
        self.kv.txn(&Txn::unconditional([Op::delete_prefix(keys::join_tokens_prefix())]))?;
        Ok(tokens.into_iter().map(|(id, _)| id).collect())
    }
}
