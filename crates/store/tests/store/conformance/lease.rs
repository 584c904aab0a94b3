//! Leases, as far as they do not depend on time passing.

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
    let mut want = vec![7, 8, 9, chosen];
    want.sort_unstable();
    assert_eq!(kv.list_leases().unwrap(), want);
    assert_eq!(current_revision(kv), 1, "leases do not raise the revision");
}

fn test_revoke(kv: &dyn Kv) {
    kv.lease_grant(60, 7).unwrap();
    kv.put(b"free", b"").unwrap();
    for key in ["c", "a", "b"] {
        run_ops(kv, [Op::put_leased(key, "", 7)]).unwrap();
    }
    assert_eq!(kv.lease_revoke(7).unwrap(), 6);
    let left: Vec<_> = kv
        .get_prefix(b"")
        .unwrap()
        .into_iter()
        .map(|kv| kv.key)
        .collect();
    assert_eq!(left, [b"free"]);
    assert!(kv.list_leases().unwrap().is_empty());
    kv.lease_grant(60, 7).unwrap();
    assert_eq!(
        kv.lease_revoke(7).unwrap(),
        6,
        "without keys there is no revision"
    );
}

fn test_unknown_lease(kv: &dyn Kv) {
    assert_fails_with(kv.lease_revoke(7), &KvError::LeaseNotFound);
    assert_eq!(kv.lease_keepalive(7).unwrap(), 0);
    let left = kv.lease_time_to_live(7, true).unwrap();
    assert_eq!((left.ttl, left.granted_ttl, left.keys.len()), (-1, 0, 0));
    assert_fails_with(
        run_ops(kv, [Op::put_leased("a", "", 7)]),
        &KvError::LeaseNotFound,
    );
}

fn test_time_to_live(kv: &dyn Kv) {
    kv.lease_grant(60, 7).unwrap();
    run_ops(kv, [Op::put_leased("b", "", 7), Op::put_leased("a", "", 7)]).unwrap();
    let left = kv.lease_time_to_live(7, true).unwrap();
    assert_eq!((left.id, left.granted_ttl, left.revision), (7, 60, 2));
    assert!((50..=60).contains(&left.ttl), "{left:?}");
    assert_eq!(left.keys, [b"a", b"b"]);
    assert!(kv.lease_time_to_live(7, false).unwrap().keys.is_empty());
    assert_eq!(kv.lease_keepalive(7).unwrap(), 60);
}

fn test_key_changes_lease(kv: &dyn Kv) {
    kv.lease_grant(60, 7).unwrap();
    kv.lease_grant(60, 8).unwrap();
    run_ops(kv, [Op::put_leased("a", "", 7), Op::put_leased("b", "", 7)]).unwrap();
    run_ops(kv, [Op::put_leased("a", "", 8), Op::put("b", "")]).unwrap();
    kv.lease_revoke(7).unwrap();
    assert_eq!(kv.get_prefix(b"").unwrap().len(), 2);
    kv.delete(b"a").unwrap();
    assert!(kv.lease_time_to_live(8, true).unwrap().keys.is_empty());
    kv.lease_revoke(8).unwrap();
    assert!(kv.get(b"b").unwrap().is_some());
}
