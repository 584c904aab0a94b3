//! Keeps the address and MTU that this host uses for the fabric's tunnels in step with the host's
//! network configuration.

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
            self.update_membership(membership, |stored| stored.fixed.link = link)?;
        }

        let desired = underlay::desired_address_and_mtu(membership, &self.hosts)?;
        let Some((local, mtu)) = desired.filter(|pair| *pair != (membership.local, membership.mtu))
        else {
            return Ok(());
        };

        if local != membership.local {
            tracing::warn!("this host uses the address {local} instead of {}", membership.local);
            // Drop the store connections, which use the old source address.
            self.caches = None;
            self.admin = None;
        }

        self.update_membership(membership, |stored| {
            // Update the advertised address only if it was the local one; a NAT's address is kept.
            if stored.address == stored.local {
                stored.address = local;
            }
            stored.local = local;
            stored.mtu = mtu;
        })
    }
}
