//! Plans the steps of `netpipe detach`: deleting the link, putting back what the attachment
//! replaced, and removing what is no longer used. Much may have happened since the attach, so each
//! piece is checked first.

use ipnetwork::IpNetwork;

use crate::link_kind::{self, ovs};
use crate::step::ipoib_step::IpoibStep;
use crate::step::nic_subinterface_step::{HostRouteToContainer, NicSubinterfaceStep};
use crate::step::policy_routing_step;
use crate::{InterfaceRoute, NetnsSide, Step, default_routes, lease, port_security};
use netpipe_base::Result;
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::nic_link::HostShim;
use netpipe_registry::record::{AttachmentRecord, auto_bridge_owner_mark};
use netpipe_spec::{LinkKind, Mac, Sysctl, sysctl_values_equal};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::firewall::BridgeAcceptRule;
use netpipe_sys::link::Link;

/// Plans deleting the attachment's link, which also deletes its addresses and routes.
pub fn delete_link_step(record: &AttachmentRecord) -> Step {
    let (side, name, mac) = record.primary_link();
    Step::DelLink { side, name: name.clone(), mac, mark: Some(record.owner_mark()) }
}

/// Plans removing the attachment's link. An Open vSwitch port is deleted first, so that the switch
/// never looks for a missing link. A NIC of the host is moved back instead of being deleted.
pub fn plan_removing_attachment_link(record: &AttachmentRecord) -> Result<Vec<Step>> {
    Ok(match record.kind {
        LinkKind::Phys => link_kind::physical_nic::plan_returning_nic_to_host(record)?,
        LinkKind::Ipoib => {
            vec![Step::Ipoib(IpoibStep::Del(link_kind::record_to_ipoib_child(record)))]
        }
        _ => {
            let mut steps: Vec<_> = ovs::plan_deleting_ovs_port(record).into_iter().collect();
            steps.push(delete_link_step(record));
            steps.extend(port_security::plan_deleting_port_security_table(record));
            steps
        }
    })
}

/// Plans deleting the attachment's policy routing rules, and restoring the routes and sysctls that
/// it replaced in the target, after its link is deleted.
///
/// Skips a route whose link is missing or down, or whose place another route has taken. Skips a
/// sysctl that has been changed since, and those in `shared_sysctl_keys`, which other attachments
/// rely on.
pub fn plan_restoring_routes_and_sysctls(
    record: &AttachmentRecord,
    shared_sysctl_keys: &[String],
    netns_state: &NetnsSnapshot,
) -> Vec<Step> {
    let mut steps = policy_routing_step::plan_deleting_source_ip_rules(record, &record.addresses);
    for saved in &record.saved.routes {
        if can_restore_route(record, saved, netns_state) {
            steps.push(Step::AddRoute(saved.clone()));
        }
    }
    for saved in &record.saved.sysctls {
        if !shared_sysctl_keys.contains(&saved.key) {
            steps.extend(plan_restoring_saved_sysctl(record, saved, netns_state));
        }
    }
    steps
}

fn can_restore_route(
    record: &AttachmentRecord,
    saved: &InterfaceRoute,
    netns_state: &NetnsSnapshot,
) -> bool {
    let is_link_up = netns_state.link(&saved.dev).is_some_and(|link| link.up);
    let is_occupied = netns_state.routes.iter().any(|route| {
        default_routes::conflicts_with_saved_route(route, &saved.route, record)
            && netns_state.link_name(route.link) != Some(record.owner.ifname.as_str())
    });
    is_link_up && !is_occupied
}

/// Plans giving a sysctl its `saved` value, if it still has the value that the attachment set.
fn plan_restoring_saved_sysctl(
    record: &AttachmentRecord,
    saved: &Sysctl,
    netns_state: &NetnsSnapshot,
) -> Option<Step> {
    let current = netns_state.sysctls.get(&saved.key)?;
    let set_by_attachment = record.required_sysctl_value(&saved.key)?;
    if !sysctl_values_equal(current, set_by_attachment)
        || sysctl_values_equal(current, &saved.value)
    {
        return None;
    }
    Some(Step::build_set_sysctl_step(NetnsSide::Target, saved.clone(), current))
}

/// Plans the cleanup after the last attachment leaves a bridge: deletes the bridge's firewall
/// rules, and the bridge itself if an attachment created it.
pub fn plan_unused_bridge_cleanup(
    record: &AttachmentRecord,
    rules: Vec<BridgeAcceptRule>,
) -> Vec<Step> {
    let mut steps: Vec<_> = ovs::plan_deleting_unused_ovs_bridge(record).into_iter().collect();
    if record.kind != LinkKind::Bridge {
        return steps;
    }

    if !rules.is_empty() {
        steps.push(Step::DelRules(rules));
    }
    let mac = crate::link_kind::bridge::derive_bridge_mac(&record.owner.to_string(), &record.link);
    steps.push(Step::DelUnusedBridge {
        name: record.link.clone(),
        mac: Some(mac),
        mark: auto_bridge_owner_mark(record.store),
    });
    steps
}

/// Returns whether a bridge was created by an attachment and now has no ports, upper links or
/// addresses. The alias `mark` shows who created it; if that was never set, the MAC or interface
/// group does. `links` and `addresses` are those of the bridge's namespace.
pub fn is_unused_auto_bridge(
    bridge: &Link,
    mac: Option<Mac>,
    mark: &str,
    links: &[Link],
    addresses: &[InterfaceAddress],
) -> bool {
    let is_auto_created = match bridge.alias.as_deref() {
        // A mark without a store ID counts too.
        Some(alias) => alias == mark || alias == auto_bridge_owner_mark(None),
        None => bridge.matches_mac_or_owner_mark(mac, Some(mark)),
    };
    is_auto_created && bridge.is_bridge() && !has_dependents_or_addresses(bridge, links, addresses)
}

fn has_dependents_or_addresses(
    link: &Link,
    links: &[Link],
    addresses: &[InterfaceAddress],
) -> bool {
    let mut link_addresses = addresses.iter().filter(|address| address.link == link.index);
    links.iter().any(|other| other.is_port_or_upper_of(link.index))
        || link_addresses.any(|address| !address.is_ipv6_link_local())
}

/// Returns whether a VLAN link was created by an attachment and now has no master, dependent links
/// or addresses. The alias `mark` shows who created it; if that was never set, the interface group
/// does. `links` and `addresses` are those of the link's namespace.
pub fn is_unused_auto_vlan(
    vlan: &Link,
    mark: &str,
    links: &[Link],
    addresses: &[InterfaceAddress],
) -> bool {
    let expected_mac = None;
    vlan.vlan.is_some()
        && vlan.matches_mac_or_owner_mark(expected_mac, Some(mark))
        && vlan.master.is_none()
        && !has_dependents_or_addresses(vlan, links, addresses)
}

/// Plans removing the addresses and leases that a crashed command was adding to an existing link.
/// The record lists them in `adding` and `leasing.adding`.
pub fn plan_rolling_back_added_addresses(record: &AttachmentRecord) -> Vec<Step> {
    let dev = &record.owner.ifname;
    let mut steps = lease::plan_undoing_interrupted_lease_request(record);
    steps.extend(policy_routing_step::plan_deleting_source_ip_rules(record, &record.adding));
    let adding = record.adding.iter();
    steps.extend(adding.map(|ip| Step::build_delete_address_step(NetnsSide::Target, dev, *ip)));
    steps
}

pub fn plan_deleting_host_shim(shim: &HostShim) -> Step {
    Step::DelLink {
        side: NetnsSide::Host,
        name: shim.name.clone(),
        mac: shim.mac,
        mark: Some(shim.mark.clone()),
    }
}

/// Plans deleting the host's routes to these container addresses. Such routes exist only if the
/// host reaches the container through its own macvlan or ipvlan link (a shim).
pub fn plan_deleting_host_routes_to_container(
    record: &AttachmentRecord,
    addresses: &[IpNetwork],
) -> Result<Vec<Step>> {
    let Some(shim) = record.host_shim()? else {
        return Ok(Vec::new());
    };

    let delete_step = |ip: &IpNetwork| {
        Step::Nic(NicSubinterfaceStep::DelHostRoute(HostRouteToContainer {
            dev: shim.name.clone(),
            ip: ip.ip(),
            source: None,
            // A shim without a MAC of its own is an ipvlan, whose routes come with a static
            // neighbour entry.
            mac: shim.mac.is_none().then_some(record.mac),
        }))
    };
    Ok(addresses.iter().map(delete_step).collect())
}
