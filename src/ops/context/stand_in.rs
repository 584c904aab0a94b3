//! The copy of a shared store in its place, while that does not answer: what is recorded can be
//! restored, and nothing new is recorded.

use std::path::{Path, PathBuf};

use crate::error::Error;
use crate::registry::keys;
use crate::sys::lock::{self, Lock};
use crate::sys::signal::Interrupt;
use netpipe_store::{
    Kv, KvError, LeaseGrant, LeaseId, LeaseTtl, LocalKv, Op, RangeRequest, RangeResponse, Revision,
    Txn, TxnResponse,
};

type Result<T> = std::result::Result<T, KvError>;

/// The prefix of the notes in the copy.
pub const NOTES: &[u8] = b"before";

/// The error where the shared store would be needed; `members` are its addresses.
pub fn refusal(members: &str) -> Error {
    Error::unreachable(format!(
        "the shared store at {members} does not answer; nothing new can be recorded until it does"
    ))
    .hint("start it, or restore the way to it; recorded links work without it")
}

pub struct StandIn {
    pub copy: LocalKv,
    pub state_dir: PathBuf,
    pub members: String,
}

impl StandIn {
    fn refused(&self) -> KvError {
        KvError::storage(refusal(&self.members))
    }

    /// The operations that note what was there before a transaction, once for each key. None if the
    /// transaction records something new: whether that is free, only the shared store knows.
    fn notes(&self, txn: &Txn) -> Result<Option<Vec<Op>>> {
        let mut notes = Vec::new();
        for op in &txn.success {
            let (key, is_put) = match op {
                Op::Put(put) => (&put.key, true),
                Op::DeleteRange(delete) if delete.range_end.is_empty() => (&delete.key, false),
                Op::Range(_) => continue,
                _ => return Ok(None),
            };
            let before = self.copy.get(key)?.map(|pair| pair.value);
            if is_put && before.is_none() && !keys::is_index(key) {
                return Ok(None);
            }
            let (place, text) = note(key, before.as_deref());
            if self.copy.get(&place)?.is_none() {
                notes.push(Op::put(place, text));
            }
        }
        Ok(Some(notes))
    }
}

impl Kv for StandIn {
    fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        self.copy.range(request)
    }

    fn txn(&self, txn: &Txn) -> Result<TxnResponse> {
        // Other containers start at the same time, and note their changes too.
        let _lock = locked(&self.state_dir).map_err(KvError::storage)?;
        let Some(notes) = self.notes(txn)? else {
            // The caller can say who has it what is taken on this very host.
            let tried = Txn::when(txn.compares.clone());
            let answer = self.copy.txn(&tried)?;
            return match answer.succeeded {
                true => Err(self.refused()),
                false => Ok(answer),
            };
        };
        let mut noted = txn.clone();
        noted.success.extend(notes);
        // A power failure takes the links along, and the shared store has them as they were.
        let mut answer = self.copy.txn_later(&noted)?;
        if answer.succeeded {
            answer.responses.truncate(txn.success.len());
        }
        Ok(answer)
    }

    fn compact(&self, _revision: Revision) -> Result<Revision> {
        Err(self.refused())
    }

    fn lease_grant(&self, _ttl: i64, _id: LeaseId) -> Result<LeaseGrant> {
        Err(self.refused())
    }

    fn lease_revoke(&self, _id: LeaseId) -> Result<Revision> {
        Err(self.refused())
    }

    fn lease_keepalive(&self, _id: LeaseId) -> Result<i64> {
        Err(self.refused())
    }

    fn lease_time_to_live(&self, _id: LeaseId, _keys: bool) -> Result<LeaseTtl> {
        Err(self.refused())
    }

    fn leases(&self) -> Result<Vec<LeaseId>> {
        Err(self.refused())
    }
}

/// Keeps other processes from changing the copy.
pub fn locked(state_dir: &Path) -> crate::Result<Lock> {
    lock::take(
        state_dir,
        "copy",
        "the copy of the store",
        &Interrupt::default(),
    )
}

/// The key and value by which it is noted what a record was before.
pub fn note(key: &[u8], before: Option<&[u8]>) -> (Vec<u8>, Vec<u8>) {
    let text = before.map_or_else(Vec::new, |value| [b"=", value].concat());
    ([NOTES, key].concat(), text)
}
