//! Detects that a member has imported the host's embedded store.

use std::fs;
use std::path::Path;

use super::STORE_FILE_NAME;

/// The text of the placeholder that replaces the store's file once a member has imported it.
pub const PLACEHOLDER_FILE_TEXT: &str =
    "The store of this host is a member of a cluster: see `netpipe kv serve`.\n";

pub fn is_embedded_store_taken_over_by_server(state_dir: &Path) -> bool {
    let path = state_dir.join(STORE_FILE_NAME);
    let has_placeholder_len = fs::metadata(&path)
        .is_ok_and(|metadata| metadata.len() == PLACEHOLDER_FILE_TEXT.len() as u64);
    has_placeholder_len
        && fs::read(&path).is_ok_and(|contents| contents == PLACEHOLDER_FILE_TEXT.as_bytes())
}
