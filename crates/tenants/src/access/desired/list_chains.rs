//! The chain of a list: a rule for each entry, for one address or one subnet.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::deny_log::UnmatchedPacketAction;
use super::lan::{
    HOST_LOOPBACK_SNAT_ADDRESS, all_tenant_router_uplinks_subnet, host_address_set, match_in_lan,
    match_not_in_lan,
};
use super::member_names::match_member_name;
use super::resolved_ips::build_domain_accept_rules;
use super::{
    AccessDirection, address_to_chain_map, chain_name_for_ip_or_subnet, goto_verdict,
    icmp_protocol_number, simultaneous_open,
};
use crate::managed_network::{ManagedNetworks, TenantNameAndManagedNetworks};
use crate::nft::rule;
use crate::ports::desired::to_l4_protocol;
use crate::ports::ingress;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::access::{
    InboundList, InboundSource, OutboundDestination, OutboundList, PortRange,
};
use netpipe_spec::{NetworkSpec, PortProtocol};
use netpipe_sys::firewall::PacketSide::{self, Destination, Source};
use netpipe_sys::firewall::{
    ConntrackExpr, DesiredChainsAndElements, IpFamily, NftDataType, NftExpr, NftRule, NftSet,
    NftTableSnapshot, NftValue, NftVerdict, SetElement, SetKeyField,
};

/// The set of the local backends, each as client and server. nftables cannot compare two fields of a packet.
pub(super) fn backend_hairpin_set(family: IpFamily) -> NftSet {
    let key = [NftDataType::Address(family); 2];
    NftSet::new(NftSet::name_with_family_suffix("selves", family), &key, &[])
}

/// The keys that an address may have in those maps and in that set.
pub fn nft_set_keys_for_address(ip: IpAddr) -> [(NftSet, Vec<NftValue>); 3] {
    let family = IpFamily::from_ip(ip);
    let key = |parts| vec![NftValue::Address(ip); parts];
    let [inbound, outbound] =
        AccessDirection::BOTH.map(|it| (address_to_chain_map(it, family), key(1)));
    [inbound, outbound, (backend_hairpin_set(family), key(2))]
}

/// The direction of a list's chain, and its address or subnet as text.
pub(super) fn parse_chain_direction_and_address(chain: &str) -> Option<(AccessDirection, String)> {
    let (word, guarded) = chain.split_once('-')?;
    let direction = AccessDirection::BOTH
        .into_iter()
        .find(|it| it.as_str() == word)?;
    Some((direction, guarded.replace('_', ":")))
}

/// The chains that an address may have.
pub fn chain_names_for_address(ip: IpAddr) -> [String; 2] {
    AccessDirection::BOTH.map(|direction| chain_name_for_ip_or_subnet(direction, ip))
}

/// Adds the chains of one address of a local attachment. Its network's lists hold by subnet, so only an address
/// outside those subnets needs a copy of them.
pub fn add_desired_chains_for_attachment_ip(
    pieces: &mut DesiredChainsAndElements,
    managed_networks: &ManagedNetworks,
    record: &AttachmentRecord,
    ip: IpAddr,
) {
    let Some(tenant) = &record.tenant else {
        return;
    };
    let network = record
        .network
        .as_ref()
        .and_then(|name| managed_networks.networks.get(name));
    let is_outside = network.is_some_and(|spec| !spec.subnets.iter().any(|it| it.contains(ip)));
    let lists = record.own_access_lists().with_defaults(
        network
            .map(NetworkSpec::default_access_lists)
            .unwrap_or_default(),
    );
    let lists = (
        (lists.inbound.as_ref()).filter(|_| is_outside || record.inbound.is_some()),
        (lists.outbound.as_ref()).filter(|_| is_outside || record.outbound.is_some()),
    );
    let family = IpFamily::from_ip(ip);
    if record.backend.is_some() {
        let key = [ip; 2].map(NftValue::Address);
        let itself = SetElement::new(backend_hairpin_set(family).name, &key, &[]);
        pieces.elements.insert(itself);
    }
    for (direction, rules) in
        access_lists_to_nft_rules(managed_networks.for_tenant(tenant), lists, family)
    {
        let chain = chain_name_for_ip_or_subnet(direction, ip);
        let verdict = NftValue::Verdict(NftVerdict::Goto(chain.clone()));
        let map = address_to_chain_map(direction, family).name;
        pieces
            .elements
            .insert(SetElement::new(map, &[NftValue::Address(ip)], &[verdict]));
        pieces.chains.insert(chain, rules);
    }
}

/// If the record of an attachment's network is lost or unreadable, takes the address's copies of that network's lists
/// out of `seen`, so that they stay. Returns whether it has any.
pub fn preserve_lost_network_chains(
    snapshot: &mut NftTableSnapshot,
    managed_networks: &ManagedNetworks,
    record: &AttachmentRecord,
    ip: IpAddr,
) -> bool {
    let network = record.network.as_ref();
    if network.is_none_or(|name| managed_networks.networks.contains_key(name)) {
        return false;
    }
    let own = [record.inbound.is_some(), record.outbound.is_some()];
    let mut has_any = false;
    for (direction, has_own) in AccessDirection::BOTH.into_iter().zip(own) {
        if !has_own
            && snapshot
                .chains
                .remove(&chain_name_for_ip_or_subnet(direction, ip))
                .is_some()
        {
            let map = address_to_chain_map(direction, IpFamily::from_ip(ip)).name;
            snapshot
                .elements
                .retain(|it| it.set != map || it.key != [NftValue::Address(ip)]);
            has_any = true;
        }
    }
    has_any
}

/// The rules of those lists that are given.
pub(super) fn access_lists_to_nft_rules(
    tenant: TenantNameAndManagedNetworks<'_>,
    (inbound, outbound): (Option<&InboundList>, Option<&OutboundList>),
    family: IpFamily,
) -> Vec<(AccessDirection, Vec<NftRule>)> {
    let inbound = inbound.map(|list| {
        let rules = [
            build_udp_simultaneous_open_rules(tenant, list, family),
            inbound_list_to_nft_rules(tenant, list, family),
        ];
        (AccessDirection::In, list.watch, rules.concat())
    });
    let outbound = outbound.map(|list| {
        (
            AccessDirection::Out,
            list.watch,
            outbound_list_to_nft_rules(list, family),
        )
    });
    let ended = |(direction, is_watched, mut rules): (AccessDirection, bool, Vec<NftRule>)| {
        let end = UnmatchedPacketAction {
            direction,
            is_watched,
        };
        rules.push(rule!("all others" => goto_verdict(end.chain_name(family))));
        (direction, rules)
    };
    inbound.into_iter().chain(outbound).map(ended).collect()
}

/// Allows one packet.
fn build_packet_accept_rule(why: &'static str, parts: &[&[NftExpr]]) -> NftRule {
    let mut terms = parts.concat();
    terms.push(NftExpr::Accept);
    NftRule { why, terms }
}

/// Allows the whole connection: the base chain [remembers](netpipe_sys::firewall::build_skip_if_allowed_nft_rules) those
/// that return.
fn build_connection_accept_rule(why: &'static str, parts: &[&[NftExpr]]) -> NftRule {
    let mut terms = parts.concat();
    terms.push(NftExpr::Verdict(NftVerdict::Return));
    NftRule { why, terms }
}

fn match_server_ports(ports: PortRange, server: PacketSide) -> Vec<NftExpr> {
    vec![
        NftExpr::Protocol(to_l4_protocol(ports.protocol) as u8),
        NftExpr::Connection(ConntrackExpr::Ports(server, ports.first, ports.last)),
    ]
}

/// None for a subnet of the other family.
fn subnet_match_exprs(
    family: IpFamily,
    end: PacketSide,
    subnet: IpNetwork,
) -> Option<Vec<NftExpr>> {
    let is_all = subnet.prefix() == 0;
    let term = (!is_all).then_some(NftExpr::Connection(ConntrackExpr::Within(end, subnet)));
    (IpFamily::from_ip(subnet.ip()) == family).then(|| Vec::from_iter(term))
}

/// The ways in which a client can match, which is that `end` of the connection.
fn inbound_source_to_nft_matches(
    tenant: TenantNameAndManagedNetworks<'_>,
    who: &InboundSource,
    family: IpFamily,
    end: PacketSide,
) -> Vec<Vec<NftExpr>> {
    let outside = |subnet| NftExpr::Connection(ConntrackExpr::Outside(Source, subnet));
    let published =
        |terms: &[NftExpr]| [&[ingress::match_published_port_connmark()][..], terms].concat();
    match who {
        InboundSource::Any => vec![Vec::new()],
        // A client at a published port never crosses.
        InboundSource::Lan | InboundSource::Internet if end == Destination => Vec::new(),
        InboundSource::Host if end == Destination => {
            vec![vec![match_member_name(family, end, "host")]]
        }
        InboundSource::Lan => vec![published(&[
            match_in_lan(family, Source),
            outside(all_tenant_router_uplinks_subnet(family)),
        ])],
        InboundSource::Internet if family == IpFamily::V4 => {
            let loopback = IpAddr::from(HOST_LOOPBACK_SNAT_ADDRESS).into();
            vec![published(&[
                match_not_in_lan(family, Source),
                outside(loopback),
            ])]
        }
        InboundSource::Internet => {
            let containers = NftExpr::Connection(ConntrackExpr::Within(
                Source,
                all_tenant_router_uplinks_subnet(family),
            ));
            vec![
                published(&[match_not_in_lan(family, Source)]),
                published(&[containers]),
            ]
        }
        InboundSource::Host => {
            let own = NftExpr::In(
                host_address_set(family).name,
                vec![SetKeyField::Peer(family, Source)],
            );
            // Through another host's port, the containers of all tenants have this host's address too.
            let directly =
                NftExpr::Connection(ConntrackExpr::HasMark(ingress::PUBLISHED_PORT_CONNMARK));
            vec![
                vec![directly, own],
                vec![match_member_name(family, end, "host")],
            ]
        }
        InboundSource::Subnet(subnet) => Vec::from_iter(subnet_match_exprs(family, end, *subnet)),
        InboundSource::Network(name) => {
            let spec = tenant.served.networks.get(name);
            let spec = spec.filter(|spec| spec.tenant.as_ref() == Some(tenant.name));
            let subnets = spec.into_iter().flat_map(|spec| &spec.subnets);
            subnets
                .filter_map(|it| subnet_match_exprs(family, end, *it))
                .collect()
        }
        InboundSource::Name(name) => vec![vec![match_member_name(family, end, name.as_str())]],
    }
}

/// The rules for a connection whose two ends may [both be clients](simultaneous_open).
fn build_udp_simultaneous_open_rules(
    tenant: TenantNameAndManagedNetworks<'_>,
    list: &InboundList,
    family: IpFamily,
) -> Vec<NftRule> {
    let crossed = |ports: &[NftExpr], client: &[NftExpr]| {
        build_packet_accept_rule(
            "both send first",
            &[
                &[simultaneous_open::match_reverse_check_fwmark()],
                ports,
                client,
                &[simultaneous_open::clear_fwmark_expr()],
            ],
        )
    };
    if list.watch {
        return vec![crossed(&[], &[])];
    }
    let mut rules = Vec::new();
    for entry in &list.entries {
        let udp = entry
            .ports
            .iter()
            .filter(|it| it.protocol == PortProtocol::Udp);
        let mut ports = Vec::from_iter(udp.map(|it| match_server_ports(*it, Source)));
        ports.extend(entry.ports.is_empty().then(Vec::new));
        for client in entry
            .from
            .iter()
            .flat_map(|who| inbound_source_to_nft_matches(tenant, who, family, Destination))
        {
            rules.extend(ports.iter().map(|ports| crossed(ports, &client)));
        }
    }
    rules.push(simultaneous_open::goto_reverse_denied_chain_rule());
    rules
}

fn inbound_list_to_nft_rules(
    tenant: TenantNameAndManagedNetworks<'_>,
    list: &InboundList,
    family: IpFamily,
) -> Vec<NftRule> {
    let mut rules = Vec::new();
    let mut pings = Vec::new();
    for entry in &list.entries {
        for client in entry
            .from
            .iter()
            .flat_map(|who| inbound_source_to_nft_matches(tenant, who, family, Source))
        {
            if entry.ports.is_empty() {
                rules.push(build_connection_accept_rule("entry", &[&client]));
                continue;
            }
            let ports = entry
                .ports
                .iter()
                .map(|it| match_server_ports(*it, Destination));
            rules.extend(
                ports.map(|ports| build_connection_accept_rule("entry", &[&ports, &client])),
            );
            let ping = build_connection_accept_rule(
                "ping",
                &[&[NftExpr::Protocol(icmp_protocol_number(family))], &client],
            );
            if !pings.contains(&ping) {
                pings.push(ping);
            }
        }
    }
    rules.extend(pings);
    rules
}

fn outbound_list_to_nft_rules(list: &OutboundList, family: IpFamily) -> Vec<NftRule> {
    let mut rules = Vec::new();
    for entry in &list.entries {
        let ports = entry
            .ports
            .map(|it| match_server_ports(it, Destination))
            .unwrap_or_default();
        let to = match &entry.to {
            OutboundDestination::Any => Some(Vec::new()),
            OutboundDestination::Lan => Some(vec![match_in_lan(family, Destination)]),
            OutboundDestination::Internet => Some(vec![match_not_in_lan(family, Destination)]),
            OutboundDestination::Subnet(subnet) => subnet_match_exprs(family, Destination, *subnet),
            OutboundDestination::Domain(domain) => {
                rules.extend(build_domain_accept_rules(domain, &ports, family));
                continue;
            }
        };
        rules.extend(to.map(|to| build_packet_accept_rule("entry", &[&ports, &to])));
    }
    rules
}
