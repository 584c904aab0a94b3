//! Predicts, without any I/O, whether an existing attachment is in the way of a Compose hook.
//!
//! After the user edits the file, the old hooks' attachments still exist. One that competes with
//! the hook's request must go first. Any other, such as one with the same address in another VLAN,
//! keeps its connections for now.

use ipnetwork::IpNetwork;

use netpipe_attach::attach::compare::subnet_overlaps_attachment;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::segment::NamedNetworkSpecs;
use netpipe_spec::{
    AddressSpec, AttachLinkArgs, AttachRequest, LinkArg, LinkKind, NetworkName,
    NicSubinterfaceMode, PortIndex, PortMapping, RouteSpec, subnets_overlap,
};
use netpipe_tenants::ipam::network;

/// An attach request, with the network that its addresses will be registered in.
pub(super) struct HookAttachRequest {
    pub request: AttachRequest,
    network: Option<NetworkName>,
    /// The network's subnets from which `auto` will choose. Empty without `auto`, or if the request
    /// names its own subnets.
    pools: Vec<IpNetwork>,
}

impl HookAttachRequest {
    pub fn new(request: AttachRequest, networks: &NamedNetworkSpecs) -> Self {
        let network_of_link = || {
            network::choose_network_name_by_link_and_vlan(networks, &request, &request.link.name)
                .ok()
        };
        let network = request.network.clone().or_else(network_of_link);

        let pools = if request.wants_auto_address() && request.subnets.is_empty() {
            networks
                .iter()
                .find(|(name, _)| Some(name) == network.as_ref())
                .map_or_default(|(_, spec)| spec.subnets.clone())
        } else {
            Vec::new()
        };

        Self { request, network, pools }
    }

    pub fn shares_segment(&self, record: &AttachmentRecord) -> bool {
        let request = &self.request;
        match record.kind {
            LinkKind::Dummy => false,
            LinkKind::Veth => request.format_link_arg() == record.link_name_for_display(),
            LinkKind::Routed => self.network == record.network,
            _ => {
                let is_on_same_link =
                    request.link.name == record.link && request.port_vlan() == record.vlan;
                let is_in_same_network = self.network.is_some() && self.network == record.network;
                is_on_same_link || is_in_same_network
            }
        }
    }

    /// Returns whether the request and the attachment cannot share their NIC. Macvlans with their
    /// own MACs can share a NIC, and so can ipvlans of the same mode. A `phys:` link or a
    /// `passthru` macvlan needs the NIC for itself.
    fn competes_for_nic(&self, record: &AttachmentRecord) -> bool {
        let request = &self.request;
        if request.link.name != record.link {
            return false;
        }
        // A NIC that is given without a kind gets a macvlan.
        let kind = request.link.kind.unwrap_or(LinkKind::Macvlan);
        if kind == LinkKind::Phys || record.kind == LinkKind::Phys {
            return true;
        }

        let default_mode = NicSubinterfaceMode::default_for_link_kind(kind);
        let (Some(requested), Some(existing)) =
            (request.nic_mode().or(default_mode), record.nic_mode())
        else {
            return false;
        };

        let have_own_macs = !requested.shares_parent_mac() && !existing.shares_parent_mac();
        let have_same_ipvlan_mode =
            requested == existing && existing.link_kind() == LinkKind::Ipvlan;
        let can_share = have_own_macs || have_same_ipvlan_mode;
        // Subinterfaces in different VLANs sit on different VLAN links, so they never compete.
        request.port_vlan() == record.vlan && !can_share
    }

    /// Returns whether the request's link cannot coexist with this attachment, which may belong to
    /// any target.
    pub fn conflicts_with_existing_attachment(&self, record: &AttachmentRecord) -> bool {
        let request = &self.request;
        let existing_addresses = record.static_and_leased_addresses();
        let is_address_taken = request
            .static_ips_of_both_ends()
            .any(|ip| existing_addresses.iter().any(|address| address.ip() == ip));
        let is_mac_taken = request.mac.as_ref().is_some_and(|mac| mac.0 == record.mac);
        let is_host_ifname_taken =
            request.host_ifname.is_some() && request.host_ifname == record.host_ifname;

        let clashes_on_segment = (is_address_taken || is_mac_taken) && self.shares_segment(record);

        clashes_on_segment
            || is_host_ifname_taken
            || self.competes_for_nic(record)
            || self.clashes_within_target(record)
    }

    fn clashes_within_target(&self, record: &AttachmentRecord) -> bool {
        let request = &self.request;
        if request.target != record.owner.target {
            return false;
        }

        let existing_addresses = record.static_and_leased_addresses();
        // An `auto` address would come from a subnet in which the container already has an address,
        // and the request does not allow that.
        let pool_overlaps = !request.same_subnet
            && self.pools.iter().any(|pool| {
                existing_addresses.iter().any(|address| subnets_overlap(*address, *pool))
            });
        let is_ifname_taken = request.ifname.as_ref() == Some(&record.owner.ifname);
        let route_key = |route: &RouteSpec| (route.destination, route.metric, route.table);
        let is_route_taken = request.routes.iter().any(|requested_route| {
            record.routes.iter().any(|route| route_key(route) == route_key(requested_route))
        });
        let is_port_taken = self.list_nonconflicting_ports(record) != record.publish;

        is_ifname_taken
            || pool_overlaps
            || is_route_taken
            || is_port_taken
            || subnet_overlaps_attachment(request, record)
    }

    /// Returns the attachment's published ports that do not conflict with the request. Backends of
    /// the same service share their ports, so these never conflict.
    pub fn list_nonconflicting_ports(&self, record: &AttachmentRecord) -> Vec<PortMapping> {
        let service = self.request.services.first();
        let shares_ports = service.is_some()
            && service == record.service_owning_published_ports()
            && self.network == record.network;

        let mut kept = record.publish.clone();
        if !shares_ports {
            let requested: PortIndex = self.request.publish.iter().collect();
            kept.retain(|port| !requested.conflicts_with(port));
        }
        kept
    }
}

/// Describes the hook's setting that only one container can have, such as a static address, or
/// returns `None` if replicas can share the hook.
pub(super) fn describe_single_container_option(args: &AttachLinkArgs) -> Option<String> {
    for address in &args.addresses {
        if let AddressSpec::Static(address) = address {
            return Some(format!("the static address {}", address.ip));
        }
    }

    if let LinkArg::Link(link) = &args.link
        && link.kind == Some(LinkKind::Phys)
    {
        return Some(format!("the interface `{}`", link.name));
    }
    if let Some(mac) = &args.options.mac {
        return Some(format!("the MAC {}", mac.0));
    }
    if let Some(name) = &args.options.host_ifname {
        return Some(format!("the host interface `{name}`"));
    }
    None
}

#[cfg(test)]
mod tests {
    use netpipe_spec::option_samples::parse_attach_args;
    use serde_json::json;

    use super::{
        AttachRequest, AttachmentRecord, HookAttachRequest, LinkArg,
        describe_single_container_option,
    };

    fn sample_request(target: &str, line: &str) -> HookAttachRequest {
        let args = parse_attach_args(line);
        let LinkArg::Link(link) = args.link else { unreachable!() };
        let mut request = AttachRequest::new(target.parse().unwrap(), link, args.addresses);
        request.config = args.options;
        HookAttachRequest::new(request, &[])
    }

    #[test]
    fn an_attachment_blocks_only_a_request_that_would_fail() {
        let record: AttachmentRecord = serde_json::from_value(json!({
            "version": 1, "host": "h", "target": "web", "ifname": "eth1", "boot_id": "b", "kind": "bridge",
            "state": "active", "netns_cookie": 1, "link": "br0", "mac": "02:00:00:00:00:01", "mtu": 1500,
            "network": "br0", "addresses": ["10.0.0.5/24"],
        }))
        .unwrap();

        for (target, line, is_blocked) in [
            ("web", "br1 10.0.0.6/24", true),
            ("web", "br1 10.1.0.5/24", false),
            ("web", "br1 10.1.0.5/24 -i eth1", true),
            ("db", "br0 10.0.0.5/24", true),
            ("db", "br0 10.0.0.5/24 --vlan 20", false),
            ("db", "br0 10.0.0.6/24 -i eth1", false),
            ("db", "br0 10.0.0.6/24 --mac 02:00:00:00:00:01", true),
        ] {
            assert_eq!(
                sample_request(target, line).conflicts_with_existing_attachment(&record),
                is_blocked,
                "{target} {line}"
            );
        }
    }

    #[test]
    fn a_nic_serves_only_links_that_can_share_it() {
        for (kind, mode, line, is_blocked) in [
            ("macvlan", "bridge", "eth0 none", false),
            ("macvlan", "bridge", "eth0 none --mode vepa", false),
            ("macvlan", "bridge", "eth0 none --mode passthru", true),
            ("macvlan", "passthru", "eth0 none --mode passthru", true),
            ("macvlan", "bridge", "phys:eth0 none", true),
            ("macvlan", "bridge", "ipvlan:eth0 none", true),
            ("macvlan", "bridge", "ipvlan:eth0 none --vlan 10", false),
            ("macvlan", "bridge", "ipvlan:eth1 none", false),
            ("ipvlan", "l2", "eth0 none", true),
            ("ipvlan", "l2", "ipvlan:eth0 none", false),
            ("ipvlan", "l2", "ipvlan:eth0 none --mode l3", true),
        ] {
            let record = serde_json::from_value(json!({
                "version": 1, "host": "h", "target": "web", "ifname": "eth1", "boot_id": "b", "kind": kind,
                "state": "active", "netns_cookie": 1, "link": "eth0", "mac": "02:00:00:00:00:01", "mtu": 1500,
                "addresses": [], "card": {"mode": mode, "parent": "eth0"},
            }));
            assert_eq!(
                sample_request("db", line).conflicts_with_existing_attachment(&record.unwrap()),
                is_blocked,
                "{kind} {mode}: {line}"
            );
        }
    }

    #[test]
    fn replicas_share_a_hook_without_fixed_values() {
        for line in ["net:acme", "br0 auto", "eth0 dhcp -i lan"] {
            assert_eq!(describe_single_container_option(&parse_attach_args(line)), None);
        }
        for line in ["br0 auto fd00::5/64", "phys:eth1 dhcp", "br0 auto --mac U:web"] {
            assert!(describe_single_container_option(&parse_attach_args(line)).is_some(), "{line}");
        }
    }
}
