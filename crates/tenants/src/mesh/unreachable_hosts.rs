//! Stores which other hosts do not answer this host's probes. Backends on those hosts get no new
//! connections.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use netpipe_base::Result;
use netpipe_base::file::{self, Durability, FileMode};
use netpipe_context::records::membership::FabricFileName;
use netpipe_registry::record::encode;

/// Reads the unreachable hosts, which the agent keeps in a file for commands and for its own next
/// start.
pub fn read_from_state_file(state_dir: &Path) -> BTreeSet<String> {
    let text = fs::read(FabricFileName::Unreachable.path(state_dir)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// Writes the unreachable hosts to their state file. Skips `fsync`, because clients' requests keep
/// failing until the write has finished. After a power cut, the probes find the hosts again.
pub fn write_to_state_file(state_dir: &Path, hosts: &BTreeSet<String>) -> Result<()> {
    let path = FabricFileName::Unreachable.path(state_dir);
    let text = encode(hosts)?;
    file::write_atomically(&path, &text, FileMode::Public, Durability::Unsynced)
}
