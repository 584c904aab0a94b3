//! A store that a member of a cluster has taken over.

use std::fs;
use std::path::Path;

use super::STORE_FILE_NAME;

/// The text in place of the store's file then.
pub const PLACEHOLDER_FILE_TEXT: &str =
    "The store of this host is a member of a cluster: see `netpipe kv serve`.\n";

/// Whether the store of a state directory was taken over by a member.
pub fn is_taken_over_by_member(state_dir: &Path) -> bool {
    let path = state_dir.join(STORE_FILE_NAME);
    let as_long =
        fs::metadata(&path).is_ok_and(|found| found.len() == PLACEHOLDER_FILE_TEXT.len() as u64);
    as_long && fs::read(&path).is_ok_and(|found| found == PLACEHOLDER_FILE_TEXT.as_bytes())
}
