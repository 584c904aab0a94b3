//! Distinguishes layer 2 segments that use the same subnet. Docker requests an address pool before
//! it names the link, so two such segments may even belong to one network.

use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::segment::Segment;
use netpipe_spec::NetworkName;

/// The segment and network of an attachment.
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

    /// Returns whether two attachments are certainly on different layer 2 segments. Different link
    /// names alone prove nothing: hosts may use different names for one segment, and only some
    /// hosts may tag it. They are proof for two Docker endpoints if `has_both` is set, meaning that
    /// this host has attachments on both segments.
    pub fn is_different_segment(&self, other: &Self, has_both: bool) -> bool {
        let a = &self.segment;
        let b = &other.segment;
        let has_other_vlan = a.vlan.zip(b.vlan).is_some_and(|(a, b)| a != b);
        let is_other_network_on_same_link = a.link == b.link && self.network != other.network;
        let are_separate_docker_networks =
            has_both && self.is_docker_endpoint && other.is_docker_endpoint;
        a != b && (has_other_vlan || is_other_network_on_same_link || are_separate_docker_networks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netpipe_spec::VlanId;

    #[test]
    fn another_spelling_is_not_always_another_segment() {
        let segment_id = |(link, vlan, network): (&str, u16, &str)| SegmentId {
            segment: Segment::new(&link.parse().unwrap(), VlanId::new(vlan)),
            network: network.parse().unwrap(),
            is_docker_endpoint: true,
        };
        for (other, has_both, expected) in [
            (("br0", 10, "second"), true, false),
            (("br0", 20, "pool"), false, true),
            (("ovs0", 20, "pool"), false, true),
            (("ovs0", 10, "pool"), false, false),
            (("ovs0", 10, "pool"), true, true),
            (("br0", 0, "pool"), false, false),
            (("br0", 0, "pool"), true, true),
            (("br0", 0, "br0"), false, true),
        ] {
            let actual =
                segment_id(("br0", 10, "pool")).is_different_segment(&segment_id(other), has_both);
            assert_eq!(actual, expected, "{other:?}, {has_both}");
        }
    }
}
