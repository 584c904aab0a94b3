//! Tests that a damaged or foreign store file is refused with a clear message and a hint, and is
//! left unchanged.

use netpipe_store::{Kv, LocalKv};

type CorruptFileFn = fn(&mut Vec<u8>);

/// The byte offset of the journal in the store file. The redb database follows the journal.
const JOURNAL_OFFSET: usize = 4096;
const CHECKPOINT_DB_OFFSET: usize = JOURNAL_OFFSET + (128 << 10);

/// For each case: its name, how to corrupt the file, and text that the error must contain.
const CORRUPTION_CASES: &[(&str, CorruptFileFn, &str)] = &[
    ("cut within the first page", |file| file.truncate(100), "cut off"),
    ("cut after the first page", |file| file.truncate(JOURNAL_OFFSET), "cut off"),
    ("cut within the journal", |file| file.truncate(10_000), "cut off"),
    ("cut after the journal", |file| file.truncate(CHECKPOINT_DB_OFFSET), "cut off"),
    ("cut within redb's header", |file| file.truncate(CHECKPOINT_DB_OFFSET + 100), "cut off"),
    ("cut within the data", |file| file.truncate(CHECKPOINT_DB_OFFSET + 6000), "damaged"),
    ("cut at a page", |file| file.truncate(CHECKPOINT_DB_OFFSET + 5 * 4096), "damaged"),
    ("cut by the last page", |file| file.truncate(file.len() - 4096), "damaged"),
    ("garbage", |file| file.fill(0x5a), "not a key-value"),
    ("text", |file| *file = "hello\n".repeat(1000).into_bytes(), "not a key-value"),
    ("a short text", |file| *file = b"hello\n".to_vec(), "cut off"),
    (
        "redb's header overwritten",
        |file| file[CHECKPOINT_DB_OFFSET..CHECKPOINT_DB_OFFSET + 320].fill(7),
        "damaged",
    ),
    ("a plain redb file", |file| drop(file.drain(..CHECKPOINT_DB_OFFSET)), "not a key-value"),
    ("a newer format", |file| file[8..12].copy_from_slice(&[0, 0, 0, 9]), "format 9"),
    ("an older format", |file| file[8..12].copy_from_slice(&[0, 0, 0, 2]), "format 2"),
    (
        "both commits torn",
        |file| file[CHECKPOINT_DB_OFFSET + 64..CHECKPOINT_DB_OFFSET + 320].fill(7),
        "damaged",
    ),
];

#[test]
fn damaged_files_are_refused_with_words() {
    for (name, corrupt, expected) in CORRUPTION_CASES {
        let dir = tempfile::tempdir().unwrap();
        let path = {
            let store = LocalKv::open(dir.path()).unwrap();
            // Write enough data to make the store checkpoint its journal into the redb database.
            for number in 0..200 {
                store.put(format!("key/{number}").as_bytes(), &[1; 700]).unwrap();
            }
            store.path().to_owned()
        };

        let mut file = std::fs::read(&path).unwrap();
        corrupt(&mut file);
        std::fs::write(&path, &file).unwrap();

        let store = LocalKv::open(dir.path()).unwrap();
        for error in [store.get_prefix(b"").unwrap_err(), store.put(b"a", b"").unwrap_err()] {
            let error = netpipe_base::Error::from(error);
            let text = error.to_string();
            assert!(text.contains(expected) && text.contains("kv.redb"), "{name}: {text}");
            assert!(!error.hints().is_empty(), "{name}: no hint");
        }

        assert!(std::fs::read(&path).unwrap() == file, "{name}: the file was changed");
    }
}

#[test]
fn an_empty_file_is_an_empty_store() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("kv.redb"), "").unwrap();
    let store = LocalKv::open(dir.path()).unwrap();
    assert_eq!(store.get_prefix(b"").unwrap(), []);
    assert_eq!(store.put(b"a", b"").unwrap(), 2);
}
