//! Compares the record of a container's interface with what the kernel really has.
//!
//! The *host side* is the bridge (the record's `link`), the veth's host end, and the firewall
//! rules. Callers run `read_host_side`, and then `find_attachment_drift`. Some differences are
//! intended: another attachment may have replaced the default route, a later CNI plugin may have
//! adjusted the link, and a self-managed container may change its own configuration.

pub mod awaited_link;
pub mod cni_chain;
pub mod drift;
mod find_link;
mod host_drift;
pub mod host_view;
mod leases;
pub mod self_managed;
mod target_drift;

pub use find_link::{
    find_attachment_link, find_link_by_mac_or_alias, find_link_ignoring_name, is_attachment_link,
};
pub use target_drift::{
    find_missing_connected_routes, list_sysctl_keys, list_sysctl_keys_of_records,
};

use crate::link::nic_side::NicSideState;
use crate::link::ovs_side::{self, OvsSideState};
use crate::link::port_security::find_port_with_outdated_rules;
use drift::Drift;
use host_drift::find_host_side_drift;
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::targets::target_state;
use netpipe_context::{Context, links};
use netpipe_lookup::NetnsSnapshot;
use netpipe_lookup::router::RouterNetnsHandle;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, LinkKind, PortVlans};
use netpipe_sys::bridge_vlan;
use netpipe_sys::firewall::{self, BridgeAcceptRule};
use netpipe_sys::link::{self, BridgeNfCallFlags, Link};
use netpipe_sys::netlink::NetlinkSocket;
use target_drift::find_target_side_drift;

#[derive(Debug)]
pub enum HostSideState {
    Bridge(BridgeSideState),
    /// A macvlan or ipvlan.
    OnNic(Box<NicSideState>),
    /// Any other link with a parent NIC, such as an IPoIB child. Holds that NIC, or `None` if it is
    /// missing.
    Nic(Option<Link>),
    Ovs(OvsSideState),
    /// A routed attachment. Holds the drift if its port in the tenant's router is missing.
    Router(Option<Drift>),
    /// The attachment has no host side, because it is entirely in the target.
    Nothing,
    /// A veth pair between targets, which has no host side. Holds the drift of its peer end.
    Peer(Vec<Drift>),
}

#[derive(Debug, Default)]
pub struct BridgeSideState {
    /// The host end, or `None` if it is missing.
    pub link: Option<Link>,
    /// The bridge, or `None` if it is missing.
    pub bridge: Option<Link>,
    /// The host end's master, if that is not the recorded bridge.
    pub other_master: Option<IfName>,
    /// The host end's VLANs, if VLANs were requested and the host end is in the bridge.
    pub vlans: Option<PortVlans>,
    pub missing_rules: Vec<BridgeAcceptRule>,
    /// The host end's name, if its port security rules are missing or outdated. These rules are
    /// repaired first, because repairing other drift may let frames pass.
    pub unsecured_port: Option<IfName>,
}

pub fn read_host_side(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<HostSideState> {
    Ok(match record.kind {
        LinkKind::Bridge => HostSideState::Bridge(read_bridge_side(netlink, record)?),
        LinkKind::Ovs => {
            HostSideState::Ovs(ovs_side::read_host_end_and_ovs_port(ctx, netlink, record)?)
        }
        // A moved NIC has no part on the host.
        LinkKind::Dummy | LinkKind::Phys => HostSideState::Nothing,
        LinkKind::Routed => HostSideState::Router(find_missing_router_port(ctx, record)?),
        LinkKind::Veth => HostSideState::Peer(find_veth_peer_drift(ctx, record)?),
        _ if record.nic.is_some() => {
            HostSideState::OnNic(Box::new(NicSideState::read(netlink, record)?))
        }
        _ => HostSideState::Nic(links::find(netlink, &record.link)?),
    })
}

/// Returns drift if the tenant's router lacks the attachment's port. The rest of the router's state
/// is checked together with the router.
fn find_missing_router_port(ctx: &Context, record: &AttachmentRecord) -> Result<Option<Drift>> {
    let (Some(tenant), Some(port)) = (&record.tenant, &record.router_port) else {
        return Ok(None);
    };

    let router = RouterNetnsHandle::open(&netpipe_plan::router::names::router_netns_name(
        tenant,
        ctx.store_id()?,
    ))?;
    let is_missing = match router {
        Some(mut router) => links::find(&mut router.netlink, port)?.is_none(),
        None => true,
    };
    Ok(is_missing.then(|| Drift::NoRouterPort(tenant.clone())))
}

/// Returns the drift of a veth pair's peer end. Empty for other kinds of attachment.
fn find_veth_peer_drift(ctx: &Context, record: &AttachmentRecord) -> Result<Vec<Drift>> {
    // `attachment_seen_from_veth_peer` is the record as seen from the other end, so that the peer can be compared like
    // any link.
    let Some(peer_record) = record.attachment_seen_from_veth_peer() else {
        return Ok(Vec::new());
    };

    let state = target_state::query_for_record(ctx, &peer_record)?;
    if matches!(state, target_state::TargetState::Stopped) {
        return Ok(vec![Drift::Stopped(Some(peer_record.owner.target.to_string()))]);
    }

    let resolved_target = match state.into_resolved_or_reason(&peer_record.owner.target) {
        Ok(resolved_target) => resolved_target,
        Err(reason) => return Ok(vec![Drift::TargetGone(reason)]),
    };

    let (mut netns_state, _) =
        NetnsSnapshot::read(&resolved_target.netns, |_| list_sysctl_keys(&peer_record))?;
    let processes = resolved_target.container_processes();
    // The peer is compared without other attachments (`&[]`), and has no host side.
    self_managed::find_drift_allowing_self_managed_config(
        ctx,
        processes.as_ref(),
        &peer_record,
        &[],
        &HostSideState::Nothing,
        &mut netns_state,
    )
}

/// Compares a record with the kernel. An empty list means that they agree.
///
/// `others` may hold the target's other records, so that routes and sysctls which they displaced do
/// not count as missing.
pub fn find_attachment_drift(
    boot_id: &str,
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    host_side: &HostSideState,
    netns_state: &NetnsSnapshot,
) -> Vec<Drift> {
    // If the container has restarted or the host has rebooted, nothing that the record describes is
    // in this namespace.
    if !record.is_in_netns(boot_id, netns_state.cookie) {
        return vec![Drift::NewNamespace];
    }

    if netns_state.is_self_managed {
        return find_drift_of_self_managed(record, host_side, netns_state);
    }

    let ifname = &record.owner.ifname;
    let link = netns_state.link(ifname).filter(|link| is_attachment_link(record, link));
    let mut drifts = find_host_side_drift(record, host_side, link);
    match link {
        None => drifts.push(Drift::NoLink(ifname.clone())),
        Some(link) => drifts.extend(find_target_side_drift(record, others, link, netns_state)),
    }
    drifts.retain(|item| !cni_chain::may_be_drift_from_chained_plugin(record, netns_state, item));
    drifts
}

/// Compares only what a self-managed container may not change: the host side, the existence of the
/// link, and the leases.
fn find_drift_of_self_managed(
    record: &AttachmentRecord,
    host_side: &HostSideState,
    netns_state: &NetnsSnapshot,
) -> Vec<Drift> {
    let link = find_attachment_link(record, netns_state);
    let mut drifts = find_host_side_drift(record, host_side, link);
    // The mode of a macvlan or ipvlan is a setting of the link in the container, so the container
    // may change it.
    drifts.retain(|item| !matches!(item, Drift::SubinterfaceMode(..)));

    // Do not report a veth end as missing if its other end is on the host or in a router: both ends
    // of the pair exist together, whatever the container has done to its end.
    let has_end_outside_target =
        record.kind.is_kind_with_veth_end_on_host() || record.kind == LinkKind::Routed;
    if link.is_none() && !has_end_outside_target {
        drifts.push(Drift::NoLink(record.owner.ifname.clone()));
    }
    drifts.extend(leases::find_missing_or_expired(record));
    drifts
}

fn read_bridge_side(
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<BridgeSideState> {
    let (name, _) = record.host_end()?;
    let port = links::find(netlink, name)?;
    let bridge_link = links::find(netlink, &record.link)?;
    let bridge = bridge_link.as_ref().filter(|link| link.is_bridge());
    // The firewall rules that the bridge needs depend on its `nf_call` flags. The rules use the
    // bridge's primary name, whereas the record may have an alternative name.
    let nf_call = bridge.map_or_default(|bridge| bridge.nf_call);
    let kernel_name = bridge.map_or(record.link.as_str(), |bridge| &bridge.name);
    let rules = find_missing_bridge_accept_rules(record, kernel_name, nf_call)?;

    BridgeSideState::from_links(netlink, record, port, bridge_link, rules, |netlink, index| {
        link::get_by_index(netlink, index)
            .or_fail_with(|| format!("cannot look up the master of `{name}`"))
    })
}

impl BridgeSideState {
    /// Builds the state from `port` and `bridge`, the links that have the recorded names of the
    /// host end and the bridge. `by_index` looks up the host end's master if that is not the
    /// bridge.
    pub fn from_links(
        netlink: &mut NetlinkSocket,
        record: &AttachmentRecord,
        port: Option<Link>,
        bridge: Option<Link>,
        missing_rules: Vec<BridgeAcceptRule>,
        by_index: impl FnOnce(&mut NetlinkSocket, u32) -> Result<Option<Link>>,
    ) -> Result<Self> {
        let (name, mac) = record.host_end()?;
        let mark = record.owner_mark();
        // Check the MAC or owner mark too: another link may have taken the host end's name.
        let link = port.filter(|link| link.matches_mac_or_owner_mark(Some(mac), Some(&mark)));
        let bridge = bridge.filter(Link::is_bridge);

        let master = link.as_ref().and_then(|link| link.master);
        let bridge_index = bridge.as_ref().map(|bridge| bridge.index);
        let other_master = match master.filter(|index| Some(*index) != bridge_index) {
            Some(index) => by_index(netlink, index)?.and_then(|master| master.name.parse().ok()),
            None => None,
        };

        let is_in_recorded_bridge = master.is_some() && other_master.is_none();
        let vlans = match &link {
            Some(link) if record.vlan.is_some() && is_in_recorded_bridge => {
                let vlans = bridge_vlan::get_port_vlans(netlink, link.index);
                Some(vlans.or_fail_with(|| format!("cannot read the VLANs of `{name}`"))?)
            }
            _ => None,
        };

        Ok(Self {
            unsecured_port: find_port_with_outdated_rules(record, link.as_ref())?,
            link,
            bridge,
            other_master,
            vlans,
            missing_rules,
        })
    }
}

pub fn find_missing_bridge_accept_rules(
    record: &AttachmentRecord,
    bridge: &str,
    nf_call: BridgeNfCallFlags,
) -> Result<Vec<BridgeAcceptRule>> {
    if record.firewall {
        firewall::missing_bridge_accept_rules(bridge, nf_call)
    } else {
        Ok(Vec::new())
    }
}
