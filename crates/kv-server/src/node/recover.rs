//! Disaster recovery for a cluster that has lost its majority: `netpipe kv snapshot restore`, and
//! `netpipe kv serve --force-new-cluster`.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::path::Path;

use openraft::alias::{CommittedLeaderIdOf, LogIdOf, StoredMembershipOf};
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _, RaftStateMachine as _};
use openraft::{LogId, Membership};

use super::identity::{DataDirLock, MemberBootstrapRecord, is_temp_identity_file};
use super::{log_dir, start};
use crate::config::MemberConfig;
use crate::log::RaftLog;
use crate::state_machine::{self, AppliedLogPosition, StateMachine};
use crate::{MemberId, RaftMember, TypeConfig};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_store::Revision;
use netpipe_store::bolt::{self, BoltReader};

/// Roughly how many entries are read from the log at once.
const REPLAY_BATCH_ENTRIES: u64 = 1000;

/// The log index of a restored or imported state. It is above 0, so that a member with an empty log
/// is sent the state as a snapshot.
const INITIAL_LOG_INDEX: u64 = 1;
/// The Raft term of that state, before any election.
const INITIAL_TERM: u64 = 0;

/// Creates a founding member's data directory from a snapshot file (`etcdctl snapshot restore`),
/// and returns the snapshot's revision. All founding members must be restored from the same file,
/// with matching cluster flags.
pub fn restore_member_from_snapshot(
    file: &Path,
    skip_hash_check: bool,
    config: &MemberConfig,
) -> Result<Revision> {
    let directory = &config.data_dir;
    require_unused_data_dir(directory)?;

    let database = BoltReader::open(file)?;
    check_snapshot_checksum(file, skip_hash_check)?;

    let (own_id, members) = start::own_id_and_initial_members(config)?;
    let dir_existed = directory.exists();
    let _lock = DataDirLock::acquire(directory)?;
    // Check again under the lock: another process may have used the directory while the snapshot
    // was read.
    require_unused_data_dir(directory)?;
    delete_files_except_lock(directory);

    let result = write_restored_member(&database, file, config, own_id, members);
    if result.is_err() {
        undo_failed_restore(directory, dir_existed);
    }
    result
}

/// Makes this member the only member of its cluster, after applying its whole log. Uncommitted
/// entries are applied too, because they cannot be distinguished from acknowledged entries.
pub(super) async fn force_single_member_cluster(
    config: &MemberConfig,
    identity: &MemberBootstrapRecord,
    machine: &StateMachine,
    log: &mut RaftLog,
) -> Result<()> {
    // A member without entries, or without peers, needs no change.
    let last_log_id = apply_remaining_log_entries(machine, log)
        .await
        .or_fail_with(|| format!("cannot read the log in {}", config.data_dir.display()))?;
    let Some(last_log_id) = last_log_id else {
        return Ok(());
    };

    let own_id = identity.member;
    let old_membership = machine.applied_log_id_and_membership().membership;
    if old_membership.nodes().all(|(id, _)| *id == own_id) {
        return Ok(());
    }

    let own_entry = old_membership.get_node(&own_id).cloned().unwrap_or_default();
    let sole_voter = RaftMember { learner: false, ..own_entry };
    let membership =
        Membership::new(vec![BTreeSet::from([own_id])], BTreeMap::from([(own_id, sole_voter)]))
            .or_fail_with(|| "cannot create a cluster from this member".into())?;
    let position = AppliedLogPosition {
        applied: Some(last_log_id),
        membership: StoredMembershipOf::<TypeConfig>::new(Some(last_log_id), membership),
    };

    // The rewrite is atomic: a crash leaves either the old membership or the new.
    machine
        .rebuild_db_with_log_id_and_membership(position)
        .await
        .or_fail_with(|| format!("cannot write the state in {}", config.data_dir.display()))?;
    // The log's entries name the other members, so they must not be read again.
    log.purge(last_log_id).await.or_fail_with(|| "cannot cut the log".into())
}

fn check_snapshot_checksum(file: &Path, may_be_missing: bool) -> Result<()> {
    let has_checksum = bolt::verify_snapshot_sha256_if_present(file)?;
    if has_checksum || may_be_missing {
        return Ok(());
    }
    Err(Error::failed(format!("`{}` has no checksum at its end", file.display()))
        .with_hint("if it is a copy of a database that no server had open: pass --skip-hash-check"))
}

fn undo_failed_restore(directory: &Path, dir_existed: bool) {
    delete_files_except_lock(directory);
    let _ = fs::remove_file(directory.join(DataDirLock::FILE_NAME));
    if !dir_existed {
        let _ = fs::remove_dir(directory);
    }
}

/// Writes the state from the snapshot `file` and the member's identity into the data directory.
/// Returns the snapshot's revision.
fn write_restored_member(
    database: &BoltReader,
    file: &Path,
    config: &MemberConfig,
    own_id: MemberId,
    members: BTreeMap<MemberId, RaftMember>,
) -> Result<Revision> {
    let directory = &config.data_dir;
    let position = build_initial_log_id_and_membership(&members);
    let revision = state_machine::restore_from_snapshot(database, directory, &position)
        .map_err(|error| error.with_prefix(&file.display().to_string()))?;

    let cluster = crate::ids::hash_member_ids_to_cluster_id(members.keys().copied());
    MemberBootstrapRecord::new(cluster, own_id, config, members).write(directory)?;
    if let Some(external_dir) = &config.log_dir {
        log_dir::ensure_external_log_dir(directory, external_dir)?;
    }
    Ok(revision)
}

/// Fails unless the directory is empty, or has only the leftovers of an interrupted restore. A
/// state file without an identity file is such a leftover. An unreadable directory counts as empty.
fn require_unused_data_dir(directory: &Path) -> Result<()> {
    let is_leftover = |name: &OsStr| {
        name == DataDirLock::FILE_NAME
            || is_temp_identity_file(name)
            || state_machine::is_state_or_partial_file_name(name)
    };
    if list_file_names(directory).all(|name| is_leftover(&name)) {
        return Ok(());
    }

    Err(Error::conflict(format!(
        "data-dir \"{}\" not empty or could not be read",
        directory.display()
    ))
    .with_hint("specify another --data-dir, or move this one away"))
}

fn delete_files_except_lock(directory: &Path) {
    for name in list_file_names(directory).filter(|name| name != DataDirLock::FILE_NAME) {
        let _ = fs::remove_file(directory.join(name));
    }
}

/// Lists the readable entries of `directory`. A missing or unreadable directory counts as empty.
fn list_file_names(directory: &Path) -> impl Iterator<Item = OsString> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    entries.filter_map(io::Result::ok).map(|entry| entry.file_name())
}

pub(super) fn build_initial_log_id_and_membership(
    members: &BTreeMap<MemberId, RaftMember>,
) -> AppliedLogPosition {
    let log_id =
        LogId::new(CommittedLeaderIdOf::<TypeConfig>::new(INITIAL_TERM), INITIAL_LOG_INDEX);
    let voters: BTreeSet<MemberId> = members.keys().copied().collect();
    let ids_only = Membership::new_with_defaults(vec![voters], []);
    // Add the members' names and URLs. `Membership::new` can fail, so `ids_only` is the fallback.
    let membership =
        Membership::new(ids_only.get_joint_config().clone(), members.clone()).unwrap_or(ids_only);
    AppliedLogPosition {
        applied: Some(log_id),
        membership: StoredMembershipOf::<TypeConfig>::new(Some(log_id), membership),
    }
}

/// Applies all log entries that the state machine lacks. Returns the id of the last applied entry.
pub(super) async fn apply_remaining_log_entries(
    machine: &StateMachine,
    log: &mut RaftLog,
) -> io::Result<Option<LogIdOf<TypeConfig>>> {
    let mut machine = machine.clone();
    let last_index = log.get_log_state().await?.last_log_id.map_or(0, |id| id.index);
    // A log without entries also has the last index 0.
    let is_log_empty = last_index == 0;

    loop {
        let next_index =
            machine.applied_log_id_and_membership().applied.map_or(0, |id| id.index + 1);
        if is_log_empty || next_index > last_index {
            return Ok(machine.applied_log_id_and_membership().applied);
        }

        let batch_end = last_index.min(next_index + REPLAY_BATCH_ENTRIES);
        let entries = log.try_get_log_entries(next_index..=batch_end).await?;
        if entries.is_empty() {
            return Err(io::Error::other(format!("there is no entry {next_index}")));
        }
        // Each entry has no responder (`None`), because no client waits for its result.
        let entries = entries.into_iter().map(|entry| Ok((entry, None)));
        machine.apply(futures_util::stream::iter(entries)).await?;
    }
}
