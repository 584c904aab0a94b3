//! A journal of the tracked connections that a change is about to make stale. If netpipe is killed
//! between changing a table and deleting them, no comparison with the records reveals them.
//!
//! A process keeps its entry's file locked until it has deleted the flows. The kernel releases the
//! lock when a process dies, so the next change or the agent finishes each unlocked entry.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use netpipe_base::{
    Result, ResultExt as _, create_private_dir, file, private_open_options, since_epoch,
};
use netpipe_context::{Context, agent};
use netpipe_exec::dry_run;
use netpipe_exec::stale_flows::ConntrackCleanup;
use netpipe_plan::Step;

/// The file extension of a completely written journal entry.
const ENTRY_FILE_EXTENSION: &str = "json";

/// Returns the journal's directory. The directory is per boot, because conntrack entries do not
/// survive a reboot.
pub fn journal_dir(state_dir: &Path) -> PathBuf {
    agent::per_boot_state_dir_path(state_dir, "flows")
}

/// A journal entry whose file this process keeps locked. Dropping the value removes the file.
pub(crate) struct FlowJournalEntry {
    path: PathBuf,
    cleanups: Vec<ConntrackCleanup>,
    _lock: File,
}

impl FlowJournalEntry {
    /// Writes a journal entry for the flows that `steps` make stale. Returns `None` if there are no
    /// such flows, in a dry run, or if writing fails.
    pub(crate) fn journal_flows_made_stale_by_steps<'s>(
        ctx: &Context,
        steps: impl Iterator<Item = &'s Step>,
    ) -> Option<Self> {
        let cleanups = Vec::from_iter(steps.filter_map(ConntrackCleanup::for_step));
        if cleanups.is_empty() || dry_run::is_enabled() {
            return None;
        }

        // A write failure is only logged: a full /run must not prevent a published port from being
        // closed.
        Self::create_locked_file(&journal_dir(&ctx.state_dir), cleanups)
            .inspect_err(
                |error| tracing::warn!(%error, "cannot write the state file of stale connections"),
            )
            .ok()
    }

    /// Writes `cleanups` to a new file in `directory`. The file gets its extension, and so becomes
    /// visible to readers, only once it is locked and complete.
    fn create_locked_file(directory: &Path, cleanups: Vec<ConntrackCleanup>) -> io::Result<Self> {
        static FILE_NAME_COUNTER: AtomicU64 = AtomicU64::new(0);
        let count = FILE_NAME_COUNTER.fetch_add(1, Ordering::Relaxed);
        let name = format!("{}-{}-{count}", since_epoch().as_micros(), std::process::id());
        let temp_path = directory.join(name);
        let path = temp_path.with_extension(ENTRY_FILE_EXTENSION);

        create_private_dir(directory)?;
        let mut file = private_open_options().create_new(true).open(&temp_path)?;
        file.lock()?;
        let write_result = file.write_all(&serde_json::to_vec(&cleanups)?);
        if let Err(error) = write_result.and_then(|()| fs::rename(&temp_path, &path)) {
            let _ = fs::remove_file(&temp_path);
            return Err(error);
        }

        Ok(Self { path, cleanups, _lock: file })
    }

    /// Deletes the connections that this journal entry lists. Call this after a change has failed,
    /// because a step may have run without deleting its stale connections.
    pub(crate) fn delete_stale_flows(&self, ctx: &Context) -> Result<()> {
        // The entry is removed on drop even if this cleanup fails: a leftover entry would make
        // every later change fail.
        delete_stale_flows(ctx, &self.cleanups)
    }
}

impl Drop for FlowJournalEntry {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

fn delete_stale_flows(ctx: &Context, cleanups: &[ConntrackCleanup]) -> Result<()> {
    let mut host = ctx.open_host_netlink()?;
    for cleanup in cleanups {
        cleanup.delete_flows(&mut host)?;
    }
    Ok(())
}

fn read_entries_of_dead_processes(directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let read_if_abandoned = |path: PathBuf| {
        let mut file = File::open(&path).ok()?;
        // A file that cannot be locked belongs to a writer that is still at work.
        file.try_lock_shared().ok()?;
        let mut text = Vec::new();
        file.read_to_end(&mut text).ok()?;
        // A writer that finishes normally removes the file before unlocking it, so a file that
        // still exists is abandoned.
        path.exists().then_some((path, text))
    };

    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|extension| extension == ENTRY_FILE_EXTENSION))
        .filter_map(read_if_abandoned)
        .collect()
}

pub(crate) fn has_entries_of_dead_processes(ctx: &Context) -> bool {
    !read_entries_of_dead_processes(&journal_dir(&ctx.state_dir)).is_empty()
}

pub fn finish_abandoned_cleanups(ctx: &Context) -> Result<()> {
    if dry_run::is_enabled() {
        return Ok(());
    }

    let entries = read_entries_of_dead_processes(&journal_dir(&ctx.state_dir));
    for (path, text) in &entries {
        // Discard an entry that does not parse, such as one from another release: no other process
        // could finish it either.
        let cleanups: Vec<ConntrackCleanup> = serde_json::from_slice(text).unwrap_or_default();
        delete_stale_flows(ctx, &cleanups)?;
        file::remove_if_exists(path)?;
    }
    Ok(())
}

pub fn create_journal_dir(state_dir: &Path) -> Result<PathBuf> {
    let directory = journal_dir(state_dir);
    create_private_dir(&directory).or_file_error("create", &directory)?;
    Ok(directory)
}

#[cfg(test)]
mod tests {
    use super::{FlowJournalEntry, read_entries_of_dead_processes};

    #[test]
    fn only_a_note_without_its_writer_is_abandoned() {
        let directory = tempfile::tempdir().unwrap();
        let entry = FlowJournalEntry::create_locked_file(directory.path(), Vec::new()).unwrap();
        assert!(read_entries_of_dead_processes(directory.path()).is_empty());

        let abandoned_path = directory.path().join("killed.json");
        std::fs::copy(&entry.path, &abandoned_path).unwrap();
        drop(entry);
        assert_eq!(
            read_entries_of_dead_processes(directory.path()),
            [(abandoned_path, b"[]".to_vec())]
        );
    }
}
