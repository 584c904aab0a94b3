//! A view of a store whose revisions start anew, so that one etcd serves many tests that expect a
//! new store.

use netpipe_store::etcd::EtcdKv;
use netpipe_store::{
    CompareTarget, KeyValue, Kv, KvResult, LeaseGrant, LeaseId, LeaseTtl, Op, OpResponse,
    RangeRequest, RangeResponse, Revision, Txn, TxnResponse,
};

pub struct RevisionOffsetKv {
    kv: EtcdKv,
    /// The offset that is added to a test's revisions.
    base: Revision,
}

impl RevisionOffsetKv {
    pub fn new(kv: EtcdKv) -> Self {
        let now = kv.range(&RangeRequest::for_key("any")).unwrap().revision;
        Self { kv, base: now - 1 }
    }

    /// Converts to etcd's revision. Zero and negative ones have special meanings, and stay.
    fn up(&self, revision: &mut Revision) {
        if *revision > 0 {
            *revision += self.base;
        }
    }

    fn down(&self, revision: &mut Revision) {
        if *revision > 0 {
            *revision -= self.base;
        }
    }

    fn range_up(&self, request: &mut RangeRequest) {
        for revision in [
            &mut request.revision,
            &mut request.min_mod_revision,
            &mut request.max_mod_revision,
            &mut request.min_create_revision,
            &mut request.max_create_revision,
        ] {
            self.up(revision);
        }
    }

    fn txn_up(&self, txn: &mut Txn) {
        for compare in &mut txn.compares {
            if let CompareTarget::Create(revision) | CompareTarget::Mod(revision) =
                &mut compare.target
            {
                self.up(revision);
            }
        }
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match op {
                Op::Range(range) => self.range_up(range),
                Op::Txn(nested) => self.txn_up(nested),
                Op::Put(_) | Op::DeleteRange(_) => {}
            }
        }
    }

    fn pair_down(&self, pair: &mut KeyValue) {
        self.down(&mut pair.create_revision);
        self.down(&mut pair.mod_revision);
    }

    fn range_down(&self, response: &mut RangeResponse) {
        self.down(&mut response.revision);
        response.kvs.iter_mut().for_each(|pair| self.pair_down(pair));
    }

    fn txn_down(&self, response: &mut TxnResponse) {
        self.down(&mut response.revision);
        for one in &mut response.responses {
            match one {
                OpResponse::Put(put) => {
                    self.down(&mut put.revision);
                    put.prev_kv.iter_mut().for_each(|pair| self.pair_down(pair));
                }
                OpResponse::Delete(delete) => {
                    self.down(&mut delete.revision);
                    delete.prev_kvs.iter_mut().for_each(|pair| self.pair_down(pair));
                }
                OpResponse::Range(range) => self.range_down(range),
                OpResponse::Txn(nested) => self.txn_down(nested),
            }
        }
    }
}

impl Kv for RevisionOffsetKv {
    fn range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        let mut request = request.clone();
        self.range_up(&mut request);
        let mut response = self.kv.range(&request)?;
        self.range_down(&mut response);
        Ok(response)
    }

    fn txn(&self, txn: &Txn) -> KvResult<TxnResponse> {
        let mut txn = txn.clone();
        self.txn_up(&mut txn);
        let mut response = self.kv.txn(&txn)?;
        self.txn_down(&mut response);
        Ok(response)
    }

    fn compact(&self, revision: Revision) -> KvResult<Revision> {
        let mut revision = revision;
        self.up(&mut revision);
        Ok(self.kv.compact(revision)? - self.base)
    }

    fn lease_grant(&self, ttl: i64, id: LeaseId) -> KvResult<LeaseGrant> {
        let mut granted = self.kv.lease_grant(ttl, id)?;
        self.down(&mut granted.revision);
        Ok(granted)
    }

    fn lease_revoke(&self, id: LeaseId) -> KvResult<Revision> {
        Ok(self.kv.lease_revoke(id)? - self.base)
    }

    fn lease_keepalive(&self, id: LeaseId) -> KvResult<i64> {
        self.kv.lease_keepalive(id)
    }

    fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> KvResult<LeaseTtl> {
        let mut found = self.kv.lease_time_to_live(id, keys)?;
        self.down(&mut found.revision);
        Ok(found)
    }

    fn list_leases(&self) -> KvResult<Vec<LeaseId>> {
        self.kv.list_leases()
    }
}
