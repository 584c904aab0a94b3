//! Taking an attachment down, from its record and what is there.

use ipnetwork::IpNetwork;

use crate::link_kind::{self, ovs};
use crate::step::ipoib_step::IpoibStep;
use crate::step::nic_subinterface_step::{HostRouteToContainer, NicSubinterfaceStep};
use crate::step::policy_routing_step;
use crate::{NetnsSide, Step, default_routes, lease, port_security};
use netpipe_base::Result;
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::nic_link::HostShim;
use netpipe_registry::record::{AttachmentRecord, auto_bridge_owner_mark};
use netpipe_spec::{LinkKind, Mac, sysctl_values_equal};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::firewall::BridgeAcceptRule;
use netpipe_sys::link::Link;

/// The step that deletes the attachment's link. With it go its addresses and routes.
pub fn delete_link_step(record: &AttachmentRecord) -> Step {
    let (side, name, mac) = record.primary_link();
    Step::DelLink {
        side,
        name: name.clone(),
        mac,
        mark: Some(record.owner_mark()),
    }
}

/// The steps that take the attachment's link away, from where it is plugged in first: a switch
/// is not to look for a link that is gone. It is deleted, but for a NIC of the host, which
/// comes home.
pub fn detach_link_steps(record: &AttachmentRecord) -> Result<Vec<Step>> {
    Ok(match record.kind {
        LinkKind::Phys => link_kind::physical_nic::return_to_host_steps(record)?,
        LinkKind::Ipoib => vec![Step::Ipoib(IpoibStep::Del(
            link_kind::record_to_ipoib_child(record),
        ))],
        _ => {
            let mut steps: Vec<_> = ovs::delete_port_step(record).into_iter().collect();
            steps.push(delete_link_step(record));
            steps.extend(port_security::delete_nft_table_step(record));
            steps
        }
    })
}

/// The steps that restore the routes and settings that the attachment replaced in the target. They
/// follow the deletion of the link. Objects that were changed since stay as they are: a route whose
/// link is gone, one that somebody put there since, a changed setting, and the settings in
/// `shared`, which other attachments rely on.
pub fn restore_routes_and_sysctls_steps(
    record: &AttachmentRecord,
    shared: &[String],
    netns_state: &NetnsSnapshot,
) -> Vec<Step> {
    let mut steps = policy_routing_step::delete_rule_steps(record, &record.addresses);
    for saved in &record.saved.routes {
        let occupied = netns_state.routes.iter().any(|route| {
            default_routes::conflicts_with_saved_route(route, &saved.route, record)
                && netns_state.link_name(route.link) != Some(record.owner.ifname.as_str())
        });
        if netns_state.link(&saved.dev).is_some_and(|link| link.up) && !occupied {
            steps.push(Step::AddRoute(saved.clone()));
        }
    }
    let settings = record.saved.sysctls.iter();
    for saved in settings.filter(|saved| !shared.contains(&saved.key)) {
        let now = netns_state.sysctls.get(&saved.key);
        if let (Some(now), Some(wanted)) = (now, record.required_sysctl_value(&saved.key))
            && sysctl_values_equal(now, wanted)
            && !sysctl_values_equal(now, &saved.value)
        {
            steps.push(Step::new_set_sysctl(NetnsSide::Target, saved.clone(), now));
        }
    }
    steps
}

/// The steps that follow when no other attachment uses the link: its firewall rules go,
/// and so does a bridge that an attachment had made.
pub fn unused_bridge_cleanup_steps(
    record: &AttachmentRecord,
    rules: Vec<BridgeAcceptRule>,
) -> Vec<Step> {
    let mut steps: Vec<_> = ovs::delete_unused_bridge_step(record).into_iter().collect();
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

/// Whether a bridge was made by an attachment, proved by its mark, or by its MAC where a
/// crash or an error came before the mark, and has no ports and no addresses of its own.
/// `links` are the links of its namespace, `addresses` theirs.
pub fn is_unused_auto_bridge(
    bridge: &Link,
    mac: Option<Mac>,
    mark: &str,
    links: &[Link],
    addresses: &[InterfaceAddress],
) -> bool {
    let ours = match bridge.alias.as_deref() {
        // One of before stores had ids goes with its last port as well.
        Some(alias) => alias == mark || alias == auto_bridge_owner_mark(None),
        None => bridge.matches_mac_or_owner_mark(mac, Some(mark)),
    };
    ours && bridge.is_bridge() && !has_dependents_or_addresses(bridge, links, addresses)
}

/// Whether a link has others on it, or addresses of its own.
fn has_dependents_or_addresses(
    link: &Link,
    links: &[Link],
    addresses: &[InterfaceAddress],
) -> bool {
    let mut own = addresses
        .iter()
        .filter(|address| address.link == link.index);
    links
        .iter()
        .any(|other| other.is_port_or_upper_of(link.index))
        || own.any(|own| !own.is_ipv6_link_local())
}

/// Whether a VLAN was made by an attachment, proved by its mark or the group it was born
/// into, and nothing on the host is on it, and it has no addresses of its own. `links` are
/// the links of its namespace, `addresses` theirs.
pub fn is_unused_auto_vlan(
    vlan: &Link,
    mark: &str,
    links: &[Link],
    addresses: &[InterfaceAddress],
) -> bool {
    vlan.vlan.is_some()
        && vlan.matches_mac_or_owner_mark(None, Some(mark))
        && vlan.master.is_none()
        && !has_dependents_or_addresses(vlan, links, addresses)
}

/// The steps that take back addresses a crash left behind on a link that stays.
pub fn roll_back_added_address_steps(record: &AttachmentRecord) -> Vec<Step> {
    let dev = &record.owner.ifname;
    let mut steps = lease::undo_interrupted_request_steps(record);
    steps.extend(policy_routing_step::delete_rule_steps(
        record,
        &record.adding,
    ));
    let adding = record.adding.iter();
    steps.extend(adding.map(|ip| Step::new_delete_address(NetnsSide::Target, dev, *ip)));
    steps
}

/// The step that deletes the host's link which reaches containers on a NIC.
pub fn delete_host_shim_step(shim: &HostShim) -> Step {
    Step::DelLink {
        side: NetnsSide::Host,
        name: shim.name.clone(),
        mac: shim.mac,
        mark: Some(shim.mark.clone()),
    }
}

/// The steps that take away the host's ways to these addresses.
pub fn delete_host_route_steps(
    record: &AttachmentRecord,
    addresses: &[IpNetwork],
) -> Result<Vec<Step>> {
    let Some(shim) = record.host_shim()? else {
        return Ok(Vec::new());
    };
    let step = |ip: &IpNetwork| {
        Step::Nic(NicSubinterfaceStep::DelHostRoute(HostRouteToContainer {
            dev: shim.name.clone(),
            ip: ip.ip(),
            source: None,
            mac: shim.mac.is_none().then_some(record.mac),
        }))
    };
    Ok(addresses.iter().map(step).collect())
}
