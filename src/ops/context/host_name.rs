//! Under which name a host is in a store of its own. The kernel's name may change; the records,
//! and the marks on links, keep the one that they were made with.

use std::path::Path;

use crate::error::Result;
use crate::registry::host;
use crate::sys::{boot, host_note};
use netpipe_store::local::{FILE_NAME, LocalKv};

/// The name that the records of a state directory have, or else the kernel's; and whether that is
/// certain enough to be noted.
pub fn of_own_store(state_dir: &Path) -> Result<(String, bool)> {
    if let Some(noted) = host_note::read(state_dir) {
        return Ok((noted, true));
    }
    let now = boot::host()?;
    if !state_dir.join(FILE_NAME).exists() {
        return Ok((now, true));
    }
    // Earlier releases noted none.
    let Ok(found) = host::names(&LocalKv::open_read_only(state_dir)) else {
        // It is told of when it is used, and may only be locked for a while.
        return Ok((now, false));
    };
    let mut found = found.into_iter();
    Ok(match (found.next(), found.next()) {
        (Some(only), None) => (only, true),
        _ => (now, true),
    })
}
