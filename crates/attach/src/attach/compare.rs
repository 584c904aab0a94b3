//! Finds the recorded attachment that a request refers to, and computes how the request differs
//! from it.

use ipnetwork::IpNetwork;

use netpipe_base::Error;
use netpipe_lookup::target::canonicalize_netns_path;
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{
    AccessLists, AttachLinkOptions, AttachRequest, AttachmentDiff, LinkKind, ServiceName,
    subnets_overlap,
};

/// The differences between a request and a record.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AttachRequestDiff {
    /// The differences that make `attach` fail unless `--exact` is passed. See [`AttachmentDiff`].
    pub conflicts: Vec<String>,
    /// The settings that the attachment has but the request omits. They do not keep the attachment
    /// from satisfying the request.
    pub extras: Vec<String>,
    /// The number of conflicts that are only a different prefix length.
    pub prefix_conflict_count: usize,
    /// The requested static addresses that the attachment lacks.
    pub addresses: Vec<IpNetwork>,
    /// Whether the attachment still needs an address allocated by `auto`.
    pub needs_auto_address: bool,
    /// The kinds of leases that the request wants and the attachment lacks.
    pub missing_leases: Vec<LeaseKind>,
    /// The new access lists, or `None` if they do not change. Access lists are changed in place.
    pub lists: Option<AccessLists>,
    /// The new services, or `None` if they do not change. Services are changed in place.
    pub services: Option<Vec<ServiceName>>,
}

impl AttachRequestDiff {
    /// Returns whether the attachment already satisfies the request.
    pub fn is_satisfied(&self) -> bool {
        !self.changes_lists_or_services() && self.leaves_link_unchanged()
    }

    /// Returns whether the request changes the access lists or the services.
    pub fn changes_lists_or_services(&self) -> bool {
        self.lists.is_some() || self.services.is_some()
    }

    /// Returns whether the request differs from the record in nothing but access lists and
    /// services.
    pub fn leaves_link_unchanged(&self) -> bool {
        self.conflicts.is_empty() && !self.adds_addresses() && self.missing_leases.is_empty()
    }

    /// Returns whether the request adds static or `auto` addresses.
    pub fn adds_addresses(&self) -> bool {
        self.needs_auto_address || !self.addresses.is_empty()
    }

    /// Returns whether there are conflicts, and all of them are different prefix lengths.
    pub fn only_prefix_lengths_conflict(&self) -> bool {
        self.prefix_conflict_count > 0 && self.prefix_conflict_count == self.conflicts.len()
    }

    /// Adds a requested address to the diff if the record lacks it or has it with another prefix
    /// length.
    fn add_address_diff(&mut self, ip: IpNetwork, record: &AttachmentRecord) {
        match record
            .addresses
            .iter()
            .find(|existing| existing.ip() == ip.ip())
        {
            None => self.addresses.push(ip),
            Some(existing) if *existing == ip => {}
            Some(existing) => {
                let existing_prefix = existing.prefix();
                let requested_prefix = ip.prefix();
                let conflict = format!(
                    "it has {} as /{existing_prefix}, not /{requested_prefix}",
                    ip.ip()
                );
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
    let recorded_config = build_config_for_comparison(request, record);

    let static_ips: Vec<_> = request
        .static_addresses()
        .map(|address| address.ip)
        .collect();
    let mut lease_kinds: Vec<_> = request
        .addresses
        .iter()
        .filter_map(LeaseKind::from_address_spec)
        .collect();

    // Collect the conflicts, and the settings that only the attachment has.
    let mut diff = AttachmentDiff::default();
    let (recorded_link, requested_link) = format_old_and_new_link(request, record);
    diff.add_conflict_if_different("link", &Some(requested_link), &Some(recorded_link), "none");
    diff.add_conflict_if_different("kind", &request.link.kind, &Some(record.kind), "none");
    if !request.wants_auto_address() {
        diff.add_unrequested_as_extras(&static_ips, &record.addresses, "it has the address {}");
    }
    diff.add_unrequested_as_extras(
        &lease_kinds,
        &record.leasing.requested_kinds,
        "it requests {}",
    );
    diff.add_option_differences(request, &recorded_config);

    // Collect what can be added or changed on the existing link.
    lease_kinds.retain(|kind| !record.leasing.requested_kinds.contains(kind));
    let lists = request
        .access_lists()
        .with_defaults(record.own_access_lists());
    let lists = (lists != record.own_access_lists()).then_some(lists);
    let services = compute_desired_services(request, record);
    let services = (services != record.service_names()).then_some(services);

    // `net:NAME` alone implies `auto`, but a request that changes an access list or a service is
    // not meant to add an address.
    let is_update = specifies_lists_or_services(request, record) || record.is_host_target();
    let has_address = record.auto || (is_update && !record.addresses.is_empty());
    let mut request_diff = AttachRequestDiff {
        conflicts: diff.conflicts,
        extras: diff.extras,
        needs_auto_address: request.wants_auto_address() && !has_address,
        lists,
        services,
        missing_leases: lease_kinds,
        ..AttachRequestDiff::default()
    };

    for ip in static_ips {
        request_diff.add_address_diff(ip, record);
    }
    request_diff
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
    if request
        .mtu
        .is_some_and(|mtu| record.asked_mtu == Some(mtu.0))
    {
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

/// Returns whether the request sets access lists or services for the container's link in the
/// record's network.
fn specifies_lists_or_services(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    let has_lists = request.inbound.is_some() || request.outbound.is_some();
    let has_services = !request.services.is_empty() || request.no_service;
    (has_lists || has_services) && request.network == record.network && !request.same_subnet
}

/// Formats the recorded link and the requested link, in that order, for comparison.
pub(super) fn format_old_and_new_link(
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> (String, String) {
    match (&record.peer, &request.peer) {
        (Some(peer), Some(_)) => {
            let recorded_link = format!("{}:{}", LinkKind::Veth, peer.target);
            (recorded_link, request.format_link_arg())
        }
        (None, Some(_)) => (record.link_label(), request.format_link_arg()),
        (_, None) if request.link.kind == Some(LinkKind::Routed) => {
            (record.link_label(), request.format_link_arg())
        }
        (_, None) => (record.link_label(), request.link.name.to_string()),
    }
}

/// Returns whether the attachment satisfies a request without an interface name, ignoring access
/// lists and services. An attachment that has addresses does not satisfy a request for a link
/// without addresses.
pub fn link_satisfies_request(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    let has_static = request.static_addresses().next().is_some();
    let wants_address = has_static || request.wants_auto_address() || request.wants_lease();
    diff_request_against_record(request, record).leaves_link_unchanged()
        && (wants_address || record.static_and_leased_addresses().is_empty())
}

/// Finds the attachment that a request refers to. If the request names an interface, only that
/// interface matches. Otherwise the first of these rules that matches wins:
///
/// First, a record that satisfies the request. Second, a record that differs only in prefix lengths
/// or in port security. Third, a record in the same network, if the request has ports, aliases,
/// access lists or services, and adds no static address. Last, with `--replace` and not at
/// container start, the only record whose subnet overlaps the request.
pub fn find_matching_attachment<'r>(
    request: &AttachRequest,
    records: &'r [AttachmentRecord],
) -> Option<(&'r AttachmentRecord, AttachRequestDiff)> {
    let find = |is_match: &dyn Fn(&AttachmentRecord, &AttachRequestDiff) -> bool| {
        with_diffs(request, records).find(|(record, difference)| is_match(record, difference))
    };
    if let Some(ifname) = &request.ifname {
        return find(&|record, _| record.owner.ifname == *ifname);
    }

    // Among the satisfying records, prefer one whose access lists and services also match.
    with_diffs(request, records)
        .filter(|(record, _)| link_satisfies_request(request, record))
        .min_by_key(|(_, difference)| difference.changes_lists_or_services())
        .or_else(|| find(&|_, difference| difference.only_prefix_lengths_conflict()))
        .or_else(|| find(&|record, _| satisfies_except_port_security(request, record)))
        .or_else(|| {
            find(&|record, difference| only_adds_ports_or_names(request, record, difference))
        })
        .or_else(|| {
            let record = find_only_replaceable_record(request, records)?;
            Some((record, diff_request_against_record(request, record)))
        })
}

/// Pairs each record with its differences from the request.
fn with_diffs<'r>(
    request: &AttachRequest,
    records: &'r [AttachmentRecord],
) -> impl Iterator<Item = (&'r AttachmentRecord, AttachRequestDiff)> {
    records
        .iter()
        .map(move |record| (record, diff_request_against_record(request, record)))
}

/// Returns whether the request sets port security, and the record satisfies the rest of the
/// request.
fn satisfies_except_port_security(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    if request.wants_port_security().is_none() {
        return false;
    }

    let mut rest_of_request = request.clone();
    rest_of_request.config.port_security = false;
    rest_of_request.config.no_port_security = false;
    link_satisfies_request(&rest_of_request, record)
}

/// Returns whether the request is for the record's network, has ports, aliases, access lists or
/// services, and adds no static address. Always false with `--same-subnet`. Other options are not
/// compared.
fn only_adds_ports_or_names(
    request: &AttachRequest,
    record: &AttachmentRecord,
    difference: &AttachRequestDiff,
) -> bool {
    let exposes_ports_or_names = !request.publish.is_empty()
        || !request.aliases.is_empty()
        || specifies_lists_or_services(request, record);
    let is_same_network = request.network.is_some() && record.network == request.network;
    exposes_ports_or_names
        && is_same_network
        && !request.same_subnet
        && difference.addresses.is_empty()
}

/// Returns the record that `--replace` replaces: the only one whose subnet overlaps the request.
fn find_only_replaceable_record<'r>(
    request: &AttachRequest,
    records: &'r [AttachmentRecord],
) -> Option<&'r AttachmentRecord> {
    if !request.replace || request.at_start.is_some() {
        return None;
    }

    let mut overlapping = records
        .iter()
        .filter(|record| subnet_overlaps_attachment(request, record));
    match (overlapping.next(), overlapping.next()) {
        (Some(only_record), None) => Some(only_record),
        _ => None,
    }
}

/// Returns whether the requested addresses overlap this attachment's, which rules out adding a
/// second interface.
pub fn subnet_overlaps_attachment(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    let mut recorded_ips = record.static_and_leased_addresses();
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

    // Addresses that are not known yet overlap if they come from the same pool or DHCP server.
    let is_same_network = match &request.network {
        Some(_) => request.network == record.network,
        None => request.link.name == record.link && request.port_vlan() == record.vlan,
    };
    let is_same_pool = request.wants_auto_address()
        && request.subnets.is_empty()
        && (record.auto || request.network.is_some());
    let is_same_server = request.wants_ipv4_lease() && record.leasing.requests_ipv4();

    let static_ips = request.static_addresses().map(|address| address.ip);
    let mut subnets = static_ips.chain(request.subnets.iter().copied());
    is_same_network && (is_same_pool || is_same_server)
        || subnets.any(|new| recorded_ips.iter().any(|old| subnets_overlap(*old, new)))
}

pub fn already_attached_error(record: &AttachmentRecord, difference: &AttachRequestDiff) -> Error {
    let conflicts = difference.conflicts.join("; ");
    let ifname = &record.owner.ifname;
    let error = Error::conflict(format!("`{ifname}` is already attached, and {conflicts}"))
        .with_hint("pass --exact to change it; that also removes what this command omits");
    if difference.only_prefix_lengths_conflict() {
        return error;
    }
    error.with_hint("to add an interface, pass another --ifname")
}

/// Copies each access list that the request omits from the replaced attachment, so that changing
/// another option does not expose the container. A request at container start is left as it is,
/// because it lists all wanted access lists.
pub fn with_previous_access_lists(
    mut request: AttachRequest,
    previous: &AttachmentRecord,
) -> AttachRequest {
    if request.at_start.is_none() {
        let AccessLists { inbound, outbound } = request
            .access_lists()
            .with_defaults(previous.own_access_lists());
        (request.config.inbound, request.config.outbound) = (inbound, outbound);
    }
    request
}

/// Copies the replaced attachment's traffic shaping and port security into a request that omits
/// them, because both persist until they are cleared or changed. Port security is not copied at
/// container start, where the request always specifies it.
pub fn with_previous_shape_and_security(
    request: &AttachRequest,
    previous: &AttachmentRecord,
) -> AttachRequest {
    let mut request = request.clone();
    request.shape = request.shape.or(previous.shape);

    if request.wants_port_security().is_none() && request.at_start.is_none() {
        // Port security inherited from the network must not be set explicitly on the attachment, or
        // it would stay on after the network turns it off.
        let is_inherited = request.network == previous.network
            && previous.inherited.as_ref().is_some_and(|inherited| {
                inherited.settings.port_security && !inherited.own_port_security
            });
        request.port_security = previous.has_port_security() && !is_inherited;
        request.no_port_security = previous.port_security == Some(false);
    }

    // Keep the shaping of a veth pair's other end too, if that end stays the same.
    if let (Some(requested_peer), Some(previous_peer)) = (&mut request.peer, &previous.peer) {
        let requested_ifname = request.config.peer_ifname.as_ref();
        if canonicalize_netns_path(&requested_peer.target) == previous_peer.target
            && requested_ifname.is_none_or(|name| *name == previous_peer.ifname)
        {
            requested_peer.shape = requested_peer.shape.or(previous_peer.shape);
        }
    }
    request
}
