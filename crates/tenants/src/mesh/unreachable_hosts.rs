//! The other hosts that do not answer this host's probes, and whose backends therefore get no new connections.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use netpipe_base::Result;
use netpipe_base::file::{self, Durability, FileMode};
use netpipe_context::records::membership::FabricFileName;
use netpipe_registry::record::encode;

/// The agent keeps them in a file, so that commands and its own next start know them.
pub fn read_from_state_file(state_dir: &Path) -> BTreeSet<String> {
    let text = fs::read(FabricFileName::Unreachable.path(state_dir)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// The file is not synced: requests fail until it is written, and the probes find the hosts again after a power cut.
pub fn write_to_state_file(state_dir: &Path, hosts: &BTreeSet<String>) -> Result<()> {
    let path = FabricFileName::Unreachable.path(state_dir);
    let text = encode(hosts)?;
    file::write_atomically(&path, &text, FileMode::Public, Durability::Unsynced)
}
