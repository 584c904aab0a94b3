//! Tests that one log always produces one state, with or without checkpoints and restarts.

use std::sync::{Arc, Mutex};

use netpipe_kv_server::StateMachineOperation;
use netpipe_kv_server::state_machine::ApplyObserver;
use netpipe_store::state::{EventHistoryRequest, KvEvent};
use netpipe_store::{KvError, Op, RangeRequest, Revision, Txn};

use super::support::{
    RandomCommandLog, applied_index, apply_change, format_full_state, hash_state, open_in_dir,
    open_in_memory, open_on_disk,
};
use crate::dice::seeded_rng;
use crate::disk::FaultDisk;

#[tokio::test]
async fn the_same_log_gives_the_same_state_whatever_is_checkpointed_when() {
    for seed in 1..=6 {
        let mut log = RandomCommandLog::new(seed);
        let mut rng = seeded_rng(seed);
        let reference = open_in_memory();
        let dir = tempfile::tempdir().unwrap();
        let mut checkpointed = open_in_dir(dir.path());

        for step in 0..12 {
            let first_index = log.changes.len() as u64 + 1;
            for _ in 0..40 {
                log.push_random_command();
            }
            let last_index = log.changes.len() as u64;
            let expected = log.apply_range(&reference, first_index, last_index).await;

            // Let the checkpoint run while the next commands are applied.
            let machine_clone = checkpointed.clone();
            let checkpoint = tokio::spawn(async move { machine_clone.write_checkpoint().await });
            if rng().is_multiple_of(2) {
                tokio::task::yield_now().await;
            }
            let outcomes = log.apply_range(&checkpointed, first_index, last_index).await;
            assert_eq!(format!("{expected:?}"), format!("{outcomes:?}"));
            assert_eq!(
                format_full_state(&reference),
                format_full_state(&checkpointed),
                "seed {seed}, step {step}"
            );

            checkpoint.await.unwrap().unwrap();
            assert_eq!(
                format_full_state(&reference),
                format_full_state(&checkpointed),
                "seed {seed}, step {step}, folded"
            );

            // Sometimes restart from the checkpoint, and replay the rest of the log.
            if rng().is_multiple_of(3) {
                drop(checkpointed);
                checkpointed = open_in_dir(dir.path());
                let recovered_index = applied_index(&checkpointed);
                assert!(recovered_index + 40 >= last_index, "the checkpoint is on the disk");
                log.apply_range(&checkpointed, recovered_index + 1, last_index).await;
                assert_eq!(
                    format_full_state(&reference),
                    format_full_state(&checkpointed),
                    "seed {seed}, step {step}, again"
                );
            }
        }

        let reference_hash = reference.hash_kv(0).await.unwrap();
        let checkpointed_hash = checkpointed.hash_kv(0).await.unwrap();
        assert_eq!(reference_hash, checkpointed_hash);
    }
}

#[tokio::test]
async fn what_was_compacted_goes_and_counts_in_no_hash() {
    let disk = FaultDisk::default();
    let reference = open_in_memory();
    let machine = open_on_disk(&disk);
    let mut index = 0;

    for number in 0..300 {
        let change = StateMachineOperation::Txn(Txn::unconditional([Op::put(
            "key",
            vec![number as u8; 2000],
        )]));
        index += 1;
        for machine in [&machine, &reference] {
            apply_change(machine, index, change.clone()).await;
        }
    }

    // Compact both machines, but wait for the deletion of the compacted rows only in `machine`.
    machine.write_checkpoint().await.unwrap();
    let size_before = machine.db_size_in_use();
    index += 1;
    for machine in [&machine, &reference] {
        apply_change(machine, index, StateMachineOperation::Compact(290)).await;
    }
    machine.write_checkpoint().await.unwrap();

    assert!(
        machine.db_size_in_use() < size_before / 10,
        "{} of {size_before}",
        machine.db_size_in_use()
    );
    assert_eq!(hash_state(&machine), hash_state(&reference));

    let read = |revision| {
        machine
            .with_reader(|reader| reader.range(&RangeRequest::for_key("key").at_revision(revision)))
    };
    assert!(matches!(read(289), Err(KvError::Compacted)));
    assert_eq!(read(290).unwrap().kvs[0].mod_revision, 290);

    let error = machine.hash_kv(289).await.unwrap_err();
    assert!(error.to_string().contains("compacted"), "{error}");
    let error = machine.hash_kv(999).await.unwrap_err();
    assert!(error.to_string().contains("future revision"), "{error}");

    let size = machine.db_size();
    assert!(machine.defragment().await.is_err(), "there is no directory");
    assert_eq!(machine.db_size(), size);
}

#[derive(Debug, Default)]
struct RecordingObserver(Mutex<Vec<(Revision, Vec<KvEvent>)>>);

impl ApplyObserver for RecordingObserver {
    fn needs_events(&self) -> bool {
        true
    }

    fn on_events_applied(&self, revision: Revision, events: &Arc<[KvEvent]>) {
        self.0.lock().unwrap().push((revision, events.to_vec()));
    }

    fn on_snapshot_installed(&self, _revision: Revision) {}
}

#[tokio::test]
async fn what_is_told_as_it_happens_is_what_is_read_later() {
    let machine = open_in_memory();
    let observer = Arc::new(RecordingObserver::default());
    machine.set_observer(observer.clone());
    let mut log = RandomCommandLog::with_length(7, 400);
    log.changes.retain(|change| !matches!(change, StateMachineOperation::Compact(_)));
    let length = log.changes.len() as u64;
    log.apply_range(&machine, 1, length).await;

    let recorded = observer.0.lock().unwrap();
    let live: Vec<_> = recorded.iter().flat_map(|(_, events)| events.clone()).collect();
    assert!(live.len() > 100);

    // Reading the history in small batches must give the events that the observer saw.
    let mut request = EventHistoryRequest {
        key: vec![0],
        range_end: vec![0],
        start_revision: 2,
        prev_kv: true,
        limit: 7,
    };
    let mut from_history = Vec::new();
    while request.start_revision <= machine.revision() {
        let batch = machine.read_events(&request).unwrap();
        assert!(batch.next_revision > request.start_revision, "it goes on");
        from_history.extend(batch.events);
        request.start_revision = batch.next_revision;
    }
    assert_eq!(live, from_history);

    for (revision, events) in recorded.iter() {
        assert!(events.iter().all(|event| event.kv.mod_revision == *revision));
    }

    // A read of one key range gives only that range's events.
    let in_range = machine.read_events(&EventHistoryRequest {
        key: b"kkey/3".to_vec(),
        range_end: b"kkey/4".to_vec(),
        start_revision: 2,
        prev_kv: false,
        limit: usize::MAX,
    });
    let expected: Vec<_> = live
        .iter()
        .filter(|event| event.is_in_range(b"kkey/3", b"kkey/4"))
        .map(|event| &event.kv)
        .collect();
    let in_range = in_range.unwrap().events;
    assert!(!in_range.is_empty() && in_range.iter().all(|event| event.prev_kv.is_none()));
    assert_eq!(in_range.iter().map(|event| &event.kv).collect::<Vec<_>>(), expected);
}

#[tokio::test]
async fn an_event_at_the_compacted_revision_is_told_and_none_before() {
    let machine = open_in_memory();
    let put = |value: &str| StateMachineOperation::Txn(Txn::unconditional([Op::put("key", value)]));
    let delete = StateMachineOperation::Txn(Txn::unconditional([Op::delete("key")]));
    for (index, change) in
        (1..).zip([put("1"), put("2"), delete, StateMachineOperation::Compact(4), put("3")])
    {
        apply_change(&machine, index, change).await;
    }
    machine.write_checkpoint().await.unwrap();

    let read_events = |from| {
        machine.read_events(&EventHistoryRequest {
            key: b"key".to_vec(),
            range_end: Vec::new(),
            start_revision: from,
            prev_kv: true,
            limit: 100,
        })
    };

    assert!(matches!(read_events(3), Err(KvError::Compacted)));
    let events = read_events(4).unwrap().events;
    let revisions: Vec<_> = events.iter().map(|event| event.kv.mod_revision).collect();
    assert_eq!(revisions, [4, 5], "the deletion too");
}
