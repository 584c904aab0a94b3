//! Tells whether a new tunnel's plan still holds after another new tunnel has been created.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;

use super::draft::TunnelDraft;
use netpipe_context::links;
use netpipe_lookup::underlay;
use netpipe_plan::{Step, TunnelStep, VlanStep};
use netpipe_spec::{IfName, TunnelEncapParams, subnets_overlap};
use netpipe_sys::link;
use netpipe_sys::netlink::NetlinkSocket;

/// What a new tunnel changes on the host, and what its plan relies on.
pub(super) struct Footprint {
    own_links: BTreeSet<String>,
    bridge: Option<IfName>,
    /// The MTUs of the tunnel and its port. `None` if it changes its bridge, or if that runs STP, which
    /// makes each tunnel check the others.
    shared_mtus: Option<(u32, u32)>,
    /// The links that carry its packets.
    underlay_links: BTreeSet<String>,
    encaps: Vec<TunnelEncapParams>,
    /// The subnets of its addresses and routes.
    subnets: Vec<IpNetwork>,
    /// Its local and remote addresses.
    ends: Vec<IpNetwork>,
}

impl Footprint {
    /// Returns `None` if the way to a peer is not known.
    pub fn read(netlink: &mut NetlinkSocket, draft: &TunnelDraft) -> Option<Self> {
        let record = &draft.record;
        let mut first_hops = BTreeSet::from_iter(record.dev.clone());
        for peer in record.remotes().filter(|_| record.dev.is_none()) {
            let path = underlay::resolve_for_tunnel_peer(netlink, record, peer).ok()?;
            first_hops.insert(path.link.parse().ok()?);
        }

        let mut underlay_links = BTreeSet::new();
        for name in &first_hops {
            let mut current = links::find(netlink, name).ok()??;
            // A VLAN or macvlan link follows its parent's MTU.
            while underlay_links.insert(current.name)
                && let Some(parent) = current.peer.filter(|_| !current.peer_in_other_netns)
                && let Some(parent) = link::get_by_index(netlink, parent).ok()?
            {
                current = parent;
            }
        }

        let own_links = record.split_into_record_per_link().into_iter().map(|link| link.name);
        let own_links = own_links.chain([record.name.clone()]);
        let bridge = match &record.bridge {
            Some(name) => links::find(netlink, name).ok()?,
            None => None,
        };
        let may_share_bridge = bridge.is_some_and(|bridge| !bridge.stp)
            && record.dev.is_none()
            && record.bridge_mtu.is_none()
            && draft.steps.iter().all(changes_only_tunnel);
        let ends = record.remotes().chain(record.encap.local);
        (!first_hops.is_empty()).then(|| Self {
            own_links: own_links.map(|name| name.to_string()).collect(),
            bridge: record.bridge.clone(),
            shared_mtus: may_share_bridge.then(|| (record.mtu, record.port_mtu())),
            underlay_links,
            encaps: record.per_link_encaps().collect(),
            subnets: [record.addresses.as_slice(), &record.routes].concat(),
            ends: ends.map(IpNetwork::from).collect(),
        })
    }

    pub fn has_no_bridge_mtu_conflict_with(&self, other: &Self) -> bool {
        let is_same_bridge = self.bridge.is_some() && self.bridge == other.bridge;
        !is_same_bridge || (self.shared_mtus.is_some() && self.shared_mtus == other.shared_mtus)
    }

    pub fn affects(&self, other: &Self) -> bool {
        let takes_key = |encap| other.encaps.iter().any(|used| used.conflicts_with(encap));
        let takes_packets = |subnet: &IpNetwork| {
            let mut used = other.subnets.iter().chain(&other.ends);
            used.any(|used| subnets_overlap(*subnet, *used))
        };
        let is_needed =
            |link: &str| other.own_links.contains(link) || other.underlay_links.contains(link);
        self.own_links.iter().any(|link| is_needed(link))
            || self.bridge.iter().any(|bridge| is_needed(bridge.as_str()))
            || self.encaps.iter().any(takes_key)
            || self.subnets.iter().any(takes_packets)
    }
}

fn changes_only_tunnel(step: &Step) -> bool {
    matches!(
        step,
        Step::Tunnel(TunnelStep::Add(_) | TunnelStep::Mark { .. } | TunnelStep::AddPeer { .. })
            | Step::Vlan(VlanStep::SetPortVlans { is_bridge_itself: false, .. })
            | Step::SetMaster { .. }
            | Step::SetUp { .. }
            | Step::SetFlag { .. }
            | Step::SetSysctl { .. }
    )
}
