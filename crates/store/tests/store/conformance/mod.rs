//! The requirements for every backend: named cases over `&dyn Kv`, each on an empty store. They are
//! written after etcd's rules, so that the same list can be run on etcd itself.

pub mod cache;
mod compare;
mod lease;
mod range;
mod txn;

use std::panic::{AssertUnwindSafe, catch_unwind};

use netpipe_store::{Kv, KvError, KvResult, Op, RangeRequest, Txn};

type NamedTestCase = (&'static str, fn(&dyn Kv));

/// Runs every case on a store of its own, and names those that fail.
pub fn run_all_cases<S: Kv>(fresh: impl Fn() -> S) {
    let cases = [range::CASES, compare::CASES, txn::CASES, lease::CASES].concat();
    let failed: Vec<_> = cases
        .iter()
        .filter(|(_, case)| {
            let store = fresh();
            catch_unwind(AssertUnwindSafe(|| case(&store))).is_err()
        })
        .map(|(name, _)| *name)
        .collect();
    assert!(
        failed.is_empty(),
        "{} of {} cases fail: {failed:#?}",
        failed.len(),
        cases.len()
    );
}

/// Runs operations without conditions.
fn run_ops(kv: &dyn Kv, ops: impl IntoIterator<Item = Op>) -> KvResult<netpipe_store::TxnResponse> {
    kv.txn(&Txn::unconditional(ops))
}

/// The keys of a response, as text.
fn read_keys(kv: &dyn Kv, request: &RangeRequest) -> Vec<String> {
    let response = kv.range(request).unwrap();
    response
        .kvs
        .into_iter()
        .map(|kv| String::from_utf8(kv.key).unwrap())
        .collect()
}

/// Checks that a call fails with etcd's text.
#[track_caller]
fn assert_fails_with<T: std::fmt::Debug>(result: KvResult<T>, like: &KvError) {
    let error = result.expect_err("must be refused");
    assert_eq!(error.to_string(), like.to_string());
}

/// The store's revision.
fn current_revision(kv: &dyn Kv) -> i64 {
    kv.range(&RangeRequest::for_key("any")).unwrap().revision
}
