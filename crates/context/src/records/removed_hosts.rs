//! Remembers which hosts were removed from the fabric, and stops this host from writing once it is
//! one of them.
//!
//! Each host copies the removals that it learns of to a local file, because a store that is
//! restored from a backup may have lost them.
//!
//! The fabric's own store rejects a removed host, but an external etcd does not. The *fence* covers
//! that case: it adds the condition "this host has no removal record" to the host's writes.

use std::path::{Path, PathBuf};

use super::RecordStore;
use super::membership::FabricFileName;
use netpipe_base::{Error, Result};
use netpipe_registry::keys;
use netpipe_registry::record::{decode, encode};
use netpipe_registry::trust::RemovedHosts;
use netpipe_spec::HexBytes32;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, Kv, KvError, Op, RangeRequest, RangeResponse, Txn, TxnResponse};
use netpipe_sys::lock;
use netpipe_sys::signal::Interrupt;

pub const HOST_REMOVED_MESSAGE: &str = "this host was removed from the fabric";
pub const REJOIN_HINT: &str = "run `netpipe fabric leave` here, and then join again";

pub fn host_removed_error() -> Error {
    Error::not_found(HOST_REMOVED_MESSAGE).with_hint(REJOIN_HINT)
}

pub fn read_removed_hosts_file(state_dir: &Path) -> Result<RemovedHosts> {
    Ok(FabricFileName::Removed.read_json(state_dir)?.unwrap_or_default())
}

/// Adds removals to the local file, and evicts the oldest entries if it is full. An entry is not
/// dropped for being absent from the store, because a restored store may have lost it. Writes
/// nothing if this host is in no fabric.
pub fn add_to_removed_hosts_file(state_dir: &Path, removals: &RemovedHosts) -> Result<()> {
    if removals.0.is_empty() {
        return Ok(());
    }

    let _lock = lock::acquire_exclusive(state_dir, "membership", "", &Interrupt::default())?;
    // Treat a damaged file as empty, so that it gets replaced.
    let before = read_removed_hosts_file(state_dir).unwrap_or_default();
    let mut after = before.clone();
    after.0.extend(removals.0.clone());
    after.drop_oldest_host_removals_over_limit();

    if after == before || !FabricFileName::Membership.path(state_dir).exists() {
        return Ok(());
    }
    FabricFileName::Removed.write(state_dir, encode(&after)?)
}

pub fn is_this_host_removed(state_dir: &Path) -> bool {
    let Ok(Some(text)) = FabricFileName::Removed.read_if_exists(state_dir) else {
        return false;
    };
    // Search the text for the digest as a JSON key instead of parsing it, because every command calls
    // this. No other string in the file looks like a digest.
    read_own_public_key_digest(state_dir)
        .is_some_and(|digest| text.contains(&format!("\"{digest}\":")))
}

#[cfg(feature = "etcd")]
pub fn read_own_public_key_digest(state_dir: &Path) -> Option<HexBytes32> {
    let key = rcgen::KeyPair::from_pem(&FabricFileName::Key.read(state_dir).ok()?).ok()?;
    Some(HexBytes32::sha256(key.public_key_raw()))
}

/// Returns `None`, because a build without the etcd client cannot be in a fabric.
#[cfg(not(feature = "etcd"))]
pub fn read_own_public_key_digest(_state_dir: &Path) -> Option<HexBytes32> {
    None
}

/// Makes each store transaction that writes conditional on this host not having been removed from
/// the fabric.
pub struct RemovalFence {
    state_dir: PathBuf,
    /// The digest of this host's public key, by which removals identify a host.
    key_digest: HexBytes32,
}

impl RecordStore {
    pub fn is_host_removed(&self) -> bool {
        self.config.fabric.is_some() && is_this_host_removed(&self.config.state_dir)
    }

    /// Returns this host's removal fence, or `None` if it is in no fabric or its key cannot be
    /// read.
    pub fn build_removed_host_write_guard(&self) -> Option<RemovalFence> {
        let _fabric_id = self.config.fabric?;
        let state_dir = self.config.state_dir.clone();
        let key_digest = read_own_public_key_digest(&state_dir)?;
        Some(RemovalFence { state_dir, key_digest })
    }
}

impl RemovalFence {
    /// Wraps `kv` with the fence, if there is one. `prefix` is the prefix of netpipe's keys in
    /// `kv`.
    pub fn wrap_store_to_block_removed_host(
        fence: Option<Self>,
        kv: Box<dyn Kv>,
        prefix: &str,
    ) -> Box<dyn Kv> {
        let Some(fence) = fence else {
            return kv;
        };
        let removal_key = [prefix.as_bytes(), &keys::removed_host_key(fence.key_digest)].concat();
        Box::new(FencedStore { kv, fence, removal_key })
    }
}

/// The room for conditions that a transaction must have left, so that the fence can add its own.
const SPARE_COMPARES: usize = 2;

struct FencedStore {
    kv: Box<dyn Kv>,
    fence: RemovalFence,
    removal_key: Vec<u8>,
}

type KvResult<T> = netpipe_store::KvResult<T>;

impl FencedStore {
    /// Fails if the store has a removal record for this host, and then also saves that removal
    /// locally.
    fn fail_and_record_locally_if_host_removed(&self) -> KvResult<()> {
        let Some(pair) = self.kv.get(&self.removal_key)? else {
            return Ok(());
        };

        if let Ok(record) = decode(&pair.key, &pair.value) {
            let removal = RemovedHosts([(self.fence.key_digest, record)].into_iter().collect());
            // Ignore a failure to save the removal: the next write hits the fence again.
            let _ = add_to_removed_hosts_file(&self.fence.state_dir, &removal);
        }

        Err(KvError::from_storage_error(host_removed_error().into_generic_failure()))
    }
}

impl Kv for FencedStore {
    fn range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        self.kv.range(request)
    }

    fn txn(&self, txn: &Txn) -> KvResult<TxnResponse> {
        let only_reads = |ops: &[Op]| ops.iter().all(|op| matches!(op, Op::Range(_)));
        if only_reads(&txn.success) && only_reads(&txn.failure) {
            return self.kv.txn(txn);
        }

        // Check for the removal with a separate read if the transaction cannot take another
        // condition: its failure branch writes, or it has too many conditions already.
        let is_nearly_full = txn.compares.len() + SPARE_COMPARES > MAX_TXN_OPS;
        if is_nearly_full || !only_reads(&txn.failure) {
            self.fail_and_record_locally_if_host_removed()?;
            return self.kv.txn(txn);
        }

        let mut fenced = txn.clone();
        fenced.compares.push(Compare::key_missing_txn_guard(self.removal_key.clone()));
        let response = self.kv.txn(&fenced)?;
        // Either one of the caller's conditions has failed or the fence's has. A read of the
        // removal record tells which.
        if !response.succeeded {
            self.fail_and_record_locally_if_host_removed()?;
        }
        Ok(response)
    }

    fn wrapped_store(&self) -> KvResult<&dyn Kv> {
        Ok(&*self.kv)
    }
}
