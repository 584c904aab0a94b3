//! Renews this host's certificates.

use super::Controller;
use crate::error::{Error, Result};
use crate::fabric::pki::{self, Authority, PublicKey};
use crate::fabric::wire::{self, Renewal, Request};
use crate::ops::records::membership::{File, Membership};

impl Controller {
    pub(super) fn renew(&self, own: &Membership) -> Result<()> {
        let state_dir = &self.state_dir;
        let is_due = pki::is_due(File::Certificate, state_dir, None);
        let Some(authority) = Authority::read(state_dir)? else {
            let renewed =
                is_due.then(|| wire::ask_managers::<Renewal>(state_dir, own, &Request::Renew));
            let renewed = renewed
                .transpose()
                .map_err(|error| error.while_doing("cannot renew the certificate"))?;
            // If the clock is wrong, the new certificate is due for renewal too.
            return renewed.map_or(Ok(()), |renewal| {
                self.save_certificate(&renewal.certificate)
            });
        };
        let key = || pki::read_key(File::Key, state_dir).map(|key| PublicKey::from_pair(&key));
        if pki::is_due(
            File::ManagerCertificate,
            state_dir,
            Some(&own.address.to_string()),
        ) {
            File::ManagerCertificate
                .write(state_dir, authority.for_manager(&key()?, own.address)?)?;
        }
        if is_due {
            self.save_certificate(&authority.for_host(&key()?)?)?;
        }
        Ok(())
    }

    fn save_certificate(&self, pem: &str) -> Result<()> {
        let ca = pki::der(&File::Ca.read(&self.state_dir)?)?;
        if pki::is_fresh(&pki::der(pem)?, &ca, None) {
            File::Certificate.write(&self.state_dir, pem)
        } else {
            Err(Error::failed(
                "a new certificate is not valid by this host's clock",
            ))
        }
    }
}
