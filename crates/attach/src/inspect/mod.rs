//! Compares the record of a container's interface with what the kernel really has.
//!
//! After `netpipe attach web br0 10.0.0.5/24`, a lot must stay true for the interface, called an
//! *attachment*, to work. On the *host side*, `br0` (the record's `link`) is up, the veth's *host
//! end* is one of its ports, and the firewall lets the traffic pass. In the container, the link has
//! its MAC, MTU, address and routes. Each thing that is no longer so becomes a `Drift`, which
//! `netpipe check` prints and a repair acts on. Callers run `read_host_side`, and then
//! `find_attachment_drift`.
//!
//! Some differences are intended. Another attachment may have replaced the default route, or a
//! later CNI plugin may have adjusted the link. And a *self-managed* container has `NET_ADMIN` and
//! may change its own network configuration, so only its host side, its leases and the existence of
//! its link are compared.
//!
//! Such a container can even rename the link, which is why there are several ways to find it:
//!
//! - In an ordinary container, it is looked up by name and confirmed with `is_attachment_link`.
//! - `find_attachment_link` copes with a changed name or MAC by using the *owner mark*, the text
//!   that netpipe puts in the link's alias.
//! - `find_link_ignoring_name` is for when the name means nothing, and may cost a query on the
//!   host.
//! - `find_link_by_mac_or_alias` just compares the MAC, or the mark if the link has no MAC of its
//!   own.

pub mod cni_chain;
pub mod drift;
pub mod host_view;
mod leases;
pub mod self_managed;

use std::collections::BTreeSet;

use crate::link::nic_side::NicSideState;
use crate::link::ovs_side::{self, OvsSideState};
use crate::link::port_security::find_port_with_outdated_rules;
use drift::Drift;
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::targets::target_state;
use netpipe_context::{Context, links};
use netpipe_lookup::NetnsSnapshot;
use netpipe_lookup::router::RouterNetnsHandle;
use netpipe_plan::step::nic_subinterface_step::MacvlanOrIpvlanMode;
use netpipe_plan::step::policy_routing_step;
use netpipe_plan::{NetnsSide, default_routes, shaping};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, LinkKind, PortVlans, Sysctl, sysctl_values_equal};
use netpipe_sys::bridge_vlan;
use netpipe_sys::firewall::{self, BridgeAcceptRule};
use netpipe_sys::link::{self, BridgeNfCallFlags, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::{self, Route};

/// The observed state of an attachment's host side.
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

/// The observed host side of an attachment to a bridge.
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

/// Reads the current state of an attachment's host side.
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
    // `peer_view` is the record as seen from the other end, so that the peer can be compared like
    // any link.
    let Some(peer_record) = record.peer_view() else {
        return Ok(Vec::new());
    };

    let state = target_state::query_for_record(ctx, &peer_record)?;
    if matches!(state, target_state::TargetState::Stopped) {
        return Ok(vec![Drift::Stopped(Some(
            peer_record.owner.target.to_string(),
        ))]);
    }

    let resolved_target = match state.into_resolved_or_reason(&peer_record.owner.target) {
        Ok(resolved_target) => resolved_target,
        Err(reason) => return Ok(vec![Drift::TargetGone(reason)]),
    };

    let (mut netns_state, _) =
        NetnsSnapshot::read(&resolved_target.netns, |_| list_sysctl_keys(&peer_record))?;
    let processes = resolved_target.container_processes();
    // The peer is compared without other attachments (`&[]`), and has no host side.
    self_managed::find_drift_unless_self_managed(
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
    let link = netns_state
        .link(ifname)
        .filter(|link| is_attachment_link(record, link));
    let mut drifts = find_host_side_drift(record, host_side, link);
    match link {
        None => drifts.push(Drift::NoLink(ifname.clone())),
        Some(link) => drifts.extend(find_target_side_drift(record, others, link, netns_state)),
    }
    // Drop the differences that a later CNI plugin may have made on purpose.
    drifts.retain(|item| !cni_chain::may_be_plugin_change(record, netns_state, item));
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
    let has_end_outside_target = record.kind.has_host_end() || record.kind == LinkKind::Routed;
    if link.is_none() && !has_end_outside_target {
        drifts.push(Drift::NoLink(record.owner.ifname.clone()));
    }
    drifts.extend(leases::find_missing_or_expired(record));
    drifts
}

/// Compares a record with its host side. `link` is the attachment's link in the target, if it
/// exists.
fn find_host_side_drift(
    record: &AttachmentRecord,
    host_side: &HostSideState,
    link: Option<&Link>,
) -> Vec<Drift> {
    match host_side {
        HostSideState::Bridge(side) => find_bridge_port_and_rule_drift(record, side),
        HostSideState::OnNic(side) => find_macvlan_or_ipvlan_drift(record, side, link),
        HostSideState::Nic(parent) => find_parent_link_drift(record, parent.as_ref(), link),
        HostSideState::Ovs(side) => {
            let ovs_drift = ovs_side::find_bridge_and_port_drift(record, side);
            let mut drifts = Vec::from_iter(side.unsecured_port.clone().map(Drift::Unsecured));
            drifts.extend(ovs_drift.into_iter().map(Drift::Ovs));
            drifts.extend(find_host_end_drift(record, side.link.as_ref()));
            drifts
        }
        HostSideState::Router(drift) => Vec::from_iter(drift.clone()),
        HostSideState::Nothing => Vec::new(),
        HostSideState::Peer(drifts) => drifts
            .iter()
            .map(|drift| Drift::Peer(Box::new(drift.clone())))
            .collect(),
    }
}

/// Returns whether a link in the target, found by its name, is the attachment's link.
///
/// If the attachment has a host end, any link counts. Otherwise the link must have the recorded MAC
/// or owner mark.
pub fn is_attachment_link(record: &AttachmentRecord, link: &Link) -> bool {
    match record.primary_link() {
        (NetnsSide::Host, ..) => true,
        (NetnsSide::Target, _, mac) => {
            link.matches_mac_or_owner_mark(mac, Some(&record.owner_mark()))
        }
    }
}

/// Finds an attachment's link in a target by its MAC, or by its owner mark if it shares its
/// parent's MAC.
pub fn find_link_by_mac_or_alias<'i>(
    record: &AttachmentRecord,
    netns_state: &'i NetnsSnapshot,
) -> Option<&'i Link> {
    let mark = Some(record.owner_mark());
    netns_state.links.iter().find(|link| {
        if record.shares_parent_mac() {
            link.alias == mark
        } else {
            link.mac == Some(record.mac)
        }
    })
}

/// Finds an attachment's link in a target that may have changed its name or its MAC.
pub fn find_attachment_link<'i>(
    record: &AttachmentRecord,
    netns_state: &'i NetnsSnapshot,
) -> Option<&'i Link> {
    if let Some(link) = find_link_by_mark_then_mac(record, netns_state) {
        return Some(link);
    }
    netns_state
        .link(&record.owner.ifname)
        .filter(|link| is_attachment_link(record, link))
}

/// Finds the link with the record's owner mark or, failing that, the link with its MAC.
fn find_link_by_mark_then_mac<'i>(
    record: &AttachmentRecord,
    netns_state: &'i NetnsSnapshot,
) -> Option<&'i Link> {
    let mark = Some(record.owner_mark());
    if let Some(marked) = netns_state.links.iter().find(|link| link.alias == mark) {
        return Some(marked);
    }
    // Skip bridges: a bridge inside the container takes the MAC of its port.
    find_link_by_mac_or_alias(record, netns_state).filter(|link| !link.is_bridge())
}

/// Finds a record's link in a target without using its name, because an engine may choose the name,
/// and the container may change both name and MAC.
pub fn find_link_ignoring_name<'i>(
    record: &AttachmentRecord,
    host: &mut NetlinkSocket,
    netns_state: &'i NetnsSnapshot,
) -> Result<Option<&'i Link>> {
    if let Some(link) = find_link_by_mark_then_mac(record, netns_state) {
        return Ok(Some(link));
    }

    // Otherwise look for the veth peer of the host end.
    let Some(name) = &record.host_ifname else {
        return Ok(None);
    };
    let Some(port) = links::find(host, name)? else {
        return Ok(None);
    };
    let is_other_end =
        |link: &&Link| link.peer == Some(port.index) && port.peer == Some(link.index);
    Ok(netns_state.links.iter().find(is_other_end))
}

/// Returns drift if the parent NIC is missing, or if the attachment's `link` is stacked on a
/// different one.
fn find_parent_link_drift(
    record: &AttachmentRecord,
    parent: Option<&Link>,
    link: Option<&Link>,
) -> Vec<Drift> {
    match (parent, link) {
        (None, _) => vec![Drift::NoParent(record.parent_link().clone())],
        // For a stacked link, `peer` is the index of its parent.
        (Some(parent), Some(link)) if link.peer != Some(parent.index) => {
            vec![Drift::WrongParent(record.parent_link().clone())]
        }
        _ => Vec::new(),
    }
}

/// Compares a macvlan or ipvlan with its record: its parent and VLAN links, its mode, and the
/// host's shim.
fn find_macvlan_or_ipvlan_drift(
    record: &AttachmentRecord,
    side: &NicSideState,
    link: Option<&Link>,
) -> Vec<Drift> {
    let Some(parent) = &side.parent else {
        return vec![Drift::NoParent(record.parent_link().clone())];
    };

    let mut drifts = find_parent_link_drift(record, Some(parent), link);
    // Report the attachment's VLAN links that are down, but not the NIC itself, which the
    // administrator manages. Report the outer VLAN first, because it must come up before the inner
    // VLAN.
    if let Some(outer) = &side.outer
        && !outer.up
        && let Ok(name) = outer.name.parse()
    {
        drifts.push(Drift::Down(name));
    }
    if record.parent_link() != &record.link && !parent.up {
        drifts.push(Drift::Down(record.parent_link().clone()));
    }

    // Compare the mode, and a macvlan's source MACs.
    if let (Some(subinterface), Some(link)) = (&record.nic, link) {
        let expected = MacvlanOrIpvlanMode {
            mode: subinterface.mode,
            sources: subinterface.sources.clone(),
        };
        let actual = link.nic_mode.map(|mode| MacvlanOrIpvlanMode {
            mode,
            sources: link.sources.clone(),
        });
        if let Some(actual) = actual.filter(|actual| *actual != expected) {
            drifts.push(Drift::SubinterfaceMode(
                record.owner.ifname.clone(),
                actual,
                expected,
            ));
        }
    }

    // Check the shim, the link through which the host reaches the containers on the NIC.
    if let Some(shim_state) = &side.shim {
        let is_up = shim_state
            .existing_link
            .as_ref()
            .is_some_and(|link| link.up);
        if !is_up || !shim_state.is_fully_configured() {
            drifts.push(Drift::NoShim(shim_state.shim.name.clone()));
        }
        drifts.extend(
            side.addresses_without_shim_route(record)
                .into_iter()
                .map(Drift::NoHostRoute),
        );
    }
    drifts
}

/// Compares the bridge, the host end, its VLANs and flags, and the firewall rules with the record.
fn find_bridge_port_and_rule_drift(
    record: &AttachmentRecord,
    bridge_side: &BridgeSideState,
) -> Vec<Drift> {
    let bridge_name = &record.link;
    let host_end = bridge_side.link.as_ref();

    let mut drifts = Vec::from_iter(bridge_side.unsecured_port.clone().map(Drift::Unsecured));
    match &bridge_side.bridge {
        None => drifts.push(Drift::NoBridge(bridge_name.clone())),
        Some(bridge) => {
            if !bridge.up {
                drifts.push(Drift::Down(bridge_name.clone()));
            }
            if host_end.is_some_and(|host_end| host_end.master != Some(bridge.index)) {
                drifts.push(Drift::NotInBridge(bridge_name.clone()));
            }
        }
    }
    drifts.extend(find_vlan_drift(record, bridge_side));
    drifts.extend(find_host_end_drift(record, host_end));

    // Flags and firewall rules are reported only while the host end exists.
    if let Some(port_name) = &record.host_ifname
        && host_end.is_some()
    {
        drifts.extend(find_flag_drift(record, bridge_side, port_name));
        let missing_rules = bridge_side.missing_rules.iter().cloned();
        drifts.extend(missing_rules.map(|rule| Drift::NoRule(Box::new(rule))));
    }
    drifts
}

/// Returns the recorded flags that the bridge or its port, the host end, lacks.
fn find_flag_drift(
    record: &AttachmentRecord,
    bridge_side: &BridgeSideState,
    port_name: &IfName,
) -> Vec<Drift> {
    let mut drifts = Vec::new();
    for flag in &record.bridge_flags {
        let (name, link) = if flag.is_port_flag() {
            (port_name, &bridge_side.link)
        } else {
            (&record.link, &bridge_side.bridge)
        };
        if !link.as_ref().is_some_and(|link| link.flags.contains(flag)) {
            drifts.push(Drift::NoFlag(name.clone(), *flag));
        }
    }
    drifts
}

/// Returns how the port's VLANs differ from the requested VLANs. If no VLANs were requested, they
/// are left to the bridge and its administrator.
fn find_vlan_drift(record: &AttachmentRecord, bridge_side: &BridgeSideState) -> Vec<Drift> {
    let mut drifts = Vec::new();
    let (Some(port), Some(expected)) = (
        &record.host_ifname,
        record.vlan.as_ref().map(PortVlans::from),
    ) else {
        return drifts;
    };

    let bridge = bridge_side.bridge.as_ref();
    if bridge.is_some_and(|link| !link.vlan_filtering) {
        drifts.push(Drift::NoFiltering(record.link.clone()));
    }
    if let Some(actual) = bridge_side
        .vlans
        .clone()
        .filter(|actual| *actual != expected)
    {
        drifts.push(Drift::Vlans(port.clone(), actual.into(), expected.into()));
    }
    drifts
}

/// Returns the drift of a veth pair's host end.
fn find_host_end_drift(record: &AttachmentRecord, host_end: Option<&Link>) -> Vec<Drift> {
    let Some(name) = &record.host_ifname else {
        return Vec::new();
    };
    let Some(host_end) = host_end else {
        return vec![Drift::NoHostLink(name.clone())];
    };

    let mut drifts = Vec::new();
    if !host_end.up {
        drifts.push(Drift::Down(name.clone()));
    }
    if host_end.mtu != record.port_mtu() {
        drifts.push(Drift::Mtu(name.clone(), host_end.mtu, record.port_mtu()));
    }
    drifts
}

/// Returns the drift of the link's up state, MTU and MAC.
fn find_link_attribute_drift(record: &AttachmentRecord, link: &Link) -> Vec<Drift> {
    let mut drifts = Vec::new();
    let ifname = &record.owner.ifname;
    if !link.up {
        drifts.push(Drift::Down(ifname.clone()));
    }
    if link.mtu != record.target_side_mtu() {
        drifts.push(Drift::Mtu(
            ifname.clone(),
            link.mtu,
            record.target_side_mtu(),
        ));
    }

    // Do not compare the MAC of a link that shares its NIC's MAC, or of an IPoIB child, whose
    // 20-byte address the NIC assigns.
    let has_own_mac = !record.shares_parent_mac() && record.kind != LinkKind::Ipoib;
    if has_own_mac && link.mac != Some(record.mac) {
        drifts.push(Drift::Mac(ifname.clone()));
    }
    drifts
}

/// Returns the connected routes that the kernel created for the link's addresses and that have
/// since been deleted.
///
/// Empty if the link does not use the main table, and in a CNI chain, where a later plugin may have
/// moved them to another table.
pub fn find_missing_connected_routes(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Vec<Route> {
    let Some(link) = netns_state.link(&record.owner.ifname) else {
        return Vec::new();
    };
    if !link.uses_main_route_table() || cni_chain::allows_chained_plugins(record) {
        return Vec::new();
    }

    // Take the recorded addresses for which the kernel creates a subnet route.
    let addresses = netns_state
        .addresses_on_link(link.index)
        .filter(|address| address.prefix_route)
        .map(|address| address.ip)
        .filter(|ip| record.addresses.contains(ip));

    let mut lost = route::missing_connected_routes(addresses, &netns_state.routes);
    // If the record has a route of its own to such a subnet, that route takes the place of the
    // kernel's, and is checked separately.
    lost.retain(|route| {
        record
            .routes
            .iter()
            .all(|requested| requested.destination != route.destination)
    });
    lost
}

/// Compares the link inside the target with its record: its attributes, addresses, leases, routes,
/// traffic shaping and sysctls.
fn find_target_side_drift(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    link: &Link,
    netns_state: &NetnsSnapshot,
) -> Vec<Drift> {
    let mut drifts = find_link_attribute_drift(record, link);
    drifts.extend(find_address_drift(record, link, netns_state));
    drifts.extend(leases::find_drift(record, others, link, netns_state));

    for route in find_missing_connected_routes(record, netns_state) {
        drifts.push(Drift::NoRoute(
            route.destination,
            route.destination.to_string(),
        ));
    }
    drifts.extend(find_default_route_drift(record, others, link, netns_state));
    drifts.extend(find_requested_route_drift(record, link, netns_state));

    if let Some(mismatch) = shaping::find_qdisc_mismatch(record, link, netns_state) {
        drifts.push(Drift::Shape(record.owner.ifname.clone(), mismatch));
    }
    drifts.extend(find_sysctl_drift(record, others, netns_state));
    drifts
}

/// Returns the recorded addresses that are missing, or have failed duplicate address detection.
fn find_address_drift(
    record: &AttachmentRecord,
    link: &Link,
    netns_state: &NetnsSnapshot,
) -> Vec<Drift> {
    let present: Vec<_> = netns_state.addresses_on_link(link.index).collect();

    let mut drifts = Vec::new();
    for ip in &record.addresses {
        if present.iter().all(|address| address.ip != *ip) {
            drifts.push(Drift::NoAddress(*ip));
        }
    }
    for address in present {
        if address.duplicate && record.addresses.contains(&address.ip) {
            drifts.push(Drift::Duplicate(address.ip));
        }
    }
    drifts
}

/// Returns the link's default routes that are missing, or that a route of the engine overrides.
fn find_default_route_drift(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    link: &Link,
    netns_state: &NetnsSnapshot,
) -> Vec<Drift> {
    if record.is_routed_by_docker() {
        return Vec::new();
    }

    let mut drifts = Vec::new();
    for default_route in default_routes::list_not_displaced_by_other_attachment(record, others) {
        if !leases::is_default_route_satisfied(record, others, link, netns_state, default_route)
            && let Ok(expected) =
                default_route.to_route(default_routes::metrics_for_attachment(record))
        {
            drifts.push(Drift::NoRoute(expected.destination, expected.to_string()));
        }
        if let Some(overriding) =
            default_routes::find_overriding_engine_route(record, others, default_route, netns_state)
        {
            drifts.push(Drift::DefaultRouteOverridden(overriding.to_string()));
        }
    }
    drifts
}

/// Returns the recorded routes that are missing: policy routes and rules, then main table routes.
fn find_requested_route_drift(
    record: &AttachmentRecord,
    link: &Link,
    netns_state: &NetnsSnapshot,
) -> Vec<Drift> {
    let mut drifts = Vec::new();
    // Plan the steps that would add the policy routes and rules: each such step stands for
    // something missing. The step's shell command, without an `nsenter` prefix, describes the
    // drift.
    for step in policy_routing_step::plan_route_and_rule_additions(record, netns_state) {
        drifts.push(Drift::NoPolicy(step.to_shell_command("")));
    }

    for expected in record.routes.iter().filter(|route| route.table.is_none()) {
        if !leases::link_has_route_with_any_metric(link, netns_state, expected) {
            let destination = expected.destination;
            drifts.push(Drift::NoRoute(destination, destination.to_string()));
        }
    }
    drifts
}

/// Returns the requested sysctls that have a different value. If the target's attachments disagree
/// about a sysctl, any value is accepted.
fn find_sysctl_drift(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    netns_state: &NetnsSnapshot,
) -> Vec<Drift> {
    let is_undisputed = |setting: &&Sysctl| {
        others
            .iter()
            .filter(|other| other.owner != record.owner)
            .filter_map(|other| other.required_sysctl_value(&setting.key))
            .all(|needed| sysctl_values_equal(needed, &setting.value))
    };
    let find_drift = |setting: &Sysctl| {
        let actual = netns_state.sysctls.get(&setting.key)?;
        let differs = !sysctl_values_equal(actual, &setting.value);
        differs.then(|| Drift::Sysctl(setting.clone(), actual.clone()))
    };
    record
        .sysctls
        .iter()
        .filter(is_undisputed)
        .filter_map(find_drift)
        .collect()
}

/// Returns the sysctl keys that comparing `records` with the kernel needs. The keys are
/// deduplicated, because each key costs a read.
pub fn list_sysctl_keys_of_records(records: &[AttachmentRecord]) -> Vec<String> {
    let keys: BTreeSet<String> = records.iter().flat_map(list_sysctl_keys).collect();
    keys.into_iter().collect()
}

/// Returns the sysctl keys whose values [`find_attachment_drift()`] needs.
pub fn list_sysctl_keys(record: &AttachmentRecord) -> Vec<String> {
    record
        .sysctls
        .iter()
        .map(|setting| setting.key.clone())
        .collect()
}

/// Reads the host end, the bridge and the firewall rules for one attachment.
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
    let nf_call = bridge.map(|bridge| bridge.nf_call).unwrap_or_default();
    let kernel_name = bridge.map_or(record.link.as_str(), |bridge| &bridge.name);
    let rules = find_missing_bridge_accept_rules(record, kernel_name, nf_call)?;

    BridgeSideState::from_links(
        netlink,
        record,
        port,
        bridge_link,
        rules,
        |netlink, index| {
            link::get_by_index(netlink, index)
                .or_fail_with(|| format!("cannot look up the master of `{name}`"))
        },
    )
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

        // If the host end is enslaved to something other than the recorded bridge, find out that
        // master's name.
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

/// Returns the firewall rules that the record's bridge needs but lacks.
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
