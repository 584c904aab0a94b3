//! Decides whether an existing attachment is in the way of a hook's request. No I/O.

use ipnetwork::IpNetwork;

use netpipe_attach::attach::compare::subnet_overlaps_attachment;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::segment::NamedNetworkSpecs;
use netpipe_spec::{
    AddressSpec, AttachLinkArgs, AttachRequest, LinkArg, LinkKind, NetworkName,
    NicSubinterfaceMode, PortMapping, RouteSpec, subnets_overlap,
};
use netpipe_tenants::ipam::network;

/// A request, with the network that it will be in.
pub(super) struct AttachRequestWithNetwork {
    pub request: AttachRequest,
    network: Option<NetworkName>,
    /// The subnets from which `auto` will choose, unless the request names its own.
    pools: Vec<IpNetwork>,
}

impl AttachRequestWithNetwork {
    pub fn new(request: AttachRequest, networks: &NamedNetworkSpecs) -> Self {
        let of_link = || {
            network::choose_network_name_by_link_and_vlan(networks, &request, &request.link.name)
                .ok()
        };
        let network = request.network.clone().or_else(of_link);
        let spec = networks
            .iter()
            .find(|(name, _)| Some(name) == network.as_ref());
        let spec = spec.filter(|_| request.wants_auto_address() && request.subnets.is_empty());
        let pools = spec
            .map(|(_, spec)| spec.subnets.clone())
            .unwrap_or_default();
        Self {
            request,
            network,
            pools,
        }
    }

    /// Whether both are in one network, or on one link and in one VLAN.
    pub fn shares_segment(&self, record: &AttachmentRecord) -> bool {
        let request = &self.request;
        match record.kind {
            LinkKind::Dummy => false,
            LinkKind::Veth => request.format_link_arg() == record.link_label(),
            LinkKind::Routed => self.network == record.network,
            _ => {
                request.link.name == record.link && request.port_vlan() == record.vlan
                    || self.network.is_some() && self.network == record.network
            }
        }
    }

    /// A NIC serves one `phys:` link, one macvlan in mode `passthru`, other macvlans, or ipvlans of one mode.
    fn competes_for_nic(&self, record: &AttachmentRecord) -> bool {
        let request = &self.request;
        if request.link.name != record.link {
            return false;
        }
        let kind = request.link.kind.unwrap_or(LinkKind::Macvlan);
        if kind == LinkKind::Phys || record.kind == LinkKind::Phys {
            return true;
        }

        let modes = request
            .nic_mode()
            .or(NicSubinterfaceMode::default_for_link_kind(kind))
            .zip(record.nic_mode());
        request.port_vlan() == record.vlan
            && modes.is_some_and(|(wanted, held)| {
                let is_shared = !wanted.shares_parent_mac() && !held.shares_parent_mac()
                    || wanted == held && held.link_kind() == LinkKind::Ipvlan;
                !is_shared
            })
    }

    /// Whether the request's link cannot exist beside this attachment, of whichever target.
    pub fn is_blocked_by(&self, record: &AttachmentRecord) -> bool {
        let request = &self.request;
        let held = record.static_and_leased_addresses();
        let has_address = request
            .static_ips_of_both_ends()
            .any(|ip| held.iter().any(|own| own.ip() == ip));
        let has_mac = request.mac.as_ref().is_some_and(|mac| mac.0 == record.mac);
        let has_port_name =
            request.host_ifname.is_some() && request.host_ifname == record.host_ifname;
        if self.competes_for_nic(record)
            || has_port_name
            || (has_address || has_mac) && self.shares_segment(record)
        {
            return true;
        }

        let has_pool = !request.same_subnet
            && self
                .pools
                .iter()
                .any(|pool| held.iter().any(|own| subnets_overlap(*own, *pool)));
        let has_name = request.ifname.as_ref() == Some(&record.owner.ifname);
        let route_key = |route: &RouteSpec| (route.destination, route.metric, route.table);
        let has_route = request.routes.iter().any(|wanted| {
            record
                .routes
                .iter()
                .any(|own| route_key(own) == route_key(wanted))
        });
        let has_port = self.list_nonconflicting_ports(record) != record.publish;
        request.target == record.owner.target
            && (has_name
                || has_pool
                || has_route
                || has_port
                || subnet_overlaps_attachment(request, record))
    }

    /// The attachment's published ports that the request does not need. Backends of one service share theirs.
    pub fn list_nonconflicting_ports(&self, record: &AttachmentRecord) -> Vec<PortMapping> {
        let service = self.request.services.first();
        let shares_ports = service.is_some()
            && service == record.published_ports_service()
            && self.network == record.network;
        let mut kept = record.publish.clone();
        kept.retain(|port| {
            shares_ports
                || self
                    .request
                    .publish
                    .iter()
                    .all(|wanted| wanted.conflicting_host_port(port).is_none())
        });
        kept
    }
}

/// Describes the part of a hook that only one container can have.
pub(super) fn describe_single_container_option(args: &AttachLinkArgs) -> Option<String> {
    for address in &args.addresses {
        if let AddressSpec::Static(address) = address {
            return Some(format!("the static address {}", address.ip));
        }
    }
    match (&args.link, &args.options.mac, &args.options.host_ifname) {
        (LinkArg::Link(link), ..) if link.kind == Some(LinkKind::Phys) => {
            Some(format!("the interface `{}`", link.name))
        }
        (_, Some(mac), _) => Some(format!("the MAC {}", mac.0)),
        (.., Some(name)) => Some(format!("the host interface `{name}`")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use netpipe_spec::option_samples::parse_attach_args;
    use serde_json::json;

    use super::{
        AttachRequest, AttachRequestWithNetwork, AttachmentRecord, LinkArg,
        describe_single_container_option,
    };

    fn sample_request(target: &str, line: &str) -> AttachRequestWithNetwork {
        let args = parse_attach_args(line);
        let LinkArg::Link(link) = args.link else {
            unreachable!()
        };
        let mut request = AttachRequest::new(target.parse().unwrap(), link, args.addresses);
        request.config = args.options;
        AttachRequestWithNetwork::new(request, &[])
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
                sample_request(target, line).is_blocked_by(&record),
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
                sample_request("db", line).is_blocked_by(&record.unwrap()),
                is_blocked,
                "{kind} {mode}: {line}"
            );
        }
    }

    #[test]
    fn replicas_share_a_hook_without_fixed_values() {
        for line in ["net:acme", "br0 auto", "eth0 dhcp -i lan"] {
            assert_eq!(
                describe_single_container_option(&parse_attach_args(line)),
                None
            );
        }
        for line in [
            "br0 auto fd00::5/64",
            "phys:eth1 dhcp",
            "br0 auto --mac U:web",
        ] {
            assert!(
                describe_single_container_option(&parse_attach_args(line)).is_some(),
                "{line}"
            );
        }
    }
}
