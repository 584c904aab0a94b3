//! Updates the host's copies of an external etcd's TLS files when the originals are renewed.

use std::io::read_to_string;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use netpipe_base::Result;
use netpipe_context::SharedStoreConfig;
use netpipe_context::records::ELECTION_TIMEOUT;
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_registry::fabric;

/// The delay before retrying files that etcd rejected. An attempt blocks the controller for
/// seconds.
const RETRY_AFTER: Duration = Duration::from_secs(30);

pub(super) struct RejectedTlsFiles {
    /// The rejected update: each of the fabric's TLS files that it would have changed, with the new
    /// content.
    changes: Vec<(FabricFileName, String)>,
    /// When etcd rejected the files.
    at: Instant,
}

/// Copies the external etcd's renewed TLS files into the fabric's directory, but only if etcd
/// accepts them. A renewed certificate's key may not be written yet, and on a host that has joined,
/// the same path may hold an unrelated file.
pub(super) fn copy_renewed_client_certs_if_accepted(
    state_dir: &Path,
    membership: &FabricMembership,
    rejected: &mut Option<RejectedTlsFiles>,
) -> Result<()> {
    let Some(etcd) = &membership.etcd else {
        return Ok(());
    };
    // Collect the changed files, and a client configuration that uses the originals.
    let mut renewed = membership.shared_store_config(state_dir, FabricFileName::Certificate)?;
    let tls = &mut renewed.access.tls;
    let mut changes = Vec::new();
    for (copy, source, path_to_try) in [
        (FabricFileName::EtcdCa, &etcd.sources.ca, &mut tls.ca),
        (FabricFileName::EtcdKey, &etcd.sources.key, &mut tls.key),
        (
            FabricFileName::EtcdCertificate,
            &etcd.sources.certificate,
            &mut tls.cert,
        ),
    ] {
        // Copy only an original that is at least as new: the administrator may have edited the copy
        // instead, for example to add the next CA.
        let is_newer =
            |path: &&Path| read_file_ctime(path) >= read_file_ctime(&copy.path(state_dir));
        if let Some(text) = source
            .as_deref()
            .filter(is_newer)
            .and_then(read_root_owned_file)
            && copy.read_if_exists(state_dir)?.as_ref() != Some(&text)
        {
            path_to_try.clone_from(source);
            changes.push((copy, text));
        }
    }

    // Try the files against etcd before copying them.
    let was_just_rejected = |previous: &RejectedTlsFiles| {
        previous.changes == changes && previous.at.elapsed() < RETRY_AFTER
    };
    if changes.is_empty() || rejected.as_ref().is_some_and(was_just_rejected) {
        return Ok(());
    }
    if !can_read_fabric_record(&renewed, membership) {
        *rejected = Some(RejectedTlsFiles {
            changes,
            at: Instant::now(),
        });
        return Ok(());
    }
    for (copy, text) in changes {
        copy.write(state_dir, text)?;
    }
    Ok(())
}

/// Reads a file only if root owns it and it is not world-writable. The path comes from another
/// host, and here it may be in a directory where any user could plant a CA.
fn read_root_owned_file(path: &Path) -> Option<String> {
    if !path.is_file() {
        return None;
    }
    let file = std::fs::File::open(path).ok()?;
    let metadata = file.metadata().ok()?;
    let is_trusted = metadata.uid() == 0 && metadata.mode() & 0o002 == 0;
    if is_trusted {
        read_to_string(file).ok()
    } else {
        None
    }
}

fn read_file_ctime(path: &Path) -> Option<(i64, i64)> {
    path.metadata()
        .ok()
        .map(|metadata| (metadata.ctime(), metadata.ctime_nsec()))
}

fn can_read_fabric_record(remote: &SharedStoreConfig, membership: &FabricMembership) -> bool {
    let kv = remote.connect(&membership.name, Some(ELECTION_TIMEOUT));
    let stored = kv
        .and_then(|kv| fabric::read_fabric_record(&*kv))
        .ok()
        .flatten();
    stored.is_some_and(|record| record.id == membership.fabric.id)
}
