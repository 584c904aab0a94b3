//! What holds for the files that others give to a member: etcd's snapshots, and certificates.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use netpipe_member::machine::{self, Machine, MachineOptions, Position};
use netpipe_member::tls::{Tls, TlsFiles};
use netpipe_store::RangeRequest;
use netpipe_store::bolt::{Bolt, BoltRow, Writer};
use netpipe_store::proto::mvccpb::KeyValue;
use prost::Message as _;
use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, KeyPair};
use tempfile::{NamedTempFile, TempDir};

use netpipe_base::Result;
use netpipe_fuzz::{Draw, assert_told};

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;
type Buckets = BTreeMap<Vec<u8>, Rows>;

const PAGE: usize = 4096;

/// A directory in memory, where a sync costs nothing.
fn directory() -> TempDir {
    TempDir::new_in("/dev/shm")
        .or_else(|_| TempDir::new())
        .unwrap()
}

fn written(buckets: &Buckets, directory: &Path) -> NamedTempFile {
    let file = NamedTempFile::new_in(directory).unwrap();
    let mut writer = Writer::new(file.as_file());
    for (name, rows) in buckets {
        writer.bucket(name).unwrap();
        for (key, value) in rows {
            writer.pair(key, value).unwrap();
        }
    }
    writer.finish().unwrap();
    file
}

fn read(path: &Path) -> Result<Buckets> {
    let mut all: Vec<(Vec<u8>, Rows)> = Vec::new();
    Bolt::open(path)?.each(&mut |found| {
        match found {
            BoltRow::Bucket(name) => all.push((name.into(), Rows::new())),
            BoltRow::Pair(key, value) => {
                all.last_mut().unwrap().1.insert(key.into(), value.into());
            }
        }
        Ok(())
    })?;
    Ok(all.into_iter().collect())
}

/// Small buckets lie in their parent's page, and large ones have branches and overflow pages.
#[test]
fn snapshot_pages() {
    let directory = directory();
    netpipe_fuzz::choices(200, &|draw| {
        let row = |draw: &mut Draw<'_>| {
            let key = vec![draw.byte(); draw.pick(&[1, 2, 17, 1500])];
            (key, vec![draw.byte(); draw.pick(&[0, 9, 900, 5000])])
        };
        let bucket = |draw: &mut Draw<'_>| {
            let most = draw.pick(&[2, 30]);
            (vec![draw.byte()], Rows::from_iter(draw.up_to(most, row)))
        };
        let mut buckets = Buckets::from_iter(draw.up_to(3, bucket));
        buckets.entry(b"meta".into()).or_default();
        let file = written(&buckets, directory.path());
        let put = |at: usize, bytes: &[u8]| file.as_file().write_all_at(bytes, at as u64).unwrap();
        assert!(read(file.path()).unwrap() == buckets);

        // One meta page may be torn: the other one counts then.
        put(draw.below(2) * PAGE + draw.below(80), &draw.array::<4>());
        assert!(read(file.path()).unwrap() == buckets);

        // The other pages have no checksum, so their damage may go unnoticed; but reading ends.
        let size = file.as_file().metadata().unwrap().len() as usize;
        for _ in 0..=draw.below(4) {
            let at = (2 + draw.below(size / PAGE - 2)) * PAGE + 2 * draw.below(64);
            put(at, &draw.number().to_le_bytes()[..draw.pick(&[1, 2, 4])]);
            let _ = read(file.path()).inspect_err(assert_told);
        }
        file.as_file().set_len(draw.below(size) as u64).unwrap();
        assert_told(&read(file.path()).map(drop).unwrap_err());
    });
}

/// etcd's key of a change: the revision, and the number of the change in it.
fn place(revision: i64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat()
}

/// The buckets after some puts and deletes, and the keys that are left.
fn history(draw: &mut Draw<'_>) -> (Buckets, Rows) {
    let (mut changes, mut left) = (Rows::new(), Rows::new());
    let last = 1 + draw.below(12) as i64;
    for revision in 2..=last {
        let mut row = KeyValue {
            key: draw.text(2, "ab\0").into(),
            ..KeyValue::default()
        };
        let mut place = place(revision);
        if left.remove(&row.key).is_some() && draw.flag() {
            place.push(b't');
        } else {
            (row.create_revision, row.mod_revision, row.version) = (revision, revision, 1);
            (row.value, row.lease) = (draw.up_to(4, Draw::byte), draw.pick(&[0, 7]));
            left.insert(row.key.clone(), row.value.clone());
        }
        changes.insert(place, row.encode_to_vec());
    }
    let compacted = place(draw.below(last as usize) as i64);
    let one = |key: &[u8], value: &[u8]| Rows::from([(key.to_vec(), value.to_vec())]);
    let buckets = [
        ("key", changes),
        ("meta", one(b"finishedCompactRev", &compacted)),
        ("lease", one(&7i64.to_be_bytes(), &[8, 7, 16, 60])),
        ("alarm", one(&[8, 1, 16, 1], &[])),
        ("auth", one(b"authRevision", &3u64.to_be_bytes())),
        ("authRoles", one(b"r", b"\n\x01r\x12\x05\x08\x02\x12\x01a")),
        ("authUsers", one(b"u", b"\n\x01u\x1a\x01r")),
    ];
    (buckets.map(|(name, rows)| (name.into(), rows)).into(), left)
}

/// The keys of the member that a snapshot becomes. If it is restored, the member starts.
fn restored(buckets: &Buckets) -> Result<Rows> {
    let directory = directory();
    let (path, file) = (directory.path(), written(buckets, directory.path()));
    let done = machine::restore(&Bolt::open(file.path())?, path, &Position::default());
    assert_eq!(machine::has_state(path), done.is_ok());
    let revision = done?;
    let member = Machine::open(path, &MachineOptions::default()).unwrap();
    assert_eq!(member.revision(), revision);
    let all = member.read(|reader| reader.range(&RangeRequest::range([0u8], [0u8])));
    let all = all.unwrap().kvs.into_iter();
    Ok(all.map(|row| (row.key, row.value)).collect())
}

#[test]
fn snapshot_rows() {
    netpipe_fuzz::choices(16, &|draw| {
        let (mut buckets, left) = history(draw);
        if draw.below(4) == 0 {
            return assert_eq!(restored(&buckets).unwrap(), left);
        }
        let nth = draw.below(buckets.len());
        let rows = buckets.values_mut().nth(nth).unwrap();
        let (mut key, mut value) = rows.pop_last().unwrap_or((vec![0], Vec::new()));
        let part = if draw.flag() { &mut key } else { &mut value };
        let at = draw.below(part.len() + 1);
        let end = part.len().min(at + draw.below(10));
        let new = match draw.flag() {
            true => i64::MAX.to_be_bytes().into(),
            false => draw.up_to(10, Draw::byte),
        };
        part.splice(at..end, new);
        rows.insert(key, value);
        let _ = restored(&buckets).inspect_err(assert_told);
    });
}

/// An Ed25519 key (RFC 8410 section 7), whose signatures are the same in each run.
fn key() -> KeyPair {
    let head = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
    KeyPair::try_from([&head[..], &[7; 32][..]].concat()).unwrap()
}

/// A certificate with a common name, and with `other` in the rest of its subject.
fn certificate(name: Option<&str>, other: &str, draw: &mut Draw<'_>) -> rcgen::Certificate {
    let mut parts = vec![
        (DnType::OrganizationName, other),
        (DnType::CustomDnType(vec![2, 5, 4, 3, 1]), other),
    ];
    parts.extend(name.map(|name| (DnType::CommonName, name)));
    parts.rotate_left(draw.below(2));
    let mut params = CertificateParams::new([String::from("member.test")]).unwrap();
    params.distinguished_name = DistinguishedName::new();
    for (kind, text) in parts {
        let value = match text.try_into() {
            Ok(text) if draw.flag() => DnValue::PrintableString(text),
            _ => DnValue::Utf8String(text.into()),
        };
        params.distinguished_name.push(kind, value);
    }
    params.self_signed(&key()).unwrap()
}

fn files(directory: &Path, allowed: &str) -> TlsFiles {
    let files = TlsFiles {
        cert: directory.join("cert.pem"),
        key: directory.join("key.pem"),
        allowed_cn: vec![allowed.into()],
        ..TlsFiles::default()
    };
    let own = CertificateParams::default().self_signed(&key()).unwrap();
    fs::write(&files.cert, own.pem()).unwrap();
    fs::write(&files.key, key().serialize_pem()).unwrap();
    files
}

/// The common name alone decides, in each form of its length (X.690 section 8.1.3).
#[test]
fn certificate_names() {
    let directory = directory();
    netpipe_fuzz::choices(100, &|draw| {
        let allowed = draw.text(3, "ab é\0").repeat(draw.pick(&[1, 50, 200]));
        let near = format!("{allowed}{}", draw.text(1, "a\0 "));
        let name = draw.pick(&[Some(&*allowed), Some(&*allowed), Some(&*near), None]);
        let chain = [certificate(name, &allowed, draw).der().clone()];
        let tls = Tls::load(files(directory.path(), &allowed)).unwrap();
        let allows = tls.allows(Some(&chain[..]));
        assert_eq!(allows.is_ok(), name == Some(&*allowed), "{allows:?}");
    });
}

#[test]
fn damaged_certificates() {
    let directory = directory();
    let tls = Tls::load(files(directory.path(), "peer")).unwrap();
    let samples = netpipe_fuzz::drawn(8, &|draw| {
        let name = draw.pick(&["peer", "pees"]);
        certificate(Some(name), "peer", draw).der().to_vec()
    });
    netpipe_fuzz::bytes(1500, &samples, &|der| {
        if tls.allows(Some(&[der.into()][..])).is_ok() {
            let is_name = |part: &[u8]| part.starts_with(b"\x55\x04\x03") && has_name(part);
            assert!((0..der.len()).any(|at| is_name(&der[at..])));
        }
    });
}

/// Whether the name follows the object id, behind a tag and a length of up to three bytes.
fn has_name(attribute: &[u8]) -> bool {
    (5..=7).any(|at| attribute.get(at..at + 4) == Some(&b"peer"[..]))
}

/// A file that cannot be used is refused by its name.
#[test]
fn damaged_certificate_files() {
    let directory = directory();
    let mut files = files(directory.path(), "peer");
    files.trusted_ca = Some(files.cert.clone());
    let own = fs::read(&files.cert).unwrap();
    Tls::load(files.clone()).unwrap();
    netpipe_fuzz::bytes(200, &[own.repeat(2), own], &|pem| {
        fs::write(&files.cert, pem).unwrap();
        if let Err(error) = Tls::load(files.clone()) {
            assert!(error.to_string().contains("cert.pem"), "{error}");
        }
    });
}
