//! Tests of lease expiry and renewal on the leader.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use netpipe_kv_server::state_machine::StateMachine;
use netpipe_kv_server::{EtcdError, StateMachineOperation};
use netpipe_store::{Op, RangeRequest, Txn};

use super::support::{apply_change, open_in_memory};

fn key_exists(machine: &StateMachine, key: &str) -> bool {
    let request = RangeRequest::for_key(key);
    let response = machine.with_reader(|reader| reader.range(&request));
    !response.unwrap().kvs.is_empty()
}

#[tokio::test]
async fn the_leader_ends_what_has_expired_and_a_late_renewal_hears_of_it() {
    let machine = open_in_memory();
    let put = Txn::unconditional([Op::put_op_with_lease("leased", "x", 5)]);
    let grant = |id, ttl| StateMachineOperation::LeaseGrant { id, ttl };
    apply_change(&machine, 1, grant(5, 1)).await;
    apply_change(&machine, 2, grant(6, 100)).await;
    apply_change(&machine, 3, StateMachineOperation::Txn(put)).await;

    // Leases can only be renewed once the timers run. The store has raised the TTL of 1 to its
    // minimum.
    assert_eq!(machine.lease_keepalive(5).await, Err(EtcdError::NotLeader));
    assert_eq!(machine.lease_time_to_live(5, false).unwrap().ttl, 2);

    machine.start_lease_timers(Duration::ZERO);
    assert_eq!(machine.lease_keepalive(6).await, Ok(100));
    assert_eq!(machine.lease_keepalive(7).await, Ok(0));

    let index = AtomicU64::new(3);
    let revoke = |id| {
        let machine = machine.clone();
        let index = index.fetch_add(1, Ordering::Relaxed) + 1;
        async move {
            // The lease has expired but is not revoked yet, so a renewal must wait.
            let late_renewal = tokio::spawn({
                let machine = machine.clone();
                async move { machine.lease_keepalive(id).await }
            });
            tokio::task::yield_now().await;
            assert!(!late_renewal.is_finished());
            apply_change(&machine, index, StateMachineOperation::LeaseRevoke(id)).await;
            assert_eq!(late_renewal.await.unwrap(), Ok(0));
        }
    };

    let key_deleted = async {
        while key_exists(&machine, "leased") {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        () = machine.run_lease_expiry_loop(revoke) => {}
        () = key_deleted => {}
    }

    assert_eq!(machine.lease_ids(), [6]);
    machine.stop_lease_timers();
    assert_eq!(machine.lease_keepalive(6).await, Err(EtcdError::NotLeader));
}
