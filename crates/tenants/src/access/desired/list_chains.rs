//! Translates one access list into the rules of an nftables chain, such as `in-10.1.0.5`.
//!
//! An inbound entry allows the whole connection, but an outbound entry only the packet. An inbound
//! chain starts with rules for the reverse check, which `simultaneous_open` explains.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::deny_log::UnmatchedPacketAction;
use super::lan::{
    HOST_LOOPBACK_SNAT_ADDRESS, all_tenant_router_uplinks_subnet, host_address_nft_set_definition,
    match_ip_outside_lan_and_private, private_subnets,
};
use super::member_names::match_ip_of_named_container;
use super::resolved_ips::build_domain_accept_rules;
use super::{
    AccessDirection, address_to_chain_map, chain_name_for_ip_or_subnet, goto_verdict,
    icmp_protocol_number, simultaneous_open,
};
use crate::managed_network::{ManagedNetworks, TenantNetworksView};
use crate::nft::rule;
use crate::ports::desired::to_l4_protocol;
use crate::ports::ingress;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::PortProtocol;
use netpipe_spec::access::{
    AccessLists, InboundList, InboundSource, OutboundDestination, OutboundList, PortRange,
};
use netpipe_sys::firewall::PacketSide::{self, Destination, Source};
use netpipe_sys::firewall::{
    ConntrackExpr, DesiredTableContents, IpFamily, NftDataType, NftExpr, NftRule, NftSet,
    NftTableSnapshot, NftValue, NftVerdict, SetElement, SetKeyField,
};

/// Expressions that must all match. An empty condition matches every packet.
type Condition = Vec<NftExpr>;

const ALWAYS: Condition = Vec::new();

/// Which way round an inbound list is applied to a tracked connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    /// The client is the end that conntrack saw sending first.
    Normal,
    /// The ends are swapped: the end that conntrack takes for the server is judged as the client.
    Reverse,
}

impl Check {
    fn client_side(self) -> PacketSide {
        match self {
            Self::Normal => Source,
            Self::Reverse => Destination,
        }
    }

    fn server_side(self) -> PacketSide {
        match self {
            Self::Normal => Destination,
            Self::Reverse => Source,
        }
    }
}

/// Adds the chains for one address of a local attachment to `ruleset`.
pub fn add_desired_chains_for_attachment_ip(
    ruleset: &mut DesiredTableContents,
    managed_networks: &ManagedNetworks,
    record: &AttachmentRecord,
    ip: IpAddr,
) {
    let Some(tenant) = &record.tenant else {
        return;
    };

    // A service may balance a connection back to the container that opened it. This element lets
    // such a connection pass.
    let family = IpFamily::from_ip(ip);
    if record.backend.is_some() {
        let key = [ip; 2].map(NftValue::Address);
        let hairpin_element = SetElement::new(backend_hairpin_set(family).name, &key, &[]);
        ruleset.elements.insert(hairpin_element);
    }

    let lists = select_acls_needing_per_ip_chains(managed_networks, record, ip);
    let chains = access_lists_to_nft_rules(
        managed_networks.for_tenant(tenant),
        (lists.inbound.as_ref(), lists.outbound.as_ref()),
        family,
    );
    for (direction, rules) in chains {
        add_chain_and_map_element(ruleset, direction, ip, rules);
    }
}

/// Returns the lists for which `ip` needs chains of its own.
///
/// The attachment's own lists always need chains. Its network's default lists need them only if
/// `ip` is outside the network's subnets, because the subnets' chains cover the other addresses.
fn select_acls_needing_per_ip_chains(
    managed_networks: &ManagedNetworks,
    record: &AttachmentRecord,
    ip: IpAddr,
) -> AccessLists {
    let network = record.network.as_ref().and_then(|name| managed_networks.networks.get(name));
    let is_outside_subnets =
        network.is_some_and(|spec| !spec.subnets.iter().any(|subnet| subnet.contains(ip)));
    let mut lists = record.own_access_lists();
    if let Some(spec) = network {
        lists = spec.effective_access_lists(lists);
    }
    if is_outside_subnets {
        return lists;
    }

    // Where the attachment has no list of its own, the chain of its subnet applies the default.
    if record.inbound.is_none() {
        lists.inbound = None;
    }
    if record.outbound.is_none() {
        lists.outbound = None;
    }
    lists
}

fn add_chain_and_map_element(
    ruleset: &mut DesiredTableContents,
    direction: AccessDirection,
    ip: IpAddr,
    rules: Vec<NftRule>,
) {
    let chain = chain_name_for_ip_or_subnet(direction, ip);
    let verdict = NftValue::Verdict(NftVerdict::Goto(chain.clone()));
    let map = address_to_chain_map(direction, IpFamily::from_ip(ip)).name;
    ruleset.elements.insert(SetElement::new(map, &[NftValue::Address(ip)], &[verdict]));
    ruleset.chains.insert(chain, rules);
}

/// Returns the set that holds each local backend's address twice, as client and as server. The set
/// detects a backend that connects to itself, because nftables cannot compare two fields of a
/// packet.
pub(super) fn backend_hairpin_set(family: IpFamily) -> NftSet {
    let key = [NftDataType::Address(family); 2];
    NftSet::new(NftSet::name_with_family_suffix("selves", family), &key, &[])
}

/// Returns the keys that `ip` may have in the two address-to-chain maps and in the backend hairpin
/// set.
pub fn nft_set_keys_for_address(ip: IpAddr) -> [(NftSet, Vec<NftValue>); 3] {
    let family = IpFamily::from_ip(ip);
    let address = || NftValue::Address(ip);
    let [inbound, outbound] = AccessDirection::BOTH
        .map(|direction| (address_to_chain_map(direction, family), vec![address()]));
    let hairpin = (backend_hairpin_set(family), vec![address(), address()]);
    [inbound, outbound, hairpin]
}

pub(super) fn parse_chain_direction_and_address(chain: &str) -> Option<(AccessDirection, String)> {
    let (prefix, address) = chain.split_once('-')?;
    let direction =
        AccessDirection::BOTH.into_iter().find(|direction| direction.as_str() == prefix)?;
    // A chain's name has `_` in place of the colons of an IPv6 address.
    Some((direction, address.replace('_', ":")))
}

pub fn chain_names_for_address(ip: IpAddr) -> [String; 2] {
    AccessDirection::BOTH.map(|direction| chain_name_for_ip_or_subnet(direction, ip))
}

/// Removes from `snapshot` an address's copies of its network's default lists if the network's
/// record is lost or unreadable, so that the patch keeps them. Returns whether there were any. Such
/// copies exist for an address outside the network's subnets.
pub fn exempt_lost_network_chains_from_patch(
    snapshot: &mut NftTableSnapshot,
    managed_networks: &ManagedNetworks,
    record: &AttachmentRecord,
    ip: IpAddr,
) -> bool {
    let network = record.network.as_ref();
    if network.is_none_or(|name| managed_networks.networks.contains_key(name)) {
        return false;
    }

    let mut has_copies = false;
    for direction in AccessDirection::BOTH {
        let has_own_list = match direction {
            AccessDirection::In => record.inbound.is_some(),
            AccessDirection::Out => record.outbound.is_some(),
        };
        // The attachment's own list can be rebuilt from its record, so its chain needs no
        // protection.
        if has_own_list {
            continue;
        }
        let removed_chain = snapshot.chains.remove(&chain_name_for_ip_or_subnet(direction, ip));
        // Keep the map element that leads to the chain, too.
        if removed_chain.is_some() {
            let map = address_to_chain_map(direction, IpFamily::from_ip(ip)).name;
            snapshot
                .elements
                .retain(|element| element.set != map || element.key != [NftValue::Address(ip)]);
            has_copies = true;
        }
    }
    has_copies
}

pub(super) fn access_lists_to_nft_rules(
    tenant: TenantNetworksView<'_>,
    (inbound, outbound): (Option<&InboundList>, Option<&OutboundList>),
    family: IpFamily,
) -> Vec<(AccessDirection, Vec<NftRule>)> {
    let unmatched_rule = |direction, is_watched| {
        let action = UnmatchedPacketAction { direction, is_watched };
        rule!("all others" => goto_verdict(action.chain_name(family)))
    };

    let mut chains = Vec::new();
    if let Some(list) = inbound {
        // The rules for the reverse check come first, and match just the packets that are marked
        // for it.
        let mut rules = build_udp_simultaneous_open_rules(tenant, list, family);
        rules.extend(inbound_list_to_nft_rules(tenant, list, family));
        rules.push(unmatched_rule(AccessDirection::In, list.watch));
        chains.push((AccessDirection::In, rules));
    }
    if let Some(list) = outbound {
        let mut rules = outbound_list_to_nft_rules(list, family);
        rules.push(unmatched_rule(AccessDirection::Out, list.watch));
        chains.push((AccessDirection::Out, rules));
    }
    chains
}

/// Builds a rule that accepts only the matching packet, not its whole connection.
pub(super) fn build_packet_accept_rule(comment: &'static str, parts: &[&[NftExpr]]) -> NftRule {
    let mut terms = parts.concat();
    terms.push(NftExpr::Accept);
    NftRule { description: comment, terms }
}

/// Builds a rule that allows the whole connection. The rule's verdict is `return`, after which the
/// base chain remembers the connection as allowed: see
/// [`netpipe_sys::firewall::build_skip_if_allowed_nft_rules`].
fn build_connection_accept_rule(comment: &'static str, parts: &[&[NftExpr]]) -> NftRule {
    let mut terms = parts.concat();
    terms.push(NftExpr::Verdict(NftVerdict::Return));
    NftRule { description: comment, terms }
}

/// Matches a connection to this protocol and port range. `server_side` is the end of the tracked
/// connection that counts as the server.
pub(super) fn match_server_ports(ports: PortRange, server_side: PacketSide) -> Condition {
    vec![
        NftExpr::Protocol(to_l4_protocol(ports.protocol) as u8),
        NftExpr::Connection(ConntrackExpr::Ports(server_side, ports.first, ports.last)),
    ]
}

/// Returns the expressions that match a connection whose `side` is in `subnet`, or `None` if the
/// subnet is of the other IP family.
fn subnet_match_exprs(family: IpFamily, side: PacketSide, subnet: IpNetwork) -> Option<Condition> {
    if IpFamily::from_ip(subnet.ip()) != family {
        return None;
    }
    let matches_everything = subnet.prefix() == 0;
    if matches_everything {
        return Some(ALWAYS);
    }
    Some(vec![NftExpr::Connection(ConntrackExpr::Within(side, subnet))])
}

/// Returns the conditions under which a connection's client is from `source`. Any one of them
/// suffices, so an empty list matches no client.
fn nft_matches_for_inbound_source(
    tenant: TenantNetworksView<'_>,
    source: &InboundSource,
    family: IpFamily,
    check: Check,
) -> Vec<Condition> {
    let side = check.client_side();
    match source {
        InboundSource::Any => vec![ALWAYS],
        // Clients from `lan` or `internet` come through a published port. The reverse check is only
        // for two containers that both send first, so it never matches them.
        InboundSource::Lan | InboundSource::Internet if check == Check::Reverse => Vec::new(),
        InboundSource::Lan => lan_client_conditions(family),
        InboundSource::Internet => internet_client_conditions(family),
        InboundSource::Host => host_client_conditions(family, check),
        InboundSource::Subnet(subnet) => Vec::from_iter(subnet_match_exprs(family, side, *subnet)),
        InboundSource::Network(name) => {
            let spec = tenant.managed_networks.networks.get(name);
            // A network of another tenant matches nobody, just like a missing one: its subnet may
            // belong to quite different containers in this tenant.
            let spec = spec.filter(|spec| spec.tenant.as_ref() == Some(tenant.name));
            let subnets = spec.into_iter().flat_map(|spec| &spec.subnets);
            subnets.filter_map(|subnet| subnet_match_exprs(family, side, *subnet)).collect()
        }
        InboundSource::Name(name) => {
            vec![vec![match_ip_of_named_container(family, side, name.as_str())]]
        }
    }
}

/// Matches a client from the LAN at a published port. This host's containers do not count.
fn lan_client_conditions(family: IpFamily) -> Vec<Condition> {
    let uplinks = all_tenant_router_uplinks_subnet(family);
    let match_subnet = |subnet| {
        vec![
            ingress::match_published_port_connmark(),
            NftExpr::Connection(ConntrackExpr::Within(Source, subnet)),
            NftExpr::Connection(ConntrackExpr::Outside(Source, uplinks)),
        ]
    };
    private_subnets(family).map(match_subnet).collect()
}

/// Matches the clients at a published port that are not from the LAN. They include this host's
/// containers, which arrive with the address of their tenant's uplink.
fn internet_client_conditions(family: IpFamily) -> Vec<Condition> {
    let via_published_port = ingress::match_published_port_connmark;
    let outside = |subnet| NftExpr::Connection(ConntrackExpr::Outside(Source, subnet));
    let mut is_public = vec![via_published_port()];
    is_public.extend(private_subnets(family).map(outside));

    match family {
        // A client on the host's loopback has an IPv4 address outside `lan`, but counts as `host`.
        IpFamily::V4 => {
            is_public.push(outside(IpAddr::from(HOST_LOOPBACK_SNAT_ADDRESS).into()));
            vec![is_public]
        }
        // The uplinks' IPv6 addresses are private.
        IpFamily::V6 => {
            let uplinks = all_tenant_router_uplinks_subnet(family);
            let from_uplink = NftExpr::Connection(ConntrackExpr::Within(Source, uplinks));
            vec![is_public, vec![via_published_port(), from_uplink]]
        }
    }
}

/// Matches the host as a client: at a published port, or as a member of the tenant's network.
fn host_client_conditions(family: IpFamily, check: Check) -> Vec<Condition> {
    let as_member = vec![match_ip_of_named_container(family, check.client_side(), "host")];
    // The reverse check is for connections whose ends both sent first. Those cannot come through a
    // published port, so only the host's membership counts.
    if check == Check::Reverse {
        return vec![as_member];
    }

    // Match the host's address only on connections through a port published on this host. Through
    // another host's port, containers of every tenant arrive with this host's address too.
    let via_local_port =
        NftExpr::Connection(ConntrackExpr::HasMark(ingress::PUBLISHED_PORT_CONNMARK));
    let is_host_address = NftExpr::In(
        host_address_nft_set_definition(family).name,
        vec![SetKeyField::Peer(family, Source)],
    );
    vec![vec![via_local_port, is_host_address], as_member]
}

/// Builds the rules that check a UDP connection in reverse, because both of its ends may have sent
/// first. See [`simultaneous_open`].
fn build_udp_simultaneous_open_rules(
    tenant: TenantNetworksView<'_>,
    list: &InboundList,
    family: IpFamily,
) -> Vec<NftRule> {
    // A list in watch mode denies nothing, so every packet passes the reverse check.
    if list.watch {
        return vec![build_simultaneous_open_accept_rule(&ALWAYS, &ALWAYS)];
    }

    let mut rules = Vec::new();
    for entry in &list.entries {
        let port_conditions = udp_port_matches_for_reverse_check(&entry.ports);
        let clients = entry.from.iter().flat_map(|source| {
            nft_matches_for_inbound_source(tenant, source, family, Check::Reverse)
        });
        for client in clients {
            for ports in &port_conditions {
                rules.push(build_simultaneous_open_accept_rule(ports, &client));
            }
        }
    }
    // A marked packet that no entry has accepted ends here, and does not reach the normal rules.
    rules.push(simultaneous_open::goto_reverse_denied_chain_rule());
    rules
}

/// Returns a condition for each UDP range among an entry's `ranges`, for the reverse check. An
/// entry without ranges allows every port.
fn udp_port_matches_for_reverse_check(ranges: &[PortRange]) -> Vec<Condition> {
    if ranges.is_empty() {
        return vec![ALWAYS];
    }
    ranges
        .iter()
        .filter(|range| range.protocol == PortProtocol::Udp)
        .map(|range| match_server_ports(*range, Check::Reverse.server_side()))
        .collect()
}

fn build_simultaneous_open_accept_rule(ports: &[NftExpr], client: &[NftExpr]) -> NftRule {
    let in_reverse_check = [simultaneous_open::match_reverse_check_fwmark()];
    let end_reverse_check = [simultaneous_open::clear_fwmark_expr()];
    build_packet_accept_rule(
        "both send first",
        &[&in_reverse_check, ports, client, &end_reverse_check],
    )
}

/// Builds the rules for an inbound list's entries. A client that may reach some ports may also send
/// ICMP, such as pings.
fn inbound_list_to_nft_rules(
    tenant: TenantNetworksView<'_>,
    list: &InboundList,
    family: IpFamily,
) -> Vec<NftRule> {
    let mut rules = Vec::new();
    let mut ping_rules = Vec::new();
    for entry in &list.entries {
        let clients = entry.from.iter().flat_map(|source| {
            nft_matches_for_inbound_source(tenant, source, family, Check::Normal)
        });
        for client in clients {
            if entry.ports.is_empty() {
                rules.push(build_connection_accept_rule("entry", &[&client]));
                continue;
            }
            let ports = entry
                .ports
                .iter()
                .map(|range| match_server_ports(*range, Check::Normal.server_side()));
            rules.extend(
                ports.map(|ports| build_connection_accept_rule("entry", &[&ports, &client])),
            );

            let ping = build_connection_accept_rule(
                "ping",
                &[&[NftExpr::Protocol(icmp_protocol_number(family))], &client],
            );
            // Several entries may name the same client, which needs just one ping rule.
            if !ping_rules.contains(&ping) {
                ping_rules.push(ping);
            }
        }
    }
    rules.extend(ping_rules);
    rules
}

fn outbound_list_to_nft_rules(list: &OutboundList, family: IpFamily) -> Vec<NftRule> {
    let mut rules = Vec::new();
    for entry in &list.entries {
        let ports = entry.ports.map_or_default(|range| match_server_ports(range, Destination));
        let match_subnet = |subnet| subnet_match_exprs(family, Destination, subnet);
        let destinations = match &entry.to {
            OutboundDestination::Any => vec![ALWAYS],
            OutboundDestination::Lan => private_subnets(family).filter_map(match_subnet).collect(),
            OutboundDestination::Internet => {
                vec![vec![match_ip_outside_lan_and_private(family, Destination)]]
            }
            OutboundDestination::Subnet(subnet) => Vec::from_iter(match_subnet(*subnet)),
            OutboundDestination::Domain(domain) => {
                rules.extend(build_domain_accept_rules(domain, &ports, family));
                continue;
            }
        };
        for destination in destinations {
            rules.push(build_packet_accept_rule("entry", &[&ports, &destination]));
        }
    }
    rules
}
