//! Migrates a host's embedded store (the local file that netpipe uses without a server) into the
//! first member of a cluster, and back.
//!
//! The store's file is atomically exchanged with a placeholder, so that no process finds the file
//! missing and creates an empty store. A concurrent writer still writes to the file being imported,
//! and later writers are rejected.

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

/// The subdirectory that keeps the embedded store's file after a member has imported it.
const MIGRATED_STORE_DIR: &str = "kv.taken";

/// Replaces the host's embedded store with a placeholder, and imports the store's data, if any, as
/// the state of the cluster's first member. Does nothing without `config.local_state_dir`.
pub(super) fn migrate_store_to_first_member(
    config: &MemberConfig,
    identity: &MemberBootstrapRecord,
) -> Result<()> {
    let Some(state_dir) = &config.local_state_dir else {
        return Ok(());
    };

    let error_message = || cannot_take_over_message(state_dir);
    let migrated_dir = state_dir.join(MIGRATED_STORE_DIR);
    // The placeholder is written to this path, and then swapped with the store's file. Afterwards,
    // this path holds the store.
    let swap_path = migrated_dir.join("note");
    let moved_store_path = migrated_dir.join(STORE_FILE_NAME);

    // Move the embedded store's file into `migrated_dir`. Skip any step that an earlier,
    // interrupted run has already done.
    if !is_taken_over_by_member(state_dir) {
        let is_sole_founder =
            config.bootstrap == InitialClusterState::New && identity.initial_members.len() == 1;
        replace_store_with_marker(state_dir, &swap_path, is_sole_founder)?;
    }
    if swap_path.exists() {
        fs::rename(&swap_path, &moved_store_path)
            .and_then(|()| sync_dir(&migrated_dir))
            .or_fail_with(error_message)?;
    }
    if !moved_store_path.exists() {
        return Ok(());
    }

    // Delete any state file left by an import that was interrupted.
    file::remove_if_exists(&config.data_dir.join(state_machine::STATE_FILE))?;
    let store = LocalKv::open(&migrated_dir)?;
    state_machine::import_embedded_store(
        &store,
        &config.data_dir,
        &recover::initial_applied_position(&identity.initial_members),
    )
}

fn cannot_take_over_message(state_dir: &Path) -> String {
    format!("cannot take over the store in {}", state_dir.display())
}

/// Replaces the host's embedded store file with a placeholder. If this member is the cluster's only
/// founder, any existing store is moved to `swap_path`. For other members, an existing store is
/// deleted if all its keys have leases, and is an error otherwise.
fn replace_store_with_marker(
    state_dir: &Path,
    swap_path: &Path,
    is_sole_founder: bool,
) -> Result<()> {
    let error_message = || cannot_take_over_message(state_dir);
    let store_path = state_dir.join(STORE_FILE_NAME);
    // The netpipe agent creates a store as soon as it runs. A store that has only leased keys holds
    // no lasting records, so it can be deleted.
    if !is_sole_founder && store_path.exists() {
        // The empty prefix selects all keys.
        let pairs = LocalKv::open_read_only(state_dir).get_prefix(b"")?;
        if pairs.iter().all(|pair| pair.lease != 0) {
            fs::remove_file(&store_path).or_fail_with(error_message)?;
        }
    }

    let store_exists = store_path.exists();
    if store_exists && !is_sole_founder {
        return Err(Error::conflict(format!(
            "this host has a store of its own in {}, and a cluster can start with the store of \
             only one host",
            state_dir.display()
        ))
        .with_hint(
            "start a cluster of one on the host whose records you want to keep, and add the \
             other hosts to it",
        )
        .with_hint(format!(
            "or, if nothing in it is needed: mv {0} {0}.old",
            store_path.display()
        )));
    }

    // Write the placeholder, and atomically put it in the store's place.
    let migrated_dir = state_dir.join(MIGRATED_STORE_DIR);
    fs::create_dir_all(&migrated_dir).or_fail_with(error_message)?;
    fs::write(swap_path, PLACEHOLDER_FILE_TEXT).or_fail_with(error_message)?;

    let rename_flags = if store_exists {
        RenameFlags::RENAME_EXCHANGE
    } else {
        RenameFlags::RENAME_NOREPLACE
    };
    renameat2(AT_FDCWD, swap_path, AT_FDCWD, &store_path, rename_flags)
        .or_fail_with(error_message)?;
    sync_dir(&migrated_dir)
        .and_then(|()| sync_dir(state_dir))
        .or_fail_with(error_message)
}

/// Recreates the host's embedded store from its member's data. The member must be stopped.
pub async fn migrate_to_embedded_store(state_dir: &Path, data_dir: &Path) -> Result<()> {
    let error_message = || format!("cannot create the store in {}", state_dir.display());
    if !state_machine::has_state_file(data_dir) {
        return Err(Error::not_found(format!(
            "there is no member data in {}",
            data_dir.display()
        )));
    }

    // Bring the member's state file up to date with its log.
    let lock = DataDirLock::acquire(data_dir)?;
    replay_member_raft_log_and_checkpoint(data_dir, error_message).await?;

    // Do not overwrite a real store; only the placeholder may be replaced.
    let store_path = state_dir.join(STORE_FILE_NAME);
    let export_dir = state_dir.join("kv.back");
    let was_migrated = is_taken_over_by_member(state_dir);
    if store_path.exists() && !was_migrated {
        return Err(
            Error::conflict(format!("there is a store at {}", store_path.display())).with_hint(
                format!("if it is not needed: mv {0} {0}.old", store_path.display()),
            ),
        );
    }

    // Export into a temporary directory, so that the store appears atomically.
    file::none_if_not_found(fs::remove_dir_all(&export_dir)).or_fail_with(error_message)?;
    fs::create_dir_all(&export_dir).or_fail_with(error_message)?;
    state_machine::export_to_embedded_store(data_dir, &export_dir)?;
    fs::rename(export_dir.join(STORE_FILE_NAME), &store_path)
        .and_then(|()| sync_dir(state_dir))
        .or_fail_with(error_message)?;

    // Retire the member's data, and delete the leftovers of both migrations.
    rename_member_data_dir_to_old(data_dir)
        .and_then(|()| fs::remove_dir_all(&export_dir))
        .or_fail_with(error_message)?;
    if was_migrated {
        let _ = fs::remove_dir_all(state_dir.join(MIGRATED_STORE_DIR));
    }

    drop(lock);
    Ok(())
}

/// Applies the rest of a member's log, and writes the result to its state file.
async fn replay_member_raft_log_and_checkpoint(
    data_dir: &Path,
    error_message: impl Fn() -> String,
) -> Result<()> {
    let machine = StateMachine::open(data_dir, &QuotaAndAuthConfig::default())?;
    let mut log = crate::log::RaftLog::open(&log_dir::resolve_log_dir(data_dir)?)?;
    recover::apply_remaining_log_entries(&machine, &mut log)
        .await
        .or_fail_with(&error_message)?;
    machine.write_checkpoint().await.or_fail_with(error_message)
}

/// Renames a former member's data directory to `NAME.old`, so that the member is not started again.
/// Deletes any earlier `NAME.old`, and the member's log if `--wal-dir` placed it elsewhere.
fn rename_member_data_dir_to_old(data_dir: &Path) -> std::io::Result<()> {
    log_dir::delete_external_log(data_dir);
    let old_path = data_dir.with_extension("old");
    file::none_if_not_found(fs::remove_dir_all(&old_path))?;
    fs::rename(data_dir, &old_path)
}
