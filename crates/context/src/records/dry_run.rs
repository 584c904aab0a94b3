//! A store wrapper for dry runs: every change reports success, and none is made.

use netpipe_store::{
    Kv, LeaseGrant, LeaseId, LeaseTtl, Op, RangeRequest, RangeResponse, Result, Revision, Txn,
    TxnResponse,
};

pub struct DryRunStore(pub Box<dyn Kv>);

impl Kv for DryRunStore {
    fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        self.0.range(request)
    }

    fn txn(&self, txn: &Txn) -> Result<TxnResponse> {
        let mut ops = txn.success.iter().chain(&txn.failure);
        if txn.compares.is_empty() && ops.all(|op| matches!(op, Op::Range(_))) {
            return self.0.txn(txn);
        }
        Ok(TxnResponse {
            succeeded: true,
            ..TxnResponse::default()
        })
    }

    fn compact(&self, revision: Revision) -> Result<Revision> {
        Ok(revision)
    }

    fn lease_grant(&self, ttl: i64, id: LeaseId) -> Result<LeaseGrant> {
        let revision = Revision::default();
        Ok(LeaseGrant { id, ttl, revision })
    }

    fn lease_revoke(&self, _id: LeaseId) -> Result<Revision> {
        Ok(Revision::default())
    }

    fn lease_keepalive(&self, id: LeaseId) -> Result<i64> {
        self.0.lease_time_to_live(id, false).map(|lease| lease.ttl)
    }

    fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<LeaseTtl> {
        self.0.lease_time_to_live(id, keys)
    }

    fn leases(&self) -> Result<Vec<LeaseId>> {
        self.0.leases()
    }
}
