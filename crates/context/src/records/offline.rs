//! The local copy in place of an unreachable shared store. This host's existing records can be
//! changed, but nothing new can be claimed.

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

/// The key prefix of the saved previous values.
pub const PRE_OUTAGE_VALUE_PREFIX: &[u8] = b"before";

/// The error for work that needs the shared store at `members`.
pub fn outage_error(members: &str) -> Error {
    Error::unreachable(format!(
        "the shared store at {members} does not answer; nothing new can be recorded until it does"
    ))
    .with_hint("start it, or restore the way to it; recorded links work without it")
}

pub struct OfflineStore {
    pub copy: LocalKv,
    pub state_dir: PathBuf,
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

    /// The operations that save each key's previous value, once per key. None if the transaction
    /// needs the shared store.
    fn build_pre_outage_value_ops(&self, txn: &Txn) -> KvResult<Option<Vec<Op>>> {
        let mut notes = Vec::new();
        for op in &txn.success {
            let (key, is_put) = match op {
                Op::Put(put) => (&put.key, true),
                Op::DeleteRange(delete) if delete.range_end.is_empty() => (&delete.key, false),
                Op::Range(_) => continue,
                _ => return Ok(None),
            };
            let before = self.copy.get(key)?.map(|pair| pair.value);
            let (place, text) = build_pre_outage_value_entry(key, before.as_deref());
            let noted = self.copy.get(&place)?;
            let in_store = noted.as_ref().map_or(&text, |noted| &noted.value);
            if !is_key_writable_offline(key, is_put && in_store.is_empty()) {
                return Ok(None);
            }
            if noted.is_none() {
                notes.push(Op::put(place, text));
            }
        }
        Ok(Some(notes))
    }
}

/// Whether a key may be changed without the store; `is_new` if the store does not have it as this
/// host's. Only the store knows whether an address is free, and whether other hosts use a network. New
/// attachments are allowed, because engines recreate them at each start with recorded addresses. New
/// addresses of the host are allowed too, because a port may get another one by DHCP after a reboot.
fn is_key_writable_offline(key: &[u8], is_new: bool) -> bool {
    if is_new {
        keys::is_index_key(key)
            || keys::parse_attachment_id(key).is_some()
            || keys::is_host_own_interface_ip_key(key)
    } else {
        !key.starts_with(&keys::networks_prefix())
    }
}

/// The values that the changed keys with a prefix have in the shared store.
pub fn read_pre_outage_values(copy: &dyn Kv, prefix: &[u8]) -> KvResult<KeyValueMap> {
    let notes = copy
        .get_prefix(&[PRE_OUTAGE_VALUE_PREFIX, prefix].concat())?
        .into_iter();
    let pairs = notes.filter_map(|note| {
        let value = note.value.strip_prefix(b"=")?.to_vec();
        Some((note.key[PRE_OUTAGE_VALUE_PREFIX.len()..].to_vec(), value))
    });
    Ok(pairs.collect())
}

impl Kv for OfflineStore {
    fn range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        self.copy.range(request)
    }

    fn txn(&self, txn: &Txn) -> KvResult<TxnResponse> {
        // Other containers may start concurrently and save their changes too.
        let _lock = lock_local_copy(&self.state_dir).map_err(KvError::from_storage_error)?;
        let Some(notes) = self.build_pre_outage_value_ops(txn)? else {
            // If the comparisons fail locally, the caller can name the holder on this host.
            let tried = Txn::when(txn.compares.clone());
            let answer = self.copy.txn(&tried)?;
            return if answer.succeeded {
                Err(self.unavailable_error())
            } else {
                Ok(answer)
            };
        };
        let mut noted = txn.clone();
        noted.success.extend(notes);
        // No sync: a power failure also removes the links, and the shared store has their earlier
        // records.
        let mut answer = self.copy.txn_unsynced(&noted)?;
        if answer.succeeded {
            answer.responses.truncate(txn.success.len());
        }
        Ok(answer)
    }

    fn wrapped_store(&self) -> KvResult<&dyn Kv> {
        Err(self.unavailable_error())
    }
}

/// Locks the copy against other processes.
pub fn lock_local_copy(state_dir: &Path) -> netpipe_base::Result<FileLock> {
    lock::acquire_exclusive(
        state_dir,
        "copy",
        "the copy of the store",
        &Interrupt::default(),
    )
}

/// The key and value that save a record's previous value.
pub fn build_pre_outage_value_entry(key: &[u8], before: Option<&[u8]>) -> (Vec<u8>, Vec<u8>) {
    let text = before.map_or_else(Vec::new, |value| [b"=", value].concat());
    ([PRE_OUTAGE_VALUE_PREFIX, key].concat(), text)
}
