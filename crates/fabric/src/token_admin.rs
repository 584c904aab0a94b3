//! A manager's operations on tokens. The store has only the digest of each secret.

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
    /// Creates a token, and deletes the expired ones.
    pub fn create_token(&self, seconds: u64, uses: Option<u32>) -> Result<JoinToken> {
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
        let record = JoinTokenRecord {
            version: RECORD_VERSION,
            expires: token.expires,
            uses,
        };
        let key = keys::join_token_key(HexBytes32::sha256(&token.secret));
        self.kv.put(&key, &encode(&record)?)?;
        Ok(token)
    }

    /// The tokens that still admit a host, in the order in which they expire.
    pub fn list_valid_tokens(&self) -> Result<Vec<(TokenId, JoinTokenRecord)>> {
        let mut all = fabric::list_join_tokens(&self.kv)?;
        all.retain(|(_, token)| token.expires >= unix_now_secs() && token.uses != Some(0));
        all.sort_by_key(|(_, token)| token.expires);
        let all = all.into_iter();
        Ok(all.map(|(digest, token)| (digest.into(), token)).collect())
    }

    pub fn revoke_token(&self, id: TokenId) -> Result<()> {
        let mut found = fabric::list_join_tokens(&self.kv)?;
        found.retain(|(digest, _)| TokenId::from(*digest) == id);
        if found.is_empty() {
            return Err(Error::not_found(format!("the fabric has no token {id}"))
                .with_hint("see `netpipe fabric token list`"));
        }
        let ops = found
            .iter()
            .map(|it| Op::delete(keys::join_token_key(it.0)));
        Ok(self.kv.txn(&Txn::unconditional(ops)).map(drop)?)
    }

    /// Revokes all tokens, and returns those that still admitted a host.
    pub fn revoke_all_tokens(&self) -> Result<Vec<TokenId>> {
        let all = self.list_valid_tokens()?;
        self.kv.txn(&Txn::unconditional([Op::delete_prefix(
            keys::join_tokens_prefix(),
        )]))?;
        Ok(all.into_iter().map(|(id, _)| id).collect())
    }
}
