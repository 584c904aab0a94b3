//! Finds the recorded attachment that a request means, and how the two differ.

use ipnetwork::IpNetwork;

use netpipe_base::Error;
use netpipe_lookup::target::canonicalize_netns_path;
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{
    AccessLists, AttachRequest, AttachmentDiff, LinkKind, ServiceName, subnets_overlap,
};

/// The differences between a request and a record.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AttachRequestDiff {
    /// What a plain repeat cannot change: see [`AttachmentDiff`].
    pub conflicts: Vec<String>,
    /// What the attachment has beyond the request. It satisfies the request all the same.
    pub extras: Vec<String>,
    /// The number of conflicts that are only a different prefix length.
    pub resized: usize,
    /// Static addresses that the attachment lacks.
    pub addresses: Vec<IpNetwork>,
    pub auto: bool,
    pub asks: Vec<LeaseKind>,
    /// The access lists that the attachment is to have, if they differ. They change in place.
    pub lists: Option<AccessLists>,
    /// The same for its services.
    pub services: Option<Vec<ServiceName>>,
}

impl AttachRequestDiff {
    /// Whether the attachment already satisfies the request.
    pub fn is_satisfied(&self) -> bool {
        !self.changes_lists_or_services() && self.leaves_link_unchanged()
    }

    /// Whether the access lists or the services differ.
    pub fn changes_lists_or_services(&self) -> bool {
        self.lists.is_some() || self.services.is_some()
    }

    /// Whether at most the access lists and the services differ.
    pub fn leaves_link_unchanged(&self) -> bool {
        self.conflicts.is_empty() && !self.adds_addresses() && self.asks.is_empty()
    }

    /// Whether the request adds static or `auto` addresses.
    pub fn adds_addresses(&self) -> bool {
        self.auto || !self.addresses.is_empty()
    }

    /// Whether prefix lengths are the only conflicts.
    pub fn only_prefix_lengths_conflict(&self) -> bool {
        self.resized > 0 && self.resized == self.conflicts.len()
    }

    /// Notes a requested address if it is missing or has another prefix length.
    fn add_address_diff(&mut self, ip: IpNetwork, record: &AttachmentRecord) {
        match record.addresses.iter().find(|held| held.ip() == ip.ip()) {
            None => self.addresses.push(ip),
            Some(held) if *held == ip => {}
            Some(held) => {
                let is = held.prefix();
                let asked = ip.prefix();
                let what = format!("it has {} as /{is}, not /{asked}", ip.ip());
                self.conflicts.push(what);
                self.resized += 1;
            }
        }
    }
}

/// Compares a request with a record, for `attach`, `apply` and a container's start.
pub fn diff_request_against_record(
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> AttachRequestDiff {
    let mut has = record.to_link_config();
    // A tunnel on the bridge may have lowered the MTU since.
    if request
        .mtu
        .is_some_and(|mtu| record.asked_mtu == Some(mtu.0))
    {
        has.mtu = request.mtu;
    }
    // An attachment without a lease adopts the request's DHCP options, so they cannot conflict.
    if record.leasing.asks.is_empty() {
        has.dhcp_client_id.clone_from(&request.dhcp_client_id);
        has.dhcp_hostname.clone_from(&request.dhcp_hostname);
    }
    let given: Vec<_> = request.static_addresses().map(|given| given.ip).collect();
    let mut asks: Vec<_> = request
        .addresses
        .iter()
        .filter_map(LeaseKind::from_address_spec)
        .collect();

    let mut diff = AttachmentDiff::default();
    let (has_link, link) = format_old_and_new_link(request, record);
    diff.add_conflict_if_different("link", &Some(link), &Some(has_link), "none");
    diff.add_conflict_if_different("kind", &request.link.kind, &Some(record.kind), "none");
    if !request.wants_auto_address() {
        diff.add_unrequested_as_extras(&given, &record.addresses, "it has the address {}");
    }
    diff.add_unrequested_as_extras(&asks, &record.leasing.asks, "it requests {}");
    diff.add_option_differences(request, &has);

    asks.retain(|kind| !record.leasing.asks.contains(kind));
    let lists = request
        .access_lists()
        .with_defaults(record.own_access_lists());
    // `net:NAME` alone implies `auto`, but a request that changes a list or a service is not meant to add an address.
    let is_update = specifies_lists_or_services(request, record) || record.is_host_target();
    let has_address = record.auto || is_update && !record.addresses.is_empty();
    let mut found = AttachRequestDiff {
        conflicts: diff.conflicts,
        extras: diff.extras,
        auto: request.wants_auto_address() && !has_address,
        lists: Some(lists).filter(|lists| *lists != record.own_access_lists()),
        services: Some(compute_desired_services(request, record))
            .filter(|it| *it != record.service_names()),
        asks,
        ..AttachRequestDiff::default()
    };
    for ip in given {
        found.add_address_diff(ip, record);
    }
    found
}

/// The services that an attachment is to have. A request without any keeps them, but a container's start names all
/// that it wants.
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

/// Whether the request has access lists or services for the container's link in the record's network.
fn specifies_lists_or_services(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    let has_lists = request.inbound.is_some() || request.outbound.is_some();
    let has_services = !request.services.is_empty() || request.no_service;
    (has_lists || has_services) && request.network == record.network && !request.same_subnet
}

/// The recorded link and the requested one.
pub(super) fn format_old_and_new_link(
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> (String, String) {
    match (&record.peer, &request.peer) {
        (Some(peer), Some(_)) => {
            let plug = format!("{}:{}", LinkKind::Veth, peer.target);
            (plug, request.format_link_arg())
        }
        (None, Some(_)) => (record.link_label(), request.format_link_arg()),
        (_, None) if request.link.kind == Some(LinkKind::Routed) => {
            (record.link_label(), request.format_link_arg())
        }
        (_, None) => (record.link_label(), request.link.name.to_string()),
    }
}

/// Whether a request without an interface name means this attachment, whatever access lists and services it has. A
/// request for a link without addresses does not mean one that has some.
pub fn link_satisfies_request(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    let has_static = request.static_addresses().next().is_some();
    let wants_address = has_static || request.wants_auto_address() || request.wants_lease();
    diff_request_against_record(request, record).leaves_link_unchanged()
        && (wants_address || record.static_and_leased_addresses().is_empty())
}

/// The attachment that a request refers to. The first match counts: the named interface, a record that
/// satisfies the request, one that differs only in prefix lengths or in port security, and one in the same
/// network if the request only adds ports, aliases, access lists or services. With `--replace`, the last
/// choice is the only one that is in the way.
pub fn find_matching_attachment<'r>(
    request: &AttachRequest,
    records: &'r [AttachmentRecord],
) -> Option<(&'r AttachmentRecord, AttachRequestDiff)> {
    let compared = || {
        let all = records.iter();
        all.map(|record| (record, diff_request_against_record(request, record)))
    };
    if let Some(ifname) = &request.ifname {
        return compared().find(|(record, _)| record.owner.ifname == *ifname);
    }
    let resized = || compared().find(|(_, difference)| difference.only_prefix_lengths_conflict());
    let is_same_place = |(record, difference): &(&AttachmentRecord, AttachRequestDiff)| {
        let offers = !request.publish.is_empty() || !request.aliases.is_empty();
        let is_in = request.network.is_some() && record.network == request.network;
        let offers = offers || specifies_lists_or_services(request, record);
        offers && is_in && !request.same_subnet && difference.addresses.is_empty()
    };
    let offering = || compared().find(is_same_place);
    let satisfying = compared().filter(|(record, _)| link_satisfies_request(request, record));
    let satisfying =
        satisfying.min_by_key(|(_, difference)| difference.changes_lists_or_services());
    let secured = || {
        request.wants_port_security()?;
        let mut plain = request.clone();
        (plain.config.port_security, plain.config.no_port_security) = (false, false);
        compared().find(|(record, _)| link_satisfies_request(&plain, record))
    };
    satisfying
        .or_else(resized)
        .or_else(secured)
        .or_else(offering)
        .or_else(|| {
            let may_replace = request.replace && request.at_start.is_none();
            let mut all = records
                .iter()
                .filter(|it| may_replace && subnet_overlaps_attachment(request, it));
            let only = all.next().filter(|_| all.next().is_none())?;
            Some((only, diff_request_against_record(request, only)))
        })
}

/// Whether the requested addresses rule out a second interface beside this attachment.
pub fn subnet_overlaps_attachment(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    let mut own = record.static_and_leased_addresses();
    if request
        .static_ips_of_both_ends()
        .any(|ip| own.iter().any(|it| it.ip() == ip))
    {
        return true;
    }
    // A single address has no route to a subnet.
    own.retain(|it| *it != IpNetwork::from(it.ip()));
    if request.same_subnet || own.is_empty() {
        return false;
    }

    let is_same_network = match &request.network {
        Some(_) => request.network == record.network,
        None => request.link.name == record.link && request.port_vlan() == record.vlan,
    };
    let is_same_pool = request.wants_auto_address()
        && request.subnets.is_empty()
        && (record.auto || request.network.is_some());
    let is_same_server = request.wants_lease_for_family(true) && record.leasing.requests_ipv4();
    let given = request.static_addresses().map(|address| address.ip);
    let mut subnets = given.chain(request.subnets.iter().copied());
    is_same_network && (is_same_pool || is_same_server)
        || subnets.any(|new| own.iter().any(|old| subnets_overlap(*old, new)))
}

pub fn already_attached_error(record: &AttachmentRecord, difference: &AttachRequestDiff) -> Error {
    let what = difference.conflicts.join("; ");
    let ifname = &record.owner.ifname;
    let error = Error::conflict(format!("`{ifname}` is attached already, and {what}"))
        .with_hint("pass --exact to change it; that also removes what this command omits");
    if difference.only_prefix_lengths_conflict() {
        return error;
    }
    error.with_hint("to add an interface, pass another --ifname")
}

/// Copies the replaced attachment's access lists into a request that has none, so that a change of another
/// option does not open the container. A container's start names all the lists that it wants.
pub fn with_previous_access_lists(
    mut request: AttachRequest,
    before: &AttachmentRecord,
) -> AttachRequest {
    if request.at_start.is_none() {
        let AccessLists { inbound, outbound } = request
            .access_lists()
            .with_defaults(before.own_access_lists());
        (request.config.inbound, request.config.outbound) = (inbound, outbound);
    }
    request
}

/// Copies the replaced attachment's shape and port security into the request. Both last until they are
/// cleared or changed, but a container's start says anew whether it wants port security.
pub fn with_previous_shape_and_security(
    request: &AttachRequest,
    before: &AttachmentRecord,
) -> AttachRequest {
    let mut request = request.clone();
    request.shape = request.shape.or(before.shape);
    if request.wants_port_security().is_none() && request.at_start.is_none() {
        // What the network gives must not become the attachment's own, or it would outlast the network's setting.
        let is_inherited = request.network == before.network
            && before
                .inherited
                .as_ref()
                .is_some_and(|it| it.settings.port_security && !it.own_port_security);
        request.port_security = before.has_port_security() && !is_inherited;
        request.no_port_security = before.port_security == Some(false);
    }
    if let (Some(wanted), Some(end)) = (&mut request.peer, &before.peer) {
        let named = request.config.peer_ifname.as_ref();
        if canonicalize_netns_path(&wanted.target) == end.target
            && named.is_none_or(|name| *name == end.ifname)
        {
            wanted.shape = wanted.shape.or(end.shape);
        }
    }
    request
}
