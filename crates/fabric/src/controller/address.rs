//! Follows this host's address and MTU.

use super::Controller;
use crate::underlay;
use netpipe_base::Result;
use netpipe_context::records::membership::FabricMembership;

impl Controller {
    pub(super) fn update_address_and_mtu(
        &mut self,
        membership: &mut FabricMembership,
    ) -> Result<()> {
        let link = underlay::choose_pinned_vpn_or_secondary_link(membership, &self.hosts)?;
        if link != membership.fixed.link {
            self.update_membership(membership, |own| own.fixed.link = link)?;
        }
        let wanted = underlay::desired_address_and_mtu(membership, &self.hosts)?;
        let Some((local, mtu)) = wanted.filter(|pair| *pair != (membership.local, membership.mtu))
        else {
            return Ok(());
        };
        if local != membership.local {
            tracing::warn!(
                "this host uses the address {local} instead of {}",
                membership.local
            );
            // The watches' connections use the old source address.
            (self.view, self.admin) = (None, None);
        }
        self.update_membership(membership, |own| {
            // Keep an advertised address that belongs to a NAT.
            if own.address == own.local {
                own.address = local;
            }
            (own.local, own.mtu) = (local, mtu);
        })
    }
}
