//! Conformance tests for the compares of a transaction.

use netpipe_store::{Compare, CompareOp, CompareTarget, Kv, Op, OpResponse, Txn};

use super::{NamedTestCase, run_ops};

pub const CASES: &[NamedTestCase] = &[
    ("compares", test_compare_operators),
    ("compares of missing keys", test_missing_keys),
    ("compares over ranges", test_compare_over_ranges),
    ("nested compares see the state before", test_nested_compares),
];

fn compare_succeeds(kv: &dyn Kv, compare: Compare) -> bool {
    kv.txn(&Txn::when([compare])).unwrap().succeeded
}

fn test_compare_operators(kv: &dyn Kv) {
    kv.put(b"a", b"m").unwrap();
    kv.put(b"a", b"m").unwrap();
    let targets: [fn(i64) -> CompareTarget; 5] = [
        |offset| CompareTarget::Version(2 + offset),
        |offset| CompareTarget::Create(2 + offset),
        |offset| CompareTarget::Mod(3 + offset),
        |offset| CompareTarget::Lease(offset),
        |offset| CompareTarget::Value(vec![(i64::from(b'm') + offset) as u8]),
    ];

    for target in targets {
        for (offset, equal, less, greater) in
            [(-1, false, false, true), (0, true, false, false), (1, false, true, false)]
        {
            let holds = |op| compare_succeeds(kv, Compare::new("a", op, target(offset)));
            let results =
                (holds(CompareOp::Equal), holds(CompareOp::Less), holds(CompareOp::Greater));
            assert_eq!(results, (equal, less, greater), "{:?}", target(offset));
            assert_eq!(holds(CompareOp::NotEqual), !equal, "{:?}", target(offset));
        }
    }
}

fn test_missing_keys(kv: &dyn Kv) {
    assert!(compare_succeeds(kv, Compare::key_missing_txn_guard("a")));
    assert!(!compare_succeeds(kv, Compare::key_exists("a")));
    assert!(compare_succeeds(kv, Compare::version_equals("a", 0)));
    assert!(compare_succeeds(kv, Compare::mod_revision_equals("a", 0)));
    assert!(compare_succeeds(kv, Compare::lease_equals("a", 0)));
    assert!(!compare_succeeds(kv, Compare::value_equals("a", "")));

    let unequal = CompareTarget::Value(b"x".to_vec());
    assert!(!compare_succeeds(kv, Compare::new("a", CompareOp::NotEqual, unequal)));

    let response =
        kv.txn(&Txn::when([Compare::key_exists("a")]).otherwise([Op::put("a", "")])).unwrap();
    assert_eq!((response.succeeded, response.revision), (false, 2));
}

fn test_compare_over_ranges(kv: &dyn Kv) {
    assert!(
        compare_succeeds(kv, Compare::key_missing_txn_guard("a").with_range_end("c")),
        "an empty range is like a missing key"
    );

    run_ops(kv, [Op::put("a", "x"), Op::put("b", "x")]).unwrap();
    assert!(compare_succeeds(kv, Compare::value_equals("a", "x").with_range_end("c")));

    kv.put(b"b", b"y").unwrap();
    assert!(!compare_succeeds(kv, Compare::value_equals("a", "x").with_range_end("c")));
    assert!(compare_succeeds(kv, Compare::value_equals("a", "x").with_range_end("b")));
}

fn test_nested_compares(kv: &dyn Kv) {
    let inner = Txn::when([Compare::key_missing_txn_guard("a")])
        .then([Op::put("b", "missing")])
        .otherwise([Op::put("b", "there")]);
    let response = run_ops(kv, [Op::put("a", "1"), Op::Txn(inner)]).unwrap();

    assert_eq!(kv.get(b"b").unwrap().unwrap().value, b"missing");
    let OpResponse::Txn(inner) = &response.responses[1] else { panic!("{response:?}") };
    assert_eq!((inner.revision, inner.succeeded, inner.responses.len()), (0, true, 1));
    assert_eq!(response.revision, 2);
}
