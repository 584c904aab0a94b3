//! Tests of migrating an embedded store to a cluster's first member, and back.

use netpipe_kv_server::TypeConfig;
use netpipe_kv_server::state_machine::{
    AppliedLogPosition, StateMachine, StateMachineConfig, export_to_embedded_store,
    import_embedded_store,
};
use netpipe_store::{Kv, LocalKv, Op, RangeRequest, Txn};

use super::support::open_in_dir;

#[tokio::test]
async fn an_embedded_store_becomes_a_member_and_one_again_without_losing_a_record() {
    let [store_dir, member_dir, export_dir] = [0; 3].map(|_| tempfile::tempdir().unwrap());
    let store = LocalKv::open(store_dir.path()).unwrap();
    let lease = store.lease_grant(1000, 0).unwrap().id;
    for number in 0..400 {
        store.put(format!("key/{number}").as_bytes(), &[7; 300]).unwrap();
    }
    store.txn(&Txn::unconditional([Op::put_op_with_lease("leased", "x", lease)])).unwrap();
    store.put(b"key/1", b"again").unwrap();
    store.delete(b"key/2").unwrap();
    let expected = store.range(&RangeRequest::for_prefix("")).unwrap();

    // Import the store. A second import must not overwrite the member's state.
    let position = AppliedLogPosition {
        applied: Some(openraft::testing::log_id::<TypeConfig>(1, 9, 1)),
        ..AppliedLogPosition::default()
    };
    import_embedded_store(&store, member_dir.path(), &position).unwrap();
    assert!(import_embedded_store(&store, member_dir.path(), &position).is_err());

    // The member has the store's keys, history and leases.
    let machine = open_in_dir(member_dir.path());
    let read = |revision| {
        machine
            .with_reader(|reader| reader.range(&RangeRequest::for_prefix("").at_revision(revision)))
    };
    assert_eq!(read(0).unwrap(), expected);
    let expected_history = store.range(&RangeRequest::for_prefix("").at_revision(100)).unwrap();
    assert_eq!(read(100).unwrap(), expected_history, "with its history");
    let lease_ttl = machine.lease_time_to_live(lease, true).unwrap();
    assert_eq!((lease_ttl.ttl, lease_ttl.keys), (1000, vec![b"leased".to_vec()]));

    let error = StateMachine::open(member_dir.path(), &StateMachineConfig::default()).unwrap_err();
    assert!(error.to_string().contains("another process"), "{error}");

    // Export the member's state. A second export must not overwrite the store.
    drop(machine);
    export_to_embedded_store(member_dir.path(), export_dir.path()).unwrap();
    assert!(
        export_to_embedded_store(member_dir.path(), export_dir.path()).is_err(),
        "there is a store"
    );

    // The exported store has the same contents, and continues at the next revision.
    let exported = LocalKv::open(export_dir.path()).unwrap();
    assert_eq!(exported.range(&RangeRequest::for_prefix("")).unwrap(), expected);
    assert_eq!(
        exported.range(&RangeRequest::for_prefix("").at_revision(100)).unwrap(),
        expected_history
    );
    let lease_ttl = exported.lease_time_to_live(lease, true).unwrap();
    assert!(
        (990..=1000).contains(&lease_ttl.ttl) && lease_ttl.keys == [b"leased"],
        "{lease_ttl:?}"
    );
    assert_eq!(exported.put(b"more", b"").unwrap(), expected.revision + 1);
    assert_eq!(exported.lease_revoke(lease).unwrap(), expected.revision + 2);
}
