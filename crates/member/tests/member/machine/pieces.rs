//! Large reads are made in pieces, and answered as if they were not.

use netpipe_member::Change;
use netpipe_member::machine::Machine;
use netpipe_store::{
    KvError, Op, OpResponse, RangeRequest, RangeResponse, SortOrder, SortTarget, Txn,
};

use super::support::{Log, apply, in_memory};
use crate::dice::dice;

/// A request like those that clients make, at one of the revisions up to `now`.
fn request(dice: &mut dyn FnMut() -> u64, now: i64) -> RangeRequest {
    let mut roll = |of: u64| dice() % of;
    let number = roll(60);
    let mut request = match roll(4) {
        0 => RangeRequest::prefix(""),
        1 => RangeRequest::range("kkey/2", "kkey/5"),
        2 => RangeRequest::range(vec![b'k', 0, 0, 0], vec![b'k', 0, 0, 0, 0, 0, 0, 0]),
        _ => RangeRequest::key(format!("kkey/{}", number - number % 3)),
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
        0 => request.sorted(SortTarget::Mod, SortOrder::Descend),
        1 => request.sorted(SortTarget::Key, SortOrder::Descend),
        _ => request,
    }
}

#[tokio::test]
async fn a_read_in_pieces_is_of_one_revision_whatever_changes_between_them() {
    for seed in 1..=4 {
        let mut dice = dice(seed);
        let mut log = Log::of(seed, 4000);
        log.changes
            .retain(|change| !matches!(change, Change::Compact(_)));
        let machine = in_memory();
        log.apply(&machine, 1, 200).await;
        let mut next = 201_usize;
        let mut pieces = 0;
        while next < 3000 {
            let request = request(&mut dice, machine.revision());
            let wanted = machine.read(|reader| reader.range(&request)).unwrap();
            let mut walk = machine.read(|reader| reader.walk(&request)).unwrap();
            // Rows of `current` alone, of `history` alone, or some of both at a time.
            let piece = 1 + dice() as usize % 4000;
            while !machine
                .read(|reader| walk.go_on(reader, &mut piece.clone()))
                .unwrap()
            {
                pieces += 1;
                let to = log.changes.len().min(next + dice() as usize % 4);
                log.apply(&machine, next as u64, to as u64).await;
                next = to + 1;
                if dice().is_multiple_of(50) {
                    machine.checkpoint().await.unwrap();
                }
            }
            assert_eq!(walk.finish(), wanted, "seed {seed}: {request:?}");
        }
        assert!(pieces > 500, "{pieces}");
    }
}

const KEYS: i64 = 6000;

/// A machine with many keys, and the index of its last entry.
async fn large() -> (Machine, u64) {
    let machine = in_memory();
    let mut index = 0;
    for first in (0..KEYS).step_by(100) {
        let puts = (first..first + 100).map(|number| Op::put(format!("k{number:05}"), "old"));
        index += 1;
        apply(&machine, index, Change::Txn(Txn::all(puts))).await;
    }
    (machine, index)
}

/// Changes the last key and adds one while a read is under way.
async fn change(machine: &Machine, index: u64) {
    let last = format!("k{:05}", KEYS - 1);
    let change = Txn::all([Op::put(last, "new"), Op::put("k99999", "new")]);
    apply(machine, index + 1, Change::Txn(change)).await;
}

fn check(read: &RangeResponse, revision: i64, count: i64, last: &str) {
    assert_eq!((read.revision, read.count), (revision, count));
    assert_eq!(read.kvs.len(), count as usize);
    assert_eq!(read.kvs.last().unwrap().value, last.as_bytes());
}

#[tokio::test]
async fn a_put_waits_for_no_large_read() {
    let (machine, index) = large().await;
    let before = machine.revision();
    let reader = machine.clone();
    let range = tokio::spawn(async move { reader.range(&RangeRequest::prefix("k")).await });
    let reader = machine.clone();
    let txn = tokio::spawn(async move {
        let reads = [RangeRequest::key("k00000"), RangeRequest::prefix("k")];
        reader.look(&Txn::all(reads.map(Op::Range))).await
    });
    tokio::task::yield_now().await;
    change(&machine, index).await;
    assert!(!range.is_finished() && !txn.is_finished());
    assert_eq!(machine.revision(), before + 1, "it is applied");
    check(&range.await.unwrap().unwrap(), before, KEYS, "old");
    let txn = txn.await.unwrap().unwrap();
    assert_eq!((txn.revision, txn.responses.len()), (before, 2));
    let OpResponse::Range(range) = &txn.responses[1] else {
        panic!("{txn:?}");
    };
    check(range, before, KEYS, "old");
}

#[tokio::test]
async fn a_large_read_whose_revision_is_compacted_meanwhile_begins_anew() {
    let (machine, index) = large().await;
    let before = machine.revision();
    let read = |revision| {
        let machine = machine.clone();
        let request = RangeRequest::prefix("k").at(revision);
        tokio::spawn(async move { machine.range(&request).await })
    };
    let (current, fixed) = (read(0), read(before));
    tokio::task::yield_now().await;
    change(&machine, index).await;
    apply(&machine, index + 2, Change::Compact(before + 1)).await;
    machine.checkpoint().await.unwrap();
    check(
        &current.await.unwrap().unwrap(),
        before + 1,
        KEYS + 1,
        "new",
    );
    let refused = fixed.await.unwrap();
    assert!(matches!(refused, Err(KvError::Compacted)), "{refused:?}");
}
