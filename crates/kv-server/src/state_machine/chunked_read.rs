//! Reads ranges of keys in `netpipe kv serve` without holding up other requests.
//!
//! A long read is done in chunks, and releases the state's lock and its thread in between. All
//! chunks are read at the revision at which the read began, so the result is consistent.

use super::StateMachine;
use netpipe_store::state::{MvccReader, RangeScan};
use netpipe_store::{KvError, KvResult, OpResponse, RangeRequest, RangeResponse, Txn, TxnResponse};

/// The budget for one chunk: the bytes to copy, where each row also counts as 1 KiB (see
/// [`RangeScan::read_next_chunk`]). That is about a thousand small rows.
const CHUNK_BUDGET: usize = 1 << 20;

/// How many chunked attempts may be interrupted by compaction before the read is done in one piece.
const MAX_CHUNKED_ATTEMPTS: usize = 3;

impl StateMachine {
    pub async fn read_range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        let [scan] = self.read_in_chunks(|reader| Ok([reader.begin_range_scan(request)?])).await?;
        Ok(scan.into_response())
    }

    pub async fn run_read_only_txn(&self, txn: &Txn) -> KvResult<TxnResponse> {
        // Each attempt replaces the response, because it may read at another revision.
        let mut response = TxnResponse::default();
        let scans = self
            .read_in_chunks(|reader| {
                let (new_response, scans) = reader.begin_read_only_txn(txn)?;
                response = new_response;
                Ok(scans)
            })
            .await?;

        response.responses =
            scans.into_iter().map(|scan| OpResponse::Range(scan.into_response())).collect();
        Ok(response)
    }

    /// Starts range scans with `begin`, and runs them to completion in chunks. If the scans'
    /// revision is compacted meanwhile, calls `begin` again, which either picks a later revision or
    /// fails.
    async fn read_in_chunks<'a, W: AsMut<[RangeScan<'a>]>>(
        &self,
        mut begin: impl FnMut(&MvccReader<'_>) -> KvResult<W>,
    ) -> KvResult<W> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let budget = if attempts > MAX_CHUNKED_ATTEMPTS { usize::MAX } else { CHUNK_BUDGET };

            let (mut scans, finished) = self.with_reader(|reader| {
                let mut scans = begin(reader)?;
                let finished = read_next_chunk(reader, scans.as_mut(), budget)?;
                Ok((scans, finished))
            })?;
            if finished {
                return Ok(scans);
            }

            match self.run_range_scans_to_completion(scans.as_mut(), budget).await {
                Ok(()) => return Ok(scans),
                Err(KvError::Compacted) => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn run_range_scans_to_completion(
        &self,
        scans: &mut [RangeScan<'_>],
        budget: usize,
    ) -> KvResult<()> {
        loop {
            tokio::task::yield_now().await;
            let finished = self.with_reader(|reader| read_next_chunk(reader, scans, budget))?;
            if finished {
                return Ok(());
            }
        }
    }
}

/// Continues `scans` until `budget` is used up. Returns whether all scans have finished.
fn read_next_chunk(
    reader: &MvccReader<'_>,
    scans: &mut [RangeScan<'_>],
    budget: usize,
) -> KvResult<bool> {
    let mut remaining = budget;
    for scan in scans {
        if !scan.read_next_chunk(reader, &mut remaining)? {
            return Ok(false);
        }
    }
    Ok(true)
}
