//! Read-only transactions, which need no [`super::MvccWriter`] and do not raise the revision.

use crate::{KvError, KvResult, Op, Txn, TxnResponse};

use super::range_scan::RangeScan;
use super::read::MvccReader;
use super::{txn_compare, txn_validation};

impl MvccReader<'_> {
    /// Evaluates the compares, and starts a scan for each range of the chosen branch. Returns the
    /// transaction's response with empty `responses`, and the scans that will fill them.
    pub fn begin_read_only_txn<'a>(
        &self,
        txn: &'a Txn,
    ) -> KvResult<(TxnResponse, Vec<RangeScan<'a>>)> {
        txn_validation::check_txn_is_well_formed(txn)?;
        let succeeded =
            txn_compare::choose_branches(self.tables(), self.revisions(), txn)?.succeeded;

        let scans = txn_compare::success_or_failure_ops(txn, succeeded)
            .iter()
            .map(|op| match op {
                Op::Range(range) => self.begin_range_scan(range),
                _ => Err(KvError::from_storage_error(netpipe_base::Error::failed(
                    "a read-only transaction has a change",
                ))),
            })
            .collect::<KvResult<_>>()?;

        let response = TxnResponse { revision: self.revision(), succeeded, responses: Vec::new() };
        Ok((response, scans))
    }
}
