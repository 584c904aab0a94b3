//! Conformance tests for leases, excluding anything that needs time to pass.

use netpipe_store::{Kv, KvError, Op};

use super::{NamedTestCase, assert_fails_with, current_revision, run_ops};

pub const CASES: &[NamedTestCase] = &[
    ("grants", test_grant),
    ("revoking deletes the keys in one revision", test_revoke),
    ("unknown leases", test_unknown_lease),
    ("time to live", test_time_to_live),
    ("a key follows its last lease", test_key_changes_lease),
];

fn test_grant(kv: &dyn Kv) {
    let granted = kv.lease_grant(60, 7).unwrap();
    assert_eq!((granted.id, granted.ttl, granted.revision), (7, 60, 1));
    assert_fails_with(kv.lease_grant(60, 7), &KvError::LeaseExists);
    assert_fails_with(kv.lease_grant(9_000_000_001, 8), &KvError::LeaseTtlTooLarge);
    assert_eq!(kv.lease_grant(9_000_000_000, 8).unwrap().ttl, 9_000_000_000);
    assert_eq!(kv.lease_grant(1, 9).unwrap().ttl, 2, "the least TTL");

    let chosen = kv.lease_grant(60, 0).unwrap().id;
    assert!(chosen > 0);
    let mut expected = vec![7, 8, 9, chosen];
    expected.sort_unstable();
    assert_eq!(kv.list_leases().unwrap(), expected);
    assert_eq!(current_revision(kv), 1, "leases do not raise the revision");
}

fn test_revoke(kv: &dyn Kv) {
    kv.lease_grant(60, 7).unwrap();
    kv.put(b"free", b"").unwrap();
    for key in ["c", "a", "b"] {
        run_ops(kv, [Op::put_op_with_lease(key, "", 7)]).unwrap();
    }

    assert_eq!(kv.lease_revoke(7).unwrap(), 6);
    let remaining_keys: Vec<_> = kv.get_prefix(b"").unwrap().into_iter().map(|kv| kv.key).collect();
    assert_eq!(remaining_keys, [b"free"]);
    assert!(kv.list_leases().unwrap().is_empty());

    kv.lease_grant(60, 7).unwrap();
    assert_eq!(kv.lease_revoke(7).unwrap(), 6, "without keys there is no revision");
}

fn test_unknown_lease(kv: &dyn Kv) {
    assert_fails_with(kv.lease_revoke(7), &KvError::LeaseNotFound);
    assert_eq!(kv.lease_keepalive(7).unwrap(), 0);
    let status = kv.lease_time_to_live(7, true).unwrap();
    assert_eq!((status.ttl, status.granted_ttl, status.keys.len()), (-1, 0, 0));
    assert_fails_with(run_ops(kv, [Op::put_op_with_lease("a", "", 7)]), &KvError::LeaseNotFound);
}

fn test_time_to_live(kv: &dyn Kv) {
    kv.lease_grant(60, 7).unwrap();
    run_ops(kv, [Op::put_op_with_lease("b", "", 7), Op::put_op_with_lease("a", "", 7)]).unwrap();
    let status = kv.lease_time_to_live(7, true).unwrap();
    assert_eq!((status.id, status.granted_ttl, status.revision), (7, 60, 2));
    assert!((50..=60).contains(&status.ttl), "{status:?}");
    assert_eq!(status.keys, [b"a", b"b"]);
    assert!(kv.lease_time_to_live(7, false).unwrap().keys.is_empty());
    assert_eq!(kv.lease_keepalive(7).unwrap(), 60);
}

fn test_key_changes_lease(kv: &dyn Kv) {
    kv.lease_grant(60, 7).unwrap();
    kv.lease_grant(60, 8).unwrap();
    run_ops(kv, [Op::put_op_with_lease("a", "", 7), Op::put_op_with_lease("b", "", 7)]).unwrap();
    run_ops(kv, [Op::put_op_with_lease("a", "", 8), Op::put("b", "")]).unwrap();

    kv.lease_revoke(7).unwrap();
    assert_eq!(kv.get_prefix(b"").unwrap().len(), 2);

    kv.delete(b"a").unwrap();
    assert!(kv.lease_time_to_live(8, true).unwrap().keys.is_empty());
    kv.lease_revoke(8).unwrap();
    assert!(kv.get(b"b").unwrap().is_some());
}
