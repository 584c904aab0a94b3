//! The things that the agent is to leave alone for a while. They are in a file of the state
//! directory, so a pause needs neither the agent nor the store, and outlasts a restart.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Context as _, Result, now};
use netpipe_sys::lock;
use netpipe_sys::signal::Interrupt;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    /// A target, link or subnet; `None` for the whole host.
    pub name: Option<String>,
    /// Seconds since 1970.
    pub until: u64,
}

pub fn file(state_dir: &Path) -> PathBuf {
    state_dir.join("paused.json")
}

/// The pauses that have not ended.
pub fn list(state_dir: &Path) -> Result<Vec<Pause>> {
    let path = file(state_dir);
    let text = file::optional(fs::read(&path)).or_cannot("read", &path)?;
    // A power cut may leave the file empty, and a pause would have ended by itself anyway.
    let mut all: Vec<Pause> = serde_json::from_slice(&text.unwrap_or_default()).unwrap_or_default();
    all.retain(|pause| pause.until > now());
    Ok(all)
}

/// Changes the list of pauses, and returns what `change` does.
pub fn change<T>(state_dir: &Path, change: impl FnOnce(&mut Vec<Pause>) -> T) -> Result<T> {
    let _lock = lock::take(state_dir, "pause", "all", &Interrupt::default())?;
    let before = list(state_dir)?;
    let mut all = before.clone();
    let result = change(&mut all);
    let path = file(state_dir);
    if all != before {
        let text = serde_json::to_vec(&all).or_cannot("write", &path)?;
        file::replace(&path, &text, FileMode::Public, Durability::Unsynced)?;
    }
    Ok(result)
}
