//! Updates the host's copies of an external etcd's TLS files when the administrator renews the originals.

use std::io::read_to_string;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use netpipe_base::Result;
use netpipe_context::Remote;
use netpipe_context::records::ELECTION_TIMEOUT;
use netpipe_context::records::membership::{File, Membership};
use netpipe_registry::fabric;
use netpipe_store::certificate::{find_chain_expiry, parse_certificates};

/// Copies changed files only if etcd accepts them: the key may not be written yet, and on a host that has joined, the
/// same path may have another purpose.
pub(super) fn copy_renewed_files(state_dir: &Path, own: &Membership) -> Result<()> {
    let Some(etcd) = &own.etcd else {
        return Ok(());
    };
    let current = own.remote(state_dir, File::Certificate)?;
    let mut renewed = current.clone();
    let tls = &mut renewed.access.tls;
    let mut changes = Vec::new();
    for (copy, source, used) in [
        (File::EtcdCa, &etcd.sources.ca, &mut tls.ca),
        (File::EtcdKey, &etcd.sources.key, &mut tls.key),
        (
            File::EtcdCertificate,
            &etcd.sources.certificate,
            &mut tls.cert,
        ),
    ] {
        if let Some(text) = source.as_ref().and_then(|path| read_trusted_file(path))
            && copy.find(state_dir)?.as_ref() != Some(&text)
        {
            used.clone_from(source);
            changes.push((copy, text));
        }
    }

    // The administrator may have renewed the copy instead.
    let is_outdated =
        || read_expiry(&renewed) < read_expiry(&current) && reaches_fabric(&current, own);
    if changes.is_empty() || is_outdated() || !reaches_fabric(&renewed, own) {
        return Ok(());
    }
    changes
        .into_iter()
        .try_for_each(|(copy, text)| copy.write(state_dir, text))
}

/// The path comes from another host. Here, it may be in a directory in which any user could plant a CA.
fn read_trusted_file(path: &Path) -> Option<String> {
    let file = path.is_file().then(|| std::fs::File::open(path))?.ok()?;
    let metadata = file.metadata().ok()?;
    let is_trusted = metadata.uid() == 0 && metadata.mode() & 0o002 == 0;
    is_trusted.then(|| read_to_string(file))?.ok()
}

fn read_expiry(remote: &Remote) -> Option<u64> {
    let pem = std::fs::read(remote.access.tls.cert.as_ref()?).ok()?;
    find_chain_expiry(&parse_certificates(pem))
}

fn reaches_fabric(remote: &Remote, own: &Membership) -> bool {
    let kv = remote.open(&own.name, Some(ELECTION_TIMEOUT));
    let stored = kv.and_then(|kv| fabric::record(&*kv)).ok().flatten();
    stored.is_some_and(|record| record.id == own.fabric.id)
}
