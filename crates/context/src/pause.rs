//! Stores the pauses of `netpipe agent pause`. They are kept in a file in the state directory, so
//! they need neither the agent nor the store, and survive a restart.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _, unix_now_secs};
use netpipe_sys::lock;
use netpipe_sys::signal::Interrupt;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentPause {
    /// The paused target, link or subnet; `None` for the whole host.
    pub name: Option<String>,
    /// The end of the pause, in seconds since the Unix epoch.
    pub until: u64,
}

pub fn pause_file_path(state_dir: &Path) -> PathBuf {
    state_dir.join("paused.json")
}

pub fn list_active_agent_pauses(state_dir: &Path) -> Result<Vec<AgentPause>> {
    let path = pause_file_path(state_dir);
    let text = file::none_if_not_found(fs::read(&path)).or_file_error("read", &path)?;

    // Treat a damaged file as empty: a power cut may truncate it, and pauses expire anyway.
    let mut pauses: Vec<AgentPause> =
        serde_json::from_slice(&text.unwrap_or_default()).unwrap_or_default();
    pauses.retain(|pause| pause.until > unix_now_secs());
    Ok(pauses)
}

/// Runs `change` on the active pauses under a lock, saves any changes, and returns its result.
pub fn update_pause_file<T>(
    state_dir: &Path,
    change: impl FnOnce(&mut Vec<AgentPause>) -> T,
) -> Result<T> {
    let _lock = lock::acquire_exclusive(state_dir, "pause", "all", &Interrupt::default())?;
    let original = list_active_agent_pauses(state_dir)?;
    let mut pauses = original.clone();
    let result = change(&mut pauses);

    let path = pause_file_path(state_dir);
    if pauses != original {
        let text = serde_json::to_vec(&pauses).or_file_error("write", &path)?;
        file::write_atomically(&path, &text, FileMode::Public, Durability::Unsynced)?;
    }
    Ok(result)
}
