//! How long the embedded store remembers.

use netpipe_store::local::disk::StorageFile as _;
use netpipe_store::local::engine::StorageEngine;
use netpipe_store::{KvError, Op, RangeRequest, Txn};

use crate::disk::FaultDisk;

/// Makes and deletes a record so many times.
fn put_and_delete_repeatedly(engine: &mut StorageEngine<FaultDisk>, times: u32) {
    for number in 0..times {
        let key = format!("record/{}", number % 7);
        for op in [
            Op::put(key.clone(), vec![number as u8; 500]),
            Op::delete(key),
        ] {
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
    let early = disk.len().unwrap();
    put_and_delete_repeatedly(&mut engine, 6000);
    let late = disk.len().unwrap();
    // Where redb puts what it writes next differs by some pages.
    let same = late < early + early / 10;
    assert!(same, "{early} bytes have become {late}");
}

#[test]
fn the_last_revisions_can_be_read() {
    let mut engine = StorageEngine::open_or_create(FaultDisk::default()).unwrap();
    put_and_delete_repeatedly(&mut engine, 2000);
    let read = |revision| {
        let request = RangeRequest {
            revision,
            ..RangeRequest::for_prefix("")
        };
        let found = engine.with_reader(0, |reader| reader.range(&request));
        found.map(|found| found.kvs.len())
    };
    // Each put has an even revision; the last is 4001.
    assert_eq!(read(3500).unwrap(), 1);
    assert_eq!(read(3501).unwrap(), 0);
    assert!(matches!(read(100), Err(KvError::Compacted)));
}
