//! Builds the table inside a container that applies its access lists and its tenant's exit to its other
//! interfaces, such as one that `docker network connect` adds later.
//!
//! The table names only the links whose lists a router enforces, so every other interface is
//! filtered from its first packet. Entries that need a router's knowledge match nothing here.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use super::lan::private_subnets;
use super::list_chains::{build_packet_accept_rule, match_server_ports};
use super::{goto_verdict, icmp_protocol_number};
use crate::nft::{
    FILTER_PRIORITY, build_hooked_base_chain, build_unhooked_chain, match_ifname, rule,
};
use netpipe_plan::router::names::build_ip_network;
use netpipe_spec::access::{AccessEntryGrammar, AccessList, InboundSource, OutboundDestination};
use netpipe_spec::{AccessLists, IfName, InboundList, OutboundList};
use netpipe_sys::firewall::ConntrackExpr::{self, Outside, Related, SentBy, Untracked, Within};
use netpipe_sys::firewall::NftExpr::{Accept, Connection, LinkIndex, Protocol};
use netpipe_sys::firewall::PacketSide::{self, Destination, Source};
use netpipe_sys::firewall::{IpFamily, L4Protocol, NfHook, NftExpr, NftRule, NftTable};

pub const GUARD_TABLE: &str = "netpipe-access-guard";
pub const GUARD_EXIT_CHAIN: &str = "exit";

/// Marks a table whose lists are in no record, and so cannot be built again.
pub const LABELS_MARK_CHAIN: &str = "from-labels";

const INBOUND_CHAIN: &str = "entering";
const OUTBOUND_CHAIN: &str = "leaving";

/// The ports of the client and the server, for DHCP (RFC 2131) and DHCPv6 (RFC 8415).
const DHCP_PORTS: [[u16; 2]; 2] = [[68, 67], [546, 547]];

#[derive(Debug, Clone, Default)]
pub struct GuardedLink {
    /// The link's index in the container, or `None` if the link is missing.
    pub index: Option<u32>,
    /// The lists that the tenant's router enforces on this link.
    pub lists: AccessLists,
    /// The lists from labels and options, without the network's defaults.
    pub own_lists: AccessLists,
    /// Whether the link's network can have default lists.
    pub is_routed: bool,
    /// Whether the link's outbound traffic takes its tenant's exit.
    pub has_exit: bool,
    /// The link's subnets, if it is in a tenant.
    pub tenant_subnets: Vec<IpNetwork>,
    /// The link's name, if netpipe renews DHCP leases on it.
    pub dhcp_ifname: Option<IfName>,
}

/// Returns the table for a container with these links, or `None` if they deny nothing. `host_subnets`
/// are the host's public subnets, which are not `internet`.
pub fn build_in_container_filter_table(
    links: &[GuardedLink],
    host_subnets: &[IpNetwork],
) -> Option<NftTable> {
    let lists = intersect_inbound_and_outbound_lists(links.iter().map(|link| &link.lists));
    let mut chains = Vec::new();
    if !lists.is_empty() {
        let hook_chain = |name, hook, side| {
            let rules = build_input_or_output_chain_rules(links, &lists, side);
            build_hooked_base_chain(name, hook, FILTER_PRIORITY, rules)
        };
        let outbound_rules = build_outbound_rules(lists.outbound.as_ref(), host_subnets);
        chains.extend([
            hook_chain("input", NfHook::Input, Source),
            hook_chain("output", NfHook::Output, Destination),
            build_unhooked_chain(INBOUND_CHAIN, build_inbound_rules(lists.inbound.as_ref())),
            build_unhooked_chain(OUTBOUND_CHAIN, outbound_rules),
        ]);
    }
    if links.iter().any(|link| link.has_exit) {
        let rules = build_rules_forcing_egress_via_exit(links);
        chains.push(build_hooked_base_chain(
            GUARD_EXIT_CHAIN,
            NfHook::Output,
            FILTER_PRIORITY,
            rules,
        ));
    }
    (!chains.is_empty()).then(|| NftTable::new(GUARD_TABLE, "netpipe".into(), chains))
}

/// Returns the table for a container whose `links` do not have the lists of its labels.
pub fn build_filter_table_from_label_acls(
    links: &[GuardedLink],
    labels: &AccessLists,
    host_subnets: &[IpNetwork],
) -> Option<NftTable> {
    let without_link =
        GuardedLink { lists: labels.clone(), own_lists: labels.clone(), ..GuardedLink::default() };
    let mut table =
        build_in_container_filter_table(&[links, &[without_link]].concat(), host_subnets)?;
    let mark = vec![rule!("kept until the container stops" => NftExpr::Drop)];
    table.chains.push(build_unhooked_chain(LABELS_MARK_CHAIN, mark));
    Some(table)
}

/// Returns what all of the lists allow. A direction in which they deny nothing has no list.
fn intersect_inbound_and_outbound_lists<'l>(
    lists: impl Iterator<Item = &'l AccessLists> + Clone,
) -> AccessLists {
    AccessLists {
        inbound: intersect_lists(lists.clone().map(|lists| &lists.inbound))
            .filter(|list| !allows_all_clients(list)),
        outbound: intersect_lists(lists.map(|lists| &lists.outbound))
            .filter(|list| !allows_all_destinations(list)),
    }
}

/// Returns what all of the lists allow, or `None` if none of them is enforced.
fn intersect_lists<'l, E: AccessEntryGrammar + 'l>(
    lists: impl Iterator<Item = &'l Option<AccessList<E>>>,
) -> Option<AccessList<E>> {
    let mut intersection = None;
    for list in lists.flatten().filter(|list| !list.watch) {
        let narrowing = AccessList { only_narrows: true, ..list.clone() };
        intersection =
            AccessList::override_or_intersect_access_lists(Some(&narrowing), intersection.as_ref());
    }
    intersection
}

fn allows_all_clients(list: &InboundList) -> bool {
    let mut entries = list.entries.iter();
    entries.any(|entry| entry.ports.is_empty() && entry.from.contains(&InboundSource::Any))
}

fn allows_all_destinations(list: &OutboundList) -> bool {
    let mut entries = list.entries.iter();
    entries.any(|entry| entry.ports.is_none() && entry.to == OutboundDestination::Any)
}

/// Builds the rules of the input (`Source`) or output hook. `remote` is the packet's side that is
/// not the container.
fn build_input_or_output_chain_rules(
    links: &[GuardedLink],
    lists: &AccessLists,
    remote: PacketSide,
) -> Vec<NftRule> {
    let local = if remote == Source { Destination } else { Source };
    let is_inbound = || Connection(SentBy(remote));
    let is_outbound = || Connection(SentBy(local));

    let own_lists = intersect_inbound_and_outbound_lists(links.iter().map(|link| &link.own_lists));

    // The tenant's links come first, so that their packets usually pass only one rule.
    let mut rules = Vec::new();
    for link in links {
        let Some(index) = link.index else { continue };
        let on_link = || LinkIndex(remote, index);
        // Each routed network has its own defaults. Otherwise one tenant's default would close a
        // shared proxy for all.
        let imposed = if link.is_routed { &own_lists } else { lists };
        let is_in_settled = link.lists.inbound.is_some() || imposed.inbound.is_none();
        let is_out_settled = link.lists.outbound.is_some() || imposed.outbound.is_none();
        match (is_in_settled, is_out_settled) {
            (true, true) => rules.push(rule!("its router decides" => on_link(), Accept)),
            (true, false) => {
                rules.push(rule!("its router decides" => on_link(), is_inbound(), Accept));
            }
            (false, true) => {
                rules.push(rule!("its router decides" => on_link(), is_outbound(), Accept));
            }
            (false, false) => {}
        }
        if !is_out_settled {
            for subnet in &link.tenant_subnets {
                let to_subnet = Connection(Within(Destination, *subnet));
                rules.push(
                    rule!("stays in the tenant" => on_link(), is_outbound(), to_subnet, Accept),
                );
            }
        }
    }

    rules.extend(build_accept_rules_for_lo_vpn_bridge(remote));
    for ifname in links.iter().filter_map(|link| link.dhcp_ifname.as_ref()) {
        for [client, server] in DHCP_PORTS {
            let on_link = match_ifname(remote, ifname.as_str());
            let client = NftExpr::Port(L4Protocol::Udp, local, client);
            let server = NftExpr::Port(L4Protocol::Udp, remote, server);
            rules.push(rule!("leases" => on_link, client, server, Accept));
        }
    }

    let icmp = |family| Protocol(icmp_protocol_number(family));
    rules.extend(
        IpFamily::ALL.map(|family| rule!("errors" => Connection(Related), icmp(family), Accept)),
    );
    rules.extend([
        rule!("neighbour discovery" => Connection(Untracked), icmp(IpFamily::V6), Accept),
        rule!("the list in" => is_inbound(), goto_verdict(INBOUND_CHAIN.into())),
        rule!("the list out" => is_outbound(), goto_verdict(OUTBOUND_CHAIN.into())),
        rule!("no connection" => NftExpr::Drop),
    ]);
    rules
}

/// Tunnels and bridges are the container's own. A tunnel's outer packets meet the other rules.
fn build_accept_rules_for_lo_vpn_bridge(remote: PacketSide) -> Vec<NftRule> {
    let mut rules =
        vec![rule!("loopback" => NftExpr::LinkType(remote, libc::ARPHRD_LOOPBACK), Accept)];
    for kind in [libc::ARPHRD_NONE, libc::ARPHRD_PPP, libc::ARPHRD_TUNNEL, libc::ARPHRD_TUNNEL6] {
        rules.push(rule!("its own VPN" => NftExpr::LinkType(remote, kind), Accept));
    }
    rules.extend([
        // A TAP interface has the hardware type of Ethernet.
        rule!("its own VPN" => NftExpr::LinkKind(remote, "tun"), Accept),
        rule!("its own bridge" => NftExpr::LinkKind(remote, "bridge"), Accept),
    ]);
    rules
}

/// Builds the rules that keep connections to public addresses off the links without an exit.
fn build_rules_forcing_egress_via_exit(links: &[GuardedLink]) -> Vec<NftRule> {
    let mut rules = Vec::new();
    for link in links.iter().filter(|link| link.has_exit) {
        let on_link = link.index.map(|index| LinkIndex(Destination, index));
        // The index may be unknown until an engine has moved the link. No other link's NAT would
        // translate the link's addresses.
        let ips = link.tenant_subnets.iter().map(IpNetwork::ip);
        let from_link = ips.map(|ip| NftExpr::Within(Source, ip.into()));
        for term in on_link.into_iter().chain(from_link) {
            rules.push(rule!("takes the exit" => term, Accept));
        }
    }
    rules.extend(build_accept_rules_for_lo_vpn_bridge(Destination));
    for subnet in links.iter().flat_map(|link| &link.tenant_subnets) {
        let subnet = build_ip_network(subnet.network(), subnet.prefix());
        rules.push(rule!("stays in the tenant" => NftExpr::Within(Destination, subnet), Accept));
    }

    for is_public in ct_matches_for_outbound_destination(&OutboundDestination::Internet, &[]) {
        let bypasses = [SentBy(Source)].into_iter().chain(is_public);
        let bypasses = Vec::from_iter(bypasses.map(Connection));
        let refusals = [vec![Protocol(L4Protocol::Tcp as u8), NftExpr::Reset], vec![NftExpr::Drop]];
        rules.extend(refusals.map(|refusal| NftRule {
            description: "bypasses the exit",
            terms: [bypasses.clone(), refusal].concat(),
        }));
    }
    rules
}

/// `lan`, `internet` and `host` match nothing, because an engine's proxy hides a client's address.
fn build_inbound_rules(list: Option<&InboundList>) -> Vec<NftRule> {
    let Some(list) = list else {
        return vec![rule!("no list" => Accept)];
    };

    let mut rules = Vec::new();
    for entry in &list.entries {
        let mut services = Vec::new();
        if entry.ports.is_empty() {
            services.push(Vec::new());
        } else {
            services
                .extend(entry.ports.iter().map(|range| match_server_ports(*range, Destination)));
            services
                .extend(IpFamily::ALL.map(|family| vec![Protocol(icmp_protocol_number(family))]));
        }

        for source in &entry.from {
            let client = match source {
                InboundSource::Any => Vec::new(),
                InboundSource::Subnet(subnet) => vec![Connection(Within(Source, *subnet))],
                _ => continue,
            };
            for service in &services {
                rules.push(build_packet_accept_rule("entry", &[service, &client]));
            }
        }
    }
    rules.push(rule!("all others" => NftExpr::Drop));
    rules
}

fn build_outbound_rules(list: Option<&OutboundList>, host_subnets: &[IpNetwork]) -> Vec<NftRule> {
    let Some(list) = list else {
        return vec![rule!("no list" => Accept)];
    };

    let mut rules = Vec::new();
    for entry in &list.entries {
        let ports = entry.ports.map(|range| match_server_ports(range, Destination));
        let ports = ports.unwrap_or_default();
        for destination in ct_matches_for_outbound_destination(&entry.to, host_subnets) {
            let destination = Vec::from_iter(destination.into_iter().map(Connection));
            rules.push(build_packet_accept_rule("entry", &[&ports, &destination]));
        }
    }
    rules.extend([
        rule!("all others" => Protocol(L4Protocol::Tcp as u8), NftExpr::Reset),
        rule!("all others" => NftExpr::Drop),
    ]);
    rules
}

/// Returns the conditions of which a connection to `destination` meets one.
fn ct_matches_for_outbound_destination(
    destination: &OutboundDestination,
    host_subnets: &[IpNetwork],
) -> Vec<Vec<ConntrackExpr>> {
    let within = |subnet| vec![Within(Destination, subnet)];
    let is_public = |family| {
        let subnets = private_subnets(family).chain(link_local_and_multicast_subnets(family));
        let has_family = |subnet: &&IpNetwork| IpFamily::from_ip(subnet.ip()) == family;
        let subnets = subnets.chain(host_subnets.iter().filter(has_family).copied());
        subnets.map(|subnet| Outside(Destination, subnet)).collect()
    };

    let families = IpFamily::ALL.into_iter();
    match destination {
        OutboundDestination::Any => vec![Vec::new()],
        OutboundDestination::Lan => families.flat_map(private_subnets).map(within).collect(),
        OutboundDestination::Internet => families.map(is_public).collect(),
        OutboundDestination::Subnet(subnet) => vec![within(*subnet)],
        OutboundDestination::Domain(_) => Vec::new(),
    }
}

/// The IPv4 range for multicast is extended to the broadcast address.
fn link_local_and_multicast_subnets(family: IpFamily) -> [IpNetwork; 2] {
    let v4 = |a, b, length| build_ip_network(Ipv4Addr::new(a, b, 0, 0).into(), length);
    let v6 = |a, length| build_ip_network(Ipv6Addr::new(a, 0, 0, 0, 0, 0, 0, 0).into(), length);
    match family {
        IpFamily::V4 => [v4(169, 254, 16), v4(224, 0, 3)],
        IpFamily::V6 => [v6(0xfe80, 10), v6(0xff00, 8)],
    }
}
