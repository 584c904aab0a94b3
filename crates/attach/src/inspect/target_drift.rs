//! Compares an attachment's record with its link inside the target: the attributes, addresses,
//! routes, traffic shaping and sysctls.

use std::collections::BTreeSet;

use super::drift::Drift;
use super::{cni_chain, leases};
use netpipe_base::NsenterPrefix;
use netpipe_lookup::NetnsSnapshot;
use netpipe_plan::iproute_edits::is_missing_route_explained_by_edit;
use netpipe_plan::step::policy_routing_step;
use netpipe_plan::{default_routes, shaping};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{LinkKind, Sysctl, sysctl_values_equal};
use netpipe_sys::link::Link;
use netpipe_sys::route::{self, Route};

fn find_link_attribute_drift(record: &AttachmentRecord, link: &Link) -> Vec<Drift> {
    let mut drifts = Vec::new();
    let ifname = &record.owner.ifname;
    if !link.up {
        drifts.push(Drift::Down(ifname.clone()));
    }
    if link.mtu != record.interface_mtu_capped_by_dhcp() {
        drifts.push(Drift::Mtu(ifname.clone(), link.mtu, record.interface_mtu_capped_by_dhcp()));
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
    if !link.is_up_without_master() || cni_chain::allows_chained_plugins(record) {
        return Vec::new();
    }

    let addresses = netns_state
        .addresses_on_link(link.index)
        .filter(|address| address.prefix_route)
        .map(|address| address.ip)
        .filter(|ip| record.addresses.contains(ip));

    let mut lost = route::missing_connected_routes(addresses, &netns_state.routes);
    // If the record has a route of its own to such a subnet, that route takes the place of the
    // kernel's, and is checked separately.
    lost.retain(|route| {
        record.routes.iter().all(|requested| requested.destination != route.destination)
    });
    lost.retain(|route| {
        !is_missing_route_explained_by_edit(record, None, route.destination, netns_state)
    });
    lost
}

pub(super) fn find_target_side_drift(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    link: &Link,
    netns_state: &NetnsSnapshot,
) -> Vec<Drift> {
    let mut drifts = find_link_attribute_drift(record, link);
    drifts.extend(find_address_drift(record, link, netns_state));
    drifts.extend(leases::find_drift(record, others, link, netns_state));

    for route in find_missing_connected_routes(record, netns_state) {
        drifts.push(Drift::NoRoute(route.destination, route.destination.to_string()));
    }
    drifts.extend(find_default_route_drift(record, others, link, netns_state));
    drifts.extend(find_requested_route_drift(record, link, netns_state));

    if !record.iproute_edits.has_changed_qdiscs
        && let Some(mismatch) = shaping::find_qdisc_mismatch(record, link, netns_state)
    {
        drifts.push(Drift::Shape(record.owner.ifname.clone(), mismatch));
    }
    drifts.extend(find_sysctl_drift(record, others, netns_state));
    drifts
}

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
    if record.are_default_routes_managed_by_docker() {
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
            && !is_missing_route_explained_by_edit(
                record,
                None,
                overriding.destination,
                netns_state,
            )
        {
            drifts.push(Drift::DefaultRouteOverridden(overriding.to_string()));
        }
    }
    drifts
}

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
        drifts.push(Drift::NoPolicy(step.to_shell_command(NsenterPrefix::NONE)));
    }

    for expected in record.routes.iter().filter(|route| route.table.is_none()) {
        if !leases::has_expected_or_edited_route(record, link, netns_state, expected) {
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
    record.sysctls.iter().filter(is_undisputed).filter_map(find_drift).collect()
}

/// Returns the sysctl keys that comparing `records` with the kernel needs. The keys are
/// deduplicated, because each key costs a read.
pub fn list_sysctl_keys_of_records(records: &[AttachmentRecord]) -> Vec<String> {
    let keys: BTreeSet<String> = records.iter().flat_map(list_sysctl_keys).collect();
    keys.into_iter().collect()
}

/// Returns the sysctl keys whose values [`super::find_attachment_drift()`] needs.
pub fn list_sysctl_keys(record: &AttachmentRecord) -> Vec<String> {
    record.sysctls.iter().map(|setting| setting.key.clone()).collect()
}
