//! Large reads are made in pieces, and answered as if they were not.

use netpipe_kv_server::StateMachineOperation;
use netpipe_kv_server::state_machine::StateMachine;
use netpipe_store::{
    KvError, Op, OpResponse, RangeRequest, RangeResponse, SortOrder, SortTarget, Txn,
};

use super::support::{RandomCommandLog, apply_change, open_in_memory};
use crate::dice::seeded_rng;

/// A request like those that clients make, at one of the revisions up to `now`.
fn random_range_request(dice: &mut dyn FnMut() -> u64, now: i64) -> RangeRequest {
    let mut roll = |of: u64| dice() % of;
    let number = roll(60);
    let mut request = match roll(4) {
        0 => RangeRequest::for_prefix(""),
        1 => RangeRequest::for_range("kkey/2", "kkey/5"),
        2 => RangeRequest::for_range(vec![b'k', 0, 0, 0], vec![b'k', 0, 0, 0, 0, 0, 0, 0]),
        _ => RangeRequest::for_key(format!("kkey/{}", number - number % 3)),
    };
    request.revision = match roll(3) {
        0 => 0,
        _ => 1 + (roll(now as u64) as i64),
    };
    request.limit = [0, 1, 7][roll(3) as usize];
    request.keys_only = roll(4) == 0;
    request.count_only = roll(6) == 0;
    request.min_mod_revision = if roll(4) == 0 { now / 2 } else { 0 };
    match roll(4) {
        0 => request.sorted_by(SortTarget::Mod, SortOrder::Descend),
        1 => request.sorted_by(SortTarget::Key, SortOrder::Descend),
        _ => request,
    }
}

#[tokio::test]
async fn a_read_in_pieces_is_of_one_revision_whatever_changes_between_them() {
    for seed in 1..=4 {
        let mut dice = seeded_rng(seed);
        let mut log = RandomCommandLog::with_length(seed, 4000);
        log.changes
            .retain(|change| !matches!(change, StateMachineOperation::Compact(_)));
        let machine = open_in_memory();
        log.apply_range(&machine, 1, 200).await;
        let mut next = 201_usize;
        let mut pieces = 0;
        while next < 3000 {
            let request = random_range_request(&mut dice, machine.revision());
            let wanted = machine
                .with_reader(|reader| reader.range(&request))
                .unwrap();
            let mut walk = machine
                .with_reader(|reader| reader.begin_range_scan(&request))
                .unwrap();
            // Rows of `current` alone, of `history` alone, or some of both at a time.
            let piece = 1 + dice() as usize % 4000;
            while !machine
                .with_reader(|reader| walk.read_next_chunk(reader, &mut piece.clone()))
                .unwrap()
            {
                pieces += 1;
                let to = log.changes.len().min(next + dice() as usize % 4);
                log.apply_range(&machine, next as u64, to as u64).await;
                next = to + 1;
                if dice().is_multiple_of(50) {
                    machine.write_checkpoint().await.unwrap();
                }
            }
            assert_eq!(walk.into_response(), wanted, "seed {seed}: {request:?}");
        }
        assert!(pieces > 500, "{pieces}");
    }
}

const KEY_COUNT: i64 = 6000;

/// A machine with many keys, and the index of its last entry.
async fn build_large_machine() -> (StateMachine, u64) {
    let machine = open_in_memory();
    let mut index = 0;
    for first in (0..KEY_COUNT).step_by(100) {
        let puts = (first..first + 100).map(|number| Op::put(format!("k{number:05}"), "old"));
        index += 1;
        apply_change(
            &machine,
            index,
            StateMachineOperation::Txn(Txn::unconditional(puts)),
        )
        .await;
    }
    (machine, index)
}

/// Changes the last key and adds one while a read is under way.
async fn update_and_add_key(machine: &StateMachine, index: u64) {
    let last = format!("k{:05}", KEY_COUNT - 1);
    let change = Txn::unconditional([Op::put(last, "new"), Op::put("k99999", "new")]);
    apply_change(machine, index + 1, StateMachineOperation::Txn(change)).await;
}

fn assert_range_response(read: &RangeResponse, revision: i64, count: i64, last: &str) {
    assert_eq!((read.revision, read.count), (revision, count));
    assert_eq!(read.kvs.len(), count as usize);
    assert_eq!(read.kvs.last().unwrap().value, last.as_bytes());
}

#[tokio::test]
async fn a_put_waits_for_no_large_read() {
    let (machine, index) = build_large_machine().await;
    let before = machine.revision();
    let reader = machine.clone();
    let range =
        tokio::spawn(async move { reader.read_range(&RangeRequest::for_prefix("k")).await });
    let reader = machine.clone();
    let txn = tokio::spawn(async move {
        let reads = [
            RangeRequest::for_key("k00000"),
            RangeRequest::for_prefix("k"),
        ];
        reader
            .run_read_only_txn(&Txn::unconditional(reads.map(Op::Range)))
            .await
    });
    tokio::task::yield_now().await;
    update_and_add_key(&machine, index).await;
    assert!(!range.is_finished() && !txn.is_finished());
    assert_eq!(machine.revision(), before + 1, "it is applied");
    assert_range_response(&range.await.unwrap().unwrap(), before, KEY_COUNT, "old");
    let txn = txn.await.unwrap().unwrap();
    assert_eq!((txn.revision, txn.responses.len()), (before, 2));
    let OpResponse::Range(range) = &txn.responses[1] else {
        panic!("{txn:?}");
    };
    assert_range_response(range, before, KEY_COUNT, "old");
}

#[tokio::test]
async fn a_large_read_whose_revision_is_compacted_meanwhile_begins_anew() {
    let (machine, index) = build_large_machine().await;
    let before = machine.revision();
    let read = |revision| {
        let machine = machine.clone();
        let request = RangeRequest::for_prefix("k").at_revision(revision);
        tokio::spawn(async move { machine.read_range(&request).await })
    };
    let current = read(0);
    let fixed = read(before);
    tokio::task::yield_now().await;
    update_and_add_key(&machine, index).await;
    apply_change(
        &machine,
        index + 2,
        StateMachineOperation::Compact(before + 1),
    )
    .await;
    machine.write_checkpoint().await.unwrap();
    assert_range_response(
        &current.await.unwrap().unwrap(),
        before + 1,
        KEY_COUNT + 1,
        "new",
    );
    let refused = fixed.await.unwrap();
    assert!(matches!(refused, Err(KvError::Compacted)), "{refused:?}");
}
