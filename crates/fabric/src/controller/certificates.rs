//! Renews this host's certificates, and follows removals and replacements of the CA.

use super::Controller;
use crate::admin::change_in;
use crate::ca::{self, Files};
use crate::pki;
use crate::wire::{self, Renewal, Request};
use netpipe_base::Result;
use netpipe_context::records::membership::{File, Membership};
use netpipe_context::records::removed;
use netpipe_registry::fabric::VtepRecord;
use netpipe_registry::keys;
use netpipe_registry::record::decode;
use netpipe_registry::trust::{CaRecord, Removed};
use netpipe_store::Cache;

impl Controller {
    pub(super) fn renew(&self, own: &Membership) -> Result<()> {
        let state_dir = &self.state_dir;
        let files = Files::lock(state_dir)?;
        if let Some(authority) = files.read()?.authority()? {
            return files.sign_due(&authority, own);
        }
        drop(files);
        if !pki::is_due(File::Certificate, state_dir, None) {
            return Ok(());
        }
        let renewed = wire::ask_managers::<Renewal>(state_dir, own, &Request::Renew);
        let renewed = renewed.map_err(|error| error.while_doing("cannot renew the certificate"))?;
        let files = Files::lock(state_dir)?;
        pki::require_fresh(&renewed.certificate, &files.read()?.certificate)?;
        File::Certificate.write(state_dir, &renewed.certificate)
    }

    /// Gets the CA's key for a new manager. The key of another CA than this host's is refused.
    pub(super) fn fetch_ca_key(&self, own: &Membership) -> Result<()> {
        let key = wire::ask_managers(&self.state_dir, own, &Request::AuthorityKey)?;
        let files = Files::lock(&self.state_dir)?;
        let mut ca = files.read()?;
        ca.key = Some(key);
        files.install(&ca, None)
    }

    /// Keeps the removals, and tells the fabric which CA this host has. While the store is silent or names another
    /// CA, the managers are asked.
    pub(super) fn follow_trust(&self, own: &Membership, cache: &Cache) -> Result<()> {
        let state_dir = &self.state_dir;
        let managers = self.hosts.0.values().filter(|(node, _)| node.manager);
        let managers = managers.map(|(_, vtep)| vtep.address);
        let news = cache.read(|all| Removed::of(all.prefix(&keys::removals())));
        removed::learn(state_dir, &news)?;
        let (trusted, key) = (ca::trusted(state_dir)?, keys::ca());
        let record = cache.read(|all| decode::<CaRecord>(&key, &all.get(&key)?).ok());
        if !cache.is_current() || record.is_some_and(|record| record.digest != trusted) {
            self.inquirer.doubt(own, managers);
            return Ok(());
        }
        self.inquirer.rest();
        let key = keys::vtep(&own.name);
        let vtep = cache.read(|all| decode::<VtepRecord>(&key, &all.get(&key)?).ok());
        if vtep.is_some_and(|vtep| vtep.ca != Some(trusted)) {
            change_in(cache, &key, |vtep: &mut VtepRecord| vtep.ca = Some(trusted))?;
        }
        Ok(())
    }
}
