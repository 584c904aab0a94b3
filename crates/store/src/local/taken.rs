//! A store that a member of a cluster has taken over.

use std::fs;
use std::path::Path;

use super::FILE_NAME;

/// The text in place of the store's file then.
pub const NOTE: &str = "The store of this host is a member of a cluster: see `netpipe kv serve`.\n";

/// Whether the store of a state directory was taken over by a member.
pub fn was_taken(state_dir: &Path) -> bool {
    let path = state_dir.join(FILE_NAME);
    let as_long = fs::metadata(&path).is_ok_and(|found| found.len() == NOTE.len() as u64);
    as_long && fs::read(&path).is_ok_and(|found| found == NOTE.as_bytes())
}
