//! The things that the agent is to leave alone for a while. They are in a file of the state
//! directory, so a pause needs neither the agent nor the store, and outlasts a restart.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use netpipe_base::{Context as _, Result};
use netpipe_registry::lease::now;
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
    let cannot = || format!("cannot read `{}`", path.display());
    let text = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        text => text.or_failed(cannot)?,
    };
    // A power cut may leave the file empty, and a pause would have ended by itself anyway.
    let mut all: Vec<Pause> = serde_json::from_slice(&text).unwrap_or_default();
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
    let cannot = || format!("cannot write `{}`", path.display());
    if all != before {
        let new = path.with_extension("new");
        fs::write(&new, serde_json::to_vec(&all).or_failed(cannot)?).or_failed(cannot)?;
        fs::rename(&new, &path).or_failed(cannot)?;
    }
    Ok(result)
}
