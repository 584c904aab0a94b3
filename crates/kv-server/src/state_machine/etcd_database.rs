//! Converts a member's data to and from etcd's database format, bbolt, so that either can restore a
//! snapshot of the other.
//!
//! The buckets and their rows follow etcd 3.5 (`server/mvcc/buckets`, `mvcc/kvstore.go`,
//! `lease/lessor.go`, `auth/store.go`, `etcdserver/api/v3alarm`, `etcdserver/api/membership`,
//! `etcdserver/cindex`). The cluster's members are written for inspection tools, and not imported.
//!
//! Each change in the bucket `key` has a *revision key*, in which `sub` is the change's index
//! within its revision:
//!
//! ```text
//! revision (8 bytes)  '_'  sub (8 bytes)  't' only for a deletion
//! ```

use std::collections::BTreeSet;
use std::fs::File;

use prost::Message;
use redb::WriteTransaction;
use serde_json::json;

use super::alarms::{self, AlarmSet, MemberAlarm};
use super::checkpoint_db::{AppliedLogPosition, CheckpointView};
use super::state::{ALARMS_KEY, AUTH_KEY_PREFIX, LoadedCheckpoint};
use crate::auth::{
    AuthState, ROLE_KEY_PREFIX, SETTINGS_KEY, USER_KEY_PREFIX, encode_enabled_and_revision,
};
use crate::service::CLUSTER_VERSION;
use netpipe_base::{Error, ResultExt as _};
use netpipe_store::bolt::{BoltReader, BoltWriter};
use netpipe_store::proto::{etcdserverpb as pb, mvccpb};
use netpipe_store::state::{HistoryImporter, KvEvent, KvEventKind, MvccReader};
use netpipe_store::{KeyValue, KvResult, Revision};

/// The keys in etcd's `meta` bucket for the last finished and the last scheduled compaction.
const COMPACT_REVISION_KEYS: [&[u8]; 2] = [b"finishedCompactRev", b"scheduledCompactRev"];
const AUTH_ENABLED_KEY: &[u8] = b"authEnabled";
const AUTH_REVISION_KEY: &[u8] = b"authRevision";
const TOMBSTONE_SUFFIX: u8 = b't';
const SUB_REVISION_OFFSET: usize = 9;
const TOMBSTONE_SUFFIX_OFFSET: usize = 17;

/// A row of etcd's `lease` bucket: a lease's id, and its time to live in seconds.
#[derive(Clone, PartialEq, Message)]
struct LeaseProto {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
}

/// Writes a checkpoint as a bbolt database into an empty file, and returns the file's length.
pub(super) fn export_checkpoint_to_bolt_file(view: &CheckpointView, file: &File) -> KvResult<u64> {
    let mut state = LoadedCheckpoint::new(view)?;
    // `MvccReader::begin` takes the current time, against which it checks the leases' deadlines.
    // Pass 0, so that no lease counts as expired in the export.
    let before_any_expiry = 0;
    let reader = MvccReader::begin(&state.tables, before_any_expiry)?;
    let mut out = BoltWriter::new(file);

    // bbolt needs the buckets, and the keys in each bucket, in ascending order.
    write_alarm_bucket(&mut out, &state.alarms)?;
    write_auth_buckets(&mut out, &state)?;
    write_cluster_bucket(&mut out)?;
    write_key_bucket(&mut out, &reader)?;
    let compacted_revision = reader.compacted_revision();
    write_lease_bucket(&mut out, &mut state.leases)?;
    write_member_buckets(&mut out, &view.position)?;
    write_meta_bucket(&mut out, &view.position, compacted_revision)?;
    Ok(out.finish()?)
}

/// Writes the `alarm` bucket, in which each alarm is encoded as a key with an empty value.
fn write_alarm_bucket(out: &mut BoltWriter<'_>, alarms: &AlarmSet) -> std::io::Result<()> {
    out.begin_bucket(b"alarm")?;
    let sorted_keys: BTreeSet<_> =
        alarms.iter().map(|alarm| pb::AlarmMember::from(*alarm).encode_to_vec()).collect();
    for key in sorted_keys {
        out.append_pair(&key, &[])?;
    }
    Ok(())
}

fn write_auth_buckets(out: &mut BoltWriter<'_>, state: &LoadedCheckpoint) -> KvResult<()> {
    out.begin_bucket(b"auth")?;
    out.append_pair(AUTH_ENABLED_KEY, &[state.auth.enabled().into()])?;
    out.append_pair(AUTH_REVISION_KEY, &state.auth.revision().to_be_bytes())?;

    // The system rows of roles and users have etcd's encoding already.
    for (bucket, prefix) in [(b"authRoles", ROLE_KEY_PREFIX), (b"authUsers", USER_KEY_PREFIX)] {
        out.begin_bucket(bucket)?;
        let key_prefix = [AUTH_KEY_PREFIX, prefix].concat();
        for (name, row) in state.tables.list_system_rows(&key_prefix)? {
            out.append_pair(&name, &row)?;
        }
    }
    Ok(())
}

fn write_cluster_bucket(out: &mut BoltWriter<'_>) -> std::io::Result<()> {
    out.begin_bucket(b"cluster")?;
    out.append_pair(b"clusterVersion", CLUSTER_VERSION.as_bytes())
}

fn write_key_bucket(out: &mut BoltWriter<'_>, reader: &MvccReader<'_>) -> KvResult<()> {
    out.begin_bucket(b"key")?;
    reader.for_each_change(&mut |sub, event| Ok(write_key_event(out, sub, event)?))?;
    Ok(())
}

/// Writes `leases`, which are pairs of id and TTL.
fn write_lease_bucket(out: &mut BoltWriter<'_>, leases: &mut [(i64, i64)]) -> std::io::Result<()> {
    out.begin_bucket(b"lease")?;
    // bbolt orders keys by their bytes, which for a negative id differs from the numeric order.
    leases.sort_unstable_by_key(|(id, _)| id.to_be_bytes());
    for &(id, ttl) in &*leases {
        out.append_pair(&id.to_be_bytes(), &LeaseProto { id, ttl }.encode_to_vec())?;
    }
    Ok(())
}

fn encode_revision_key(revision: Revision, sub: u32) -> Vec<u8> {
    let sub = i64::from(sub).to_be_bytes();
    [&revision.to_be_bytes()[..], b"_", &sub].concat()
}

fn write_key_event(out: &mut BoltWriter<'_>, sub: u32, event: KvEvent) -> std::io::Result<()> {
    let mut revision_key = encode_revision_key(event.kv.mod_revision, sub);
    let kv = match event.kind {
        KvEventKind::Put => event.kv.into(),
        KvEventKind::Delete => {
            revision_key.push(TOMBSTONE_SUFFIX);
            // The row of a deletion has just the key.
            mvccpb::KeyValue { key: event.kv.key, ..mvccpb::KeyValue::default() }
        }
    };
    out.append_pair(&revision_key, &kv.encode_to_vec())
}

/// Writes each member as JSON under its id in hexadecimal, and an empty bucket of removed members.
fn write_member_buckets(
    out: &mut BoltWriter<'_>,
    position: &AppliedLogPosition,
) -> std::io::Result<()> {
    out.begin_bucket(b"members")?;
    let members = position.membership.nodes().map(|(id, member)| {
        let mut description = json!({"id": id, "peerURLs": member.peer_urls, "name": member.name});
        if !member.client_urls.is_empty() {
            description["clientURLs"] = json!(member.client_urls);
        }
        if member.learner {
            description["isLearner"] = json!(true);
        }
        (format!("{id:x}"), description.to_string())
    });
    let sorted_members: BTreeSet<_> = members.collect();
    for (id, member) in sorted_members {
        out.append_pair(id.as_bytes(), member.as_bytes())?;
    }

    out.begin_bucket(b"members_removed")
}

fn write_meta_bucket(
    out: &mut BoltWriter<'_>,
    position: &AppliedLogPosition,
    compacted_revision: Revision,
) -> std::io::Result<()> {
    out.begin_bucket(b"meta")?;
    let (index, term) =
        position.applied.map_or((0, 0), |log_id| (log_id.index, log_id.leader_id.term));
    // `consistent_index` is etcd's name for the index of the last applied log entry.
    out.append_pair(b"consistent_index", &index.to_be_bytes())?;
    // A store that has never been compacted has no such rows. Otherwise both get the same revision,
    // which tells etcd that no compaction is pending.
    if compacted_revision > 0 {
        for name in COMPACT_REVISION_KEYS {
            out.append_pair(name, &encode_revision_key(compacted_revision, 0))?;
        }
    }
    out.append_pair(b"term", &term.to_be_bytes())
}

/// Imports a bbolt database into an empty state. Returns the revision, and the approximate size of
/// the rows in bytes.
pub(super) fn import_state_from_bolt_file(
    bolt: &BoltReader,
    txn: &WriteTransaction,
) -> netpipe_base::Result<(Revision, u64)> {
    let compacted_revision = read_compacted_revision(bolt)?;
    let mut importer = HistoryImporter::begin(txn, compacted_revision)?;

    let newest_revision = import_key_history(bolt, &mut importer)?;
    import_leases(bolt, &mut importer)?;
    import_alarms(bolt, &mut importer)?;
    import_auth(bolt, &mut importer)?;
    Ok(importer.finish(newest_revision)?)
}

fn read_compacted_revision(bolt: &BoltReader) -> netpipe_base::Result<Revision> {
    let mut compacted = 0;
    bolt.for_each_in_bucket(b"meta", &mut |name, value| {
        if COMPACT_REVISION_KEYS.contains(&name) {
            // Count a scheduled compaction as done, because etcd would finish it at its next start.
            compacted = compacted.max(decode_non_negative_i64(value)?);
        }
        Ok(())
    })?;
    Ok(compacted)
}

/// Imports all changes, and returns the revision of the newest.
fn import_key_history(
    bolt: &BoltReader,
    importer: &mut HistoryImporter<'_>,
) -> netpipe_base::Result<Revision> {
    let mut newest_revision = 0;
    // The rows come in the order of their revisions, so the last one is the newest.
    bolt.for_each_in_bucket(b"key", &mut |revision_key, value| {
        newest_revision = import_key_revision_row(importer, revision_key, value)?;
        Ok(())
    })?;
    Ok(newest_revision)
}

/// Imports one row of the `key` bucket, and returns its revision.
fn import_key_revision_row(
    importer: &mut HistoryImporter<'_>,
    revision_key: &[u8],
    value: &[u8],
) -> netpipe_base::Result<Revision> {
    let mod_revision = decode_non_negative_i64(revision_key)?;
    let sub = decode_sub_revision(revision_key)?;
    let kv = KeyValue::from(decode_protobuf::<mvccpb::KeyValue>(value)?);
    if kv.key.is_empty() {
        // Skip the entry without a key that `etcdutl snapshot restore --bump-revision` writes.
        return Ok(mod_revision);
    }

    let is_deletion = revision_key.get(TOMBSTONE_SUFFIX_OFFSET) == Some(&TOMBSTONE_SUFFIX);
    let prev_kv = None;
    let event = if is_deletion {
        KvEvent::new_delete(kv.key, mod_revision, prev_kv)
    } else {
        KvEvent::new_put(KeyValue { mod_revision, ..kv }, prev_kv)
    };
    importer.add_change(sub, &event)?;
    Ok(mod_revision)
}

fn import_leases(
    bolt: &BoltReader,
    importer: &mut HistoryImporter<'_>,
) -> netpipe_base::Result<()> {
    bolt.for_each_in_bucket(b"lease", &mut |_, value| {
        let lease: LeaseProto = decode_protobuf(value)?;
        Ok(importer.add_lease(lease.id, lease.ttl)?)
    })?;
    Ok(())
}

fn import_alarms(
    bolt: &BoltReader,
    importer: &mut HistoryImporter<'_>,
) -> netpipe_base::Result<()> {
    let mut alarms = AlarmSet::new();
    bolt.for_each_in_bucket(b"alarm", &mut |alarm, _| {
        if let Some(alarm) = MemberAlarm::from_proto(&decode_protobuf(alarm)?) {
            alarms.insert(alarm);
        }
        Ok(())
    })?;
    importer.add_system_row(ALARMS_KEY, &alarms::encode_alarm_set(&alarms)?)?;
    Ok(())
}

fn import_auth(bolt: &BoltReader, importer: &mut HistoryImporter<'_>) -> netpipe_base::Result<()> {
    let mut enabled = false;
    let mut revision = 0;
    bolt.for_each_in_bucket(b"auth", &mut |name, value| {
        match name {
            AUTH_ENABLED_KEY => enabled = value == [u8::from(true)],
            AUTH_REVISION_KEY => revision = decode_non_negative_i64(value)?.unsigned_abs(),
            _ => {}
        }
        Ok(())
    })?;
    // A store whose users and roles never changed needs no settings row.
    if revision > AuthState::default().revision() {
        let row = encode_enabled_and_revision(enabled, revision);
        importer.add_system_row(&[AUTH_KEY_PREFIX, SETTINGS_KEY].concat(), &row)?;
    }

    for (bucket, prefix) in [(b"authRoles", ROLE_KEY_PREFIX), (b"authUsers", USER_KEY_PREFIX)] {
        bolt.for_each_in_bucket(bucket, &mut |name, row| {
            Ok(importer.add_system_row(&[AUTH_KEY_PREFIX, prefix, name].concat(), row)?)
        })?;
    }
    Ok(())
}

fn decode_sub_revision(revision_key: &[u8]) -> netpipe_base::Result<u32> {
    let cut_off_error = || corrupt_snapshot_error("a revision is cut off");
    let bytes = revision_key.get(SUB_REVISION_OFFSET..).ok_or_else(cut_off_error)?;
    u32::try_from(decode_non_negative_i64(bytes)?).map_err(|_| cut_off_error())
}

/// Reads a big-endian number from the first 8 bytes of `row`, and ignores the rest. For a revision
/// key, that number is the revision.
fn decode_non_negative_i64(row: &[u8]) -> netpipe_base::Result<i64> {
    row.first_chunk()
        .map(|bytes| i64::from_be_bytes(*bytes))
        .filter(|number| *number >= 0)
        .ok_or_else(|| corrupt_snapshot_error("a number is cut off"))
}

fn decode_protobuf<M: Message + Default>(bytes: &[u8]) -> netpipe_base::Result<M> {
    M::decode(bytes).or_fail_with(|| "the snapshot is damaged: a row cannot be read".into())
}

fn corrupt_snapshot_error(reason: &str) -> Error {
    Error::failed(format!("the snapshot is damaged: {reason}"))
}
