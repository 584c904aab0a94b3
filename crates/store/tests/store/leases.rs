//! Tests lease expiry, with a clock that the test controls.

use netpipe_store::local::engine::StorageEngine;
use netpipe_store::{Op, RangeRequest, Txn};

use crate::disk::FaultDisk;

fn key_count_and_revision(engine: &StorageEngine<FaultDisk>, now: u64) -> (i64, i64) {
    let response =
        engine.with_reader(now, |reader| reader.range(&RangeRequest::for_prefix(""))).unwrap();
    (response.count, response.revision)
}

/// Returns a store with keys under leases that expire at 10 s and at 20 s, and one key without a
/// lease.
fn store_with_leased_keys() -> StorageEngine<FaultDisk> {
    let mut engine = StorageEngine::open_or_create(FaultDisk::default()).unwrap();
    engine
        .write(0, |writer| {
            writer.lease_grant(10, 1)?;
            writer.lease_grant(20, 2)?;
            let ops = [("b", 1), ("a", 1), ("c", 2), ("d", 0)];
            writer.txn(&Txn::unconditional(
                ops.map(|(key, lease)| Op::put_op_with_lease(key, "", lease)),
            ))
        })
        .unwrap();
    engine
}

#[test]
fn reads_do_not_show_the_keys_of_expired_leases() {
    let engine = store_with_leased_keys();
    assert_eq!(key_count_and_revision(&engine, 9_999), (4, 2));
    assert_eq!(key_count_and_revision(&engine, 10_000), (2, 2));
    assert_eq!(key_count_and_revision(&engine, 20_000), (1, 2));

    let lease_ids = engine.with_reader(10_000, |reader| reader.list_leases());
    assert_eq!(lease_ids.unwrap(), [2]);

    let ttl_at = |now, id| {
        let lease = engine.with_reader(now, |reader| reader.lease_time_to_live(id, true));
        lease.unwrap().ttl
    };
    assert_eq!(ttl_at(10_000, 1), -1);
    assert_eq!(ttl_at(10_001, 2), 9);
}

#[test]
fn the_first_writer_after_expiry_revokes_each_lease_in_one_revision() {
    let mut engine = store_with_leased_keys();
    let response =
        engine.write(25_000, |writer| writer.txn(&Txn::unconditional([Op::put("e", "")]))).unwrap();
    assert_eq!(response.revision, 5, "one for each lease, one for the put");

    let key_count_at = |revision| {
        let request = RangeRequest::for_prefix("").at_revision(revision);
        engine.with_reader(25_000, |reader| reader.range(&request)).unwrap().count
    };
    assert_eq!([2, 3, 4, 5].map(key_count_at), [4, 2, 1, 2]);
    let lease_ids = engine.with_reader(0, |reader| reader.list_leases());
    assert!(lease_ids.unwrap().is_empty());
}

#[test]
fn a_lease_that_is_kept_alive_lives_on_over_a_restart() {
    let mut engine = store_with_leased_keys();

    // Renewing at 9 s moves the expiry to 19 s.
    let ttl = engine.write(9_000, |writer| writer.lease_keepalive(1));
    assert_eq!(ttl.unwrap(), 10);
    assert_eq!(key_count_and_revision(&engine, 18_999), (4, 2));

    // A renewal at the expiry comes too late.
    let ttl = engine.write(19_000, |writer| writer.lease_keepalive(1));
    assert_eq!(ttl.unwrap(), 0);
    assert_eq!(key_count_and_revision(&engine, 19_000), (2, 3));
}
