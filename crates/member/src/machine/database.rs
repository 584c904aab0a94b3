//! A state as etcd's database, and back: what `snapshot save` gives, and `snapshot restore` takes.
//!
//! The buckets and what their rows hold are etcd 3.5's (`server/mvcc/buckets`, `mvcc/kvstore.go`,
//! `lease/lessor.go`, `auth/store.go`, `etcdserver/api/v3alarm`, `etcdserver/api/membership`,
//! `etcdserver/cindex`). Which members there are is of no use to who restores it, so it is written
//! for whoever looks, and not read.

use std::collections::BTreeSet;
use std::fs::File;

use prost::Message;
use redb::WriteTransaction;
use serde_json::json;

use super::alarms::{self, Alarm, Alarms};
use super::image::{Position, View};
use super::state::{ALARMS, AUTH, Loaded};
use crate::auth::{AuthState, ROLE, SETTINGS, USER, settings};
use crate::service::CLUSTER_VERSION;
use netpipe_base::{Context as _, Error};
use netpipe_store::bolt::{Bolt, Writer};
use netpipe_store::proto::{etcdserverpb as pb, mvccpb};
use netpipe_store::state::{Event, EventKind, Import, Reader};
use netpipe_store::{KeyValue, Result, Revision};

/// How far the last compaction has come, and how far it is to come.
const COMPACTED: [&[u8]; 2] = [b"finishedCompactRev", b"scheduledCompactRev"];
const AUTH_ENABLED: &[u8] = b"authEnabled";
const AUTH_REVISION: &[u8] = b"authRevision";
/// The end of a deletion's key.
const TOMBSTONE: u8 = b't';

#[derive(Clone, PartialEq, Message)]
struct Lease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
}

/// Writes a state into an empty file; returns its length.
pub(super) fn write(view: &View, file: &File) -> Result<u64> {
    let mut state = Loaded::new(view)?;
    let reader = Reader::begin(&state.tables, 0)?;
    let mut out = Writer::new(file);
    out.bucket(b"alarm")?;
    let alarms = state.alarms.iter().copied().map(pb::AlarmMember::from);
    for alarm in alarms
        .map(|alarm| alarm.encode_to_vec())
        .collect::<BTreeSet<_>>()
    {
        out.pair(&alarm, &[])?;
    }
    out.bucket(b"auth")?;
    out.pair(AUTH_ENABLED, &[state.auth.enabled().into()])?;
    out.pair(AUTH_REVISION, &state.auth.revision().to_be_bytes())?;
    for (name, prefix) in [(b"authRoles", ROLE), (b"authUsers", USER)] {
        out.bucket(name)?;
        for (name, row) in state.tables.system(&[AUTH, prefix].concat())? {
            out.pair(&name, &row)?;
        }
    }
    out.bucket(b"cluster")?;
    out.pair(b"clusterVersion", CLUSTER_VERSION.as_bytes())?;
    out.bucket(b"key")?;
    reader.changes(&mut |sub, event| Ok(write_change(&mut out, sub, event)?))?;
    let compacted = reader.compacted();
    out.bucket(b"lease")?;
    state
        .leases
        .sort_unstable_by_key(|(id, _)| id.to_be_bytes());
    for (id, ttl) in state.leases {
        out.pair(&id.to_be_bytes(), &Lease { id, ttl }.encode_to_vec())?;
    }
    write_position(&mut out, &view.position, compacted)?;
    Ok(out.finish()?)
}

/// Where a change is: its revision, and which change of that it is.
fn place(revision: Revision, sub: u32) -> Vec<u8> {
    let sub = i64::from(sub).to_be_bytes();
    [&revision.to_be_bytes()[..], b"_", &sub].concat()
}

fn write_change(out: &mut Writer<'_>, sub: u32, event: Event) -> std::io::Result<()> {
    let mut place = place(event.kv.mod_revision, sub);
    let kv = match event.kind {
        EventKind::Put => event.kv.into(),
        EventKind::Delete => {
            place.push(TOMBSTONE);
            mvccpb::KeyValue {
                key: event.kv.key,
                ..mvccpb::KeyValue::default()
            }
        }
    };
    out.pair(&place, &kv.encode_to_vec())
}

fn write_position(
    out: &mut Writer<'_>,
    position: &Position,
    compacted: Revision,
) -> std::io::Result<()> {
    out.bucket(b"members")?;
    let members = position.membership.nodes().map(|(id, member)| {
        let mut told = json!({"id": id, "peerURLs": member.peer_urls, "name": member.name});
        if !member.client_urls.is_empty() {
            told["clientURLs"] = json!(member.client_urls);
        }
        if member.learner {
            told["isLearner"] = json!(true);
        }
        (format!("{id:x}"), told.to_string())
    });
    let members: BTreeSet<_> = members.collect();
    for (id, member) in members {
        out.pair(id.as_bytes(), member.as_bytes())?;
    }
    out.bucket(b"members_removed")?;
    out.bucket(b"meta")?;
    let (index, term) = position
        .applied
        .map_or((0, 0), |at| (at.index, at.leader_id.term));
    out.pair(b"consistent_index", &index.to_be_bytes())?;
    if compacted > 0 {
        for name in COMPACTED {
            out.pair(name, &place(compacted, 0))?;
        }
    }
    out.pair(b"term", &term.to_be_bytes())
}

/// Fills an empty state; returns its revision, and about how many bytes its rows take.
pub(super) fn read(from: &Bolt, txn: &WriteTransaction) -> netpipe_base::Result<(Revision, u64)> {
    let mut compacted = 0;
    from.bucket(b"meta", &mut |name, value| {
        if COMPACTED.contains(&name) {
            // etcd ends at its next start what it had begun.
            compacted = compacted.max(number(value)?);
        }
        Ok(())
    })?;
    let mut into = Import::begin(txn, compacted)?;
    let mut last = 0;
    from.bucket(b"key", &mut |place, value| {
        last = number(place)?;
        let sub = place.get(9..).map(number).transpose()?;
        let sub = sub.and_then(|sub| u32::try_from(sub).ok());
        let sub = sub.ok_or_else(|| damaged("a revision is cut off"))?;
        let kv = KeyValue::from(decode::<mvccpb::KeyValue>(value)?);
        if kv.key.is_empty() {
            // `etcdutl snapshot restore --bump-revision` leaves a revision of nothing.
            return Ok(());
        }
        let mod_revision = last;
        let event = match place.get(17) {
            Some(&TOMBSTONE) => Event::delete(kv.key, last, None),
            _ => Event::put(KeyValue { mod_revision, ..kv }, None),
        };
        Ok(into.change(sub, &event)?)
    })?;
    from.bucket(b"lease", &mut |_, value| {
        let lease: Lease = decode(value)?;
        Ok(into.lease(lease.id, lease.ttl)?)
    })?;
    read_system(from, &mut into)?;
    Ok(into.finish(last)?)
}

/// Reads what is not keys: alarms, users and roles.
fn read_system(from: &Bolt, into: &mut Import<'_>) -> netpipe_base::Result<()> {
    let mut alarms = Alarms::new();
    from.bucket(b"alarm", &mut |alarm, _| {
        alarms.extend(Alarm::from_proto(&decode(alarm)?));
        Ok(())
    })?;
    into.system(ALARMS, &alarms::encode(&alarms)?)?;
    let (mut enabled, mut revision) = (false, 0);
    from.bucket(b"auth", &mut |name, value| {
        match name {
            AUTH_ENABLED => enabled = value == [1],
            AUTH_REVISION => revision = number(value)?.unsigned_abs(),
            _ => {}
        }
        Ok(())
    })?;
    if revision > AuthState::default().revision() {
        let row = settings(enabled, revision);
        into.system(&[AUTH, SETTINGS].concat(), &row)?;
    }
    for (bucket, prefix) in [(b"authRoles", ROLE), (b"authUsers", USER)] {
        from.bucket(bucket, &mut |name, row| {
            Ok(into.system(&[AUTH, prefix, name].concat(), row)?)
        })?;
    }
    Ok(())
}

fn number(row: &[u8]) -> netpipe_base::Result<i64> {
    let number = row.first_chunk().map(|bytes| i64::from_be_bytes(*bytes));
    let number = number.filter(|number| *number >= 0);
    number.ok_or_else(|| damaged("a number is cut off"))
}

fn decode<M: Message + Default>(bytes: &[u8]) -> netpipe_base::Result<M> {
    M::decode(bytes).or_failed(|| "the snapshot is damaged: a row cannot be read".into())
}

fn damaged(why: &str) -> Error {
    Error::failed(format!("the snapshot is damaged: {why}"))
}
