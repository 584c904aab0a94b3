//! Transactions that read alone: they need no [`super::Writer`], and raise no revision.

use crate::{KvError, Op, Result, Txn, TxnResponse};

use super::read::Reader;
use super::walk::Walk;
use super::{check, paths};

impl Reader<'_> {
    /// Evaluates the compares, and begins to read what the branch taken asks for: the answer, but
    /// for the responses, and the reads that they come of.
    pub fn look<'a>(&self, txn: &'a Txn) -> Result<(TxnResponse, Vec<Walk<'a>>)> {
        check::txn(txn)?;
        let succeeded = paths::choose(self.tables(), self.meta(), txn)?.succeeded;
        let walks = paths::branch(txn, succeeded)
            .iter()
            .map(|op| match op {
                Op::Range(range) => self.walk(range),
                _ => Err(KvError::storage(netpipe_base::Error::failed(
                    "a read-only transaction has a change",
                ))),
            })
            .collect::<Result<_>>()?;
        let answer = TxnResponse {
            revision: self.revision(),
            succeeded,
            responses: Vec::new(),
        };
        Ok((answer, walks))
    }
}
