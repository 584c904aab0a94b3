//! Answers reads of the store from the thread's snapshot (`netpipe_sys::snapshot`), if there is one.
//!
//! One request reads this host's records and all networks. The addresses of all hosts lie in one range,
//! which is read whole only if it is small beside those records. Anything else is read at its first use.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::{Registry, host_records, keys};
use netpipe_base::Result;
use netpipe_spec::NetworkName;
use netpipe_store::{
    CacheContents, KeyRange, Kv, KvResult, Op, OpResponse, RangeRequest, RangeResponse, Txn,
    TxnResponse,
};
use netpipe_sys::snapshot;

/// So many addresses take about as many bytes as one of the host's other keys.
const ADDRESSES_PER_RECORD: i64 = 4;

/// The most keys that are read ahead from one address space, which may be full of other hosts'.
const READ_AHEAD_LIMIT: i64 = 32;

/// Tells a process's handles to stores apart in a snapshot.
#[derive(Debug, Clone, Copy)]
pub struct SnapshotSource(u64);

impl SnapshotSource {
    pub fn new_unique() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

pub struct SnapshotStore {
    pub kv: Box<dyn Kv>,
    pub host: String,
    pub source: SnapshotSource,
    /// Whether reads are worth batching. A transaction would fail on a file that is opened for reading.
    pub is_remote: bool,
}

/// Key ranges that were read whole.
struct WholeRanges {
    ranges: Vec<KeyRange>,
    contents: CacheContents,
}

impl WholeRanges {
    fn new(requests: Vec<RangeRequest>, responses: &[RangeResponse]) -> Self {
        let ranges = requests.into_iter();
        Self {
            ranges: Vec::from_iter(ranges.map(|range| KeyRange::new(range.key, range.range_end))),
            contents: CacheContents::from_responses(responses),
        }
    }

    fn answer(&self, request: &RangeRequest) -> Option<RangeResponse> {
        let contains = |range: &KeyRange| range.contains_range(&request.key, &request.range_end);
        let is_covered =
            CacheContents::supports_request(request) && self.ranges.iter().any(contains);
        is_covered.then(|| self.contents.range(request))
    }
}

struct StoreSnapshot {
    records: WholeRanges,
    has_few_addresses: bool,
    later_reads: RefCell<LaterReads>,
}

#[derive(Default)]
struct LaterReads {
    /// The prefixes that a read has returned whole, which also answer narrower reads.
    whole: BTreeMap<Vec<u8>, WholeRanges>,
    responses: HashMap<RangeRequest, RangeResponse>,
}

impl LaterReads {
    fn insert(&mut self, request: RangeRequest, response: &RangeResponse) {
        let is_prefix = request.key.ends_with(b"/");
        let has_values = !request.keys_only && !request.count_only;
        if is_prefix && has_values && !response.more && CacheContents::supports_request(&request) {
            let first_key = request.key.clone();
            let range = WholeRanges::new(vec![request.clone()], std::slice::from_ref(response));
            self.whole.insert(first_key, range);
        }
        self.responses.insert(request, response.clone());
    }

    fn answer(&self, request: &RangeRequest) -> Option<RangeResponse> {
        self.responses.get(request).cloned().or_else(|| {
            let (_, nearest) = self.whole.range(..=request.key.clone()).next_back()?;
            nearest.answer(request)
        })
    }
}

impl SnapshotStore {
    fn fetch(&self, requests: &[RangeRequest]) -> KvResult<Vec<RangeResponse>> {
        if self.is_remote && requests.len() > 1 {
            let ops = requests.iter().cloned().map(Op::Range);
            let response = self.kv.txn(&Txn::unconditional(ops))?;
            return Ok(host_records::into_range_responses(response));
        }
        requests.iter().map(|request| self.kv.range(request)).collect()
    }

    fn get_or_load_store_snapshot(&self) -> KvResult<Rc<StoreSnapshot>> {
        snapshot::read_or_reuse_snapshot_table("records", self.source.0, || {
            let ranges = host_records::key_ranges_of_local_copy(&self.host);
            let address_count = RangeRequest {
                count_only: true,
                ..RangeRequest::for_prefix(keys::all_addresses_prefix())
            };
            let mut responses = self.fetch(&[ranges.as_slice(), &[address_count]].concat())?;

            let address_count = responses.pop().map_or(i64::MAX, |response| response.count);
            let record_count: i64 = responses.iter().map(|response| response.count).sum();
            Ok(StoreSnapshot {
                records: WholeRanges::new(ranges, &responses),
                has_few_addresses: address_count <= ADDRESSES_PER_RECORD * record_count,
                later_reads: RefCell::default(),
            })
        })
    }

    fn get_or_load_all_address_records(&self) -> KvResult<Rc<WholeRanges>> {
        snapshot::read_or_reuse_snapshot_table("stored addresses", self.source.0, || {
            let ranges = vec![RangeRequest::for_prefix(keys::all_addresses_prefix())];
            let responses = self.fetch(&ranges)?;
            Ok(WholeRanges::new(ranges, &responses))
        })
    }

    fn find_range_response_in_snapshot(
        &self,
        snapshot: &StoreSnapshot,
        request: &RangeRequest,
    ) -> KvResult<Option<RangeResponse>> {
        if let Some(response) = snapshot.records.answer(request) {
            return Ok(Some(response));
        }
        if snapshot.has_few_addresses
            && request.key.starts_with(&keys::all_addresses_prefix())
            && let Some(response) = self.get_or_load_all_address_records()?.answer(request)
        {
            return Ok(Some(response));
        }
        Ok(snapshot.later_reads.borrow().answer(request))
    }

    /// Answers from the snapshot, and adds to it what it lacks, with a single request.
    fn read_ranges_via_snapshot_cache(
        &self,
        requests: &[&RangeRequest],
    ) -> KvResult<Vec<RangeResponse>> {
        let snapshot = self.get_or_load_store_snapshot()?;
        let mut answers = Vec::new();
        let mut missing = Vec::new();
        for &request in requests {
            let answer = self.find_range_response_in_snapshot(&snapshot, request)?;
            if answer.is_none() {
                missing.push(request.clone());
            }
            answers.push(answer);
        }

        let fetched = self.fetch(&missing)?;
        for (request, response) in missing.into_iter().zip(&fetched) {
            snapshot.later_reads.borrow_mut().insert(request, response);
        }

        let mut fetched = fetched.into_iter();
        let answers = answers.into_iter();
        Ok(Vec::from_iter(answers.filter_map(|answer| answer.or_else(|| fetched.next()))))
    }

    fn serve_txn_from_snapshot_or_store(
        &self,
        txn: &Txn,
        run: impl FnOnce() -> KvResult<TxnResponse>,
    ) -> KvResult<TxnResponse> {
        let Some(requests) =
            range_requests_if_txn_is_read_only(txn).filter(|_| snapshot::is_active())
        else {
            snapshot::end();
            return run();
        };

        let responses = self.read_ranges_via_snapshot_cache(&requests)?;
        // A caller may guard a write with this revision, so no answer may be older.
        let revision = responses.iter().map(|response| response.revision).min();
        Ok(TxnResponse {
            succeeded: true,
            revision: revision.unwrap_or_default(),
            responses: responses.into_iter().map(OpResponse::Range).collect(),
        })
    }
}

fn range_requests_if_txn_is_read_only(txn: &Txn) -> Option<Vec<&RangeRequest>> {
    if !txn.compares.is_empty() || txn.success.is_empty() {
        return None;
    }
    let requests = txn.success.iter().map(|op| match op {
        Op::Range(request) => Some(request),
        _ => None,
    });
    requests.collect()
}

impl Kv for SnapshotStore {
    fn range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        if !snapshot::is_active() {
            return self.kv.range(request);
        }
        Ok(self.read_ranges_via_snapshot_cache(&[request])?.pop().unwrap_or_default())
    }

    fn txn(&self, txn: &Txn) -> KvResult<TxnResponse> {
        self.serve_txn_from_snapshot_or_store(txn, || self.kv.txn(txn))
    }

    fn txn_unsynced(&self, txn: &Txn) -> KvResult<TxnResponse> {
        self.serve_txn_from_snapshot_or_store(txn, || self.kv.txn_unsynced(txn))
    }

    fn wrapped_store(&self) -> KvResult<&dyn Kv> {
        Ok(&*self.kv)
    }
}

impl Registry<'_> {
    /// Declares that the registry's store is the [`SnapshotStore`] of `source`.
    #[must_use]
    pub fn with_snapshot_source(mut self, source: SnapshotSource) -> Self {
        self.snapshot_source = Some(source);
        self
    }

    pub(crate) fn has_snapshot(&self) -> bool {
        self.snapshot_source.is_some() && snapshot::is_active()
    }

    /// Adds those of `spaces` to the snapshot that have few addresses.
    pub fn prefetch_small_address_spaces(&self, spaces: &BTreeSet<&NetworkName>) -> Result<()> {
        let prefixes = spaces.iter().map(|space| keys::network_addresses_key_prefix(space));
        let requests =
            prefixes.map(|prefix| RangeRequest::for_prefix(prefix).with_limit(READ_AHEAD_LIMIT));
        self.read_ranges(requests).map(drop)
    }

    /// Returns what `decode` makes of the records, which a snapshot keeps under the name `table`.
    pub fn decode_once<T: 'static>(
        &self,
        table: &'static str,
        decode: impl FnOnce() -> Result<T>,
    ) -> Result<Rc<T>> {
        match self.snapshot_source {
            Some(source) => snapshot::read_or_reuse_snapshot_table(table, source.0, decode),
            None => decode().map(Rc::new),
        }
    }
}

#[cfg(test)]
mod tests {
    use netpipe_store::{Kv, LocalKv};
    use netpipe_sys::snapshot;

    use super::{SnapshotSource, SnapshotStore};
    use crate::keys;

    #[test]
    fn others_writes_appear_after_an_own_write() {
        let directory = tempfile::tempdir().unwrap();
        let store = SnapshotStore {
            kv: Box::new(LocalKv::open(directory.path()).unwrap()),
            host: "h1".into(),
            source: SnapshotSource::new_unique(),
            is_remote: true,
        };
        let name = "vx0".parse().unwrap();
        let address = keys::address_key(&"lab".parse().unwrap(), [10, 0, 0, 1].into());
        let all_keys = [keys::tunnel_key("h1", &name), keys::tunnel_key("h2", &name), address];
        let write_behind = |value: &[u8]| {
            for key in &all_keys {
                store.kv.put(key, value).unwrap();
            }
        };
        let read = || all_keys.each_ref().map(|key| store.get(key).unwrap().unwrap().value);

        write_behind(b"old");
        let _snapshot = snapshot::begin();
        assert_eq!(read(), [b"old"; 3]);
        write_behind(b"new");
        assert_eq!(read(), [b"old"; 3]);

        store.put(b"/other", b"").unwrap();
        assert_eq!(read(), [b"new"; 3]);
    }
}
