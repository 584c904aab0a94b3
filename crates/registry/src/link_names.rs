//! The names and default VLANs of this host's links, by which two spellings are one segment.

use std::cell::RefCell;
use std::collections::HashMap;

use crate::networks::NetworkDecodeCache;
use crate::record::AttachmentRecord;
use crate::segment::Segment;
use netpipe_spec::{IfName, NetworkName, NetworkSpec, PortVlans, VlanId};
use netpipe_sys::link::Link;

/// The alternative names of this host's links, as far as they were looked up, and the networks that
/// may belong to their segments.
#[derive(Debug, Default)]
pub struct LinkAltnameCache {
    links: RefCell<LinkNameMaps>,
    pub(super) networks: NetworkDecodeCache,
}

#[derive(Debug, Default)]
struct LinkNameMaps {
    /// By the kernel's name.
    known: HashMap<IfName, AltnamesAndPvid>,
    /// The kernel's name by each other one.
    others: HashMap<IfName, IfName>,
}

#[derive(Debug)]
struct AltnamesAndPvid {
    others: Vec<IfName>,
    /// The VLAN that ports of the bridge are in unless they are put into another.
    pvid: Option<VlanId>,
}

impl LinkAltnameCache {
    pub fn insert_link(&self, link: &Link) {
        let Ok(name) = link.name.parse::<IfName>() else {
            return;
        };
        let others = link.other_names.iter().filter_map(|name| name.parse().ok());
        let others: Vec<IfName> = others.collect();
        let links = &mut *self.links.borrow_mut();
        let named = others.iter().map(|other| (other.clone(), name.clone()));
        links.others.extend(named);
        let pvid = link.default_pvid;
        links.known.insert(name, AltnamesAndPvid { others, pvid });
    }

    /// Whether it is the kernel's name of a link that was looked up.
    pub fn is_primary_name(&self, name: &IfName) -> bool {
        self.links.borrow().known.contains_key(name)
    }

    /// Whether it is another name of a link that was looked up.
    pub fn is_altname(&self, name: &IfName) -> bool {
        self.links.borrow().others.contains_key(name)
    }

    /// All names of a link, the kernel's first.
    pub fn name_and_altnames(&self, name: &IfName) -> Vec<IfName> {
        let links = self.links.borrow();
        let known = links.known.get(name);
        let others = known.into_iter().flat_map(|known| &known.others);
        std::iter::once(name).chain(others).cloned().collect()
    }

    /// The VLAN of a link's untagged ports. A link that is not there will be a new bridge.
    fn default_pvid(&self, name: &IfName) -> Option<VlanId> {
        let links = self.links.borrow();
        let known = links.known.get(name);
        known.map_or(VlanId::new(1), |known| known.pvid)
    }

    /// A segment by the kernel's name of its link, and without the VLAN if that is the ports' default.
    pub(super) fn canonical_segment(&self, segment: &Segment) -> Segment {
        let links = self.links.borrow();
        let link = links.others.get(&segment.link).unwrap_or(&segment.link);
        Segment::new(
            link,
            segment
                .vlan
                .filter(|id| Some(*id) != self.default_pvid(link)),
        )
    }

    /// Whether an attachment is on the bridge and VLAN of a network with port security, in any address space.
    pub fn is_on_port_security_network(
        &self,
        record: &AttachmentRecord,
        spec: &NetworkSpec,
    ) -> bool {
        let Some(bridge) = spec.bridge.as_ref().filter(|_| spec.port_security) else {
            return false;
        };
        let secured = self.canonical_segment(&Segment::new(bridge, spec.vlan));
        let is_there = |vlan| self.canonical_segment(&Segment::new(&record.link, vlan)) == secured;
        match &record.vlan {
            Some(own) => PortVlans::from(own)
                .all_vlans()
                .ids()
                .map(Some)
                .any(is_there),
            None => is_there(None),
        }
    }

    /// The address spaces that are named after the link of a canonical segment.
    pub(super) fn link_address_spaces(&self, segment: &Segment, host: &str) -> Vec<NetworkName> {
        let mut all = Vec::new();
        for name in self.name_and_altnames(&segment.link) {
            let own = NetworkName::default_for_link(&name, segment.vlan);
            all.extend([own.with_host_suffix(host), own]);
            if segment.vlan.is_none() {
                all.push(NetworkName::for_host_addresses(&name));
                all.push(NetworkName::default_for_link(
                    &name,
                    self.default_pvid(&segment.link),
                ));
            }
        }
        all
    }
}
