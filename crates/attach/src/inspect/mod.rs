//! Compares attachment records with the kernel.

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
        LinkKind::Veth => HostSideState::Far(find_veth_peer_drift(ctx, record)?),
        _ if record.nic.is_some() => {
            HostSideState::OnNic(Box::new(NicSideState::read(netlink, record)?))
        }
        _ => HostSideState::Nic(links::find(netlink, &record.link)?),
    })
}

/// All else in the router is compared with the router.
fn find_missing_router_port(ctx: &Context, record: &AttachmentRecord) -> Result<Option<Drift>> {
    let (Some(tenant), Some(port)) = (&record.tenant, &record.router_port) else {
        return Ok(None);
    };
    let router = RouterNetnsHandle::open(&netpipe_plan::router::names::router_netns_name(
        tenant,
        ctx.store_id()?,
    ))?;
    let found = router.map(|mut router| links::find(&mut router.netlink, port));
    let is_missing = found.transpose()?.flatten().is_none();
    Ok(is_missing.then(|| Drift::NoRouterPort(tenant.clone())))
}

/// The drift of a veth pair's far end; empty for other attachments.
fn find_veth_peer_drift(ctx: &Context, record: &AttachmentRecord) -> Result<Vec<Drift>> {
    let Some(far) = record.peer_view() else {
        return Ok(Vec::new());
    };
    let state = target_state::query_for_record(ctx, &far)?;
    if matches!(state, target_state::TargetState::Stopped) {
        return Ok(vec![Drift::Stopped(Some(far.owner.target.to_string()))]);
    }
    Ok(match state.into_resolved_or_reason(&far.owner.target) {
        Ok(place) => {
            let (mut inside, _) = NetnsSnapshot::read(&place.netns, |_| list_sysctl_keys(&far))?;
            let processes = place.container_processes();
            let host = &HostSideState::Nothing;
            self_managed::find_drift_unless_self_managed(
                ctx,
                processes.as_ref(),
                &far,
                &[],
                host,
                &mut inside,
            )?
        }
        Err(why) => vec![Drift::TargetGone(why)],
    })
}

/// Compares a record with the kernel. `others` may hold the target's other records, so that what
/// they displaced does not count as missing.
pub fn find_attachment_drift(
    boot_id: &str,
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    host: &HostSideState,
    netns_state: &NetnsSnapshot,
) -> Vec<Drift> {
    if !record.is_in_netns(boot_id, netns_state.cookie) {
        return vec![Drift::NewNamespace];
    }
    let dev = &record.owner.ifname;
    let link = if netns_state.is_self_managed {
        find_attachment_link(record, netns_state)
    } else {
        netns_state
            .link(dev)
            .filter(|link| is_attachment_link(record, link))
    };
    let far = |drift: &Drift| Drift::Far(Box::new(drift.clone()));
    let mut found = match host {
        HostSideState::Bridge(side) => find_bridge_port_and_rule_drift(record, side),
        HostSideState::OnNic(side) => find_macvlan_or_ipvlan_drift(record, side, link),
        HostSideState::Nic(parent) => find_parent_link_drift(record, parent.as_ref(), link),
        HostSideState::Ovs(side) => {
            let switch = ovs_side::find_bridge_and_port_drift(record, side);
            let mut found = Vec::from_iter(side.unsecured.clone().map(Drift::Unsecured));
            found.extend(switch.into_iter().map(Drift::Switch));
            found.extend(find_host_end_drift(record, side.link.as_ref()));
            found
        }
        HostSideState::Router(drift) => Vec::from_iter(drift.clone()),
        HostSideState::Nothing => Vec::new(),
        HostSideState::Far(drift) => drift.iter().map(far).collect(),
    };
    if netns_state.is_self_managed {
        found.retain(|one| !matches!(one, Drift::Manner(..)));
        // The two ends of a veth pair exist together, whatever the container has done to its end.
        if link.is_none() && !record.kind.has_host_end() && record.kind != LinkKind::Routed {
            found.push(Drift::NoLink(dev.clone()));
        }
        found.extend(leases::find_missing_or_expired(record));
        return found;
    }
    match link {
        None => found.push(Drift::NoLink(dev.clone())),
        Some(link) => found.extend(find_target_side_drift(record, others, link, netns_state)),
    }
    found.retain(|one| !cni_chain::may_be_plugin_change(record, netns_state, one));
    found
}

/// Whether a link in the target is the attachment's. One without a host end needs its own MAC or
/// mark as proof.
pub fn is_attachment_link(record: &AttachmentRecord, link: &Link) -> bool {
    match record.primary_link() {
        (NetnsSide::Host, ..) => true,
        (NetnsSide::Target, _, mac) => {
            link.matches_mac_or_owner_mark(mac, Some(&record.owner_mark()))
        }
    }
}

/// Finds an attachment's link in a target, whatever its name is there.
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
    let mark = Some(record.owner_mark());
    let by_name = netns_state.link(&record.owner.ifname);
    // A bridge in the container takes the MAC of its port.
    let by_mac = || find_link_by_mac_or_alias(record, netns_state).filter(|link| !link.is_bridge());
    (netns_state.links.iter().find(|link| link.alias == mark))
        .or_else(by_mac)
        .or(by_name.filter(|link| is_attachment_link(record, link)))
}

/// Finds a record's link in a target without its name: an engine chooses one, and the container may change both name
/// and MAC.
pub fn find_link_ignoring_name<'i>(
    record: &AttachmentRecord,
    host: &mut NetlinkSocket,
    netns_state: &'i NetnsSnapshot,
) -> Result<Option<&'i Link>> {
    let mark = Some(record.owner_mark());
    let marked = netns_state.links.iter().find(|link| link.alias == mark);
    // A bridge in the container takes the MAC of its port.
    let by_mac = find_link_by_mac_or_alias(record, netns_state).filter(|link| !link.is_bridge());
    if let Some(link) = marked.or(by_mac) {
        return Ok(Some(link));
    }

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

fn find_parent_link_drift(
    record: &AttachmentRecord,
    parent: Option<&Link>,
    link: Option<&Link>,
) -> Vec<Drift> {
    match (parent, link) {
        (None, _) => vec![Drift::NoParent(record.parent_link().clone())],
        (Some(parent), Some(link)) if link.peer != Some(parent.index) => {
            vec![Drift::NotOn(record.parent_link().clone())]
        }
        _ => Vec::new(),
    }
}

fn find_macvlan_or_ipvlan_drift(
    record: &AttachmentRecord,
    side: &NicSideState,
    link: Option<&Link>,
) -> Vec<Drift> {
    let Some(parent) = &side.parent else {
        return vec![Drift::NoParent(record.parent_link().clone())];
    };
    let mut found = find_parent_link_drift(record, Some(parent), link);
    // The NIC's own state is up to the administrator, but its VLANs were set up for this
    // attachment. The outer VLAN must come up before the inner one.
    let outer = side.outer.as_ref().filter(|outer| !outer.up);
    found.extend(outer.and_then(|outer| Some(Drift::Down(outer.name.parse().ok()?))));
    if record.parent_link() != &record.link && !parent.up {
        found.push(Drift::Down(record.parent_link().clone()));
    }
    if let (Some(on), Some(link)) = (&record.nic, link) {
        let wanted = MacvlanOrIpvlanMode {
            mode: on.mode,
            sources: on.sources.clone(),
        };
        let is = link.nic_mode.map(|mode| MacvlanOrIpvlanMode {
            mode,
            sources: link.sources.clone(),
        });
        if let Some(is) = is.filter(|is| *is != wanted) {
            found.push(Drift::Manner(record.owner.ifname.clone(), is, wanted));
        }
    }
    if let Some(site) = &side.shim {
        if !site.is_fully_configured() || !site.found.as_ref().is_some_and(|link| link.up) {
            found.push(Drift::NoShim(site.shim.name.clone()));
        }
        found.extend(
            side.addresses_without_shim_route(record)
                .into_iter()
                .map(Drift::NoHostRoute),
        );
    }
    found
}

fn find_bridge_port_and_rule_drift(
    record: &AttachmentRecord,
    host: &BridgeSideState,
) -> Vec<Drift> {
    let mut found = Vec::from_iter(host.unsecured.clone().map(Drift::Unsecured));
    match &host.bridge {
        None => found.push(Drift::NoBridge(record.link.clone())),
        Some(bridge) if !bridge.up => found.push(Drift::Down(record.link.clone())),
        Some(_) => {}
    }
    let outside = |link: &Link| {
        let bridge = host.bridge.as_ref();
        bridge.is_some_and(|bridge| link.master != Some(bridge.index))
    };
    if host.link.as_ref().is_some_and(outside) {
        found.push(Drift::NotInBridge(record.link.clone()));
    }
    found.extend(find_vlan_drift(record, host));
    found.extend(find_host_end_drift(record, host.link.as_ref()));
    let (Some(port), Some(_)) = (&record.host_ifname, &host.link) else {
        return found;
    };
    for flag in &record.bridge_flags {
        let (name, link) = if flag.is_port_flag() {
            (port, &host.link)
        } else {
            (&record.link, &host.bridge)
        };
        if !link.as_ref().is_some_and(|link| link.flags.contains(flag)) {
            found.push(Drift::NoFlag(name.clone(), *flag));
        }
    }
    let missing = host.missing_rules.iter().cloned();
    found.extend(missing.map(|rule| Drift::NoRule(Box::new(rule))));
    found
}

/// The drift from the requested VLANs. If none were requested, the bridge and its administrator
/// decide.
fn find_vlan_drift(record: &AttachmentRecord, host: &BridgeSideState) -> Vec<Drift> {
    let mut found = Vec::new();
    let (Some(port), Some(wanted)) = (
        &record.host_ifname,
        record.vlan.as_ref().map(PortVlans::from),
    ) else {
        return found;
    };
    let bridge = host.bridge.as_ref();
    if bridge.is_some_and(|link| !link.vlan_filtering) {
        found.push(Drift::NoFiltering(record.link.clone()));
    }
    if let Some(is) = host.vlans.clone().filter(|is| *is != wanted) {
        found.push(Drift::Vlans(port.clone(), is.into(), wanted.into()));
    }
    found
}

/// The drift of a veth pair's host end.
fn find_host_end_drift(record: &AttachmentRecord, link: Option<&Link>) -> Vec<Drift> {
    let Some(name) = &record.host_ifname else {
        return Vec::new();
    };
    let Some(link) = link else {
        return vec![Drift::NoHostLink(name.clone())];
    };
    let mut found = Vec::new();
    if !link.up {
        found.push(Drift::Down(name.clone()));
    }
    if link.mtu != record.port_mtu() {
        found.push(Drift::Mtu(name.clone(), link.mtu, record.port_mtu()));
    }
    found
}

/// The drift of the link's state, MTU and MAC.
fn find_link_attribute_drift(record: &AttachmentRecord, link: &Link) -> Vec<Drift> {
    let mut found = Vec::new();
    let dev = &record.owner.ifname;
    if !link.up {
        found.push(Drift::Down(dev.clone()));
    }
    if link.mtu != record.target_side_mtu() {
        found.push(Drift::Mtu(dev.clone(), link.mtu, record.target_side_mtu()));
    }
    // A link that shares the NIC's MAC follows it. An InfiniBand NIC assigns its children's 20-byte
    // addresses.
    let own_mac = !record.shares_parent_mac() && record.kind != LinkKind::Ipoib;
    if own_mac && link.mac != Some(record.mac) {
        found.push(Drift::Mac(dev.clone()));
    }
    found
}

/// The routes that the kernel made for the link's addresses, and that somebody has deleted. A later CNI
/// plugin may have moved them to another table.
pub fn find_missing_connected_routes(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Vec<Route> {
    let link = netns_state.link(&record.owner.ifname);
    let link = link
        .filter(|link| link.uses_main_route_table() && !cni_chain::allows_chained_plugins(record));
    let held = link
        .into_iter()
        .flat_map(|link| netns_state.addresses_on_link(link.index));
    let own = held
        .filter(|held| held.prefix_route)
        .map(|held| held.ip)
        .filter(|ip| record.addresses.contains(ip));
    let mut lost = route::missing_connected_routes(own, &netns_state.routes);
    lost.retain(|route| {
        record
            .routes
            .iter()
            .all(|asked| asked.destination != route.destination)
    });
    lost
}

fn find_target_side_drift(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    link: &Link,
    netns_state: &NetnsSnapshot,
) -> Vec<Drift> {
    let mut found = find_link_attribute_drift(record, link);
    let held: Vec<_> = netns_state
        .addresses_on_link(link.index)
        .map(|held| held.ip)
        .collect();
    let missing = record.addresses.iter().filter(|ip| !held.contains(ip));
    found.extend(missing.map(|ip| Drift::NoAddress(*ip)));
    let failed = netns_state.addresses_on_link(link.index);
    let failed = failed.filter(|held| held.duplicate && record.addresses.contains(&held.ip));
    found.extend(failed.map(|held| Drift::Duplicate(held.ip)));
    found.extend(leases::find_drift(record, others, link, netns_state));
    let lost = find_missing_connected_routes(record, netns_state).into_iter();
    found
        .extend(lost.map(|route| Drift::NoRoute(route.destination, route.destination.to_string())));
    let defaults = if record.is_routed_by_docker() {
        Vec::new()
    } else {
        default_routes::list_not_displaced_by_other_attachment(record, others)
    };
    for default in defaults {
        if !leases::is_default_route_satisfied(record, others, link, netns_state, default) {
            let wanted = default.to_route(default_routes::metrics_for_attachment(record));
            found.extend(
                wanted.map(|wanted| Drift::NoRoute(wanted.destination, wanted.to_string())),
            );
        }
        let first =
            default_routes::find_overriding_engine_route(record, others, default, netns_state);
        found.extend(first.map(|first| Drift::Overtaken(first.to_string())));
    }
    let policy =
        policy_routing_step::plan_route_and_rule_additions(record, netns_state).into_iter();
    found.extend(policy.map(|step| Drift::NoPolicy(step.to_shell_command(""))));
    for wanted in record.routes.iter().filter(|route| route.table.is_none()) {
        if !leases::link_has_route_with_any_metric(link, netns_state, wanted) {
            found.push(Drift::NoRoute(
                wanted.destination,
                wanted.destination.to_string(),
            ));
        }
    }
    let shape = shaping::find_qdisc_mismatch(record, link, netns_state);
    found.extend(shape.map(|differ| Drift::Shape(record.owner.ifname.clone(), differ)));
    found.extend(find_sysctl_drift(record, others, netns_state));
    found
}

/// The requested sysctls that have another value. If a target's attachments disagree about one, any
/// value is accepted.
fn find_sysctl_drift(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    netns_state: &NetnsSnapshot,
) -> Vec<Drift> {
    let agreed = |setting: &&Sysctl| {
        others
            .iter()
            .filter(|other| other.owner != record.owner)
            .filter_map(|other| other.required_sysctl_value(&setting.key))
            .all(|needed| sysctl_values_equal(needed, &setting.value))
    };
    let changed = |setting: &Sysctl| {
        let is = netns_state.sysctls.get(&setting.key)?;
        let differs = !sysctl_values_equal(is, &setting.value);
        differs.then(|| Drift::Sysctl(setting.clone(), is.clone()))
    };
    let asked = record.sysctls.iter();
    asked.filter(agreed).filter_map(changed).collect()
}

/// The [`list_sysctl_keys`] of all attachments of a target, deduplicated because each costs a read.
pub fn list_sysctl_keys_of_records(records: &[AttachmentRecord]) -> Vec<String> {
    let all: BTreeSet<String> = records.iter().flat_map(list_sysctl_keys).collect();
    all.into_iter().collect()
}

/// The settings that [`find_attachment_drift()`] must know the values of.
pub fn list_sysctl_keys(record: &AttachmentRecord) -> Vec<String> {
    let keys = record.sysctls.iter().map(|setting| setting.key.clone());
    keys.collect()
}

/// The host's part of an attachment.
#[derive(Debug)]
pub enum HostSideState {
    Bridge(BridgeSideState),
    OnNic(Box<NicSideState>),
    /// The parent NIC of a link in the target, if it exists.
    Nic(Option<Link>),
    Ovs(OvsSideState),
    Router(Option<Drift>),
    /// The whole attachment is in the target.
    Nothing,
    /// A veth pair between targets has no host side; this is the drift of its far end.
    Far(Vec<Drift>),
}

/// The host's part of an attachment to a bridge.
#[derive(Debug, Default)]
pub struct BridgeSideState {
    pub link: Option<Link>,
    pub bridge: Option<Link>,
    /// The host end's master, if it is not the recorded bridge.
    pub elsewhere: Option<IfName>,
    /// The host end's VLANs, if any were requested and it is in the bridge.
    pub vlans: Option<PortVlans>,
    pub missing_rules: Vec<BridgeAcceptRule>,
    /// It comes before other drift, whose repair may let frames pass.
    pub unsecured: Option<IfName>,
}

fn read_bridge_side(
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<BridgeSideState> {
    let (name, _) = record.host_end()?;
    let port = links::find(netlink, name)?;
    let found = links::find(netlink, &record.link)?;
    let bridge = found.as_ref().filter(|link| link.is_bridge());
    let nf_call = bridge.map(|bridge| bridge.nf_call).unwrap_or_default();
    let called = bridge.map_or(record.link.as_str(), |bridge| &bridge.name);
    let rules = find_missing_bridge_accept_rules(record, called, nf_call)?;
    BridgeSideState::from_links(netlink, record, port, found, rules, |netlink, index| {
        link::get_by_index(netlink, index)
            .or_fail_with(|| format!("cannot look up what `{name}` is a port of"))
    })
}

impl BridgeSideState {
    /// Builds it from the links named like the host end and the bridge. `by_index` looks up another
    /// master.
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
        // A name alone does not prove that the link is this attachment's.
        let link = port.filter(|link| link.matches_mac_or_owner_mark(Some(mac), Some(&mark)));
        let bridge = bridge.filter(Link::is_bridge);
        let master = link.as_ref().and_then(|link| link.master);
        let own = bridge.as_ref().map(|bridge| bridge.index);
        let elsewhere = match master.filter(|index| Some(*index) != own) {
            Some(index) => by_index(netlink, index)?.and_then(|master| master.name.parse().ok()),
            None => None,
        };
        let vlans = match &link {
            Some(link) if record.vlan.is_some() && master.is_some() && elsewhere.is_none() => {
                let vlans = bridge_vlan::get_port_vlans(netlink, link.index);
                Some(vlans.or_fail_with(|| format!("cannot read the VLANs of `{name}`"))?)
            }
            _ => None,
        };
        Ok(Self {
            unsecured: find_port_with_outdated_rules(record, link.as_ref())?,
            link,
            bridge,
            elsewhere,
            vlans,
            missing_rules,
        })
    }
}

/// The firewall rules that the record's bridge needs and lacks.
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
