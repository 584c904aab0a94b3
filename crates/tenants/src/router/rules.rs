//! Builds the main nftables table of a tenant's router. Outbound connections are translated, and
//! only replies and published ports get in. A container cannot forge its source address, cannot
//! reach link-local addresses or a cloud's metadata service, and cannot leave an internal network.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use crate::mesh::blocked_addresses;
use crate::nft::{
    DSTNAT_PRIORITY, FILTER_PRIORITY, RAW_PRIORITY, ROUTER_TABLE, SRCNAT_PRIORITY,
    build_hooked_base_chain, build_table, build_unhooked_chain, build_unsolicited_input_drop_rules,
    link_local_subnets, match_ifname, match_not_ifname, rule,
};
use crate::ports::ingress;
use crate::{underlay_firewall, uplink_seal};
use netpipe_plan::router::names::ROUTER_UPLINK_IFNAME;
use netpipe_plan::router::{DnatPortMapKind, LocalOverlayConfig};
use netpipe_spec::StoreId;
use netpipe_sys::firewall::NftExpr::{self, Accept, Drop, Masquerade, Translated, Within};
use netpipe_sys::firewall::NftRule;
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    ConntrackHelper, IpFamily, L4Protocol, NfHook, NftChain, NftSet, NftTable, NftVerdict,
};

/// The cloud metadata addresses that are not link-local: Alibaba's, Azure's, Amazon's, Google's and
/// Oracle's.
const CLOUD_METADATA_ADDRESSES: [IpAddr; 5] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe)),
];

/// Builds the chain that drops packets to cloud metadata services.
///
/// DNS is exempt, because Azure serves it at the same address. The verdict for DNS is `return`
/// instead of `accept`, so that an internal network still blocks the queries.
fn build_cloud_metadata_drop_chain() -> NftChain {
    const DNS_PORT: u16 = 53;
    let dns = |protocol| {
        let to_dns_port = NftExpr::Port(protocol, Destination, DNS_PORT);
        rule!("DNS" => to_dns_port, NftExpr::Verdict(NftVerdict::Return))
    };
    let mut rules = vec![dns(L4Protocol::Udp), dns(L4Protocol::Tcp)];
    rules.extend(
        CLOUD_METADATA_ADDRESSES
            .map(|ip| rule!("metadata" => Within(Destination, ip.into()), Drop)),
    );
    build_unhooked_chain("metadata", rules)
}

pub(crate) struct RouterTableInputs<'t> {
    /// The subnets that have outbound access.
    pub translated: &'t [IpNetwork],
    /// The subnets of internal networks, which have no outbound access.
    pub internal: &'t [IpNetwork],
    /// The subnets whose default route leads through the customer's own router.
    pub behind_own_router: &'t [IpNetwork],
    /// The source address for the router's IPv4 NAT. `None` means the uplink's own address.
    pub private: Option<Ipv4Addr>,
    pub helpers: &'t [ConntrackHelper],
    /// This host's overlay configuration. `None` outside a fabric.
    pub overlay: Option<&'t LocalOverlayConfig>,
    /// The chain that limits the tenant's connections, and the set in which it counts them.
    pub limit: (NftChain, NftSet),
}

/// Builds the table that isolates a tenant. The access lists are in a separate table, because this
/// table's `forward` chain accepts replies unchecked.
pub(crate) fn build_router_nft_table(store: StoreId, inputs: RouterTableInputs<'_>) -> NftTable {
    let metadata_chain = build_cloud_metadata_drop_chain();
    let (reused_ip_jumps, reused_ip_chains) = blocked_addresses::build_reused_ip_nft_drop_rules();

    let source = build_source_check_rules(inputs.overlay);
    let publish = build_dnat_rules(inputs.helpers);
    let input = build_unsolicited_input_drop_rules(ROUTER_UPLINK_IFNAME, "no way in");
    let forward = build_forward_rules(&inputs, reused_ip_jumps, metadata_chain.name);
    let translate = build_snat_rules(&inputs);
    let (limit_chain, limit_set) = inputs.limit;

    let mut chains = vec![
        build_hooked_base_chain("source", NfHook::Prerouting, RAW_PRIORITY, source),
        build_hooked_base_chain("publish", NfHook::Prerouting, DSTNAT_PRIORITY, publish),
        build_hooked_base_chain("input", NfHook::Input, FILTER_PRIORITY, input),
        build_hooked_base_chain("forward", NfHook::Forward, FILTER_PRIORITY, forward),
        build_hooked_base_chain("translate", NfHook::Postrouting, SRCNAT_PRIORITY, translate),
        limit_chain,
        metadata_chain,
    ];
    let mut sets = DnatPortMapKind::build_all_nft_maps();
    sets.push(limit_set);
    if inputs.overlay.is_some() {
        chains.extend(reused_ip_chains);
        for family in IpFamily::ALL {
            sets.extend(blocked_addresses::build_host_and_reused_ip_sets(family));
        }
    }

    NftTable { sets, ..build_table(ROUTER_TABLE, store, chains) }
}

fn match_input_from_uplink() -> NftExpr {
    match_ifname(Source, ROUTER_UPLINK_IFNAME)
}

fn match_output_to_uplink() -> NftExpr {
    match_ifname(Destination, ROUTER_UPLINK_IFNAME)
}

fn build_source_check_rules(overlay: Option<&LocalOverlayConfig>) -> Vec<NftRule> {
    let mut rules = Vec::new();
    if let Some(overlay) = overlay {
        rules.extend(underlay_firewall::desired::build_unverified_vxlan_drop_rule(overlay));
        rules.push(ingress::build_source_check_exemption_rule());
    }

    let not_from_loopback = match_not_ifname(Source, "lo");
    rules.push(
        rule!("nobody sends as another" => NftExpr::FailsReversePath, not_from_loopback, Drop),
    );
    rules
}

/// Builds the rules that assign conntrack helpers. They must come before NAT: on most kernels, NAT
/// adjusts TCP sequence numbers only for a helper that was set before the translation.
fn build_conntrack_helper_rules(helpers: &[ConntrackHelper], link_match: &NftExpr) -> Vec<NftRule> {
    let mut rules = Vec::new();
    for &helper in helpers {
        let port = NftExpr::Port(helper.transport, Destination, helper.port);
        rules.push(rule!("helper" => link_match.clone(), port, NftExpr::SetHelper(helper)));
    }
    rules
}

fn build_dnat_rules(helpers: &[ConntrackHelper]) -> Vec<NftRule> {
    let mut rules = build_conntrack_helper_rules(helpers, &match_input_from_uplink());
    for family in IpFamily::ALL {
        let map = DnatPortMapKind { family, by_address: false };
        rules.push(rule!("published ports" => match_input_from_uplink(), map.dnat_expr()));
    }
    rules
}

fn build_forward_rules(
    inputs: &RouterTableInputs<'_>,
    reused_ip_jumps: [NftRule; 2],
    metadata_chain: &'static str,
) -> Vec<NftRule> {
    let mut rules = Vec::new();
    if let Some(overlay) = inputs.overlay {
        rules.extend(underlay_firewall::desired::build_tenant_encap_drop_rule(overlay));
        rules.extend(reused_ip_jumps);
    }

    rules.extend([
        rule!("answers" => NftExpr::Established, Accept),
        rule!("no connection" => NftExpr::Invalid, Drop),
        rule!("published ports" => match_input_from_uplink(), Translated, Accept),
        rule!("no way in" => match_input_from_uplink(), Drop),
        rule!("a cloud's services" => match_output_to_uplink(), NftExpr::Jump(metadata_chain)),
    ]);
    for subnet in link_local_subnets() {
        let to_subnet = Within(Destination, subnet);
        rules.push(rule!("link-local addresses" => match_output_to_uplink(), to_subnet, Drop));
    }

    if inputs.translated.iter().any(IpNetwork::is_ipv6) {
        rules.push(uplink_seal::build_ipv6_udp_length_mangling_rule());
    }
    if !inputs.internal.is_empty() {
        rules.extend(build_internal_network_rules(inputs));
    }
    rules
}

/// Builds the rules that deny outbound access to internal networks.
///
/// They reject a packet, so that the client gets an error at once, as in Docker. The drop rules are
/// for a kernel that cannot reject.
fn build_internal_network_rules(inputs: &RouterTableInputs<'_>) -> Vec<NftRule> {
    let mut rules = Vec::new();
    for &subnet in inputs.internal {
        for verdict in [NftExpr::Reject, Drop] {
            rules.push(rule!("internal network" => match_output_to_uplink(), Within(Source, subnet), verdict));
        }
    }

    // Also block unknown sources: a container in an internal network may have a second address from
    // Docker's allocator.
    for &subnet in inputs.translated {
        rules.push(
            rule!("outbound access" => match_output_to_uplink(), Within(Source, subnet), Accept),
        );
    }
    for verdict in [NftExpr::Reject, Drop] {
        rules.push(rule!("internal network" => match_output_to_uplink(), verdict));
    }
    rules
}

fn build_snat_rules(inputs: &RouterTableInputs<'_>) -> Vec<NftRule> {
    // Check the connection limit in this NAT chain, which sees only the first packet of each
    // connection.
    let (limit_chain, _) = &inputs.limit;
    let mut rules =
        vec![rule!("new connections" => match_output_to_uplink(), NftExpr::Jump(limit_chain.name))];
    rules.extend(build_conntrack_helper_rules(inputs.helpers, &match_output_to_uplink()));
    if let Some(ip) = inputs.private {
        rules.push(rule!("outbound access" => match_output_to_uplink(), NftExpr::Snat(ip)));
    }
    rules.push(rule!("way out" => match_output_to_uplink(), Masquerade));
    // A reply to the client's address would follow the default route, past this router.
    for &subnet in inputs.behind_own_router {
        let to_subnet = Within(Destination, subnet);
        rules.push(rule!("ports behind an own router" => Translated, to_subnet, Masquerade));
    }
    rules
}
