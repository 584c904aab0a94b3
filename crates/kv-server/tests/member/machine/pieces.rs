//! Tests that a read done in chunks returns what a single read would.

use netpipe_kv_server::StateMachineOperation;
use netpipe_kv_server::state_machine::StateMachine;
use netpipe_store::{
    KvError, Op, OpResponse, RangeRequest, RangeResponse, SortOrder, SortTarget, Txn,
};

use super::support::{RandomCommandLog, apply_change, open_in_memory};
use crate::dice::seeded_rng;

fn random_range_request(rng: &mut dyn FnMut() -> u64, current_revision: i64) -> RangeRequest {
    let mut random_below = |bound: u64| rng() % bound;
    let number = random_below(60);
    let mut request = match random_below(4) {
        0 => RangeRequest::for_prefix(""),
        1 => RangeRequest::for_range("kkey/2", "kkey/5"),
        2 => RangeRequest::for_range(vec![b'k', 0, 0, 0], vec![b'k', 0, 0, 0, 0, 0, 0, 0]),
        _ => RangeRequest::for_key(format!("kkey/{}", number - number % 3)),
    };

    request.revision = match random_below(3) {
        0 => 0,
        _ => 1 + (random_below(current_revision as u64) as i64),
    };
    request.limit = [0, 1, 7][random_below(3) as usize];
    request.keys_only = random_below(4) == 0;
    request.count_only = random_below(6) == 0;
    request.min_mod_revision = if random_below(4) == 0 { current_revision / 2 } else { 0 };
    match random_below(4) {
        0 => request.sorted_by(SortTarget::Mod, SortOrder::Descend),
        1 => request.sorted_by(SortTarget::Key, SortOrder::Descend),
        _ => request,
    }
}

#[tokio::test]
async fn a_read_in_pieces_is_of_one_revision_whatever_changes_between_them() {
    for seed in 1..=4 {
        let mut rng = seeded_rng(seed);
        let mut log = RandomCommandLog::with_length(seed, 4000);
        log.changes.retain(|change| !matches!(change, StateMachineOperation::Compact(_)));
        let machine = open_in_memory();
        log.apply_range(&machine, 1, 200).await;

        let mut next_index = 201_usize;
        let mut chunks = 0;
        while next_index < 3000 {
            let request = random_range_request(&mut rng, machine.revision());
            let expected = machine.with_reader(|reader| reader.range(&request)).unwrap();
            let mut scan = machine.with_reader(|reader| reader.begin_range_scan(&request)).unwrap();

            // Vary the budget, so that a chunk may have rows from the `current` table, the
            // `history` table, or both.
            let budget = 1 + rng() as usize % 4000;
            while !machine
                .with_reader(|reader| scan.read_next_chunk(reader, &mut budget.clone()))
                .unwrap()
            {
                chunks += 1;
                let last_index = log.changes.len().min(next_index + rng() as usize % 4);
                log.apply_range(&machine, next_index as u64, last_index as u64).await;
                next_index = last_index + 1;
                if rng().is_multiple_of(50) {
                    machine.write_checkpoint().await.unwrap();
                }
            }

            assert_eq!(scan.into_response(), expected, "seed {seed}: {request:?}");
        }
        assert!(chunks > 500, "{chunks}");
    }
}

const KEY_COUNT: i64 = 6000;

/// Returns a state machine with `KEY_COUNT` keys, and the index of its last entry.
async fn build_large_machine() -> (StateMachine, u64) {
    let machine = open_in_memory();
    let mut index = 0;
    for first in (0..KEY_COUNT).step_by(100) {
        let puts = (first..first + 100).map(|number| Op::put(format!("k{number:05}"), "old"));
        index += 1;
        apply_change(&machine, index, StateMachineOperation::Txn(Txn::unconditional(puts))).await;
    }
    (machine, index)
}

/// Applies the entry after `index`, which updates the last key and adds a new key, to interfere
/// with a running read.
async fn update_and_add_key(machine: &StateMachine, index: u64) {
    let last_key = format!("k{:05}", KEY_COUNT - 1);
    let change = Txn::unconditional([Op::put(last_key, "new"), Op::put("k99999", "new")]);
    apply_change(machine, index + 1, StateMachineOperation::Txn(change)).await;
}

fn assert_range_response(response: &RangeResponse, revision: i64, count: i64, last_value: &str) {
    assert_eq!((response.revision, response.count), (revision, count));
    assert_eq!(response.kvs.len(), count as usize);
    assert_eq!(response.kvs.last().unwrap().value, last_value.as_bytes());
}

#[tokio::test]
async fn a_put_waits_for_no_large_read() {
    let (machine, index) = build_large_machine().await;
    let initial_revision = machine.revision();

    let reader = machine.clone();
    let range =
        tokio::spawn(async move { reader.read_range(&RangeRequest::for_prefix("k")).await });
    let reader = machine.clone();
    let txn = tokio::spawn(async move {
        let reads = [RangeRequest::for_key("k00000"), RangeRequest::for_prefix("k")];
        reader.run_read_only_txn(&Txn::unconditional(reads.map(Op::Range))).await
    });

    tokio::task::yield_now().await;
    update_and_add_key(&machine, index).await;
    assert!(!range.is_finished() && !txn.is_finished());
    assert_eq!(machine.revision(), initial_revision + 1, "it is applied");

    assert_range_response(&range.await.unwrap().unwrap(), initial_revision, KEY_COUNT, "old");
    let txn = txn.await.unwrap().unwrap();
    assert_eq!((txn.revision, txn.responses.len()), (initial_revision, 2));
    let OpResponse::Range(range) = &txn.responses[1] else {
        panic!("{txn:?}");
    };
    assert_range_response(range, initial_revision, KEY_COUNT, "old");
}

#[tokio::test]
async fn a_large_read_whose_revision_is_compacted_meanwhile_begins_anew() {
    let (machine, index) = build_large_machine().await;
    let initial_revision = machine.revision();
    let read = |revision| {
        let machine = machine.clone();
        let request = RangeRequest::for_prefix("k").at_revision(revision);
        tokio::spawn(async move { machine.read_range(&request).await })
    };

    let read_current = read(0);
    let read_fixed = read(initial_revision);
    tokio::task::yield_now().await;

    update_and_add_key(&machine, index).await;
    apply_change(&machine, index + 2, StateMachineOperation::Compact(initial_revision + 1)).await;
    machine.write_checkpoint().await.unwrap();

    assert_range_response(
        &read_current.await.unwrap().unwrap(),
        initial_revision + 1,
        KEY_COUNT + 1,
        "new",
    );
    let result = read_fixed.await.unwrap();
    assert!(matches!(result, Err(KvError::Compacted)), "{result:?}");
}
