//! Tests how much revision history the embedded store keeps.

use netpipe_store::local::disk::StorageFile as _;
use netpipe_store::local::engine::StorageEngine;
use netpipe_store::{KvError, Op, RangeRequest, Txn};

use crate::disk::FaultDisk;

fn put_and_delete_repeatedly(engine: &mut StorageEngine<FaultDisk>, times: u32) {
    for number in 0..times {
        let key = format!("record/{}", number % 7);
        for op in [Op::put(key.clone(), vec![number as u8; 500]), Op::delete(key)] {
            let txn = Txn::unconditional([op]);
            engine.write_unsynced(0, |writer| writer.txn(&txn)).unwrap();
        }
    }
}

#[test]
fn the_file_does_not_grow_with_what_is_gone() {
    let disk = FaultDisk::default();
    let mut engine = StorageEngine::open_or_create(disk.clone()).unwrap();

    put_and_delete_repeatedly(&mut engine, 3000);
    let early_size = disk.len().unwrap();
    put_and_delete_repeatedly(&mut engine, 6000);
    let late_size = disk.len().unwrap();

    // Allow 10% growth, because redb's page allocation varies slightly.
    let is_stable = late_size < early_size + early_size / 10;
    assert!(is_stable, "{early_size} bytes have become {late_size}");
}

#[test]
fn the_last_revisions_can_be_read() {
    let mut engine = StorageEngine::open_or_create(FaultDisk::default()).unwrap();
    put_and_delete_repeatedly(&mut engine, 2000);
    let key_count_at = |revision| {
        let request = RangeRequest { revision, ..RangeRequest::for_prefix("") };
        let response = engine.with_reader(0, |reader| reader.range(&request));
        response.map(|response| response.kvs.len())
    };

    // Puts have even revisions and deletes odd ones, up to the last delete at 4001.
    assert_eq!(key_count_at(3500).unwrap(), 1);
    assert_eq!(key_count_at(3501).unwrap(), 0);
    assert!(matches!(key_count_at(100), Err(KvError::Compacted)));
}
