//! The part of `netpipe trace` that follows frames through the fabric, within a tenant's VLAN or
//! layer 2 network. They cross a bridge in the tenant's router, and a tunnel of their own.

use super::endpoint::{EgressRoute, TraceEndpointNetns};
use super::tenant_router::{TenantAttachment, TraceStepResult};
use super::{Blockage, PathWalker};
use netpipe_base::Result;
use netpipe_plan::router::names;

impl<'a> PathWalker<'a> {
    /// Returns the source's attachment if the destination is its neighbour in a segment that the
    /// fabric carries.
    pub(super) fn source_attachment_in_fabric_segment(
        &self,
        egress: &EgressRoute,
    ) -> Option<TenantAttachment<'a>> {
        self.ctx.local_fabric_overlay_config()?;
        let record = self.topology.attachment_of_link(self.from, &egress.link)?;
        let attachment = self.to_tenant_attachment(record)?;
        let network = attachment.network;
        let is_neighbour = egress.gateway.is_none() && network.contains_ip(self.address);
        (is_neighbour && network.spec.is_carried_by_fabric()).then_some(attachment)
    }

    /// Follows the path from a VLAN's bridge to another host. A destination without a record may be
    /// behind a port of any host, so its path ends at the bridge.
    pub(super) fn walk_from_vlan_into_fabric(
        &mut self,
        attachment: TenantAttachment<'a>,
    ) -> Result<Option<Blockage>> {
        if self.remote_attachment.is_none() {
            return Ok(None);
        }
        self.router = TraceEndpointNetns::open_tenant_router(self.ctx, attachment.record)?;
        let walk = self
            .find_working_router_link_to_attachment(attachment)
            .and_then(|_| self.walk_through_segment_tunnel(attachment));
        Ok(walk.err())
    }

    /// Follows the path from the router's bridge to the destination's host.
    pub(super) fn walk_through_segment_tunnel(
        &mut self,
        attachment: TenantAttachment<'_>,
    ) -> TraceStepResult {
        let Some((remote, overlay)) =
            self.remote_attachment.zip(self.ctx.local_fabric_overlay_config())
        else {
            return Ok(());
        };
        let name = &attachment.network.name;
        let tunnel = names::layer2_vxlan_ifname(name);
        self.check_router_link_up(attachment, names::layer2_bridge_ifname(name).as_str())?;
        self.check_router_link_up(attachment, tunnel.as_str())?;

        let detail =
            format!("bridged within {name}, over {} to {}", overlay.transport, remote.owner.host);
        self.add_hop(&attachment.router_label(), tunnel.as_str(), detail);
        Ok(())
    }

    /// Explains a silent neighbour on another host, to which the fabric's tunnel works.
    pub(super) fn explain_silence_in_fabric_segment(
        &self,
        egress: &EgressRoute,
    ) -> Option<Blockage> {
        self.remote_attachment?;
        let attachment = self.source_attachment_in_fabric_segment(egress)?;
        self.topology
            .check_router_and_nat_drift([attachment.record])
            .or_else(|| self.silent_remote_target_blockage())
    }
}
