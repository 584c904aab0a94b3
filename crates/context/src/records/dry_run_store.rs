//! A store wrapper for dry runs: reads pass through, and writes report success without changing
//! anything. A transaction with conditions counts as a write.

use netpipe_store::{
    Kv, KvResult, LeaseGrant, LeaseId, LeaseTtl, Op, RangeRequest, RangeResponse, Revision, Txn,
    TxnResponse,
};

pub struct DryRunStore(pub Box<dyn Kv>);

impl Kv for DryRunStore {
    fn range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        self.0.range(request)
    }

    fn txn(&self, txn: &Txn) -> KvResult<TxnResponse> {
        let mut ops = txn.success.iter().chain(&txn.failure);
        if txn.compares.is_empty() && ops.all(|op| matches!(op, Op::Range(_))) {
            return self.0.txn(txn);
        }

        Ok(TxnResponse { succeeded: true, ..TxnResponse::default() })
    }

    fn compact(&self, revision: Revision) -> KvResult<Revision> {
        Ok(revision)
    }

    fn lease_grant(&self, ttl: i64, id: LeaseId) -> KvResult<LeaseGrant> {
        let revision = Revision::default();
        Ok(LeaseGrant { id, ttl, revision })
    }

    fn lease_revoke(&self, _id: LeaseId) -> KvResult<Revision> {
        Ok(Revision::default())
    }

    fn lease_keepalive(&self, id: LeaseId) -> KvResult<i64> {
        self.0.lease_time_to_live(id, false).map(|lease| lease.ttl)
    }

    fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> KvResult<LeaseTtl> {
        self.0.lease_time_to_live(id, keys)
    }

    fn list_leases(&self) -> KvResult<Vec<LeaseId>> {
        self.0.list_leases()
    }
}
