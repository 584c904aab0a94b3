//! Updates the host's *copies* of an external etcd's TLS files when the administrator renews the
//! *originals*. Otherwise the host would lose the store once the old certificate expires.

use std::io::read_to_string;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use netpipe_base::Result;
use netpipe_context::SharedStoreConfig;
use netpipe_context::records::ELECTION_TIMEOUT;
use netpipe_context::records::membership::{
    FabricFileName, FabricMembership, OriginalTlsFilePaths,
};
use netpipe_registry::fabric;

/// The delay before retrying files that etcd rejected. An attempt blocks the controller for
/// seconds.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// The bit of a file's mode that lets every user write to it.
const WORLD_WRITABLE: u32 = 0o002;

/// The last update that etcd rejected.
pub(super) struct RejectedTlsFiles {
    renewals: Vec<Renewal>,
    at: Instant,
}

/// A TLS file in the state directory whose original has changed, with the original's content.
#[derive(PartialEq)]
struct Renewal {
    copy: FabricFileName,
    text: String,
}

struct PlannedUpdate {
    renewals: Vec<Renewal>,
    /// A client configuration that uses the original of each changed file.
    trial_config: SharedStoreConfig,
}

/// A file's ctime. Later times compare as greater.
#[derive(PartialEq, PartialOrd)]
struct ChangeTime {
    seconds: i64,
    nanoseconds: i64,
}

/// Copies the renewed originals over the copies in the state directory, but only if etcd accepts
/// them. `last_rejected` remembers rejected files between calls, to delay the next attempt.
///
/// Changed originals may be unusable for two reasons. A renewal may be half done, with a new
/// certificate but the old key. And the paths come from the host that created the fabric, so on
/// this host they may name unrelated files.
pub(super) fn copy_renewed_client_certs_if_accepted(
    state_dir: &Path,
    membership: &FabricMembership,
    last_rejected: &mut Option<RejectedTlsFiles>,
) -> Result<()> {
    let Some(etcd) = &membership.etcd else {
        return Ok(());
    };
    let PlannedUpdate { renewals, trial_config } =
        plan_copying_renewed_tls_files(state_dir, membership, &etcd.sources)?;
    if renewals.is_empty()
        || were_same_renewals_recently_rejected(&renewals, last_rejected.as_ref())
    {
        return Ok(());
    }

    if !can_read_fabric_record(&trial_config, membership) {
        *last_rejected = Some(RejectedTlsFiles { renewals, at: Instant::now() });
        return Ok(());
    }
    for Renewal { copy, text } in renewals {
        copy.write(state_dir, text)?;
    }
    Ok(())
}

fn plan_copying_renewed_tls_files(
    state_dir: &Path,
    membership: &FabricMembership,
    originals: &OriginalTlsFilePaths,
) -> Result<PlannedUpdate> {
    let mut trial_config =
        membership.shared_store_config(state_dir, FabricFileName::Certificate)?;
    let tls = &mut trial_config.access.tls;
    let mut renewals = Vec::new();

    if let Some(path) = &originals.ca
        && let Some(renewal) =
            read_original_tls_file_if_renewed(state_dir, FabricFileName::EtcdCa, path)?
    {
        tls.ca = Some(path.clone());
        renewals.push(renewal);
    }
    if let Some(path) = &originals.key
        && let Some(renewal) =
            read_original_tls_file_if_renewed(state_dir, FabricFileName::EtcdKey, path)?
    {
        tls.key = Some(path.clone());
        renewals.push(renewal);
    }
    if let Some(path) = &originals.certificate
        && let Some(renewal) =
            read_original_tls_file_if_renewed(state_dir, FabricFileName::EtcdCertificate, path)?
    {
        tls.cert = Some(path.clone());
        renewals.push(renewal);
    }
    Ok(PlannedUpdate { renewals, trial_config })
}

/// Returns the new content for `copy`. `None` if its `original` is older, unreadable, untrusted or
/// the same.
fn read_original_tls_file_if_renewed(
    state_dir: &Path,
    copy: FabricFileName,
    original: &Path,
) -> Result<Option<Renewal>> {
    // Keep a copy that is newer: the administrator may have edited it, for example to add the next
    // CA. A missing file has no time, and so counts as the older one.
    if read_change_time(original) < read_change_time(&copy.path(state_dir)) {
        return Ok(None);
    }
    let Some(text) = read_root_owned_file(original) else {
        return Ok(None);
    };

    let has_changed = copy.read_if_exists(state_dir)?.as_ref() != Some(&text);
    Ok(has_changed.then_some(Renewal { copy, text }))
}

fn were_same_renewals_recently_rejected(
    renewals: &[Renewal],
    last_rejected: Option<&RejectedTlsFiles>,
) -> bool {
    last_rejected.is_some_and(|rejected| {
        rejected.renewals == renewals && rejected.at.elapsed() < RETRY_AFTER
    })
}

/// Reads a file only if root owns it and it is not world-writable. The path comes from another
/// host, and here it may be in a directory where any user could plant a CA.
fn read_root_owned_file(path: &Path) -> Option<String> {
    if !path.is_file() {
        return None;
    }
    let file = std::fs::File::open(path).ok()?;
    let metadata = file.metadata().ok()?;
    let is_trusted = metadata.uid() == 0 && metadata.mode() & WORLD_WRITABLE == 0;
    if is_trusted { read_to_string(file).ok() } else { None }
}

fn read_change_time(path: &Path) -> Option<ChangeTime> {
    let metadata = path.metadata().ok()?;
    Some(ChangeTime { seconds: metadata.ctime(), nanoseconds: metadata.ctime_nsec() })
}

/// Returns whether etcd accepts a client with `config`, and holds this host's fabric.
fn can_read_fabric_record(config: &SharedStoreConfig, membership: &FabricMembership) -> bool {
    let Ok(kv) = config.connect(&membership.name, Some(ELECTION_TIMEOUT)) else {
        return false;
    };
    let Ok(Some(record)) = fabric::read_fabric_record(&*kv) else {
        return false;
    };
    record.id == membership.fabric.id
}
