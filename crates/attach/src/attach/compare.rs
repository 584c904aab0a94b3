//! Finds the attachment that a request without `--exact` means, and how the two differ.
//!
//! A request with `at_start` lists all wanted services, so an omitted one is not wanted. With
//! `same_subnet`, the user asks for a second interface, so a shared subnet identifies none.

use ipnetwork::IpNetwork;

use netpipe_base::Error;
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{
    AccessLists, AttachLinkOptions, AttachRequest, AttachmentDiff, LinkKind, ServiceName,
    subnets_overlap,
};

#[derive(Debug, Default, PartialEq, Eq)]
pub struct AttachRequestDiff {
    /// The requested settings that the attachment contradicts or lacks.
    pub conflicts: Vec<String>,
    /// The settings that the attachment has but the request omits. They do not keep the attachment
    /// from satisfying the request.
    pub extras: Vec<String>,
    /// The number of conflicts that are only a different prefix length.
    pub prefix_conflict_count: usize,
    pub addresses: Vec<IpNetwork>,
    pub needs_auto_address: bool,
    pub missing_leases: Vec<LeaseKind>,
    /// The new access lists, or `None` if they do not change. Access lists are changed in place.
    pub lists: Option<AccessLists>,
    /// The new services, or `None` if they do not change. Services are changed in place.
    pub services: Option<Vec<ServiceName>>,
}

impl AttachRequestDiff {
    pub fn is_satisfied(&self) -> bool {
        !self.changes_access_lists_or_services() && self.leaves_link_unchanged()
    }

    pub fn changes_access_lists_or_services(&self) -> bool {
        self.lists.is_some() || self.services.is_some()
    }

    /// Returns whether the request changes at most the access lists and services. The settings that
    /// the request omits (`extras`) do not count as changes.
    pub fn leaves_link_unchanged(&self) -> bool {
        self.conflicts.is_empty() && !self.adds_addresses() && self.missing_leases.is_empty()
    }

    pub fn adds_addresses(&self) -> bool {
        self.needs_auto_address || !self.addresses.is_empty()
    }

    pub fn only_prefix_lengths_conflict(&self) -> bool {
        self.prefix_conflict_count > 0 && self.prefix_conflict_count == self.conflicts.len()
    }

    fn add_address_diff(&mut self, ip: IpNetwork, record: &AttachmentRecord) {
        match record.addresses.iter().find(|existing| existing.ip() == ip.ip()) {
            None => self.addresses.push(ip),
            Some(existing) if *existing == ip => {}
            Some(existing) => {
                let existing_prefix = existing.prefix();
                let requested_prefix = ip.prefix();
                let conflict =
                    format!("it has {} as /{existing_prefix}, not /{requested_prefix}", ip.ip());
                self.conflicts.push(conflict);
                self.prefix_conflict_count += 1;
            }
        }
    }
}

/// Compares a request with a record, for `attach`, `apply` and a container's start.
pub fn diff_request_against_record(
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> AttachRequestDiff {
    let static_ips: Vec<_> = request.static_addresses().map(|address| address.ip).collect();
    let requested_leases: Vec<_> =
        request.addresses.iter().filter_map(LeaseKind::from_address_spec).collect();
    let AttachmentDiff { conflicts, extras, .. } =
        find_conflicting_and_omitted_settings(request, record, &static_ips, &requested_leases);

    let missing_leases = requested_leases
        .into_iter()
        .filter(|kind| !record.leasing.requested_kinds.contains(kind))
        .collect();
    // An access list that the request omits stays as it is in the record.
    let lists = request.access_lists().with_defaults(record.own_access_lists());
    let services = compute_desired_services(request, record);
    let mut diff = AttachRequestDiff {
        conflicts,
        extras,
        needs_auto_address: needs_auto_address(request, record),
        lists: (lists != record.own_access_lists()).then_some(lists),
        services: (services != record.service_names()).then_some(services),
        missing_leases,
        ..AttachRequestDiff::default()
    };

    for ip in static_ips {
        diff.add_address_diff(ip, record);
    }
    diff
}

fn find_conflicting_and_omitted_settings(
    request: &AttachRequest,
    record: &AttachmentRecord,
    static_ips: &[IpNetwork],
    requested_leases: &[LeaseKind],
) -> AttachmentDiff {
    let mut diff = AttachmentDiff::default();
    let (recorded_link, requested_link) = format_old_and_new_link(request, record);
    diff.add_conflict_if_different("link", &Some(requested_link), &Some(recorded_link), "none");
    diff.add_conflict_if_different("kind", &request.link.kind, &Some(record.kind), "none");
    // With `auto`, the request stands for addresses that it does not name, so none of the record's
    // addresses counts as an extra.
    if !request.wants_auto_address() {
        diff.add_diff_message_per_unrequested_item(
            static_ips,
            &record.addresses,
            "it has the address {}",
        );
    }
    diff.add_diff_message_per_unrequested_item(
        requested_leases,
        &record.leasing.requested_kinds,
        "it requests {}",
    );
    diff.add_option_differences(request, &build_config_for_comparison(request, record));
    diff
}

fn needs_auto_address(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    // `record.auto` says that the attachment has its `auto` addresses already.
    if !request.wants_auto_address() || record.auto {
        return false;
    }

    // `net:NAME` alone implies `auto`. But a request that changes an option, or that is for the host
    // itself, is not meant to add a second address.
    if specifies_access_lists_or_services(request, record)
        || has_link_options_but_no_address(request, record)
        || record.is_host_target()
    {
        return record.addresses.is_empty();
    }
    true
}

/// Returns whether the request has no ADDRESS, but options for the link in the record's network.
fn has_link_options_but_no_address(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    let selecting_options = AttachLinkOptions {
        ifname: request.ifname.clone(),
        network: request.network.clone(),
        vlan: request.vlan,
        ..AttachLinkOptions::default()
    };
    request.implies_auto
        && request.network == record.network
        && request.subnets.is_empty()
        && !request.same_subnet
        && request.config != selecting_options
}

/// Returns the record's link options for comparison with the request. Where a different MTU or DHCP
/// option is not a conflict, the request's value is copied in.
fn build_config_for_comparison(
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> AttachLinkOptions {
    let mut config = record.to_link_config();

    // Compare with the originally requested MTU: a tunnel on the bridge may have lowered the actual
    // MTU since.
    if request.mtu.is_some_and(|mtu| record.asked_mtu == Some(mtu.0)) {
        config.mtu = request.mtu;
    }

    // An attachment without a lease adopts the request's DHCP options, so they cannot conflict.
    if record.leasing.requested_kinds.is_empty() {
        config.dhcp_client_id.clone_from(&request.dhcp_client_id);
        config.dhcp_hostname.clone_from(&request.dhcp_hostname);
    }
    config
}

/// Returns the services that the attachment should have. A request without services keeps the
/// existing ones, except at container start, where the request lists all wanted services.
pub fn compute_desired_services(
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Vec<ServiceName> {
    if request.services.is_empty() && !request.no_service && request.at_start.is_none() {
        record.service_names()
    } else {
        request.services.clone()
    }
}

fn specifies_access_lists_or_services(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    let has_lists = request.sets_or_clears_access_lists();
    let has_services = !request.services.is_empty() || request.no_service;
    (has_lists || has_services) && request.network == record.network && !request.same_subnet
}

/// Formats the recorded link and the requested link, in that order, for comparison.
fn format_old_and_new_link(request: &AttachRequest, record: &AttachmentRecord) -> (String, String) {
    let recorded_link = match &record.peer {
        // If both are veth pairs, compare the targets at their other ends.
        Some(peer) if request.peer.is_some() => format!("{}:{}", LinkKind::Veth, peer.target),
        _ => record.link_name_for_display(),
    };

    // A veth pair or a routed link is compared as the whole argument was written. For other links
    // the name is enough.
    let is_veth_or_routed = request.peer.is_some() || request.link.kind == Some(LinkKind::Routed);
    let requested_link =
        if is_veth_or_routed { request.format_link_arg() } else { request.link.name.to_string() };
    (recorded_link, requested_link)
}

/// Returns whether the request is for the record's bridge, NIC or peer, and for its kind of link.
pub fn requests_same_attach_point_and_kind(
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    let (recorded_link, requested_link) = format_old_and_new_link(request, record);
    recorded_link == requested_link && request.link.kind.is_none_or(|kind| kind == record.kind)
}

/// Returns whether the attachment satisfies a request without an interface name, ignoring access
/// lists and services.
///
/// An attachment that has addresses does not satisfy a request for a link without addresses.
pub fn link_satisfies_request(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    let has_static = request.static_addresses().next().is_some();
    let wants_address = has_static || request.wants_auto_address() || request.wants_lease();
    diff_request_against_record(request, record).leaves_link_unchanged()
        && (wants_address || record.static_and_leased_addresses().is_empty())
}

/// Finds the attachment that a request refers to. If the request names an interface, only that
/// interface matches. Otherwise the first of these rules that matches wins:
///
/// 1. A record that satisfies the request, if possible in its access lists and services too.
/// 2. A record that conflicts only in prefix lengths.
/// 3. A record that differs only in port security.
/// 4. A record in the same network, if the request has ports, aliases, access lists or services,
///    and adds no static address.
/// 5. The only record that has the requested addresses on the requested link, so that a second
///    interface is impossible.
pub fn find_matching_attachment<'r>(
    request: &AttachRequest,
    records: &'r [AttachmentRecord],
) -> Option<(&'r AttachmentRecord, AttachRequestDiff)> {
    let record = match &request.ifname {
        Some(ifname) => records.iter().find(|record| record.owner.ifname == *ifname)?,
        None => find_closest_matching_attachment(request, records)?,
    };
    Some((record, diff_request_against_record(request, record)))
}

fn find_closest_matching_attachment<'r>(
    request: &AttachRequest,
    records: &'r [AttachmentRecord],
) -> Option<&'r AttachmentRecord> {
    // The rules go from the closest match to the loosest. Each is tried on all records before the
    // next, so that a loose match cannot hide an exact one.
    let rules: [fn(&AttachRequest, &AttachmentRecord) -> bool; 5] = [
        satisfies_request_including_access_lists,
        link_satisfies_request,
        conflicts_only_in_prefix_lengths,
        satisfies_except_port_security,
        only_adds_ports_aliases_or_access_lists,
    ];
    for is_match in rules {
        if let Some(record) = records.iter().find(|record| is_match(request, record)) {
            return Some(record);
        }
    }

    let mut overlapping =
        records.iter().filter(|record| subnet_overlaps_attachment(request, record));
    let record = overlapping.next().filter(|_| overlapping.next().is_none())?;
    let difference = diff_request_against_record(request, record);
    let adds_nothing = !difference.adds_addresses() && difference.missing_leases.is_empty();
    (requests_same_attach_point_and_kind(request, record) && adds_nothing).then_some(record)
}

fn satisfies_request_including_access_lists(
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    link_satisfies_request(request, record)
        && !diff_request_against_record(request, record).changes_access_lists_or_services()
}

fn conflicts_only_in_prefix_lengths(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    diff_request_against_record(request, record).only_prefix_lengths_conflict()
}

fn satisfies_except_port_security(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    if request.wants_port_security().is_none() {
        return false;
    }

    let mut rest_of_request = request.clone();
    rest_of_request.config.port_security = false;
    rest_of_request.config.no_port_security = false;
    link_satisfies_request(&rest_of_request, record)
}

/// Returns whether the request looks like an addition of ports, aliases, access lists or services
/// to the record's link.
///
/// The request must be for the record's network and add no static address. Always false with
/// `--same-subnet`, which asks for a second interface. Other options are not compared.
fn only_adds_ports_aliases_or_access_lists(
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    let exposes_ports_or_names = !request.publish.is_empty()
        || !request.aliases.is_empty()
        || specifies_access_lists_or_services(request, record);
    let is_same_network = request.network.is_some() && record.network == request.network;
    exposes_ports_or_names
        && is_same_network
        && !request.same_subnet
        && diff_request_against_record(request, record).addresses.is_empty()
}

/// Returns whether the requested addresses overlap this attachment's, which rules out adding a
/// second interface.
pub fn subnet_overlaps_attachment(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    let mut recorded_ips = record.static_and_leased_addresses();
    // The very same address counts as an overlap even with `--same-subnet`.
    if request
        .static_ips_of_both_ends()
        .any(|ip| recorded_ips.iter().any(|address| address.ip() == ip))
    {
        return true;
    }

    // Ignore /32 and /128 addresses: they add no subnet route.
    recorded_ips.retain(|address| *address != IpNetwork::from(address.ip()));
    if request.same_subnet || recorded_ips.is_empty() {
        return false;
    }

    if shares_pool_or_dhcp_server(request, record) {
        return true;
    }

    let static_ips = request.static_addresses().map(|address| address.ip);
    for subnet in static_ips.chain(request.subnets.iter().copied()) {
        if recorded_ips.iter().any(|recorded| subnets_overlap(*recorded, subnet)) {
            return true;
        }
    }
    false
}

/// Returns whether the request's addresses that are not known yet would come from the same pool or
/// DHCP server as the attachment's.
fn shares_pool_or_dhcp_server(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    // A request that names no network is identified by its link and VLAN.
    let is_same_network = match &request.network {
        Some(_) => request.network == record.network,
        None => request.link.name == record.link && request.port_vlan() == record.vlan,
    };
    // `auto` without subnets of its own draws from the network's pool, which is where the
    // attachment's addresses are too.
    let is_same_pool = request.wants_auto_address()
        && request.subnets.is_empty()
        && (record.auto || request.network.is_some());
    let is_same_server = request.wants_ipv4_lease() && record.leasing.requests_ipv4();
    is_same_network && (is_same_pool || is_same_server)
}

pub fn already_attached_error(record: &AttachmentRecord, conflicts: &[String]) -> Error {
    let conflicts = conflicts.join("; ");
    let ifname = &record.owner.ifname;
    Error::conflict(format!("`{ifname}` is already attached, and {conflicts}"))
        .with_hint("pass --exact to change it; that also removes what this command omits")
        .with_hint("to add an interface, pass another --ifname")
}
