//! A cluster made of what there is: of a snapshot's file, or of the data of one member after a
//! majority is lost.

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
use crate::state_machine::{self, AppliedLogIdAndMembership, StateMachine};
use crate::{MemberId, RaftMember, TypeConfig};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_store::Revision;
use netpipe_store::bolt::{self, BoltReader};

/// How many entries are read from the log at once.
const REPLAY_BATCH_ENTRIES: u64 = 1000;

/// Where in the log a state is that begins a cluster: not at its begin, so that who has less is
/// sent the state.
const INITIAL_LOG_INDEX: u64 = 1;

/// Makes the data of a member that begins a cluster of a snapshot's file (etcdctl: `snapshot
/// restore`). All members that begin it are made of the same file and the same words. Returns the
/// revision of the last change.
pub fn restore_member_from_snapshot(
    file: &Path,
    unsummed: bool,
    config: &MemberConfig,
) -> Result<Revision> {
    let directory = &config.data_dir;
    require_unused_data_dir(directory)?;
    let database = BoltReader::open(file)?;
    if !bolt::verify_snapshot_sha256_if_present(file)? && !unsummed {
        return Err(
            Error::failed(format!("`{}` has no checksum at its end", file.display())).with_hint(
                "if it is a copy of a database that no server had open: pass --skip-hash-check",
            ),
        );
    }
    let (own, members) = start::own_id_and_initial_members(config)?;
    let existed = directory.exists();
    let _lock = DataDirLock::acquire(directory)?;
    // Somebody else may have used it while the file was read.
    require_unused_data_dir(directory)?;
    delete_files_except_lock(directory);
    let made = state_machine::restore_from_snapshot(
        &database,
        directory,
        &initial_applied_position(&members),
    )
    .map_err(|error| error.with_prefix(&file.display().to_string()))
    .and_then(|revision| {
        let cluster = super::super::ids::hash_member_ids_to_cluster_id(members.keys().copied());
        MemberBootstrapRecord::new(cluster, own, config, members).write(directory)?;
        if let Some(elsewhere) = &config.log_dir {
            log_dir::ensure_external_log_dir(directory, elsewhere)?;
        }
        Ok(revision)
    });
    if made.is_err() {
        delete_files_except_lock(directory);
        let _ = fs::remove_file(directory.join(DataDirLock::FILE_NAME));
        if !existed {
            let _ = fs::remove_dir(directory);
        }
    }
    made
}

/// Refuses a directory that has anything but what a restoration leaves that was killed: a state
/// without the name of its member is nobody's.
fn require_unused_data_dir(directory: &Path) -> Result<()> {
    let begun = |name: &OsStr| {
        name == DataDirLock::FILE_NAME
            || is_temp_identity_file(name)
            || state_machine::is_state_or_partial_file_name(name)
    };
    if list_file_names(directory).all(|name| begun(&name)) {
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

fn list_file_names(directory: &Path) -> impl Iterator<Item = OsString> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name())
}

/// The place in the log of a cluster that these members begin.
pub(super) fn initial_applied_position(
    members: &BTreeMap<MemberId, RaftMember>,
) -> AppliedLogIdAndMembership {
    let at = LogId::new(CommittedLeaderIdOf::<TypeConfig>::new(0), INITIAL_LOG_INDEX);
    let voters: BTreeSet<MemberId> = members.keys().copied().collect();
    let membership = Membership::new_with_defaults(vec![voters], []);
    let membership = Membership::new(membership.get_joint_config().clone(), members.clone())
        .unwrap_or(membership);
    AppliedLogIdAndMembership {
        applied: Some(at),
        membership: StoredMembershipOf::<TypeConfig>::new(Some(at), membership),
    }
}

/// Has a member be the only one of its cluster, with all that its log has. Entries that no
/// majority had are kept too: nobody can tell them from those that were acknowledged.
pub(super) async fn force_single_member_cluster(
    config: &MemberConfig,
    identity: &MemberBootstrapRecord,
    machine: &StateMachine,
    log: &mut RaftLog,
) -> Result<()> {
    let last = apply_remaining_log_entries(machine, log)
        .await
        .or_fail_with(|| format!("cannot read the log in {}", config.data_dir.display()))?;
    let Some(last) = last else {
        return Ok(());
    };
    let own = identity.member;
    let members = machine.applied_position().membership;
    if members.nodes().all(|(id, _)| *id == own) {
        return Ok(());
    }
    let member = RaftMember {
        learner: false,
        ..members.get_node(&own).cloned().unwrap_or_default()
    };
    let alone = BTreeMap::from([(own, member)]);
    let membership = Membership::new(vec![BTreeSet::from([own])], alone)
        .or_fail_with(|| "cannot create a cluster from this member".into())?;
    let position = AppliedLogIdAndMembership {
        applied: Some(last),
        membership: StoredMembershipOf::<TypeConfig>::new(Some(last), membership),
    };
    // A crash leaves the state at the one position or at the other.
    let moved = machine.rewrite_applied_position(position).await;
    moved.or_fail_with(|| format!("cannot write the state in {}", config.data_dir.display()))?;
    let purged = log.purge(last).await;
    purged.or_fail_with(|| "cannot cut the log".into())
}

/// Applies what the log has and the state has not; returns the last entry of both.
pub(super) async fn apply_remaining_log_entries(
    machine: &StateMachine,
    log: &mut RaftLog,
) -> io::Result<Option<LogIdOf<TypeConfig>>> {
    let mut machine = machine.clone();
    let end = log
        .get_log_state()
        .await?
        .last_log_id
        .map_or(0, |id| id.index);
    loop {
        let next = machine
            .applied_position()
            .applied
            .map_or(0, |id| id.index + 1);
        if next > end || end == 0 {
            return Ok(machine.applied_position().applied);
        }
        let entries = log
            .try_get_log_entries(next..=end.min(next + REPLAY_BATCH_ENTRIES))
            .await?;
        if entries.is_empty() {
            return Err(io::Error::other(format!("there is no entry {next}")));
        }
        let entries = entries.into_iter().map(|entry| Ok((entry, None)));
        machine.apply(futures_util::stream::iter(entries)).await?;
    }
}
