//! Whether the file of devices has all networks.

use std::path::Path;

use super::{Check, Status};
use crate::ops::Context;
use crate::ops::setup::devices;

/// The check of the file at `path`, changed to a warning if it is ok but out of date.
pub(super) fn if_current(ctx: &Context, path: &Path, check: Check) -> Check {
    // Without the store there is nothing to compare with, and another check says so.
    let is_outdated = || devices::outdated(ctx, path).is_ok_and(|wanted| wanted.is_some());
    if check.status != Status::Ok || !is_outdated() {
        return check;
    }
    let detail = format!("{} does not have the current networks", path.display());
    Check::new(check.check, Status::Warn, detail)
        .fix("run `netpipe check --host --repair`; a running agent keeps it current")
}
