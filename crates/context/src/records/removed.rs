//! What this host knows of removed hosts without the store, and the fence that keeps it from writing to an external
//! etcd once it is one of them. The fabric's own store refuses a removed host by itself.

use std::path::{Path, PathBuf};

use super::Records;
use super::membership::File;
use netpipe_base::{Error, Result};
use netpipe_registry::keys;
use netpipe_registry::record::{decode, encode};
use netpipe_registry::trust::Removed;
use netpipe_spec::Hex32;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, Kv, KvError, Op, RangeRequest, RangeResponse, Txn, TxnResponse};
use netpipe_sys::lock;
use netpipe_sys::signal::Interrupt;

pub const REMOVED: &str = "this host was removed from the fabric";
pub const REJOIN: &str = "run `netpipe fabric leave` here, and then join again";

pub fn error() -> Error {
    Error::not_found(REMOVED).hint(REJOIN)
}

/// The removals that this host has learned of.
pub fn read(state_dir: &Path) -> Result<Removed> {
    Ok(File::Removed.json(state_dir)?.unwrap_or_default())
}

/// Adds removals. None is taken back, because a restored store may have lost it.
pub fn learn(state_dir: &Path, news: &Removed) -> Result<()> {
    if news.0.is_empty() {
        return Ok(());
    }
    let _lock = lock::take(state_dir, "membership", "", &Interrupt::default())?;
    // A damaged file is replaced.
    let before = read(state_dir).unwrap_or_default();
    let mut after = before.clone();
    after.0.extend(news.0.clone());
    after.trim();
    if after == before || !File::Membership.path(state_dir).exists() {
        return Ok(());
    }
    File::Removed.write(state_dir, encode(&after)?)
}

/// Whether this host has learned of its own removal.
pub fn own(state_dir: &Path) -> bool {
    let Ok(Some(text)) = File::Removed.find(state_dir) else {
        return false;
    };
    // Every command asks this, and digests are the only text of that length in the file.
    own_key(state_dir).is_some_and(|key| text.contains(&format!("\"{key}\":")))
}

/// The digest of this host's public key. That key is the last 65 bytes of the private key's PKCS #8 encoding
/// (RFC 5915, section 3).
#[cfg(feature = "etcd")]
pub fn own_key(state_dir: &Path) -> Option<Hex32> {
    use base64::Engine as _;
    let pem = File::Key.read(state_dir).ok()?;
    let body: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
    let der = base64::engine::general_purpose::STANDARD
        .decode(body)
        .ok()?;
    der.last_chunk::<65>().map(|point| Hex32::digest(point))
}

/// A build without the client of etcd is in no fabric.
#[cfg(not(feature = "etcd"))]
pub fn own_key(_state_dir: &Path) -> Option<Hex32> {
    None
}

/// Makes each change depend on this host not being removed.
pub struct Fence {
    state_dir: PathBuf,
    key: Hex32,
}

impl Records {
    /// Whether this host knows that it was removed from its fabric.
    pub fn is_removed(&self) -> bool {
        self.config.fabric.is_some() && own(&self.config.state_dir)
    }

    /// The fence of a host in a fabric.
    pub fn fence(&self) -> Option<Fence> {
        let state_dir = self.config.fabric.map(|_| self.config.state_dir.clone())?;
        own_key(&state_dir).map(|key| Fence { state_dir, key })
    }
}

impl Fence {
    /// `prefix` is what netpipe's keys begin with in `kv`.
    pub fn around(fence: Option<Self>, kv: Box<dyn Kv>, prefix: &str) -> Box<dyn Kv> {
        let Some(fence) = fence else {
            return kv;
        };
        let removal = [prefix.as_bytes(), &keys::removal(fence.key)].concat();
        Box::new(Fenced { kv, fence, removal })
    }
}

struct Fenced {
    kv: Box<dyn Kv>,
    fence: Fence,
    /// The key of this host's removal.
    removal: Vec<u8>,
}

type KvResult<T> = netpipe_store::Result<T>;

impl Fenced {
    fn refuse_if_removed(&self) -> KvResult<()> {
        let Some(pair) = self.kv.get(&self.removal)? else {
            return Ok(());
        };
        let record = decode(&pair.key, &pair.value).map(|record| (self.fence.key, record));
        // The next attempt meets the fence again if this fails.
        let _ = learn(
            &self.fence.state_dir,
            &Removed(record.into_iter().collect()),
        );
        Err(KvError::storage(error().as_failed()))
    }
}

impl Kv for Fenced {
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
            return self.refuse_if_removed().and_then(|()| self.kv.txn(txn));
        }
        let mut fenced = txn.clone();
        fenced.compares.push(Compare::missing(self.removal.clone()));
        let answer = self.kv.txn(&fenced)?;
        if !answer.succeeded {
            self.refuse_if_removed()?;
        }
        Ok(answer)
    }

    fn inner(&self) -> KvResult<&dyn Kv> {
        Ok(&*self.kv)
    }
}
