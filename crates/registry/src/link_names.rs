//! Recognises different spellings of the same segment, so that an address is not given out twice on
//! it.
//!
//! A NIC can have alternative names, and `br0` with `--vlan 1` is plain `br0` if 1 is the bridge's
//! default VLAN. Telling that takes facts from the kernel, so callers pass the links that they look
//! up to `insert_link_altnames_into_cache`.

use std::cell::RefCell;
use std::collections::HashMap;

use crate::networks::NetworkDecodeCache;
use crate::record::AttachmentRecord;
use crate::segment::Segment;
use netpipe_spec::{IfName, NetworkName, NetworkSpec, PortVlans, VlanId};
use netpipe_sys::link::Link;

/// A cache used to find out which names refer to the same layer 2 segment. It holds the alternative
/// names of the host links looked up so far, and decoded network records.
#[derive(Debug, Default)]
pub struct LinkAltnameCache {
    links: RefCell<LinkNameMaps>,
    pub(super) networks: NetworkDecodeCache,
}

#[derive(Debug, Default)]
struct LinkNameMaps {
    by_primary_name: HashMap<IfName, CachedLinkAttributes>,
    primary_by_altname: HashMap<IfName, IfName>,
}

#[derive(Debug)]
struct CachedLinkAttributes {
    altnames: Vec<IfName>,
    /// For a bridge, the VLAN that its ports are in by default.
    pvid: Option<VlanId>,
}

impl LinkAltnameCache {
    pub fn insert_link_altnames_into_cache(&self, link: &Link) {
        let Ok(name) = link.name.parse::<IfName>() else {
            return;
        };
        let altnames: Vec<IfName> =
            link.altnames.iter().filter_map(|name| name.parse().ok()).collect();

        let links = &mut *self.links.borrow_mut();
        for altname in &altnames {
            links.primary_by_altname.insert(altname.clone(), name.clone());
        }
        links
            .by_primary_name
            .insert(name, CachedLinkAttributes { altnames, pvid: link.default_pvid });
    }

    /// Returns whether `name` is the primary name of a link that has been looked up.
    pub fn is_primary_name(&self, name: &IfName) -> bool {
        self.links.borrow().by_primary_name.contains_key(name)
    }

    /// Returns whether `name` is an alternative name of a link that has been looked up.
    pub fn is_altname(&self, name: &IfName) -> bool {
        self.links.borrow().primary_by_altname.contains_key(name)
    }

    /// Returns `name`, followed by its alternative names if it is the primary name of a link that
    /// has been looked up.
    pub fn name_and_altnames(&self, name: &IfName) -> Vec<IfName> {
        let links = self.links.borrow();
        let entry = links.by_primary_name.get(name);
        let altnames = entry.into_iter().flat_map(|entry| &entry.altnames);
        std::iter::once(name).chain(altnames).cloned().collect()
    }

    /// Returns the VLAN of a bridge's untagged ports. A link that has not been looked up is assumed
    /// to become a new bridge, with VLAN 1.
    fn default_pvid(&self, name: &IfName) -> Option<VlanId> {
        let links = self.links.borrow();
        let entry = links.by_primary_name.get(name);
        entry.map_or(VlanId::new(1), |entry| entry.pvid)
    }

    /// Normalises a segment: uses its link's primary name, and drops the VLAN if that is the ports'
    /// default VLAN.
    pub(super) fn canonical_segment(&self, segment: &Segment) -> Segment {
        let links = self.links.borrow();
        let link = links.primary_by_altname.get(&segment.link).unwrap_or(&segment.link);
        let is_default_vlan = segment.vlan == self.default_pvid(link);
        Segment::new(link, if is_default_vlan { None } else { segment.vlan })
    }

    /// Returns whether an attachment is on the bridge and VLAN of a network with port security,
    /// whichever network its addresses are registered in.
    pub fn is_on_port_security_network(
        &self,
        record: &AttachmentRecord,
        spec: &NetworkSpec,
    ) -> bool {
        let Some(bridge) = &spec.bridge else {
            return false;
        };
        if !spec.port_security {
            return false;
        }

        let secured_segment = self.canonical_segment(&Segment::new(bridge, spec.vlan));
        let is_on_segment = |vlan: Option<VlanId>| {
            self.canonical_segment(&Segment::new(&record.link, vlan)) == secured_segment
        };
        // A port without VLANs is on the bridge's plain segment. A trunk is on the network if any
        // of its VLANs is.
        let Some(vlan_mode) = &record.vlan else {
            return is_on_segment(None);
        };
        PortVlans::from(vlan_mode).all_vlans().ids().any(|vlan| is_on_segment(Some(vlan)))
    }

    /// Returns the address spaces that are named after the segment's link, under its primary name
    /// or any alternative name. `segment` must be in canonical form.
    ///
    /// For VLAN 10 of `br0` on the host `h1`, these are `br0.10@h1` and `br0.10`. For `br0` without
    /// a VLAN, they are `br0@h1`, `br0`, `br0@` (the hosts' own addresses) and `br0.1` (the default
    /// VLAN, spelled out).
    pub(super) fn link_address_spaces(&self, segment: &Segment, host: &str) -> Vec<NetworkName> {
        let mut spaces = Vec::new();
        for name in self.name_and_altnames(&segment.link) {
            let link_space = NetworkName::default_network_name_for_link(&name, segment.vlan);
            spaces.extend([link_space.with_host_suffix(host), link_space]);
            if segment.vlan.is_none() {
                spaces.push(NetworkName::address_space_name_for_host_ips(&name));
                spaces.push(NetworkName::default_network_name_for_link(
                    &name,
                    self.default_pvid(&segment.link),
                ));
            }
        }
        spaces
    }
}
