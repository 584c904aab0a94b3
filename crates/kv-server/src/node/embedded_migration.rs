//! The store of one host alone becomes the first member of a cluster, and back.
//!
//! The file of the embedded store changes places with one that is none, in one system call, so
//! that no process finds it missing and makes an empty one: who writes to it at that moment has
//! written to the file that is taken over, and who comes later is refused.

use std::fs;
use std::path::Path;

use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};

use super::identity::{DataDirLock, MemberBootstrapRecord};
use super::{log_dir, recover};
use crate::config::{InitialClusterState, MemberConfig};
use crate::state_machine::{self, QuotaAndAuthConfig, StateMachine};
use netpipe_base::file::{self, sync_dir};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_store::local::STORE_FILE_NAME;
use netpipe_store::local::takeover::{PLACEHOLDER_FILE_TEXT, is_taken_over_by_member};
use netpipe_store::{Kv as _, LocalKv};

/// Where the file of an embedded store is kept that was taken over.
const MIGRATED_STORE_DIR: &str = "kv.taken";

/// Takes over the store of the host, if it has one, as the state of a cluster's first member.
pub(super) fn migrate_store_to_first_member(
    config: &MemberConfig,
    identity: &MemberBootstrapRecord,
) -> Result<()> {
    let Some(state_dir) = &config.local else {
        return Ok(());
    };
    let failed = || cannot_take_over_message(state_dir);
    let taken = state_dir.join(MIGRATED_STORE_DIR);
    let new = taken.join("note");
    let store = taken.join(STORE_FILE_NAME);
    if !is_taken_over_by_member(state_dir) {
        let alone = config.bootstrap == InitialClusterState::New && identity.begins.len() == 1;
        replace_store_with_marker(state_dir, &new, alone)?;
    }
    if new.exists() {
        fs::rename(&new, &store)
            .and_then(|()| sync_dir(&taken))
            .or_fail_with(failed)?;
    }
    if !store.exists() {
        return Ok(());
    }
    // Made by a start that was cut off before the member was one.
    file::remove_if_exists(&config.data_dir.join(state_machine::STATE_FILE))?;
    let store = LocalKv::open(&taken)?;
    state_machine::import_embedded_store(
        &store,
        &config.data_dir,
        &recover::initial_applied_position(&identity.begins),
    )
}

fn cannot_take_over_message(state_dir: &Path) -> String {
    format!("cannot take over the store in {}", state_dir.display())
}

/// Puts a note where the host has its store, which is then where the note was, at `new`. Only a
/// member that begins its cluster `alone` may have a store to bring.
fn replace_store_with_marker(state_dir: &Path, new: &Path, alone: bool) -> Result<()> {
    let failed = || cannot_take_over_message(state_dir);
    let here = state_dir.join(STORE_FILE_NAME);
    // The agent makes a store as soon as it runs; its leased keys are no records.
    if !alone && here.exists() {
        let all = LocalKv::open_read_only(state_dir).get_prefix(b"")?;
        if all.iter().all(|pair| pair.lease != 0) {
            fs::remove_file(&here).or_fail_with(failed)?;
        }
    }
    let there = here.exists();
    if there && !alone {
        return Err(Error::conflict(format!(
            "this host has a store of its own in {}, and a cluster can start with the store of \
             only one host",
            state_dir.display()
        ))
        .with_hint("start a cluster of one on the host whose records you want to keep, and add the other hosts to it")
        .with_hint(format!("or, if nothing in it is needed: mv {0} {0}.old", here.display())));
    }
    let taken = state_dir.join(MIGRATED_STORE_DIR);
    fs::create_dir_all(&taken).or_fail_with(failed)?;
    fs::write(new, PLACEHOLDER_FILE_TEXT).or_fail_with(failed)?;
    let how = if there {
        RenameFlags::RENAME_EXCHANGE
    } else {
        RenameFlags::RENAME_NOREPLACE
    };
    renameat2(AT_FDCWD, new, AT_FDCWD, &here, how).or_fail_with(failed)?;
    sync_dir(&taken)
        .and_then(|()| sync_dir(state_dir))
        .or_fail_with(failed)
}

/// Makes the store of the host of what its member has, which must have stopped.
pub async fn migrate_to_embedded_store(state_dir: &Path, data_dir: &Path) -> Result<()> {
    let failed = || format!("cannot create the store in {}", state_dir.display());
    if !state_machine::has_state_file(data_dir) {
        return Err(Error::not_found(format!(
            "there is no member data in {}",
            data_dir.display()
        )));
    }
    let lock = DataDirLock::acquire(data_dir)?;
    replay_member_raft_log_and_checkpoint(data_dir, failed).await?;
    let here = state_dir.join(STORE_FILE_NAME);
    let back = state_dir.join("kv.back");
    let taken = is_taken_over_by_member(state_dir);
    if here.exists() && !taken {
        return Err(
            Error::conflict(format!("there is a store at {}", here.display())).with_hint(format!(
                "if it is not needed: mv {0} {0}.old",
                here.display()
            )),
        );
    }
    file::none_if_not_found(fs::remove_dir_all(&back)).or_fail_with(failed)?;
    fs::create_dir_all(&back).or_fail_with(failed)?;
    state_machine::export_to_embedded_store(data_dir, &back)?;
    fs::rename(back.join(STORE_FILE_NAME), &here)
        .and_then(|()| sync_dir(state_dir))
        .or_fail_with(failed)?;
    rename_member_data_dir_to_old(data_dir)
        .and_then(|()| fs::remove_dir_all(&back))
        .or_fail_with(failed)?;
    if taken {
        let _ = fs::remove_dir_all(state_dir.join(MIGRATED_STORE_DIR));
    }
    drop(lock);
    Ok(())
}

/// Has all that a member's log says in the file of its state.
async fn replay_member_raft_log_and_checkpoint(
    data_dir: &Path,
    failed: impl Fn() -> String,
) -> Result<()> {
    let machine = StateMachine::open(data_dir, &QuotaAndAuthConfig::default())?;
    let mut log = crate::log::RaftLog::open(&log_dir::resolve_log_dir(data_dir)?)?;
    recover::apply_remaining_log_entries(&machine, &mut log)
        .await
        .or_fail_with(&failed)?;
    machine.write_checkpoint().await.or_fail_with(failed)
}

/// Keeps the data of a member that is none any more where it is not taken for one again.
fn rename_member_data_dir_to_old(data_dir: &Path) -> std::io::Result<()> {
    log_dir::delete_external_log(data_dir);
    let old = data_dir.with_extension("old");
    file::none_if_not_found(fs::remove_dir_all(&old))?;
    fs::rename(data_dir, &old)
}
