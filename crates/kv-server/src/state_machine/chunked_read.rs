//! Reads of ranges. Those that take long are made in pieces, of one revision all the same:
//! between them commands are applied, and whoever else waits for the state or the thread has it.

use super::StateMachine;
use netpipe_store::state::{MvccReader, RangeScan};
use netpipe_store::{KvError, KvResult, OpResponse, RangeRequest, RangeResponse, Txn, TxnResponse};

/// How much is read at once, as [`RangeScan::read_next_chunk`] counts it: about a thousand rows.
const CHUNK_BUDGET: usize = 1 << 20;

/// How often a read begins anew, because of compactions, before it is made at once.
const MAX_CHUNKED_ATTEMPTS: usize = 3;

impl StateMachine {
    pub async fn read_range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        let walks = self.read_in_chunks(|reader| Ok([reader.begin_range_scan(request)?]));
        let [walk] = walks.await?;
        Ok(walk.into_response())
    }

    /// Answers a transaction that reads alone.
    pub async fn run_read_only_txn(&self, txn: &Txn) -> KvResult<TxnResponse> {
        let mut answer = TxnResponse::default();
        let walks = self.read_in_chunks(|reader| {
            let walks;
            (answer, walks) = reader.begin_read_only_txn(txn)?;
            Ok(walks)
        });
        let walks = walks.await?.into_iter();
        answer.responses = walks
            .map(|walk| OpResponse::Range(walk.into_response()))
            .collect();
        Ok(answer)
    }

    /// Begins reads of one revision, and makes them. If what is left of them is compacted in
    /// between they begin anew: at a later revision, or they are refused.
    async fn read_in_chunks<'a, W: AsMut<[RangeScan<'a>]>>(
        &self,
        mut begin: impl FnMut(&MvccReader<'_>) -> KvResult<W>,
    ) -> KvResult<W> {
        let mut tries = 0;
        loop {
            tries += 1;
            let piece = if tries > MAX_CHUNKED_ATTEMPTS {
                usize::MAX
            } else {
                CHUNK_BUDGET
            };
            let (mut walks, done) = self.with_reader(|reader| {
                let mut walks = begin(reader)?;
                let done = read_next_chunk(reader, walks.as_mut(), piece)?;
                Ok((walks, done))
            })?;
            let mut done = Ok(done);
            while let Ok(false) = done {
                tokio::task::yield_now().await;
                done = self.with_reader(|reader| read_next_chunk(reader, walks.as_mut(), piece));
            }
            match done {
                Err(KvError::Compacted) => {}
                done => return done.map(|_| walks),
            }
        }
    }
}

fn read_next_chunk(
    reader: &MvccReader<'_>,
    walks: &mut [RangeScan<'_>],
    piece: usize,
) -> KvResult<bool> {
    let mut left = piece;
    for walk in walks {
        if !walk.read_next_chunk(reader, &mut left)? {
            return Ok(false);
        }
    }
    Ok(true)
}
