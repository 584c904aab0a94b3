//! The temporary state directory in which `netpipe fabric restore` prepares the new store.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use super::file::FabricBackup;
use super::{etcd_login, host_survey};
use crate::ca::{self, FabricCa};
use crate::enrolment::LockedLocalHost;
use crate::etcd_credentials::EtcdCredentials;
use crate::pki::PublicKey;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::records::membership::{self, FabricFileName};
use netpipe_context::records::removed_hosts;
use netpipe_spec::HexBytes32;

/// A temporary state directory in which this host is a manager of the backup's fabric. It is
/// deleted on drop.
pub(super) struct RestoreStagingDir<'a> {
    pub host: &'a LockedLocalHost<'a>,
    pub backup: &'a FabricBackup,
    pub directory: PathBuf,
    pub ca: FabricCa,
    pub key: rcgen::KeyPair,
    /// The credentials that the external etcd has accepted, if the fabric uses one.
    pub etcd: Option<EtcdCredentials>,
}

impl Drop for RestoreStagingDir<'_> {
    fn drop(&mut self) {
        let _ = membership::remove_dir_with_retries(&self.directory);
    }
}

impl<'a> RestoreStagingDir<'a> {
    /// Creates the staging directory with the keys and certificates that a manager needs. Replaces
    /// one that an earlier attempt has left behind.
    pub(super) fn create(host: &'a LockedLocalHost<'a>, backup: &'a FabricBackup) -> Result<Self> {
        let ca = choose_backup_or_newer_local_ca(host, backup)?;
        let directory = host.state_dir().join("restore");
        membership::remove_dir_with_retries(&directory)?;
        let created = std::fs::DirBuilder::new().mode(0o700).create(&directory);
        created.or_file_error("create", &directory)?;
        let mut stage =
            Self { host, backup, directory, ca, key: host.load_or_generate_key()?, etcd: None };

        let no_key_error = || Error::failed("the backup is damaged: it does not have the CA's key");
        let authority = stage.ca.signer()?.ok_or_else(no_key_error)?;
        let directory = &stage.directory;
        let public_key = PublicKey::from_pair(&stage.key);

        // The manager certificate lets this host query the other hosts and use the staged store.
        FabricFileName::Key.write(directory, stage.key.serialize_pem())?;
        stage.ca.install(directory)?;
        FabricFileName::ManagerCertificate.write(
            directory,
            authority.issue_manager_certificate(&public_key, [127, 0, 0, 1].into())?,
        )?;
        if let Some(backed_up) = &backup.etcd {
            let credentials = etcd_login::choose_and_stage_credentials(
                host,
                backed_up,
                &backup.fabric,
                directory,
            )?;
            stage.etcd = Some(credentials);
        }
        Ok(stage)
    }

    pub(super) fn host_key_digest(&self) -> HexBytes32 {
        PublicKey::from_pair(&self.key).digest()
    }

    pub(super) fn is_host_in_fabric(&self) -> bool {
        self.host.membership.is_some()
    }
}

/// Returns the CA to restore with: the backup's, unless this host trusts a newer one. In that case
/// returns this host's own CA, and fails if this host lacks its key.
fn choose_backup_or_newer_local_ca(
    host: &LockedLocalHost<'_>,
    backup: &FabricBackup,
) -> Result<FabricCa> {
    let Some(membership) = &host.membership else {
        return Ok(backup.ca.clone());
    };
    if membership.fabric.id != backup.fabric.id {
        return Err(Error::conflict("the backup belongs to a different fabric than this host")
            .with_hint(
                "specify a backup of this fabric, or remove this host from its fabric first: \
                 netpipe fabric leave",
            ));
    }
    if removed_hosts::is_this_host_removed(host.state_dir()) {
        return Err(Error::not_found(removed_hosts::HOST_REMOVED_MESSAGE)
            .with_hint("run `netpipe fabric leave` here, and then restore again"));
    }

    let local_ca = FabricCa::finish_pending_install_and_read_ca(host.state_dir())?;
    let trusted_digest = ca::read_trusted_ca_digest(host.state_dir())?;
    if backup.ca.digest()? == trusted_digest || backup.ca.is_successor_of(trusted_digest) {
        Ok(backup.ca.clone())
    } else if local_ca.key.is_some() {
        Ok(local_ca)
    } else {
        Err(host_survey::ca_replaced_error())
    }
}
