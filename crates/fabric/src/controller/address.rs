//! Follows this host's address and MTU.

use super::Controller;
use crate::underlay;
use netpipe_base::Result;
use netpipe_context::records::membership::Membership;

impl Controller {
    pub(super) fn follow_address(&mut self, own: &mut Membership) -> Result<()> {
        let link = underlay::private_link(own, &self.hosts)?;
        if link != own.fixed.link {
            self.change(own, |own| own.fixed.link = link)?;
        }
        let wanted = underlay::wanted_vtep(own, &self.hosts)?;
        let Some((local, mtu)) = wanted.filter(|pair| *pair != (own.local, own.mtu)) else {
            return Ok(());
        };
        if local != own.local {
            tracing::warn!(
                "this host uses the address {local} instead of {}",
                own.local
            );
            // The watches' connections use the old source address.
            (self.view, self.admin) = (None, None);
        }
        self.change(own, |own| {
            // Keep an advertised address that belongs to a NAT.
            if own.address == own.local {
                own.address = local;
            }
            (own.local, own.mtu) = (local, mtu);
        })
    }
}
