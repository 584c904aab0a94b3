//! Property tests for the files that a member reads from outside: etcd snapshots, which are bolt
//! (bbolt) databases, and certificates.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use netpipe_kv_server::state_machine::{
    self, AppliedLogPosition, StateMachine, StateMachineConfig,
};
use netpipe_kv_server::tls::{ReloadingTls, TlsEndpointConfig};
use netpipe_store::RangeRequest;
use netpipe_store::bolt::{BoltReader, BoltScanItem, BoltWriter};
use netpipe_store::proto::mvccpb::KeyValue;
use prost::Message as _;
use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, KeyPair};
use tempfile::{NamedTempFile, TempDir};

use netpipe_base::Result;
use netpipe_fuzz::{ValueGenerator, assert_error_printable};

type BucketRows = BTreeMap<Vec<u8>, Vec<u8>>;
type Buckets = BTreeMap<Vec<u8>, BucketRows>;

const PAGE_BYTES: usize = 4096;
/// A bolt file starts with two meta pages, of which the newer valid one counts.
const META_PAGE_COUNT: usize = 2;
/// The used bytes of a meta page: the page header, the fields and the checksum.
const META_USED_BYTES: usize = 80;
/// The start of a page, which has its header and its first elements.
const PAGE_START_BYTES: usize = 128;

/// The ID of the only lease in a generated snapshot.
const LEASE_ID: i64 = 7;
/// etcd's lease ID for a key without a lease.
const NO_LEASE: i64 = 0;

/// The protobuf message of the lease `LEASE_ID`, with a TTL of 60 seconds.
const ENCODED_LEASE: &[u8] = &[8, 7, 16, 60];
/// The protobuf message of a `NOSPACE` alarm of member 1.
const ENCODED_ALARM: &[u8] = &[8, 1, 16, 1];
/// The protobuf message of the role `r`, which may read and write the key `a`.
const ENCODED_ROLE: &[u8] = b"\n\x01r\x12\x05\x08\x02\x12\x01a";
/// The protobuf message of the user `u`, who has the role `r`.
const ENCODED_USER: &[u8] = b"\n\x01u\x1a\x01r";

struct GeneratedSnapshot {
    buckets: Buckets,
    /// The keys that were not deleted, with their last values.
    live_keys: BucketRows,
}

/// Creates a temporary directory in memory if possible, where syncing is free.
fn create_tmpfs_dir() -> TempDir {
    TempDir::new_in("/dev/shm").or_else(|_| TempDir::new()).unwrap()
}

fn write_bolt_file(buckets: &Buckets, directory: &Path) -> NamedTempFile {
    let file = NamedTempFile::new_in(directory).unwrap();
    let mut writer = BoltWriter::new(file.as_file());
    for (name, rows) in buckets {
        writer.begin_bucket(name).unwrap();
        for (key, value) in rows {
            writer.append_pair(key, value).unwrap();
        }
    }
    writer.finish().unwrap();
    file
}

fn read_bolt_file(path: &Path) -> Result<Buckets> {
    let mut buckets: Vec<(Vec<u8>, BucketRows)> = Vec::new();
    BoltReader::open(path)?.for_each_row(&mut |row| {
        match row {
            BoltScanItem::Bucket(name) => buckets.push((name.into(), BucketRows::new())),
            BoltScanItem::Pair(key, value) => {
                let (_, rows) = buckets.last_mut().unwrap();
                rows.insert(key.into(), value.into());
            }
        }
        Ok(())
    })?;
    Ok(buckets.into_iter().collect())
}

#[test]
fn bolt_file_round_trips_despite_a_torn_meta_page() {
    let directory = create_tmpfs_dir();
    netpipe_fuzz::fuzz_generated(200, &|generator| {
        let buckets = generate_bolt_buckets(generator);
        let file = write_bolt_file(&buckets, directory.path());
        assert!(read_bolt_file(file.path()).unwrap() == buckets);

        // If one meta page is torn, the reader uses the other meta page.
        damage_one_meta_page(file.as_file(), generator);
        assert!(read_bolt_file(file.path()).unwrap() == buckets);

        // The other pages have no checksum, so damage may go unnoticed, but reading must still
        // terminate.
        let size = file.as_file().metadata().unwrap().len() as usize;
        for _ in 0..=generator.gen_below(4) {
            damage_one_data_page(file.as_file(), size, generator);
            let _ = read_bolt_file(file.path()).inspect_err(assert_error_printable);
        }

        // A truncated file is always rejected.
        let shorter_size = generator.gen_below(size) as u64;
        file.as_file().set_len(shorter_size).unwrap();
        assert_error_printable(&read_bolt_file(file.path()).map(drop).unwrap_err());
    });
}

/// Generates buckets for both layouts of a bolt file: small buckets are inline in their parent's
/// page, and large buckets have branch and overflow pages.
fn generate_bolt_buckets(generator: &mut ValueGenerator<'_>) -> Buckets {
    let generate_row = |generator: &mut ValueGenerator<'_>| {
        let key = vec![generator.gen_byte(); generator.pick_one(&[1, 2, 17, 1500])];
        let value = vec![generator.gen_byte(); generator.pick_one(&[0, 9, 900, 5000])];
        (key, value)
    };
    let generate_bucket = |generator: &mut ValueGenerator<'_>| {
        let max_rows = generator.pick_one(&[2, 30]);
        let name = vec![generator.gen_byte()];
        let rows = BucketRows::from_iter(generator.gen_vec(max_rows, generate_row));
        (name, rows)
    };

    let mut buckets = Buckets::from_iter(generator.gen_vec(3, generate_bucket));
    buckets.entry(b"meta".into()).or_default();
    buckets
}

fn damage_one_meta_page(file: &fs::File, generator: &mut ValueGenerator<'_>) {
    let page = generator.gen_below(META_PAGE_COUNT);
    let offset = page * PAGE_BYTES + generator.gen_below(META_USED_BYTES);
    let garbage = generator.gen_byte_array::<4>();
    file.write_all_at(&garbage, offset as u64).unwrap();
}

fn damage_one_data_page(file: &fs::File, file_size: usize, generator: &mut ValueGenerator<'_>) {
    let data_page_count = file_size / PAGE_BYTES - META_PAGE_COUNT;
    let page = META_PAGE_COUNT + generator.gen_below(data_page_count);
    let offset = page * PAGE_BYTES + 2 * generator.gen_below(PAGE_START_BYTES / 2);

    let garbage = generator.gen_u32().to_le_bytes();
    let length: usize = generator.pick_one(&[1, 2, 4]);
    file.write_all_at(&garbage[..length], offset as u64).unwrap();
}

/// Encodes etcd's key for a change: the main revision, `_`, and a sub-revision of zero.
fn encode_revision_key(revision: i64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat()
}

fn generate_snapshot(generator: &mut ValueGenerator<'_>) -> GeneratedSnapshot {
    let mut changes = BucketRows::new();
    let mut live_keys = BucketRows::new();
    let last_revision = 1 + generator.gen_below(12) as i64;
    for revision in 2..=last_revision {
        let mut row =
            KeyValue { key: generator.gen_string(2, "ab\0").into(), ..KeyValue::default() };
        let mut revision_key = encode_revision_key(revision);
        let is_delete = live_keys.contains_key(&row.key) && generator.gen_bool();
        if is_delete {
            // The suffix `t` marks a deletion (a tombstone).
            revision_key.push(b't');
            live_keys.remove(&row.key);
        } else {
            row.create_revision = revision;
            row.mod_revision = revision;
            row.version = 1;
            row.value = generator.gen_vec(4, ValueGenerator::gen_byte);
            row.lease = generator.pick_one(&[NO_LEASE, LEASE_ID]);
            live_keys.insert(row.key.clone(), row.value.clone());
        }
        changes.insert(revision_key, row.encode_to_vec());
    }

    let compacted_revision = generator.gen_below(last_revision as usize) as i64;
    GeneratedSnapshot { buckets: build_etcd_buckets(changes, compacted_revision), live_keys }
}

fn build_etcd_buckets(changes: BucketRows, compacted_revision: i64) -> Buckets {
    let compacted = encode_revision_key(compacted_revision);
    let single_row = |key: &[u8], value: &[u8]| BucketRows::from([(key.to_vec(), value.to_vec())]);
    let buckets = [
        ("key", changes),
        ("meta", single_row(b"finishedCompactRev", &compacted)),
        ("lease", single_row(&LEASE_ID.to_be_bytes(), ENCODED_LEASE)),
        // An alarm's message is the key, and the value is empty.
        ("alarm", single_row(ENCODED_ALARM, &[])),
        ("auth", single_row(b"authRevision", &3u64.to_be_bytes())),
        ("authRoles", single_row(b"r", ENCODED_ROLE)),
        ("authUsers", single_row(b"u", ENCODED_USER)),
    ];
    buckets.map(|(name, rows)| (name.into(), rows)).into()
}

/// Restores a snapshot with `buckets`, checks that a member can open the result, and returns the
/// member's keys.
fn restore_and_read_keys(buckets: &Buckets) -> Result<BucketRows> {
    let directory = create_tmpfs_dir();
    let path = directory.path();
    let file = write_bolt_file(buckets, directory.path());

    let result = state_machine::restore_from_snapshot(
        &BoltReader::open(file.path())?,
        path,
        &AppliedLogPosition::default(),
    );
    assert_eq!(state_machine::has_state_file(path), result.is_ok());
    let revision = result?;

    let member = StateMachine::open(path, &StateMachineConfig::default()).unwrap();
    assert_eq!(member.revision(), revision);
    // A zero byte as both key and range end selects all keys.
    let response =
        member.with_reader(|reader| reader.range(&RangeRequest::for_range([0u8], [0u8])));
    let kvs = response.unwrap().kvs.into_iter();
    Ok(kvs.map(|row| (row.key, row.value)).collect())
}

#[test]
fn restore_keeps_live_keys_or_fails_cleanly() {
    netpipe_fuzz::fuzz_generated(16, &|generator| {
        let GeneratedSnapshot { mut buckets, live_keys } = generate_snapshot(generator);

        let stays_intact = generator.gen_below(4) == 0;
        if stays_intact {
            assert_eq!(restore_and_read_keys(&buckets).unwrap(), live_keys);
        } else {
            corrupt_one_row(&mut buckets, generator);
            let _ = restore_and_read_keys(&buckets).inspect_err(assert_error_printable);
        }
    });
}

fn corrupt_one_row(buckets: &mut Buckets, generator: &mut ValueGenerator<'_>) {
    let bucket_index = generator.gen_below(buckets.len());
    let rows = buckets.values_mut().nth(bucket_index).unwrap();
    let (mut key, mut value) = rows.pop_last().unwrap_or((vec![0], Vec::new()));
    let part = if generator.gen_bool() { &mut key } else { &mut value };

    let offset = generator.gen_below(part.len() + 1);
    let end = part.len().min(offset + generator.gen_below(10));
    let replacement = if generator.gen_bool() {
        i64::MAX.to_be_bytes().into()
    } else {
        generator.gen_vec(10, ValueGenerator::gen_byte)
    };
    part.splice(offset..end, replacement);
    rows.insert(key, value);
}

/// Returns a fixed Ed25519 key (RFC 8410 section 7), so that signatures are the same in every run.
fn fixed_ed25519_key() -> KeyPair {
    // The fixed PKCS #8 header of an Ed25519 key, which is followed by the 32-byte seed.
    let head = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
    KeyPair::try_from([&head[..], &[7; 32][..]].concat()).unwrap()
}

/// Generates a certificate with the common name `name`, and with `other` in the other parts of its
/// subject.
fn generate_cert_with_common_name(
    name: Option<&str>,
    other: &str,
    generator: &mut ValueGenerator<'_>,
) -> rcgen::Certificate {
    // This object id only starts like that of the common name, 2.5.4.3, and must not count as it.
    let common_name_lookalike = DnType::CustomDnType(vec![2, 5, 4, 3, 1]);
    let mut parts = vec![(DnType::OrganizationName, other), (common_name_lookalike, other)];
    parts.extend(name.map(|name| (DnType::CommonName, name)));
    // Vary the position of the common name in the subject.
    parts.rotate_left(generator.gen_below(2));

    let mut params = CertificateParams::new([String::from("member.test")]).unwrap();
    params.distinguished_name = DistinguishedName::new();
    for (kind, text) in parts {
        let value = match text.try_into() {
            Ok(text) if generator.gen_bool() => DnValue::PrintableString(text),
            _ => DnValue::Utf8String(text.into()),
        };
        params.distinguished_name.push(kind, value);
    }
    params.self_signed(&fixed_ed25519_key()).unwrap()
}

/// Writes a certificate and its key. Returns TLS settings that accept only the common name
/// `allowed`.
fn write_tls_files(directory: &Path, allowed: &str) -> TlsEndpointConfig {
    let files = TlsEndpointConfig {
        cert: directory.join("cert.pem"),
        key: directory.join("key.pem"),
        allowed_cn: vec![allowed.into()],
        ..TlsEndpointConfig::default()
    };

    let certificate = CertificateParams::default().self_signed(&fixed_ed25519_key()).unwrap();
    fs::write(&files.cert, certificate.pem()).unwrap();
    fs::write(&files.key, fixed_ed25519_key().serialize_pem()).unwrap();
    files
}

/// Only the certificate's common name decides whether it is allowed, for every encoding of the
/// name's length (X.690 section 8.1.3).
#[test]
fn only_the_exact_common_name_is_allowed() {
    let directory = create_tmpfs_dir();
    netpipe_fuzz::fuzz_generated(100, &|generator| {
        let allowed = generator.gen_string(3, "ab é\0").repeat(generator.pick_one(&[1, 50, 200]));
        let similar = format!("{allowed}{}", generator.gen_string(1, "a\0 "));
        let name = generator.pick_one(&[Some(&*allowed), Some(&*allowed), Some(&*similar), None]);
        let chain = [generate_cert_with_common_name(name, &allowed, generator).der().clone()];

        let tls = ReloadingTls::load(write_tls_files(directory.path(), &allowed)).unwrap();
        let result = tls.check_allowed_names(Some(&chain[..]));
        assert_eq!(result.is_ok(), name == Some(&*allowed), "{result:?}");
    });
}

#[test]
fn damaged_certificate_still_needs_the_allowed_name() {
    let directory = create_tmpfs_dir();
    let tls = ReloadingTls::load(write_tls_files(directory.path(), "peer")).unwrap();
    let samples = netpipe_fuzz::generate_samples(8, &|generator| {
        let name = generator.pick_one(&["peer", "pees"]);
        generate_cert_with_common_name(Some(name), "peer", generator).der().to_vec()
    });

    netpipe_fuzz::fuzz_bytes(1500, &samples, &|der| {
        if tls.check_allowed_names(Some(&[der.into()][..])).is_ok() {
            // `55 04 03` is the object id of the common name, 2.5.4.3.
            let is_name = |part: &[u8]| {
                part.starts_with(b"\x55\x04\x03") && is_der_attribute_value_peer(part)
            };
            assert!((0..der.len()).any(|offset| is_name(&der[offset..])));
        }
    });
}

/// Returns whether the attribute's value is `peer`. The value starts at offset 5, 6 or 7: after
/// three bytes of object id, one byte of tag, and one to three bytes of length.
fn is_der_attribute_value_peer(attribute: &[u8]) -> bool {
    (5..=7).any(|offset| attribute.get(offset..offset + 4) == Some(&b"peer"[..]))
}

#[test]
fn damaged_certificate_file_is_named_in_the_error() {
    let directory = create_tmpfs_dir();
    let mut files = write_tls_files(directory.path(), "peer");
    files.trusted_ca = Some(files.cert.clone());
    let valid_pem = fs::read(&files.cert).unwrap();
    ReloadingTls::load(files.clone()).unwrap();

    netpipe_fuzz::fuzz_bytes(200, &[valid_pem.repeat(2), valid_pem], &|pem| {
        fs::write(&files.cert, pem).unwrap();
        if let Err(error) = ReloadingTls::load(files.clone()) {
            assert!(error.to_string().contains("cert.pem"), "{error}");
        }
    });
}
