//! Checks the embedded or the shared store.

use std::path::Path;

use nix::sys::statvfs::statvfs;
use nix::unistd::{AccessFlags, access};

use crate::finding::{Code, Finding, Status};
use netpipe_context::Context;
use netpipe_spec::listed;
use netpipe_store::local::{FILE_NAME, FORMAT, LocalKv};
use netpipe_store::{Kv, RangeRequest};

/// Free bytes below which the check warns.
const LITTLE: u64 = 64 << 20;
/// Free bytes below which a commit may fail.
const NONE: u64 = 1 << 20;

/// Checks that the store opens. Creates nothing.
pub fn contents(ctx: &Context) -> Finding {
    match ctx.records.refuse_second_registry() {
        Ok(()) => shared(ctx).unwrap_or_else(|| embedded(&ctx.state_dir)),
        Err(error) => Code::StoreFailed.of_error("", &error),
    }
}

/// Checks that the state directory is writable and has space. It has the store, or the copy of this host's records.
pub fn disk(state_dir: &Path) -> Vec<Finding> {
    let existing = nearest(state_dir);
    vec![writable(state_dir, existing), room(existing)]
}

/// Checks the shared store, if one is configured.
fn shared(ctx: &Context) -> Option<Finding> {
    let remote = ctx.records.remote()?;
    let urls = listed(&remote.access.endpoints);
    // A host of a fabric may read only netpipe's keys.
    let readable = ctx
        .membership
        .as_ref()
        .map_or("/".into(), |_| netpipe_registry::keys::all());
    let all = RangeRequest {
        count_only: true,
        ..RangeRequest::prefix(readable)
    };
    let answer = ctx
        .records
        .connect(remote)
        .and_then(|kv| kv.range(&all).map_err(Into::into));
    Some(match answer {
        Ok(found) => Finding::ok(
            "store",
            format!("{urls}, revision {}, {} keys", found.revision, found.count),
        ),
        Err(error) => Code::StoreFailed.of_error("", &error),
    })
}

/// The directory itself, or its nearest existing ancestor.
fn nearest(state_dir: &Path) -> &Path {
    let mut above = state_dir.ancestors();
    above.find(|path| path.exists()).unwrap_or(Path::new("."))
}

fn embedded(state_dir: &Path) -> Finding {
    let path = state_dir.join(FILE_NAME);
    let shown = path.display();
    if !path.exists() {
        let detail = format!("{shown} is created by the first command that needs it");
        return Finding::info("store", detail);
    }
    let all = RangeRequest::prefix("/").limit(1);
    match LocalKv::open_read_only(state_dir).range(&all) {
        Ok(found) => Finding::ok(
            "store",
            format!(
                "{shown}, format {FORMAT}, revision {}, {} records",
                found.revision, found.count
            ),
        ),
        Err(error) => Code::StoreFailed.of_error("", &error.into()),
    }
}

fn writable(state_dir: &Path, existing: &Path) -> Finding {
    let name = "store writable";
    let file = state_dir.join(FILE_NAME);
    let directory = access(existing, AccessFlags::W_OK | AccessFlags::X_OK);
    let file = match file.exists() {
        true => access(&file, AccessFlags::R_OK | AccessFlags::W_OK),
        false => Ok(()),
    };
    match directory.and(file) {
        Ok(()) => Finding::ok(name, format!("{}", state_dir.display())),
        Err(errno) => Code::HostUnusable
            .about(
                name,
                format!("cannot write {}: {}", existing.display(), errno.desc()),
            )
            .fix("run as root, or name another directory with --state-dir"),
    }
}

fn room(existing: &Path) -> Finding {
    let name = "store room";
    let place = existing.display();
    let free = match statvfs(existing) {
        #[allow(clippy::useless_conversion, reason = "32 bits wide on some machines")]
        Ok(fs) => u64::from(fs.blocks_available()).saturating_mul(u64::from(fs.fragment_size())),
        Err(errno) => return Code::CheckFailed.about(name, format!("{place}: {}", errno.desc())),
    };
    let left = format!("{} MiB free at {place}", free >> 20);
    if free >= LITTLE {
        return Finding::ok(name, left);
    }
    let mut full = Code::DiskFull.about("", format!("the disk is almost full: {left}"));
    if free < NONE {
        full.status = Status::Bad;
    }
    full.fix("make room in that file system")
}

#[cfg(test)]
mod tests {
    use super::{disk, embedded, nearest};
    use crate::finding::Status;
    use std::path::Path;

    #[test]
    fn a_missing_store_is_not_made() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("a/b");
        assert_eq!(nearest(&state), dir.path());
        assert_eq!(embedded(&state).status, Status::Info);
        assert_eq!(disk(&state)[0].status, Status::Ok);
        assert!(!state.exists());
    }

    #[test]
    fn what_is_no_store_is_bad() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("kv.redb"), "x".repeat(10_000)).unwrap();
        assert_eq!(embedded(dir.path()).status, Status::Bad);
    }

    #[test]
    fn a_directory_that_cannot_be_written_is_bad() {
        assert_eq!(disk(Path::new("/proc/sys/nope"))[0].status, Status::Bad);
    }
}
