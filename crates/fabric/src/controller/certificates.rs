//! Renews this host's certificates, and notices when a host is removed or the CA is replaced.

use super::Controller;
use crate::admin::update_record_with_cas;
use crate::ca::{self, LockedCaFiles};
use crate::pki;
use crate::protocol::{self, CertRenewalResponse, ControlRequest};
use netpipe_base::Result;
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_context::records::removed_hosts;
use netpipe_registry::fabric::VtepRecord;
use netpipe_registry::keys;
use netpipe_registry::record::decode;
use netpipe_registry::trust::{CaRecord, RemovedHosts};
use netpipe_store::KvCache;

impl Controller {
    /// Renews this host's certificates if they are due: with the CA's key on a manager, and
    /// otherwise by asking a manager.
    pub(super) fn renew_certificates_if_due(&self, membership: &FabricMembership) -> Result<()> {
        let state_dir = &self.state_dir;
        let files = LockedCaFiles::lock_ca_files_and_finish_install(state_dir)?;
        if let Some(authority) = files.read()?.signer()? {
            return files.renew_due_certificates(&authority, membership);
        }
        drop(files);

        if !pki::certificate_needs_renewal(FabricFileName::Certificate, state_dir, None) {
            return Ok(());
        }
        let renewed = protocol::call_known_managers::<CertRenewalResponse>(
            state_dir,
            membership,
            &ControlRequest::Renew,
        );
        let renewed = renewed.map_err(|error| error.with_prefix("cannot renew the certificate"))?;

        let files = LockedCaFiles::lock_ca_files_and_finish_install(state_dir)?;
        pki::require_half_lifetime_left(&renewed.certificate, &files.read()?.certificate)?;
        FabricFileName::Certificate.write(state_dir, &renewed.certificate)
    }

    /// Fetches the CA's key for a new manager. A key that does not belong to this host's CA is
    /// rejected.
    pub(super) fn fetch_and_install_ca_key(&self, membership: &FabricMembership) -> Result<()> {
        let key = protocol::call_known_managers(
            &self.state_dir,
            membership,
            &ControlRequest::AuthorityKey,
        )?;

        let files = LockedCaFiles::lock_ca_files_and_finish_install(&self.state_dir)?;
        let mut ca = files.read()?;
        ca.key = Some(key);
        files.install(&ca, None)
    }

    /// Saves the store's list of removed hosts in a local file, and records in the store which CA
    /// this host has. While the store is unreachable or names a different CA, polls the managers
    /// instead of recording the CA.
    pub(super) fn save_removed_hosts_and_report_own_ca(
        &self,
        membership: &FabricMembership,
        cache: &KvCache,
    ) -> Result<()> {
        let state_dir = &self.state_dir;
        let managers =
            self.hosts.0.values().filter(|(node, _)| node.manager).map(|(_, vtep)| vtep.address);
        let removed = cache.with_read_locked_contents(|contents| {
            RemovedHosts::from_key_values(contents.iter_prefix(&keys::removed_hosts_prefix()))
        });
        removed_hosts::add_to_removed_hosts_file(state_dir, &removed)?;

        let trusted = ca::read_trusted_ca_digest(state_dir)?;
        let key = keys::ca_record_key();
        let record = cache.with_read_locked_contents(|contents| {
            decode::<CaRecord>(&key, &contents.get(&key)?).ok()
        });
        if !cache.is_current() || record.is_some_and(|record| record.digest != trusted) {
            self.removal_poller.resume_polling(membership, managers);
            return Ok(());
        }

        self.removal_poller.pause_polling();
        let key = keys::vtep_key(&membership.name);
        let vtep = cache.with_read_locked_contents(|contents| {
            decode::<VtepRecord>(&key, &contents.get(&key)?).ok()
        });
        if vtep.is_some_and(|vtep| vtep.ca != Some(trusted)) {
            update_record_with_cas(cache, &key, |vtep: &mut VtepRecord| vtep.ca = Some(trusted))?;
        }
        Ok(())
    }
}
