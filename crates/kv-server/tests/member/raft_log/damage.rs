//! Tests that a corrupt log, or another member's log, is rejected with a message and a hint, and
//! never returns wrong data.

use netpipe_kv_server::log::{RaftLog, RaftMemberIdentity};
use openraft::storage::RaftLogReader;

use super::files::{DirectoryImage, FaultyFileSystem};
use super::work::{
    LogContents, LogOperation, append_and_sync, apply_to_log_and_model, block_on, build_entry,
    open_log, read_log_contents, sample_operations,
};

// The layout of a segment file and its records; see `log::segment` and `log::record`.
const SEGMENT_VERSION_LOW_BYTE: usize = 11;
const SEGMENT_NUMBER_OFFSET: usize = 12;
const SEGMENT_CHECKSUM_OFFSET: usize = 48;
const SEGMENT_HEADER_BYTES: usize = 56;
const FIRST_RECORD_OFFSET: usize = 512;
const RECORD_SEGMENT_OFFSET: usize = 24;
const RECORD_LEN_OFFSET: usize = 28;
const RECORD_HEADER_BYTES: usize = 32;
const BODY_LEN_MASK: u32 = 0x0fff_ffff;

const SECTOR_BYTES: usize = 512;

/// Returns the files of a cleanly closed log, and its expected contents.
fn build_closed_log() -> (DirectoryImage, LogContents) {
    let files = FaultyFileSystem::with_contents(&DirectoryImage::new());
    let mut models = vec![LogContents::default()];
    block_on(async {
        let mut log = open_log(&files).unwrap();
        for operation in sample_operations().iter().take(12).chain(&[LogOperation::Commit]) {
            apply_to_log_and_model(&mut log, operation, &mut models).await.unwrap();
        }
    });
    (files.image_with_unsynced_writes(), models.pop().unwrap())
}

/// Returns the start and end offsets of a segment's last record. Stale records from an earlier use
/// of the file may follow it.
fn find_last_record_bounds(bytes: &[u8]) -> (usize, usize) {
    let read_u32 =
        |offset: usize| u32::from_be_bytes(bytes[offset..offset + 4].try_into().unwrap());
    let segment_number = read_u32(SEGMENT_NUMBER_OFFSET);

    let mut last_start = FIRST_RECORD_OFFSET;
    let mut end = FIRST_RECORD_OFFSET;
    while end + RECORD_HEADER_BYTES <= bytes.len()
        && read_u32(end + RECORD_SEGMENT_OFFSET) == segment_number
    {
        let body_len = read_u32(end + RECORD_LEN_OFFSET) & BODY_LEN_MASK;
        last_start = end;
        end = (end + RECORD_HEADER_BYTES + body_len as usize).next_multiple_of(8);
    }
    (last_start, end)
}

fn try_read_log(image: &DirectoryImage) -> Result<LogContents, String> {
    let mut log = open_log(&FaultyFileSystem::with_contents(image)).map_err(|error| {
        assert!(!error.hints().is_empty(), "{error}");
        error.to_string()
    })?;
    block_on(read_log_contents(&mut log)).map_err(|error| error.to_string())
}

fn parse_reported_offset(error: &str) -> usize {
    let (_, rest) = error.split_once(", byte ").unwrap();
    let (offset, _) = rest.split_once(':').unwrap();
    offset.parse().unwrap()
}

#[test]
fn a_flipped_bit_is_named_and_never_served() {
    let (image, model) = build_closed_log();
    assert!(image.len() >= 2, "{:?}", image.keys());
    let last_segment = image.keys().rfind(|name| name.ends_with(".log")).unwrap();

    let mut detected = 0;
    for (name, bytes) in image.iter().filter(|(name, _)| name.ends_with(".log")) {
        // The log's last record is the commit hint (a record with the committed index). No later
        // record proves it durable, so damage to it may go unnoticed, which is harmless.
        let (hint_start, end) = find_last_record_bounds(bytes);
        let protected_end = if name == last_segment { hint_start } else { end };
        for offset in (0..bytes.len()).step_by(11) {
            let is_protected = offset < SEGMENT_HEADER_BYTES
                || (FIRST_RECORD_OFFSET..protected_end).contains(&offset);
            let mut image = image.clone();
            image.get_mut(name).unwrap()[offset] ^= 1 << (offset % 8);
            let case = format!("{name}, byte {offset} of {protected_end}");
            match try_read_log(&image) {
                Ok(contents) => {
                    assert_eq!(contents, model, "{case}");
                    assert!(!is_protected, "{case}: not found");
                }
                Err(error) => {
                    detected += 1;
                    let names_file = error.contains(&format!("`/log/{name}`, byte "));
                    assert!(error.contains("damaged") && names_file, "{case}: {error}");
                    assert!(parse_reported_offset(&error) <= offset, "{case}: {error}");
                }
            }
        }
    }

    assert!(detected > 500, "{detected}");
}

#[test]
fn a_lost_sector_is_found() {
    let (image, model) = build_closed_log();
    let last_segment = image.keys().rfind(|name| name.ends_with(".log")).unwrap();

    let mut detected = 0;
    for (name, bytes) in image.iter().filter(|(name, _)| name.ends_with(".log")) {
        // Only the commit hint (the last record) proves the last entry durable, and one lost sector
        // may destroy both.
        let (hint_start, end) = find_last_record_bounds(bytes);
        let hint_sectors = hint_start / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES);
        for sector in 0..bytes.len() / SECTOR_BYTES {
            for value in [0, 0x5a] {
                let mut image = image.clone();
                image.get_mut(name).unwrap()[sector * SECTOR_BYTES..][..SECTOR_BYTES].fill(value);
                match try_read_log(&image) {
                    Ok(contents) if name == last_segment && hint_sectors.contains(&sector) => {
                        assert!(model.entries.starts_with(&contents.entries), "{name}");
                    }
                    Ok(contents) => assert_eq!(contents, model, "{name}, sector {sector}"),
                    Err(error) => {
                        detected += 1;
                        assert!(error.contains(&format!("`/log/{name}`, byte ")), "{error}");
                    }
                }
            }
        }
    }

    assert!(detected > 20, "{detected}");
}

#[test]
fn a_missing_or_strange_file_is_found() {
    let (image, _) = build_closed_log();
    let logs: Vec<&String> = image.keys().filter(|name| name.ends_with(".log")).collect();

    for missing in &logs[..logs.len() - 1] {
        let mut image = image.clone();
        image.remove(*missing);
        let error = try_read_log(&image).unwrap_err();
        assert!(
            error.contains(&format!("`/log/{missing}`, byte 0: the file is missing")),
            "{error}"
        );
    }

    let error_after = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut image = image.clone();
        change(image.get_mut(logs[1]).unwrap());
        try_read_log(&image).unwrap_err()
    };
    assert!(error_after(&|file| file.truncate(100)).contains("cut off"));
    assert!(error_after(&|file| file.truncate(2000)).contains("cut off"));
    assert!(
        error_after(&|file| *file = vec![b'x'; 9000]).contains("does not start as a segment does")
    );
    let first_segment = image[logs[0]].clone();
    assert!(error_after(&|file| file.clone_from(&first_segment)).contains("head"));
}

#[test]
fn a_bit_that_flips_while_it_is_open_is_never_served() {
    block_on(async {
        let files = FaultyFileSystem::with_contents(&DirectoryImage::new());
        let mut log = open_log(&files).unwrap();
        let entries: Vec<_> = (0..8).map(|index| build_entry(1, index, 1000)).collect();
        append_and_sync(&mut log, entries).await.unwrap();

        files.corrupt_file("0000000001.log", |file| file[1000] ^= 4);
        let error = log.try_get_log_entries(0..3).await.unwrap_err();
        assert!(error.to_string().contains("`/log/0000000001.log`, byte "), "{error}");
        assert_eq!(log.try_get_log_entries(2..8).await.unwrap().len(), 6);
    });
}

#[test]
fn another_members_log_is_refused() {
    let files = FaultyFileSystem::with_contents(&DirectoryImage::new());
    let owner = RaftMemberIdentity { cluster: 0xc1, member: 0xa1 };

    block_on(async {
        let log = open_log(&files).unwrap();
        assert!(log.is_new() && log.owner().is_none());
        log.persist_owning_member_and_cluster(owner).await.unwrap();
        log.persist_owning_member_and_cluster(owner).await.unwrap();
    });

    let files = FaultyFileSystem::with_contents(&files.image_after_power_cut(|| false));
    let log = open_log(&files).unwrap();
    assert_eq!(log.owner(), Some(owner));

    let others = [
        RaftMemberIdentity { cluster: 0xc2, ..owner },
        RaftMemberIdentity { member: 0xa2, ..owner },
    ];
    for other in others {
        let error = block_on(log.persist_owning_member_and_cluster(other)).unwrap_err();
        assert_eq!(error.kind(), netpipe_base::ErrorKind::Conflict);
        let text = error.to_string();
        assert!(text.contains("`/log` belongs to member a1 of cluster c1"), "{text}");
        assert!(!error.hints().is_empty());
    }
    assert_eq!(log.owner(), Some(owner));
}

#[test]
fn a_newer_format_is_refused() {
    let (mut image, _) = build_closed_log();
    let segment = image.values_mut().next().unwrap();
    segment[SEGMENT_VERSION_LOW_BYTE] = 9;
    let checksum = xxhash_rust::xxh3::xxh3_64(&segment[..SEGMENT_CHECKSUM_OFFSET]).to_be_bytes();
    segment[SEGMENT_CHECKSUM_OFFSET..SEGMENT_HEADER_BYTES].copy_from_slice(&checksum);

    let error = open_log(&FaultyFileSystem::with_contents(&image)).unwrap_err();
    assert!(error.to_string().contains("has format 9, this netpipe knows format 1"), "{error}");
    assert!(error.hints()[0].contains("a newer netpipe wrote it"), "{error:?}");
}

#[test]
fn a_directory_is_one_processes() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("raft");
    let log = RaftLog::open(&path).unwrap();
    let error = RaftLog::open(&path).unwrap_err();
    assert!(error.to_string().contains("is in use by another process"), "{error}");
    drop(log);
    RaftLog::open(&path).unwrap();
}
