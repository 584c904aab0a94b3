//! The other hosts that do not answer this host's probes, and whose backends therefore get no new connections.

use std::collections::BTreeSet;
use std::path::Path;

const FILE: &str = "fabric/unreachable.json";

/// The agent keeps them in a file, so that commands and its own next start know them.
pub fn read(state_dir: &Path) -> BTreeSet<String> {
    let text = std::fs::read(state_dir.join(FILE)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}
