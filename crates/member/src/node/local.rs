//! The store of one host alone becomes the first member of a cluster, and back.
//!
//! The file of the embedded store changes places with one that is none, in one system call, so
//! that no process finds it missing and makes an empty one: who writes to it at that moment has
//! written to the file that is taken over, and who comes later is refused.

use std::fs;
use std::path::Path;

use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};

use super::identity::{Identity, Lock};
use super::{place, recover};
use crate::config::{Bootstrap, Config};
use crate::machine::{self, Machine, MachineOptions};
use netpipe_base::file::{self, sync_dir};
use netpipe_base::{Context as _, Error, Result};
use netpipe_store::local::FILE_NAME;
use netpipe_store::local::taken::{NOTE, was_taken};
use netpipe_store::{Kv as _, LocalKv};

/// Where the file of an embedded store is kept that was taken over.
const TAKEN: &str = "kv.taken";

/// Takes over the store of the host, if it has one, as the state of a cluster's first member.
pub(super) fn take_over(config: &Config, identity: &Identity) -> Result<()> {
    let Some(state_dir) = &config.local else {
        return Ok(());
    };
    let failed = || cannot_take_over(state_dir);
    let taken = state_dir.join(TAKEN);
    let (new, store) = (taken.join("note"), taken.join(FILE_NAME));
    if !was_taken(state_dir) {
        let alone = config.bootstrap == Bootstrap::New && identity.begins.len() == 1;
        leave_note(state_dir, &new, alone)?;
    }
    if new.exists() {
        fs::rename(&new, &store)
            .and_then(|()| sync_dir(&taken))
            .or_failed(failed)?;
    }
    if !store.exists() {
        return Ok(());
    }
    // Made by a start that was cut off before the member was one.
    file::remove(&config.data_dir.join(machine::FILE_NAME))?;
    let store = LocalKv::open(&taken)?;
    machine::import_local(
        &store,
        &config.data_dir,
        &recover::founded(&identity.begins),
    )
}

fn cannot_take_over(state_dir: &Path) -> String {
    format!("cannot take over the store in {}", state_dir.display())
}

/// Puts a note where the host has its store, which is then where the note was, at `new`. Only a
/// member that begins its cluster `alone` may have a store to bring.
fn leave_note(state_dir: &Path, new: &Path, alone: bool) -> Result<()> {
    let failed = || cannot_take_over(state_dir);
    let here = state_dir.join(FILE_NAME);
    // The agent makes a store as soon as it runs; its leased keys are no records.
    if !alone && here.exists() {
        let all = LocalKv::open_read_only(state_dir).prefix(b"")?;
        if all.iter().all(|pair| pair.lease != 0) {
            fs::remove_file(&here).or_failed(failed)?;
        }
    }
    let there = here.exists();
    if there && !alone {
        return Err(Error::conflict(format!(
            "this host has a store of its own in {}, and a cluster can start with the store of \
             only one host",
            state_dir.display()
        ))
        .hint("start a cluster of one on the host whose records you want to keep, and add the other hosts to it")
        .hint(format!("or, if nothing in it is needed: mv {0} {0}.old", here.display())));
    }
    let taken = state_dir.join(TAKEN);
    fs::create_dir_all(&taken).or_failed(failed)?;
    fs::write(new, NOTE).or_failed(failed)?;
    let how = match there {
        true => RenameFlags::RENAME_EXCHANGE,
        false => RenameFlags::RENAME_NOREPLACE,
    };
    renameat2(AT_FDCWD, new, AT_FDCWD, &here, how).or_failed(failed)?;
    sync_dir(&taken)
        .and_then(|()| sync_dir(state_dir))
        .or_failed(failed)
}

/// Makes the store of the host of what its member has, which must have stopped.
pub async fn give_back(state_dir: &Path, data_dir: &Path) -> Result<()> {
    let failed = || format!("cannot create the store in {}", state_dir.display());
    if !machine::has_state(data_dir) {
        return Err(Error::not_found(format!(
            "there is no member data in {}",
            data_dir.display()
        )));
    }
    let lock = Lock::take(data_dir)?;
    checkpoint(data_dir, failed).await?;
    let (here, back) = (state_dir.join(FILE_NAME), state_dir.join("kv.back"));
    let taken = was_taken(state_dir);
    if here.exists() && !taken {
        return Err(
            Error::conflict(format!("there is a store at {}", here.display())).hint(format!(
                "if it is not needed: mv {0} {0}.old",
                here.display()
            )),
        );
    }
    file::optional(fs::remove_dir_all(&back)).or_failed(failed)?;
    fs::create_dir_all(&back).or_failed(failed)?;
    machine::export_local(data_dir, &back)?;
    fs::rename(back.join(FILE_NAME), &here)
        .and_then(|()| sync_dir(state_dir))
        .or_failed(failed)?;
    put_aside(data_dir)
        .and_then(|()| fs::remove_dir_all(&back))
        .or_failed(failed)?;
    if taken {
        let _ = fs::remove_dir_all(state_dir.join(TAKEN));
    }
    drop(lock);
    Ok(())
}

/// Has all that a member's log says in the file of its state.
async fn checkpoint(data_dir: &Path, failed: impl Fn() -> String) -> Result<()> {
    let machine = Machine::open(data_dir, &MachineOptions::default())?;
    let mut log = crate::log::Log::open(&place::log_of(data_dir)?)?;
    recover::catch_up(&machine, &mut log)
        .await
        .or_failed(&failed)?;
    machine.checkpoint().await.or_failed(failed)
}

/// Keeps the data of a member that is none any more where it is not taken for one again.
fn put_aside(data_dir: &Path) -> std::io::Result<()> {
    place::drop_log(data_dir);
    let old = data_dir.with_extension("old");
    file::optional(fs::remove_dir_all(&old))?;
    fs::rename(data_dir, &old)
}
