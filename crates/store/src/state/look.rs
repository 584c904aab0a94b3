//! Transactions that read alone: they need no [`super::MvccWriter`], and raise no revision.

use crate::{KvError, KvResult, Op, Txn, TxnResponse};

use super::read::MvccReader;
use super::walk::RangeScan;
use super::{check, paths};

impl MvccReader<'_> {
    /// Evaluates the compares, and begins to read what the branch taken asks for: the answer, but
    /// for the responses, and the reads that they come of.
    pub fn begin_read_only_txn<'a>(
        &self,
        txn: &'a Txn,
    ) -> KvResult<(TxnResponse, Vec<RangeScan<'a>>)> {
        check::check_txn(txn)?;
        let succeeded = paths::choose_branches(self.tables(), self.revisions(), txn)?.succeeded;
        let walks = paths::branch_ops(txn, succeeded)
            .iter()
            .map(|op| match op {
                Op::Range(range) => self.begin_range_scan(range),
                _ => Err(KvError::from_storage_error(netpipe_base::Error::failed(
                    "a read-only transaction has a change",
                ))),
            })
            .collect::<KvResult<_>>()?;
        let answer = TxnResponse {
            revision: self.revision(),
            succeeded,
            responses: Vec::new(),
        };
        Ok((answer, walks))
    }
}
