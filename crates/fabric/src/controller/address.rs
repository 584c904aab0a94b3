//! Follows this host's address and MTU.

use super::Controller;
use crate::underlay;
use netpipe_base::Result;
use netpipe_context::records::membership::FabricMembership;

impl Controller {
    pub(super) fn update_address_and_mtu(&mut self, own: &mut FabricMembership) -> Result<()> {
        let link = underlay::choose_pinned_vpn_or_secondary_link(own, &self.hosts)?;
        if link != own.fixed.link {
            self.update_membership(own, |own| own.fixed.link = link)?;
        }
        let wanted = underlay::desired_address_and_mtu(own, &self.hosts)?;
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
        self.update_membership(own, |own| {
            // Keep an advertised address that belongs to a NAT.
            if own.address == own.local {
                own.address = local;
            }
            (own.local, own.mtu) = (local, mtu);
        })
    }
}
