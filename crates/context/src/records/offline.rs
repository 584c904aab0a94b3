//! Lets a host work from its local copy while the shared store is unreachable.
//!
//! This host's existing records can be changed, but no new address can be allocated, because
//! another host might have taken it. The first change to a key also saves the key's value from
//! before the outage, which later shows whether somebody else has changed the record meanwhile. A
//! saved value is `=` followed by the record, or empty if the record did not exist.

use std::path::{Path, PathBuf};

use super::store_full::full_store_error;
use netpipe_base::Error;
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::keys;
use netpipe_store::{
    Kv, KvError, KvResult, LocalKv, Op, RangeRequest, RangeResponse, Txn, TxnResponse,
};
use netpipe_sys::lock::{self, FileLock};
use netpipe_sys::signal::Interrupt;

/// The key prefix under which the local copy saves each changed key's value from before the outage.
pub const PRE_OUTAGE_VALUE_PREFIX: &[u8] = b"before";

const EXISTED_PREFIX: &[u8] = b"=";

pub fn outage_error(members: &str) -> Error {
    Error::unreachable(format!(
        "the shared store at {members} does not respond; nothing new can be recorded until it \
         does"
    ))
    .with_hint("start it, or restore the connection to it; recorded links work without it")
}

/// The stand-in for a shared store that is unreachable or full. It reads and writes this host's
/// local copy.
pub struct OfflineStore {
    pub copy: LocalKv,
    pub state_dir: PathBuf,
    /// The store members' URLs, for error messages.
    pub members: String,
    pub is_store_full: bool,
}

impl OfflineStore {
    fn unavailable_error(&self) -> KvError {
        if self.is_store_full {
            return KvError::from_storage_error(full_store_error());
        }
        KvError::from_storage_error(outage_error(&self.members))
    }

    /// Fails for a transaction that needs the shared store. But if its comparisons fail in the copy
    /// already, returns that response, so that the caller can name the conflicting owner on this host.
    fn reject_txn_needing_shared_store(&self, txn: &Txn) -> KvResult<TxnResponse> {
        let response = self.copy.txn(&Txn::when(txn.compares.clone()))?;
        if response.succeeded {
            return Err(self.unavailable_error());
        }
        Ok(response)
    }

    /// Returns the operations that save each changed key's pre-outage value, once per key. Returns
    /// `None` if the transaction needs the shared store.
    fn build_pre_outage_value_ops(&self, txn: &Txn) -> KvResult<Option<Vec<Op>>> {
        let mut save_ops = Vec::new();
        for op in &txn.success {
            let (key, is_put) = match op {
                Op::Put(put) => (&put.key, true),
                Op::DeleteRange(delete) if delete.range_end.is_empty() => (&delete.key, false),
                Op::Range(_) => continue,
                _ => return Ok(None),
            };

            let current_value = self.copy.get(key)?.map(|pair| pair.value);
            let (saved_key, value_to_save) =
                build_pre_outage_value_entry(key, current_value.as_deref());
            let earlier_save = self.copy.get(&saved_key)?;
            // If the key has already been changed during this outage, the copy no longer shows what
            // the shared store has, but the saved value does.
            let exists_in_store = match &earlier_save {
                Some(saved) => !saved.value.is_empty(),
                None => current_value.is_some(),
            };

            let is_new = is_put && !exists_in_store;
            if !is_key_writable_offline(key, is_new) {
                return Ok(None);
            }
            if earlier_save.is_none() {
                save_ops.push(Op::put(saved_key, value_to_save));
            }
        }
        Ok(Some(save_ops))
    }
}

/// Returns whether a key may be changed without the shared store. `is_new` means that the store
/// does not have the key for this host.
///
/// Only the store knows whether an address is free, and whether other hosts use a network. New
/// attachments are allowed, because engines recreate them at each start with recorded addresses.
/// New host addresses are allowed too, because a port may get a different one by DHCP after a
/// reboot.
fn is_key_writable_offline(key: &[u8], is_new: bool) -> bool {
    if is_new {
        keys::is_index_key(key)
            || keys::parse_attachment_id(key).is_some()
            || keys::is_host_own_interface_ip_key(key)
    } else {
        !key.starts_with(&keys::networks_prefix())
    }
}

/// Returns the pre-outage values, which the shared store still has, of the changed keys under
/// `prefix`.
pub fn read_pre_outage_values(copy: &dyn Kv, prefix: &[u8]) -> KvResult<KeyValueMap> {
    let entries = copy.get_prefix(&[PRE_OUTAGE_VALUE_PREFIX, prefix].concat())?.into_iter();
    let pairs = entries.filter_map(|entry| {
        let value = entry.value.strip_prefix(EXISTED_PREFIX)?.to_vec();
        Some((entry.key[PRE_OUTAGE_VALUE_PREFIX.len()..].to_vec(), value))
    });
    Ok(pairs.collect())
}

impl Kv for OfflineStore {
    fn range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        self.copy.range(request)
    }

    fn txn(&self, txn: &Txn) -> KvResult<TxnResponse> {
        // Lock the copy, because other containers may start concurrently and save their changes
        // too.
        let _lock = lock_local_copy(&self.state_dir).map_err(KvError::from_storage_error)?;
        let Some(save_ops) = self.build_pre_outage_value_ops(txn)? else {
            return self.reject_txn_needing_shared_store(txn);
        };

        let mut extended = txn.clone();
        extended.success.extend(save_ops);

        // Skip the sync to disk: a power failure also removes the links, and the shared store has
        // their earlier records.
        let mut response = self.copy.txn_unsynced(&extended)?;
        if response.succeeded {
            // Hide the responses to the added operations from the caller.
            response.responses.truncate(txn.success.len());
        }
        Ok(response)
    }

    /// Always fails: the operations that the local copy cannot serve need the shared store.
    fn wrapped_store(&self) -> KvResult<&dyn Kv> {
        Err(self.unavailable_error())
    }
}

pub fn lock_local_copy(state_dir: &Path) -> netpipe_base::Result<FileLock> {
    lock::acquire_exclusive(state_dir, "copy", "the copy of the store", &Interrupt::default())
}

pub fn build_pre_outage_value_entry(key: &[u8], previous: Option<&[u8]>) -> (Vec<u8>, Vec<u8>) {
    let saved_value = previous.map_or_default(|value| [EXISTED_PREFIX, value].concat());
    ([PRE_OUTAGE_VALUE_PREFIX, key].concat(), saved_value)
}
