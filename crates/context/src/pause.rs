//! The things that the agent is to leave alone for a while. They are in a file of the state
//! directory, so a pause needs neither the agent nor the store, and outlasts a restart.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _, unix_now_secs};
use netpipe_sys::lock;
use netpipe_sys::signal::Interrupt;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentPause {
    /// A target, link or subnet; `None` for the whole host.
    pub name: Option<String>,
    /// Seconds since 1970.
    pub until: u64,
}

pub fn pause_file_path(state_dir: &Path) -> PathBuf {
    state_dir.join("paused.json")
}

/// The pauses that have not ended.
pub fn list_active_agent_pauses(state_dir: &Path) -> Result<Vec<AgentPause>> {
    let path = pause_file_path(state_dir);
    let text = file::none_if_not_found(fs::read(&path)).or_file_error("read", &path)?;
    // A power cut may leave the file empty, and a pause would have ended by itself anyway.
    let mut all: Vec<AgentPause> =
        serde_json::from_slice(&text.unwrap_or_default()).unwrap_or_default();
    all.retain(|pause| pause.until > unix_now_secs());
    Ok(all)
}

/// Changes the list of pauses, and returns what `change` does.
pub fn update_pause_file<T>(
    state_dir: &Path,
    change: impl FnOnce(&mut Vec<AgentPause>) -> T,
) -> Result<T> {
    let _lock = lock::acquire_exclusive(state_dir, "pause", "all", &Interrupt::default())?;
    let before = list_active_agent_pauses(state_dir)?;
    let mut all = before.clone();
    let result = change(&mut all);
    let path = pause_file_path(state_dir);
    if all != before {
        let text = serde_json::to_vec(&all).or_file_error("write", &path)?;
        file::write_atomically(&path, &text, FileMode::Public, Durability::Unsynced)?;
    }
    Ok(result)
}
