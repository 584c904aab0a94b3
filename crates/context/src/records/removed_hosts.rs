//! What this host knows of removed hosts without the store, and the fence that keeps it from writing to an external
//! etcd once it is one of them. The fabric's own store refuses a removed host by itself.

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

/// The removals that this host has learned of.
pub fn read_removed_hosts_file(state_dir: &Path) -> Result<RemovedHosts> {
    Ok(FabricFileName::Removed
        .read_json(state_dir)?
        .unwrap_or_default())
}

/// Adds removals. None is taken back, because a restored store may have lost it.
pub fn add_to_removed_hosts_file(state_dir: &Path, news: &RemovedHosts) -> Result<()> {
    if news.0.is_empty() {
        return Ok(());
    }
    let _lock = lock::acquire_exclusive(state_dir, "membership", "", &Interrupt::default())?;
    // A damaged file is replaced.
    let before = read_removed_hosts_file(state_dir).unwrap_or_default();
    let mut after = before.clone();
    after.0.extend(news.0.clone());
    after.evict_oldest();
    if after == before || !FabricFileName::Membership.path(state_dir).exists() {
        return Ok(());
    }
    FabricFileName::Removed.write(state_dir, encode(&after)?)
}

/// Whether this host has learned of its own removal.
pub fn is_this_host_removed(state_dir: &Path) -> bool {
    let Ok(Some(text)) = FabricFileName::Removed.read_if_exists(state_dir) else {
        return false;
    };
    // Every command asks this, and digests are the only text of that length in the file.
    read_own_public_key_digest(state_dir).is_some_and(|key| text.contains(&format!("\"{key}\":")))
}

/// The digest of this host's public key. That key is the last 65 bytes of the private key's PKCS #8 encoding
/// (RFC 5915, section 3).
#[cfg(feature = "etcd")]
pub fn read_own_public_key_digest(state_dir: &Path) -> Option<HexBytes32> {
    use base64::Engine as _;
    let pem = FabricFileName::Key.read(state_dir).ok()?;
    let body: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
    let der = base64::engine::general_purpose::STANDARD
        .decode(body)
        .ok()?;
    der.last_chunk::<65>()
        .map(|point| HexBytes32::sha256(point))
}

/// A build without the client of etcd is in no fabric.
#[cfg(not(feature = "etcd"))]
pub fn read_own_public_key_digest(_state_dir: &Path) -> Option<HexBytes32> {
    None
}

/// Makes each change depend on this host not being removed.
pub struct RemovalFence {
    state_dir: PathBuf,
    key: HexBytes32,
}

impl RecordStore {
    /// Whether this host knows that it was removed from its fabric.
    pub fn is_host_removed(&self) -> bool {
        self.config.fabric.is_some() && is_this_host_removed(&self.config.state_dir)
    }

    /// The fence of a host in a fabric.
    pub fn removal_fence(&self) -> Option<RemovalFence> {
        let state_dir = self.config.fabric.map(|_| self.config.state_dir.clone())?;
        read_own_public_key_digest(&state_dir).map(|key| RemovalFence { state_dir, key })
    }
}

impl RemovalFence {
    /// `prefix` is what netpipe's keys begin with in `kv`.
    pub fn wrap_store(fence: Option<Self>, kv: Box<dyn Kv>, prefix: &str) -> Box<dyn Kv> {
        let Some(fence) = fence else {
            return kv;
        };
        let removal = [prefix.as_bytes(), &keys::removed_host_key(fence.key)].concat();
        Box::new(FencedStore { kv, fence, removal })
    }
}

struct FencedStore {
    kv: Box<dyn Kv>,
    fence: RemovalFence,
    /// The key of this host's removal.
    removal: Vec<u8>,
}

type KvResult<T> = netpipe_store::KvResult<T>;

impl FencedStore {
    fn fail_and_save_if_removed(&self) -> KvResult<()> {
        let Some(pair) = self.kv.get(&self.removal)? else {
            return Ok(());
        };
        let record = decode(&pair.key, &pair.value).map(|record| (self.fence.key, record));
        // The next attempt meets the fence again if this fails.
        let _ = add_to_removed_hosts_file(
            &self.fence.state_dir,
            &RemovedHosts(record.into_iter().collect()),
        );
        Err(KvError::from_storage_error(
            host_removed_error().into_generic_failure(),
        ))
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
        // The client adds a condition of its own.
        if txn.compares.len() + 2 > MAX_TXN_OPS || !only_reads(&txn.failure) {
            return self
                .fail_and_save_if_removed()
                .and_then(|()| self.kv.txn(txn));
        }
        let mut fenced = txn.clone();
        fenced
            .compares
            .push(Compare::key_missing(self.removal.clone()));
        let answer = self.kv.txn(&fenced)?;
        if !answer.succeeded {
            self.fail_and_save_if_removed()?;
        }
        Ok(answer)
    }

    fn wrapped_store(&self) -> KvResult<&dyn Kv> {
        Ok(&*self.kv)
    }
}
