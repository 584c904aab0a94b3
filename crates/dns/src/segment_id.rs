//! Distinguishes layer 2 segments that use the same subnet, so that a DNS client is not given an
//! address that it cannot reach.
//!
//! The name of the netpipe network does not always tell the segment. Docker requests a network's
//! subnet before it tells netpipe the link, so two VLANs with the same subnet may share one netpipe
//! network.

use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::segment::Segment;
use netpipe_spec::NetworkName;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SegmentId {
    pub segment: Segment,
    network: NetworkName,
    is_docker_endpoint: bool,
}

impl SegmentId {
    /// Returns an attachment's segment and network. Returns `None` in a tenant, whose subnets never
    /// overlap, and for a trunk, which is in several segments.
    pub fn from_record(record: &AttachmentRecord) -> Option<Self> {
        let is_trunk = record.vlan.is_some() && record.access_vlan().is_none();
        if record.tenant.is_some() || is_trunk {
            return None;
        }

        let mut segment = Segment::from_attachment(record)?;
        // Treat VLAN 1 as untagged, because ports without a VLAN are in VLAN 1.
        segment.vlan.take_if(|id| id.get() == 1);
        Some(Self {
            segment,
            network: record.network.clone()?,
            is_docker_endpoint: record.is_docker_endpoint(),
        })
    }

    /// Returns whether two attachments are certainly on different layer 2 segments.
    /// `are_both_local` says whether this host has attachments on both segments.
    ///
    /// Different link names alone prove nothing: hosts may use different names for one segment,
    /// and only some hosts may tag it. Any of these is proof:
    ///
    /// - Both attachments are tagged, with different VLAN IDs.
    /// - They have the same link, but different networks.
    /// - Both are Docker endpoints, and both segments are in use on this host.
    pub fn is_different_segment(&self, other: &Self, are_both_local: bool) -> bool {
        if self.segment == other.segment {
            return false;
        }

        let are_both_tagged = self.segment.vlan.is_some() && other.segment.vlan.is_some();
        let have_different_vlans = are_both_tagged && self.segment.vlan != other.segment.vlan;
        let is_other_network_on_same_link =
            self.segment.link == other.segment.link && self.network != other.network;
        let are_local_docker_endpoints =
            are_both_local && self.is_docker_endpoint && other.is_docker_endpoint;

        have_different_vlans || is_other_network_on_same_link || are_local_docker_endpoints
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netpipe_spec::VlanId;

    const UNTAGGED: u16 = 0;

    const BOTH_LOCAL: bool = true;
    const OTHER_REMOTE: bool = false;

    const DIFFERENT: bool = true;
    const MAYBE_SAME: bool = false;

    #[test]
    fn segments_differ_only_with_proof() {
        let docker_endpoint = |(link, vlan, network): (&str, u16, &str)| SegmentId {
            segment: Segment::new(&link.parse().unwrap(), VlanId::new(vlan)),
            network: network.parse().unwrap(),
            is_docker_endpoint: true,
        };
        let client = docker_endpoint(("br0", 10, "pool"));

        for (other, are_both_local, expected) in [
            // The client's link and VLAN, in another network.
            (("br0", 10, "second"), BOTH_LOCAL, MAYBE_SAME),
            // Another VLAN ID, on any link.
            (("br0", 20, "pool"), OTHER_REMOTE, DIFFERENT),
            (("ovs0", 20, "pool"), OTHER_REMOTE, DIFFERENT),
            // Another link name is proof only within one host.
            (("ovs0", 10, "pool"), OTHER_REMOTE, MAYBE_SAME),
            (("ovs0", 10, "pool"), BOTH_LOCAL, DIFFERENT),
            // A missing tag is proof only within one host, or in another network.
            (("br0", UNTAGGED, "pool"), OTHER_REMOTE, MAYBE_SAME),
            (("br0", UNTAGGED, "pool"), BOTH_LOCAL, DIFFERENT),
            (("br0", UNTAGGED, "br0"), OTHER_REMOTE, DIFFERENT),
        ] {
            let actual = client.is_different_segment(&docker_endpoint(other), are_both_local);
            assert_eq!(actual, expected, "{other:?}, {are_both_local}");
        }
    }
}
