//! The host's name in its embedded store. The kernel's host name may change, but records and link
//! marks keep the one that they were created with.

use std::path::Path;

use crate::error::Result;
use crate::registry::host;
use crate::sys::{boot, host_note};
use netpipe_store::local::{FILE_NAME, LocalKv};

/// The host name that a state directory's records use, or else the kernel's; and whether it is
/// certain enough to be saved.
pub fn of_own_store(state_dir: &Path) -> Result<(String, bool)> {
    if let Some(noted) = host_note::read(state_dir) {
        return Ok((noted, true));
    }
    let now = boot::host()?;
    if !state_dir.join(FILE_NAME).exists() {
        return Ok((now, true));
    }
    // Earlier releases did not save the name.
    let Ok(found) = host::names(&LocalKv::open_read_only(state_dir)) else {
        // The store may only be locked for now. A real error is reported when it is used.
        return Ok((now, false));
    };
    let mut found = found.into_iter();
    Ok(match (found.next(), found.next()) {
        (Some(only), None) => (only, true),
        _ => (now, true),
    })
}
