//! Notes of the tracked connections that a change is about to make stale.
//!
//! Once a table has changed, no comparison with the records shows that flows still follow the old one. So a process
//! writes a note before the change, and removes it after it has deleted the flows. It keeps the note locked meanwhile.
//! An unlocked note is that of a killed process, and the next change or the agent finishes it.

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

/// The extension of a complete note.
const ENTRY_FILE_EXTENSION: &str = "json";

/// The notes end with the boot, as the flows do.
pub fn journal_dir(state_dir: &Path) -> PathBuf {
    agent::per_boot_state_dir_path(state_dir, "flows")
}

/// A note that this process holds. Dropping the value removes the note.
pub(crate) struct FlowJournalEntry {
    path: PathBuf,
    cleanups: Vec<ConntrackCleanup>,
    _lock: File,
}

impl FlowJournalEntry {
    /// Writes a note for these steps; none if they make no flow stale.
    pub(crate) fn write_for_steps<'s>(
        ctx: &Context,
        steps: impl Iterator<Item = &'s Step>,
    ) -> Option<Self> {
        let cleanups = Vec::from_iter(steps.filter_map(ConntrackCleanup::for_step));
        if cleanups.is_empty() || dry_run::is_enabled() {
            return None;
        }
        // A full /run must not keep a port open.
        let note = Self::create_locked_file(&journal_dir(&ctx.state_dir), cleanups);
        note.inspect_err(
            |error| tracing::warn!(%error, "cannot write the note of stale connections"),
        )
        .ok()
    }

    fn create_locked_file(directory: &Path, cleanups: Vec<ConntrackCleanup>) -> io::Result<Self> {
        static FILE_NAME_COUNTER: AtomicU64 = AtomicU64::new(0);
        let count = FILE_NAME_COUNTER.fetch_add(1, Ordering::Relaxed);
        let name = format!(
            "{}-{}-{count}",
            since_epoch().as_micros(),
            std::process::id()
        );
        let unfinished = directory.join(name);
        let path = unfinished.with_extension(ENTRY_FILE_EXTENSION);

        create_private_dir(directory)?;
        let mut lock = private_open_options().create_new(true).open(&unfinished)?;
        lock.lock()?;
        let written = lock.write_all(&serde_json::to_vec(&cleanups)?);
        if let Err(error) = written.and_then(|()| fs::rename(&unfinished, &path)) {
            let _ = fs::remove_file(&unfinished);
            return Err(error);
        }
        Ok(Self {
            path,
            cleanups,
            _lock: lock,
        })
    }

    /// Deletes the flows after a failure, which may have come between a change and its own cleanup.
    pub(crate) fn delete_stale_flows(&self, ctx: &Context) -> Result<()> {
        // A note that stayed after this fails too would make every later change fail.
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

/// The notes of killed processes, each with its text.
fn read_entries_of_dead_processes(directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    let read = |path: PathBuf| {
        let mut note = File::open(&path).ok()?;
        note.try_lock_shared().ok()?;
        let mut text = Vec::new();
        note.read_to_end(&mut text).ok()?;
        // A writer that has finished removes its note before it unlocks the note.
        path.exists().then_some((path, text))
    };
    let notes = paths.filter(|path| {
        path.extension()
            .is_some_and(|it| it == ENTRY_FILE_EXTENSION)
    });
    notes.filter_map(read).collect()
}

pub(crate) fn has_entries_of_dead_processes(ctx: &Context) -> bool {
    !read_entries_of_dead_processes(&journal_dir(&ctx.state_dir)).is_empty()
}

/// Deletes the flows that killed processes have left. Returns whether there was a note.
pub fn finish_abandoned_cleanups(ctx: &Context) -> Result<bool> {
    if dry_run::is_enabled() {
        return Ok(false);
    }
    let notes = read_entries_of_dead_processes(&journal_dir(&ctx.state_dir));
    for (path, text) in &notes {
        // Nobody else could finish the note of another release.
        let cleanups: Vec<ConntrackCleanup> = serde_json::from_slice(text).unwrap_or_default();
        delete_stale_flows(ctx, &cleanups)?;
        file::remove_if_exists(path)?;
    }
    Ok(!notes.is_empty())
}

/// Creates the directory, so that the agent can watch it.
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
        let note = FlowJournalEntry::create_locked_file(directory.path(), Vec::new()).unwrap();
        assert!(read_entries_of_dead_processes(directory.path()).is_empty());

        let left = directory.path().join("killed.json");
        std::fs::copy(&note.path, &left).unwrap();
        drop(note);
        assert_eq!(
            read_entries_of_dead_processes(directory.path()),
            [(left, b"[]".to_vec())]
        );
    }
}
