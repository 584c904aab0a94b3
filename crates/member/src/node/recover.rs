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

use super::identity::{Identity, Lock, is_unfinished};
use super::{place, start};
use crate::config::Config;
use crate::log::Log;
use crate::machine::{self, Machine, Position};
use crate::{Member, MemberId, TypeConfig};
use netpipe_base::{Context as _, Error, Result};
use netpipe_store::Revision;
use netpipe_store::bolt::{self, Bolt};

/// How many entries are read from the log at once.
const BATCH: u64 = 1000;

/// Where in the log a state is that begins a cluster: not at its begin, so that who has less is
/// sent the state.
const FIRST: u64 = 1;

/// Makes the data of a member that begins a cluster of a snapshot's file (etcdctl: `snapshot
/// restore`). All members that begin it are made of the same file and the same words. Returns the
/// revision of the last change.
pub fn restore(file: &Path, unsummed: bool, config: &Config) -> Result<Revision> {
    let directory = &config.data_dir;
    refuse_used(directory)?;
    let database = Bolt::open(file)?;
    if !bolt::verify(file)? && !unsummed {
        return Err(
            Error::failed(format!("`{}` has no checksum at its end", file.display())).hint(
                "if it is a copy of a database that no server had open: pass --skip-hash-check",
            ),
        );
    }
    let (own, members) = start::founders(config)?;
    let existed = directory.exists();
    let _lock = Lock::take(directory)?;
    // Somebody else may have used it while the file was read.
    refuse_used(directory)?;
    empty(directory);
    let made = machine::restore(&database, directory, &founded(&members))
        .map_err(|error| error.while_doing(&file.display().to_string()))
        .and_then(|revision| {
            let cluster = super::super::ids::cluster(members.keys().copied());
            Identity::new(cluster, own, config, members).write(directory)?;
            if let Some(elsewhere) = &config.log_dir {
                place::put_log(directory, elsewhere)?;
            }
            Ok(revision)
        });
    if made.is_err() {
        empty(directory);
        let _ = fs::remove_file(directory.join(Lock::FILE));
        if !existed {
            let _ = fs::remove_dir(directory);
        }
    }
    made
}

/// Refuses a directory that has anything but what a restoration leaves that was killed: a state
/// without the name of its member is nobody's.
fn refuse_used(directory: &Path) -> Result<()> {
    let begun = |name: &OsStr| name == Lock::FILE || is_unfinished(name) || machine::is_state(name);
    if left(directory).all(|name| begun(&name)) {
        return Ok(());
    }
    Err(Error::conflict(format!(
        "data-dir \"{}\" not empty or could not be read",
        directory.display()
    ))
    .hint("specify another --data-dir, or move this one away"))
}

fn empty(directory: &Path) {
    for name in left(directory).filter(|name| name != Lock::FILE) {
        let _ = fs::remove_file(directory.join(name));
    }
}

fn left(directory: &Path) -> impl Iterator<Item = OsString> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name())
}

/// The place in the log of a cluster that these members begin.
pub(super) fn founded(members: &BTreeMap<MemberId, Member>) -> Position {
    let at = LogId::new(CommittedLeaderIdOf::<TypeConfig>::new(0), FIRST);
    let voters: BTreeSet<MemberId> = members.keys().copied().collect();
    let membership = Membership::new_with_defaults(vec![voters], []);
    let membership = Membership::new(membership.get_joint_config().clone(), members.clone())
        .unwrap_or(membership);
    Position {
        applied: Some(at),
        membership: StoredMembershipOf::<TypeConfig>::new(Some(at), membership),
    }
}

/// Has a member be the only one of its cluster, with all that its log has. Entries that no
/// majority had are kept too: nobody can tell them from those that were acknowledged.
pub(super) async fn force_new(
    config: &Config,
    identity: &Identity,
    machine: &Machine,
    log: &mut Log,
) -> Result<()> {
    let last = catch_up(machine, log)
        .await
        .or_failed(|| format!("cannot read the log in {}", config.data_dir.display()))?;
    let Some(last) = last else {
        return Ok(());
    };
    let own = identity.member;
    let members = machine.position().membership;
    if members.nodes().all(|(id, _)| *id == own) {
        return Ok(());
    }
    let member = Member {
        learner: false,
        ..members.get_node(&own).cloned().unwrap_or_default()
    };
    let alone = BTreeMap::from([(own, member)]);
    let membership = Membership::new(vec![BTreeSet::from([own])], alone)
        .or_failed(|| "cannot create a cluster from this member".into())?;
    let position = Position {
        applied: Some(last),
        membership: StoredMembershipOf::<TypeConfig>::new(Some(last), membership),
    };
    // A crash leaves the state at the one position or at the other.
    let moved = machine.move_to(position).await;
    moved.or_failed(|| format!("cannot write the state in {}", config.data_dir.display()))?;
    let purged = log.purge(last).await;
    purged.or_failed(|| "cannot cut the log".into())
}

/// Applies what the log has and the state has not; returns the last entry of both.
pub(super) async fn catch_up(
    machine: &Machine,
    log: &mut Log,
) -> io::Result<Option<LogIdOf<TypeConfig>>> {
    let mut machine = machine.clone();
    let end = log
        .get_log_state()
        .await?
        .last_log_id
        .map_or(0, |id| id.index);
    loop {
        let next = machine.position().applied.map_or(0, |id| id.index + 1);
        if next > end || end == 0 {
            return Ok(machine.position().applied);
        }
        let entries = log
            .try_get_log_entries(next..=end.min(next + BATCH))
            .await?;
        if entries.is_empty() {
            return Err(io::Error::other(format!("there is no entry {next}")));
        }
        let entries = entries.into_iter().map(|entry| Ok((entry, None)));
        machine.apply(futures_util::stream::iter(entries)).await?;
    }
}
