//! The checks that the store can be read, and that its directory is writable and has room.
//!
//! `netpipe doctor` may be a user's first command, so neither the file nor the directory has to
//! exist yet. The checks then look at the nearest existing parent, and create nothing.

use std::path::Path;

use nix::sys::statvfs::statvfs;
use nix::unistd::{AccessFlags, access};

use crate::finding::{Finding, FindingCode, FindingStatus};
use netpipe_context::Context;
use netpipe_spec::join_with_commas;
use netpipe_store::local::{FILE_FORMAT_VERSION, LocalKv, STORE_FILE_NAME};
use netpipe_store::{Kv, RangeRequest};

/// The free disk space, in bytes, below which the check warns.
const LOW_DISK_SPACE_BYTES: u64 = 64 << 20;
/// The free disk space, in bytes, below which a commit to the store may fail.
const CRITICAL_DISK_SPACE_BYTES: u64 = 1 << 20;

pub fn check_store_can_be_read(ctx: &Context) -> Finding {
    match ctx.records.check_embedded_store_allowed() {
        Ok(()) => check_shared_store(ctx).unwrap_or_else(|| check_embedded_store(&ctx.state_dir)),
        Err(error) => FindingCode::StoreFailed.finding_from_error("", &error),
    }
}

/// Checks that the state directory is writable and has free space. The directory contains the
/// embedded store, or the local copy of this host's records.
pub fn check_state_dir_access_and_space(state_dir: &Path) -> Vec<Finding> {
    let existing_dir = nearest_existing_ancestor(state_dir);
    vec![check_state_dir_writable(state_dir, existing_dir), check_free_disk_space(existing_dir)]
}

fn check_shared_store(ctx: &Context) -> Option<Finding> {
    let remote = ctx.records.shared_store_config()?;
    let urls = join_with_commas(&remote.access.endpoints);
    // A host of a fabric may read only netpipe's keys, so count only those. Any other host counts
    // all keys under `/`.
    let prefix =
        ctx.membership.as_ref().map_or("/".into(), |_| netpipe_registry::keys::root_prefix());
    let request = RangeRequest { count_only: true, ..RangeRequest::for_prefix(prefix) };

    let result = ctx
        .records
        .connect_shared_store(remote)
        .and_then(|kv| kv.range(&request).map_err(Into::into));
    Some(match result {
        Ok(response) => {
            let revision = response.revision;
            let count = response.count;
            let noun = if count == 1 { "key" } else { "keys" };
            Finding::ok("store", format!("{urls}, revision {revision}, {count} {noun}"))
        }
        Err(error) => FindingCode::StoreFailed.finding_from_error("", &error),
    })
}

fn nearest_existing_ancestor(state_dir: &Path) -> &Path {
    state_dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."))
}

fn check_embedded_store(state_dir: &Path) -> Finding {
    let path = state_dir.join(STORE_FILE_NAME);
    let path_text = path.display();
    if !path.exists() {
        let detail = format!("{path_text} is created by the first command that needs it");
        return Finding::info("store", detail);
    }

    let request = RangeRequest::for_prefix("/").with_limit(1);
    match LocalKv::open_read_only(state_dir).range(&request) {
        Ok(response) => Finding::ok(
            "store",
            format!(
                "{path_text}, format {FILE_FORMAT_VERSION}, revision {}, {} records",
                response.revision, response.count
            ),
        ),
        Err(error) => FindingCode::StoreFailed.finding_from_error("", &error.into()),
    }
}

fn check_state_dir_writable(state_dir: &Path, existing_dir: &Path) -> Finding {
    let name = "store writable";
    let file = state_dir.join(STORE_FILE_NAME);
    let directory = access(existing_dir, AccessFlags::W_OK | AccessFlags::X_OK);
    let file =
        if file.exists() { access(&file, AccessFlags::R_OK | AccessFlags::W_OK) } else { Ok(()) };
    match directory.and(file) {
        Ok(()) => Finding::ok(name, format!("{}", state_dir.display())),
        Err(errno) => FindingCode::HostUnusable
            .finding(name, format!("cannot write {}: {}", existing_dir.display(), errno.desc()))
            .with_fix("run as root, or specify another directory with --state-dir"),
    }
}

fn check_free_disk_space(existing_dir: &Path) -> Finding {
    let name = "store room";
    let dir = existing_dir.display();
    let free = match statvfs(existing_dir) {
        #[allow(clippy::useless_conversion, reason = "32 bits wide on some machines")]
        Ok(fs) => u64::from(fs.blocks_available()).saturating_mul(u64::from(fs.fragment_size())),
        Err(errno) => {
            return FindingCode::CheckFailed.finding(name, format!("{dir}: {}", errno.desc()));
        }
    };

    let free_text = format!("{} MiB free at {dir}", free >> 20);
    if free >= LOW_DISK_SPACE_BYTES {
        return Finding::ok(name, free_text);
    }

    let mut finding =
        FindingCode::DiskFull.finding("", format!("the disk is almost full: {free_text}"));
    if free < CRITICAL_DISK_SPACE_BYTES {
        finding.status = FindingStatus::Bad;
    }
    finding.with_fix("free some space in that file system")
}

#[cfg(test)]
mod tests {
    use super::{
        check_embedded_store, check_state_dir_access_and_space, nearest_existing_ancestor,
    };
    use crate::finding::FindingStatus;
    use std::path::Path;

    #[test]
    fn a_missing_store_is_not_made() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("a/b");
        assert_eq!(nearest_existing_ancestor(&state), dir.path());
        assert_eq!(check_embedded_store(&state).status, FindingStatus::Info);
        assert_eq!(check_state_dir_access_and_space(&state)[0].status, FindingStatus::Ok);
        assert!(!state.exists());
    }

    #[test]
    fn what_is_no_store_is_bad() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("kv.redb"), "x".repeat(10_000)).unwrap();
        assert_eq!(check_embedded_store(dir.path()).status, FindingStatus::Bad);
    }

    #[test]
    fn a_directory_that_cannot_be_written_is_bad() {
        assert_eq!(
            check_state_dir_access_and_space(Path::new("/proc/sys/nope"))[0].status,
            FindingStatus::Bad
        );
    }
}
