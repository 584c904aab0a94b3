//! Moves a host's data from its embedded store into the first member of a cluster, and back.
//!
//! The store's file is atomically exchanged with a placeholder, so that no process finds it missing
//! and creates a second store. Later openers are rejected; a write that is under way goes to the
//! old file, and is imported. After a crash, the migration continues where it stopped.

use std::fs;
use std::path::Path;

use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};

use super::identity::{DataDirLock, MemberBootstrapRecord};
use super::{log_dir, recover};
use crate::config::{InitialClusterState, MemberConfig};
use crate::state_machine::{self, StateMachine, StateMachineConfig};
use netpipe_base::file::{self, sync_dir};
use netpipe_base::{Error, Result, ResultExt as _, command, path_word};
use netpipe_store::local::STORE_FILE_NAME;
use netpipe_store::local::takeover::{
    PLACEHOLDER_FILE_TEXT, is_embedded_store_taken_over_by_server,
};
use netpipe_store::{Kv as _, LocalKv};

/// The subdirectory that keeps the embedded store's file after a member has imported it.
const MIGRATED_STORE_DIR: &str = "kv.taken";
/// The file in `MIGRATED_STORE_DIR` that is exchanged with the store's file. It is the placeholder
/// before the exchange, and the store after it.
const SWAP_FILE_NAME: &str = "note";
/// The subdirectory in which the embedded store is rebuilt from a member's data.
const EXPORT_DIR: &str = "kv.back";

/// Replaces the host's embedded store with a placeholder, and imports the store's data, if any, as
/// the state of the cluster's first member.
///
/// What happens depends on the host:
/// - It has no store: the placeholder is installed, and there is nothing to import.
/// - It has a store, and this member founds a cluster alone: the store is swapped out and imported.
/// - It has a store, and this member joins a cluster or founds one with others: a store without
///   lasting records is deleted, and any other is an error.
///
/// Does nothing without `config.local_state_dir`, as when the user passed `--data-dir`.
pub(super) fn migrate_store_to_first_member(
    config: &MemberConfig,
    bootstrap_record: &MemberBootstrapRecord,
) -> Result<()> {
    let Some(state_dir) = &config.local_state_dir else {
        return Ok(());
    };

    // If the placeholder is there already, an earlier start has got past the exchange.
    if !is_embedded_store_taken_over_by_server(state_dir) {
        // A member that joins a cluster, or founds one together with others, must start with the
        // same data as they do, so it cannot bring records of its own.
        let is_sole_founder = config.bootstrap == InitialClusterState::New
            && bootstrap_record.initial_members.len() == 1;
        if !is_sole_founder {
            delete_store_if_only_leased_keys(state_dir)?;
        }

        // Swap an existing store out. Otherwise refuse to replace anything, in case another process
        // has just created a store.
        let rename_flags = if is_sole_founder && state_dir.join(STORE_FILE_NAME).exists() {
            RenameFlags::RENAME_EXCHANGE
        } else {
            RenameFlags::RENAME_NOREPLACE
        };
        replace_store_file_with_placeholder(state_dir, rename_flags)?;
    }

    // The remaining steps go by the files that exist, so they also finish a migration that a crash
    // has interrupted.
    let migrated_dir = state_dir.join(MIGRATED_STORE_DIR);
    rename_swapped_store(&migrated_dir).or_fail_with(|| cannot_take_over_message(state_dir))?;
    if migrated_dir.join(STORE_FILE_NAME).exists() {
        import_old_store_into_state_file(&migrated_dir, &config.data_dir, bootstrap_record)?;
    }
    Ok(())
}

/// Ensures that a member whose cluster starts with other data has no embedded store. Deletes a
/// store in which all keys have leases, and fails for any other.
fn delete_store_if_only_leased_keys(state_dir: &Path) -> Result<()> {
    // The netpipe agent creates a store as soon as it runs. A store that has only leased keys holds
    // no lasting records, so it can be deleted.
    let store_path = state_dir.join(STORE_FILE_NAME);
    if store_path.exists() && has_only_leased_keys(state_dir)? {
        fs::remove_file(&store_path).or_fail_with(|| cannot_take_over_message(state_dir))?;
    }

    if store_path.exists() {
        return Err(host_already_has_store_error(state_dir, &store_path));
    }
    Ok(())
}

/// Returns whether every key in the embedded store has a lease, and so expires unless it is
/// renewed. An empty store counts too.
fn has_only_leased_keys(state_dir: &Path) -> Result<bool> {
    let pairs = LocalKv::open_read_only(state_dir).get_prefix(b"")?;
    // The lease id 0 means that the key has no lease.
    Ok(pairs.iter().all(|pair| pair.lease != 0))
}

/// Writes the placeholder as `SWAP_FILE_NAME`, and atomically puts it in the store's place.
/// `rename_flags` says what happens to an existing store.
fn replace_store_file_with_placeholder(state_dir: &Path, rename_flags: RenameFlags) -> Result<()> {
    let error_message = || cannot_take_over_message(state_dir);
    let migrated_dir = state_dir.join(MIGRATED_STORE_DIR);
    let swap_path = migrated_dir.join(SWAP_FILE_NAME);
    fs::create_dir_all(&migrated_dir).or_fail_with(error_message)?;
    fs::write(&swap_path, PLACEHOLDER_FILE_TEXT).or_fail_with(error_message)?;

    let store_path = state_dir.join(STORE_FILE_NAME);
    renameat2(AT_FDCWD, &swap_path, AT_FDCWD, &store_path, rename_flags)
        .or_fail_with(error_message)?;
    // The rename has changed both directories, so both are synced.
    sync_dir(&migrated_dir).and_then(|()| sync_dir(state_dir)).or_fail_with(error_message)
}

fn rename_swapped_store(migrated_dir: &Path) -> std::io::Result<()> {
    let swap_path = migrated_dir.join(SWAP_FILE_NAME);
    if !swap_path.exists() {
        return Ok(());
    }
    fs::rename(&swap_path, migrated_dir.join(STORE_FILE_NAME))?;
    sync_dir(migrated_dir)
}

fn import_old_store_into_state_file(
    migrated_dir: &Path,
    data_dir: &Path,
    bootstrap_record: &MemberBootstrapRecord,
) -> Result<()> {
    // Delete any state file left by an import that was interrupted.
    file::remove_if_exists(&data_dir.join(state_machine::STATE_FILE))?;

    let store = LocalKv::open(migrated_dir)?;
    // The imported state starts at the same place in the Raft log as that of any new cluster.
    let applied_position =
        recover::build_initial_log_id_and_membership(&bootstrap_record.initial_members);
    state_machine::import_embedded_store(&store, data_dir, &applied_position)
}

fn cannot_take_over_message(state_dir: &Path) -> String {
    format!("cannot take over the store in {}", state_dir.display())
}

fn host_already_has_store_error(state_dir: &Path, store_path: &Path) -> Error {
    Error::conflict(format!(
        "this host has a store of its own in {}, and a cluster can start with the store of \
             only one host",
        state_dir.display()
    ))
    .with_hint(
        "start a cluster of one on the host whose records you want to keep, and add the \
             other hosts to it",
    )
    .with_hint(format!(
        "or, if nothing in it is needed: {}",
        command!("mv", path_word(store_path), format!("{}.old", path_word(store_path)))
    ))
}

/// Recreates the host's embedded store from its member's data. The member must be stopped.
pub async fn migrate_to_embedded_store(state_dir: &Path, data_dir: &Path) -> Result<()> {
    if !state_machine::has_state_file(data_dir) {
        return Err(Error::not_found(format!("there is no member data in {}", data_dir.display())));
    }

    // A running member holds this lock. A stopped member's state file may lag behind its log, so
    // the file is brought up to date before it is exported.
    let lock = DataDirLock::acquire(data_dir)?;
    update_state_file_from_log(state_dir, data_dir).await?;

    // Do not overwrite a real store; only the placeholder may be replaced.
    let store_path = state_dir.join(STORE_FILE_NAME);
    let has_placeholder = is_embedded_store_taken_over_by_server(state_dir);
    if store_path.exists() && !has_placeholder {
        return Err(Error::conflict(format!("there is a store at {}", store_path.display()))
            .with_hint(format!(
                "if it is not needed: {}",
                command!("mv", path_word(&store_path), format!("{}.old", path_word(&store_path)))
            )));
    }
    create_embedded_store_from_state_file(state_dir, data_dir)?;

    rename_member_data_dir_to_old(data_dir)
        .and_then(|()| fs::remove_dir_all(state_dir.join(EXPORT_DIR)))
        .or_fail_with(|| cannot_create_message(state_dir))?;
    if has_placeholder {
        let _ = fs::remove_dir_all(state_dir.join(MIGRATED_STORE_DIR));
    }

    drop(lock);
    Ok(())
}

async fn update_state_file_from_log(state_dir: &Path, data_dir: &Path) -> Result<()> {
    let error_message = || cannot_create_message(state_dir);
    let state_machine = StateMachine::open(data_dir, &StateMachineConfig::default())?;
    let mut log = crate::log::RaftLog::open(&log_dir::resolve_log_dir(data_dir)?)?;
    recover::apply_remaining_log_entries(&state_machine, &mut log)
        .await
        .or_fail_with(error_message)?;
    state_machine.write_checkpoint().await.or_fail_with(error_message)
}

/// Builds the embedded store in `EXPORT_DIR` and moves it into place, so that it appears atomically.
fn create_embedded_store_from_state_file(state_dir: &Path, data_dir: &Path) -> Result<()> {
    let error_message = || cannot_create_message(state_dir);
    let export_dir = state_dir.join(EXPORT_DIR);
    // An interrupted attempt may have left a partial export behind.
    file::none_if_not_found(fs::remove_dir_all(&export_dir)).or_fail_with(error_message)?;
    fs::create_dir_all(&export_dir).or_fail_with(error_message)?;

    state_machine::export_to_embedded_store(data_dir, &export_dir)?;
    fs::rename(export_dir.join(STORE_FILE_NAME), state_dir.join(STORE_FILE_NAME))
        .and_then(|()| sync_dir(state_dir))
        .or_fail_with(error_message)
}

fn cannot_create_message(state_dir: &Path) -> String {
    format!("cannot create the store in {}", state_dir.display())
}

/// Renames a former member's data directory to `NAME.old`, so that the member is not started again.
/// Deletes any earlier `NAME.old`, and the member's log if `--wal-dir` placed it elsewhere. If the
/// directory's name has an extension, `.old` replaces it.
fn rename_member_data_dir_to_old(data_dir: &Path) -> std::io::Result<()> {
    log_dir::delete_external_log(data_dir);
    let old_path = data_dir.with_extension("old");
    file::none_if_not_found(fs::remove_dir_all(&old_path))?;
    fs::rename(data_dir, &old_path)
}
