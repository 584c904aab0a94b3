//! The conformance tests for every store backend: named cases over `&dyn Kv`, each on an empty
//! store. They follow etcd's rules, so that the same list can be run against etcd itself.

pub mod cache;
mod compare;
mod lease;
mod range;
mod txn;

use std::panic::{AssertUnwindSafe, catch_unwind};

use netpipe_store::{Kv, KvError, KvResult, Op, RangeRequest, Txn};

type NamedTestCase = (&'static str, fn(&dyn Kv));

/// Runs every case on a new store from `new_store`, and fails with the names of the failed cases.
pub fn run_all_cases<S: Kv>(new_store: impl Fn() -> S) {
    let cases = [range::CASES, compare::CASES, txn::CASES, lease::CASES].concat();
    let mut failed = Vec::new();
    for (name, case) in &cases {
        let store = new_store();
        if catch_unwind(AssertUnwindSafe(|| case(&store))).is_err() {
            failed.push(*name);
        }
    }

    assert!(failed.is_empty(), "{} of {} cases fail: {failed:#?}", failed.len(), cases.len());
}

fn run_ops(kv: &dyn Kv, ops: impl IntoIterator<Item = Op>) -> KvResult<netpipe_store::TxnResponse> {
    kv.txn(&Txn::unconditional(ops))
}

fn read_keys(kv: &dyn Kv, request: &RangeRequest) -> Vec<String> {
    let response = kv.range(request).unwrap();
    response.kvs.into_iter().map(|kv| String::from_utf8(kv.key).unwrap()).collect()
}

/// Asserts that a call failed with the same message as `expected`.
#[track_caller]
fn assert_fails_with<T: std::fmt::Debug>(result: KvResult<T>, expected: &KvError) {
    let error = result.expect_err("must be refused");
    assert_eq!(error.to_string(), expected.to_string());
}

fn current_revision(kv: &dyn Kv) -> i64 {
    kv.range(&RangeRequest::for_key("any")).unwrap().revision
}
