//! Transactions that read alone: they need no [`super::MvccWriter`], and raise no revision.

use crate::{KvError, KvResult, Op, Txn, TxnResponse};

use super::range_scan::RangeScan;
use super::read::MvccReader;
use super::{txn_compare, txn_validation};

impl MvccReader<'_> {
    /// Evaluates the compares, and begins to read what the branch taken asks for: the answer, but
    /// for the responses, and the reads that they come of.
    pub fn begin_read_only_txn<'a>(
        &self,
        txn: &'a Txn,
    ) -> KvResult<(TxnResponse, Vec<RangeScan<'a>>)> {
        txn_validation::check_txn_is_well_formed(txn)?;
        let succeeded =
            txn_compare::choose_branches(self.tables(), self.revisions(), txn)?.succeeded;
        let walks = txn_compare::success_or_failure_ops(txn, succeeded)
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
