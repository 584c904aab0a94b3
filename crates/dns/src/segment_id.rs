//! Tells apart the segments that have one subnet. Docker asks for a pool before it names the link, so such segments
//! may even be in one network.

use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::segment::Segment;
use netpipe_spec::NetworkName;

/// The segment and network of an attachment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SegmentId {
    pub segment: Segment,
    network: NetworkName,
    is_dockers: bool,
}

impl SegmentId {
    /// None in a tenant, whose subnets do not overlap, and on a trunk, which is in several segments.
    pub fn from_record(record: &AttachmentRecord) -> Option<Self> {
        let is_trunk = record.vlan.is_some() && record.access_vlan().is_none();
        let mut segment =
            Segment::from_attachment(record).filter(|_| record.tenant.is_none() && !is_trunk)?;
        // Ports without a VLAN are in this one.
        segment.vlan.take_if(|id| id.get() == 1);
        Some(Self {
            segment,
            network: record.network.clone()?,
            is_dockers: record.is_docker_endpoint(),
        })
    }

    /// Hosts may have different names for one segment, and only some may tag it. So another spelling alone proves
    /// nothing, unless this host has a Docker network on each (`has_both`).
    pub fn is_different_segment(&self, other: &Self, has_both: bool) -> bool {
        let own = &self.segment;
        let its = &other.segment;
        own != its
            && (own.vlan.zip(its.vlan).is_some_and(|(own, its)| own != its)
                || own.link == its.link && self.network != other.network
                || has_both && self.is_dockers && other.is_dockers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netpipe_spec::VlanId;

    #[test]
    fn another_spelling_is_not_always_another_segment() {
        let seat = |(link, vlan, network): (&str, u16, &str)| SegmentId {
            segment: Segment::new(&link.parse().unwrap(), VlanId::new(vlan)),
            network: network.parse().unwrap(),
            is_dockers: true,
        };
        for (other, has_both, is_apart) in [
            (("br0", 10, "second"), true, false),
            (("br0", 20, "pool"), false, true),
            (("ovs0", 20, "pool"), false, true),
            (("ovs0", 10, "pool"), false, false),
            (("ovs0", 10, "pool"), true, true),
            (("br0", 0, "pool"), false, false),
            (("br0", 0, "pool"), true, true),
            (("br0", 0, "br0"), false, true),
        ] {
            let found = seat(("br0", 10, "pool")).is_different_segment(&seat(other), has_both);
            assert_eq!(found, is_apart, "{other:?}, {has_both}");
        }
    }
}
