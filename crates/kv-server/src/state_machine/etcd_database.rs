//! Converts the state to and from etcd's bbolt database, the format of `snapshot save` and
//! `snapshot restore`.
//!
//! The buckets and their rows follow etcd 3.5 (`server/mvcc/buckets`, `mvcc/kvstore.go`,
//! `lease/lessor.go`, `auth/store.go`, `etcdserver/api/v3alarm`, `etcdserver/api/membership`,
//! `etcdserver/cindex`). The member list is written for inspection tools, but a restore ignores it.

use std::collections::BTreeSet;
use std::fs::File;

use prost::Message;
use redb::WriteTransaction;
use serde_json::json;

use super::alarms::{self, AlarmSet, MemberAlarm};
use super::checkpoint_db::{AppliedLogIdAndMembership, CheckpointView};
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
/// The byte that ends the key of a deletion in etcd's `key` bucket.
const TOMBSTONE_SUFFIX: u8 = b't';
/// The offsets in a key of etcd's `key` bucket: revision (8), `_`, index within the revision (8),
/// suffix.
const SUB_REVISION_OFFSET: usize = 9;
const TOMBSTONE_SUFFIX_OFFSET: usize = 17;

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
    // The time is 0, so that no lease counts as expired.
    let reader = MvccReader::begin(&state.tables, 0)?;
    let mut out = BoltWriter::new(file);

    write_alarms_and_auth(&mut out, &state)?;
    out.begin_bucket(b"cluster")?;
    out.append_pair(b"clusterVersion", CLUSTER_VERSION.as_bytes())?;
    out.begin_bucket(b"key")?;
    reader.for_each_change(&mut |sub, event| Ok(write_key_event(&mut out, sub, event)?))?;
    let compacted = reader.compacted_revision();

    out.begin_bucket(b"lease")?;
    state
        .leases
        .sort_unstable_by_key(|(id, _)| id.to_be_bytes());
    for (id, ttl) in state.leases {
        out.append_pair(&id.to_be_bytes(), &LeaseProto { id, ttl }.encode_to_vec())?;
    }

    write_members_and_meta(&mut out, &view.position, compacted)?;
    Ok(out.finish()?)
}

/// Writes the buckets of the alarms, the auth settings, the roles and the users.
fn write_alarms_and_auth(out: &mut BoltWriter<'_>, state: &LoadedCheckpoint) -> KvResult<()> {
    out.begin_bucket(b"alarm")?;
    let alarms: BTreeSet<_> = state
        .alarms
        .iter()
        .map(|alarm| pb::AlarmMember::from(*alarm).encode_to_vec())
        .collect();
    for alarm in alarms {
        out.append_pair(&alarm, &[])?;
    }

    out.begin_bucket(b"auth")?;
    out.append_pair(AUTH_ENABLED_KEY, &[state.auth.enabled().into()])?;
    out.append_pair(AUTH_REVISION_KEY, &state.auth.revision().to_be_bytes())?;

    for (bucket, prefix) in [
        (b"authRoles", ROLE_KEY_PREFIX),
        (b"authUsers", USER_KEY_PREFIX),
    ] {
        out.begin_bucket(bucket)?;
        let key_prefix = [AUTH_KEY_PREFIX, prefix].concat();
        for (name, row) in state.tables.list_system_rows(&key_prefix)? {
            out.append_pair(&name, &row)?;
        }
    }
    Ok(())
}

/// Encodes etcd's key for a change: the revision, `_`, and the change's index within the revision.
fn encode_revision_key(revision: Revision, sub: u32) -> Vec<u8> {
    let sub = i64::from(sub).to_be_bytes();
    [&revision.to_be_bytes()[..], b"_", &sub].concat()
}

/// Appends a put or a deletion to the `key` bucket. `sub` is the change's index within its
/// revision.
fn write_key_event(out: &mut BoltWriter<'_>, sub: u32, event: KvEvent) -> std::io::Result<()> {
    let mut revision_key = encode_revision_key(event.kv.mod_revision, sub);
    let kv = match event.kind {
        KvEventKind::Put => event.kv.into(),
        KvEventKind::Delete => {
            revision_key.push(TOMBSTONE_SUFFIX);
            mvccpb::KeyValue {
                key: event.kv.key,
                ..mvccpb::KeyValue::default()
            }
        }
    };
    out.append_pair(&revision_key, &kv.encode_to_vec())
}

fn write_members_and_meta(
    out: &mut BoltWriter<'_>,
    position: &AppliedLogIdAndMembership,
    compacted: Revision,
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
    let members: BTreeSet<_> = members.collect();
    for (id, member) in members {
        out.append_pair(id.as_bytes(), member.as_bytes())?;
    }

    out.begin_bucket(b"members_removed")?;
    out.begin_bucket(b"meta")?;
    let (index, term) = position
        .applied
        .map_or((0, 0), |log_id| (log_id.index, log_id.leader_id.term));
    out.append_pair(b"consistent_index", &index.to_be_bytes())?;
    if compacted > 0 {
        for name in COMPACT_REVISION_KEYS {
            out.append_pair(name, &encode_revision_key(compacted, 0))?;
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
    // Find the compacted revision.
    let mut compacted = 0;
    bolt.for_each_in_bucket(b"meta", &mut |name, value| {
        if COMPACT_REVISION_KEYS.contains(&name) {
            // Count a scheduled compaction as done, because etcd would finish it at its next start.
            compacted = compacted.max(decode_non_negative_i64(value)?);
        }
        Ok(())
    })?;

    // Import the key history, and then the leases.
    let mut importer = HistoryImporter::begin(txn, compacted)?;
    let mut last_revision = 0;
    bolt.for_each_in_bucket(b"key", &mut |revision_key, value| {
        last_revision = decode_non_negative_i64(revision_key)?;
        let sub = decode_sub_revision(revision_key)?;
        let kv = KeyValue::from(decode_protobuf::<mvccpb::KeyValue>(value)?);
        if kv.key.is_empty() {
            // Skip the entry without a key that `etcdutl snapshot restore --bump-revision` writes.
            return Ok(());
        }

        let mod_revision = last_revision;
        let event = match revision_key.get(TOMBSTONE_SUFFIX_OFFSET) {
            Some(&TOMBSTONE_SUFFIX) => KvEvent::new_delete(kv.key, last_revision, None),
            _ => KvEvent::new_put(KeyValue { mod_revision, ..kv }, None),
        };
        Ok(importer.add_change(sub, &event)?)
    })?;

    bolt.for_each_in_bucket(b"lease", &mut |_, value| {
        let lease: LeaseProto = decode_protobuf(value)?;
        Ok(importer.add_lease(lease.id, lease.ttl)?)
    })?;

    import_alarms_and_auth(bolt, &mut importer)?;
    Ok(importer.finish(last_revision)?)
}

/// Imports the alarms, the auth settings, the users and the roles.
fn import_alarms_and_auth(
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

    let mut enabled = false;
    let mut revision = 0;
    bolt.for_each_in_bucket(b"auth", &mut |name, value| {
        match name {
            AUTH_ENABLED_KEY => enabled = value == [1],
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

    for (bucket, prefix) in [
        (b"authRoles", ROLE_KEY_PREFIX),
        (b"authUsers", USER_KEY_PREFIX),
    ] {
        bolt.for_each_in_bucket(bucket, &mut |name, row| {
            Ok(importer.add_system_row(&[AUTH_KEY_PREFIX, prefix, name].concat(), row)?)
        })?;
    }
    Ok(())
}

/// Returns a change's index within its revision, from the change's key.
fn decode_sub_revision(revision_key: &[u8]) -> netpipe_base::Result<u32> {
    let cut_off_error = || corrupt_snapshot_error("a revision is cut off");
    let bytes = revision_key
        .get(SUB_REVISION_OFFSET..)
        .ok_or_else(cut_off_error)?;
    u32::try_from(decode_non_negative_i64(bytes)?).map_err(|_| cut_off_error())
}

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
