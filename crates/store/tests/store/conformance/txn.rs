//! Conformance tests for transactions.

use netpipe_store::{
    Compare, DeleteRequest, Kv, KvError, Op, OpResponse, PutRequest, RangeRequest, Txn,
};

use super::{NamedTestCase, assert_fails_with, current_revision, read_keys, run_ops};

pub const CASES: &[NamedTestCase] = &[
    ("puts count versions and revisions", test_version_counting),
    ("one revision per transaction", test_one_revision_per_txn),
    ("nothing changed, no revision", test_noop_keeps_revision),
    ("delete then put starts anew", test_put_after_delete),
    ("reads see earlier writes", test_reads_own_writes),
    ("previous values", test_prev_kv),
    ("duplicate keys", test_duplicate_keys),
    ("too many operations", test_too_many_ops),
    ("requests that are too large", test_request_too_large),
    ("empty keys are refused", test_empty_keys),
    ("a failed transaction changes nothing", test_atomicity),
    ("ignore value and ignore lease", test_ignore_value_and_lease),
];

fn test_version_counting(kv: &dyn Kv) {
    assert_eq!(kv.put(b"a", b"1").unwrap(), 2);
    assert_eq!(kv.put(b"a", b"2").unwrap(), 3);
    let a = kv.get(b"a").unwrap().unwrap();
    assert_eq!((a.create_revision, a.mod_revision, a.version, a.lease), (2, 3, 2, 0));
    assert_eq!(a.value, b"2");
}

fn test_one_revision_per_txn(kv: &dyn Kv) {
    let response = run_ops(kv, [Op::put("a", "1"), Op::put("b", "1"), Op::delete("x")]).unwrap();
    assert_eq!((response.revision, response.succeeded), (2, true));
    assert!(kv.get_prefix(b"").unwrap().iter().all(|kv| kv.mod_revision == 2));

    let result = run_ops(kv, [Op::delete_prefix(""), Op::put("\u{1}", "")]);
    assert_fails_with(result, &KvError::DuplicateKey);
    assert_eq!(run_ops(kv, [Op::delete_prefix("")]).unwrap().revision, 3);
}

fn test_noop_keeps_revision(kv: &dyn Kv) {
    assert!(!kv.delete(b"a").unwrap());
    assert_eq!(run_ops(kv, [Op::get("a"), Op::delete("a")]).unwrap().revision, 1);
    assert_eq!(run_ops(kv, []).unwrap().revision, 1);
    assert_eq!(current_revision(kv), 1);
}

fn test_put_after_delete(kv: &dyn Kv) {
    kv.put(b"a", b"1").unwrap();
    kv.put(b"a", b"2").unwrap();
    assert!(kv.delete(b"a").unwrap());
    kv.put(b"a", b"3").unwrap();
    let a = kv.get(b"a").unwrap().unwrap();
    assert_eq!((a.create_revision, a.mod_revision, a.version), (5, 5, 1));
}

fn test_reads_own_writes(kv: &dyn Kv) {
    kv.put(b"a", b"old").unwrap();
    let read_old = Op::Range(RangeRequest::for_key("a").at_revision(2));
    let ops = [Op::get("a"), Op::put("a", "new"), Op::get("a"), read_old];

    let response = run_ops(kv, ops).unwrap();
    let reads: Vec<_> = response
        .responses
        .iter()
        .filter_map(|op_response| match op_response {
            OpResponse::Range(range) => Some((range.revision, range.kvs[0].value.as_slice())),
            _ => None,
        })
        .collect();
    assert_eq!(reads, [(2, &b"old"[..]), (3, b"new"), (3, b"old")]);
}

fn test_prev_kv(kv: &dyn Kv) {
    let put = |value: &str| {
        let key = b"a".to_vec();
        let value = value.into();
        Op::Put(PutRequest { key, value, prev_kv: true, ..PutRequest::default() })
    };

    let response = run_ops(kv, [put("1")]).unwrap();
    let [OpResponse::Put(put_response)] = &response.responses[..] else { panic!("{response:?}") };
    assert!(put_response.prev_kv.is_none());

    let response = run_ops(kv, [put("2")]).unwrap();
    let [OpResponse::Put(put_response)] = &response.responses[..] else { panic!("{response:?}") };
    let previous = put_response.prev_kv.as_ref().unwrap();
    assert_eq!((put_response.revision, previous.value.as_slice()), (3, &b"1"[..]));

    let delete = DeleteRequest { key: b"a".to_vec(), range_end: b"\0".to_vec(), prev_kv: true };
    let response = run_ops(kv, [Op::DeleteRange(delete)]).unwrap();
    let [OpResponse::Delete(delete_response)] = &response.responses[..] else {
        panic!("{response:?}")
    };
    assert_eq!(
        (
            delete_response.deleted,
            delete_response.revision,
            delete_response.prev_kvs[0].value.as_slice()
        ),
        (1, 4, &b"2"[..])
    );
}

fn test_duplicate_keys(kv: &dyn Kv) {
    let put = || Op::put("a", "1");
    let nest = |ops: Vec<Op>| Op::Txn(Txn::unconditional(ops));
    let split =
        |then: Op, otherwise: Op| Op::Txn(Txn::when([]).then([then]).otherwise([otherwise]));

    for ops in [
        vec![put(), put()],
        vec![put(), Op::delete("a")],
        vec![Op::delete("a"), put()],
        vec![put(), Op::delete_range("a", "\0")],
        vec![put(), Op::delete_prefix("a")],
        vec![nest(vec![put()]), put()],
        vec![nest(vec![put()]), nest(vec![put()])],
        vec![nest(vec![put()]), Op::delete("a")],
        vec![nest(vec![Op::delete("a")]), put()],
        vec![split(Op::get("x"), put()), put()],
    ] {
        assert_fails_with(run_ops(kv, ops.clone()), &KvError::DuplicateKey);
        let else_branch = Txn::when([]).otherwise(ops);
        assert_fails_with(kv.txn(&else_branch), &KvError::DuplicateKey);
    }
    assert_eq!(current_revision(kv), 1);

    let opposite_branches = Txn::when([]).then([put()]).otherwise([put()]);
    assert!(kv.txn(&opposite_branches).is_ok(), "one key in opposite branches");
    assert!(run_ops(kv, [split(put(), put())]).is_ok(), "in opposite branches within");
    assert!(run_ops(kv, [Op::delete("a"), Op::delete_prefix("a")]).is_ok(), "two deletes");
    assert!(run_ops(kv, [put(), Op::delete_range("b", "a")]).is_ok(), "an empty range");
}

fn test_too_many_ops(kv: &dyn Kv) {
    let gets = |count| vec![Op::get("a"); count];
    assert!(run_ops(kv, gets(128)).is_ok());
    assert_fails_with(run_ops(kv, gets(129)), &KvError::TooManyOps);

    let full = Txn::when(vec![Compare::key_missing_txn_guard("a"); 128])
        .then(gets(128))
        .otherwise(gets(128));
    assert!(kv.txn(&full).is_ok(), "the limit is for each list");
    let compares = Txn::when(vec![Compare::key_missing_txn_guard("a"); 129]);
    assert_fails_with(kv.txn(&compares), &KvError::TooManyOps);

    // A nested transaction's limit is reduced by the length of its parent's list.
    assert!(run_ops(kv, [Op::Txn(Txn::unconditional(gets(127)))]).is_ok());
    assert_fails_with(run_ops(kv, [Op::Txn(Txn::unconditional(gets(128)))]), &KvError::TooManyOps);
}

fn test_request_too_large(kv: &dyn Kv) {
    assert_fails_with(kv.put(b"a", &vec![0; 1536 * 1024]), &KvError::RequestTooLarge);

    let half = vec![1; 700 << 10];
    assert!(run_ops(kv, [Op::put("a", half.clone()), Op::put("b", half.clone())]).is_ok());
    let third = Op::Txn(Txn::unconditional([Op::put("c", half.clone())]));
    let ops = [Op::put("a", half.clone()), Op::put("b", half), third];
    assert_fails_with(run_ops(kv, ops), &KvError::RequestTooLarge);
    assert_eq!(kv.get(b"b").unwrap().unwrap().value.len(), 700 << 10);
}

fn test_empty_keys(kv: &dyn Kv) {
    for op in [Op::put("", ""), Op::delete(""), Op::get(""), Op::delete_range("", "\0")] {
        assert_fails_with(run_ops(kv, [op.clone()]), &KvError::EmptyKey);
        assert_fails_with(kv.txn(&Txn::when([]).otherwise([op])), &KvError::EmptyKey);
    }
    assert_fails_with(kv.txn(&Txn::when([Compare::key_missing_txn_guard("")])), &KvError::EmptyKey);
}

fn test_atomicity(kv: &dyn Kv) {
    let future = Op::Range(RangeRequest::for_key("a").at_revision(9));
    assert_fails_with(run_ops(kv, [Op::put("a", "1"), future]), &KvError::FutureRevision);

    let leased = Op::put_op_with_lease("b", "1", 7);
    assert_fails_with(run_ops(kv, [Op::put("a", "1"), leased.clone()]), &KvError::LeaseNotFound);
    assert_fails_with(
        run_ops(kv, [Op::put("a", "1"), Op::Txn(Txn::unconditional([leased.clone()]))]),
        &KvError::LeaseNotFound,
    );

    assert_eq!(read_keys(kv, &RangeRequest::for_prefix("")), Vec::<String>::new());
    assert_eq!(current_revision(kv), 1);

    let untaken = Txn::when([]).then([Op::put("a", "1")]).otherwise([leased]);
    assert!(kv.txn(&untaken).is_ok(), "only the branch taken is checked");
}

fn test_ignore_value_and_lease(kv: &dyn Kv) {
    kv.lease_grant(60, 5).unwrap();
    run_ops(kv, [Op::put_op_with_lease("a", "1", 5)]).unwrap();
    let put = PutRequest { key: b"a".to_vec(), ..PutRequest::default() };

    // `ignore_lease` keeps the lease, and changes the value.
    let keep_lease = PutRequest { value: b"2".to_vec(), ignore_lease: true, ..put.clone() };
    run_ops(kv, [Op::Put(keep_lease)]).unwrap();
    let a = kv.get(b"a").unwrap().unwrap();
    assert_eq!((a.value.as_slice(), a.lease), (&b"2"[..], 5));

    // `ignore_value` keeps the value, and here removes the lease.
    run_ops(kv, [Op::Put(PutRequest { ignore_value: true, ..put.clone() })]).unwrap();
    let a = kv.get(b"a").unwrap().unwrap();
    assert_eq!((a.value.as_slice(), a.lease, a.version), (&b"2"[..], 0, 3));

    let invalid_puts = [
        (
            PutRequest { key: b"x".to_vec(), ignore_value: true, ..put.clone() },
            KvError::KeyNotFound,
        ),
        (
            PutRequest { key: b"x".to_vec(), ignore_lease: true, ..put.clone() },
            KvError::KeyNotFound,
        ),
        (
            PutRequest { value: b"v".to_vec(), ignore_value: true, ..put.clone() },
            KvError::ValueProvided,
        ),
        (PutRequest { lease: 5, ignore_lease: true, ..put }, KvError::LeaseProvided),
    ];

    for (put, error) in invalid_puts {
        assert_fails_with(run_ops(kv, [Op::Put(put)]), &error);
    }
}
