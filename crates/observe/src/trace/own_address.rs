//! The case of `netpipe trace` in which the source itself has the destination's address.
//!
//! A ping then succeeds without leaving the source. If the user has named another container, the
//! trace reports a blockage: on the same segment the duplicate is a mistake, whereas separate
//! segments may reuse an address on purpose.

use super::endpoint::TraceEndpointNetns;
use super::{Blockage, PathWalker, probing};
use crate::tunnels::compare::attachments_likely_share_network;
use netpipe_base::Result;
use netpipe_registry::record::AttachmentRecord;
use netpipe_sys::link::Link;

/// A destination in another namespace that has the same address as the source.
struct AddressTwin {
    name: String,
    /// A description of the destination's segment, if the source is not connected to that segment.
    separate_segment: Option<String>,
}

impl PathWalker<'_> {
    /// Handles a destination address that the source has on `link`. Reports a blockage if the
    /// intended destination is another container with the same address.
    pub(super) fn trace_to_own_address(
        &mut self,
        link: &Link,
        port: Option<u16>,
    ) -> Result<Option<Blockage>> {
        let name = &self.from.name;
        let address = self.address;
        self.add_hop(name, &link.name, address.to_string());

        // The user may really mean the source itself, and then only the TCP port, if any, is left
        // to test.
        let Some(twin) = self.find_destination_sharing_source_ip(link) else {
            let Some(port) = port else { return Ok(None) };
            let no_egress = None;
            return probing::probe_tcp_port_for_blockage(self, no_egress, port);
        };

        let destination_name = twin.name;
        let blockage = if let Some(source_segment) = self.topology.find_segment(link)
            && let Some(destination_segment) = twin.separate_segment
        {
            let reason = format!(
                "`{name}` and `{destination_name}` are in separate networks, and each has \
                 {address} in its own: on {source_segment}, and on {destination_segment}"
            );
            let hint =
                "this is by design; if they should communicate, attach both to one more network";
            Blockage::new(name, reason, hint)
        } else {
            let reason = format!("it has the address {address} of `{destination_name}` itself");
            let hint = format!("give one of them another address; see {name} in: netpipe ip list");
            Blockage::new(name, reason, hint)
        };
        Ok(Some(blockage.with_hint_marked_final()))
    }

    /// Returns the intended destination, or `None` if the source itself may be meant. The source
    /// may be meant if the destination was given as a plain address, or shares the source's
    /// namespace.
    fn find_destination_sharing_source_ip(&self, source_link: &Link) -> Option<AddressTwin> {
        if self.is_address_only {
            return None;
        }
        if let Some(to) = self.to
            && !to.netns.is_same(&self.from.netns)
        {
            return Some(AddressTwin {
                name: to.name.clone(),
                separate_segment: self.describe_separate_local_segment(source_link, to),
            });
        }

        let remote = self.remote_attachment?;
        Some(AddressTwin {
            name: remote.owner.target.to_string(),
            separate_segment: self.describe_separate_remote_segment(remote),
        })
    }

    /// Describes the segment on which `to` has the address, if `source_link` cannot reach it.
    fn describe_separate_local_segment(
        &self,
        source_link: &Link,
        to: &TraceEndpointNetns,
    ) -> Option<String> {
        let source_segment = self.topology.find_segment(source_link)?;
        let destination_link = to.link_by_address(self.address)?;
        let destination_segment = self.topology.find_segment(destination_link)?;
        (!source_segment.can_reach(&destination_segment)).then(|| destination_segment.to_string())
    }

    /// Describes the segment of an attachment on another host, if the source has no attachment to
    /// the same network.
    fn describe_separate_remote_segment(&self, remote: &AttachmentRecord) -> Option<String> {
        let shares_network = self.topology.attachments_of(self.from).any(|record| {
            record.network == remote.network && attachments_likely_share_network(record, remote)
        });
        (!shares_network).then(|| format!("`{}` of host `{}`", remote.link, remote.owner.host))
    }
}
