//! Lets a router distinguish frames addressed to a container's neighbours from frames addressed to
//! the gateway.
//!
//! Proxy ARP replies with the port's MAC, which is also the gateway's MAC. So a container's route
//! via a neighbour, such as a VPN container, would lead to the router, which would send the packets
//! out through the host. These nftables tables give neighbours a different MAC in ARP replies, and
//! accept frames for that MAC only within the sender's network.

use ipnetwork::IpNetwork;

use crate::nft::{FILTER_PRIORITY, RAW_PRIORITY, base_chain, build_table, regular_chain, rule};
use netpipe_plan::router::names::PROXY_ARP_MAC;
use netpipe_spec::{NetworkSpec, StoreId};
use netpipe_sys::firewall::NftExpr::{self, Accept, Within};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{NfHook, NftFamily, NftTable};

pub const NEIGHBOURS_NFT_TABLE: &str = "netpipe-neighbours";

/// Builds two nftables tables, which must be installed in the returned order. The first accepts
/// frames sent to `PROXY_ARP_MAC` within one network. The second puts that MAC into proxy ARP
/// replies for every address except the gateway's.
pub(crate) fn build_nft_tables<'s>(
    store: StoreId,
    routed: impl Iterator<Item = &'s NetworkSpec>,
) -> [NftTable; 2] {
    let mut same_network_rules = Vec::new();
    let mut gateway_rules = Vec::new();
    let mut rewrite_rules = Vec::new();

    // For each network, build the rules that accept frames within it, and the rules that rewrite
    // ARP replies for all of its addresses except the gateway.
    for spec in routed {
        let subnets = || spec.subnets.iter().copied().filter(IpNetwork::is_ipv4);
        for (from, to) in subnets().flat_map(|from| subnets().map(move |to| (from, to))) {
            let from = Within(Source, from);
            let to = Within(Destination, to);
            same_network_rules
                .push(rule!("one network" => to, from, NftExpr::SetPacketTypeHost, Accept));
        }
        for gateway in &spec.gateways {
            if let std::net::IpAddr::V4(ip) = *gateway {
                gateway_rules.push(rule!("the gateway" => NftExpr::ArpSender(ip, 32), Accept));
            }
        }
        for subnet in subnets() {
            if let IpNetwork::V4(subnet) = subnet {
                let sender = NftExpr::ArpSender(subnet.ip(), subnet.prefix());
                rewrite_rules
                    .push(rule!("neighbours" => sender, NftExpr::SetArpSender(PROXY_ARP_MAC)));
            }
        }
    }

    same_network_rules.push(rule!("a container is no gateway" => NftExpr::Drop));
    let same_network_chain = regular_chain("inside", same_network_rules);
    let dispatch = rule!("neighbours" => NftExpr::ToMac(PROXY_ARP_MAC), NftExpr::Jump(same_network_chain.name));
    let frame_chains = vec![
        base_chain("frames", NfHook::Prerouting, RAW_PRIORITY, vec![dispatch]),
        same_network_chain,
    ];

    let arp_chains = vec![base_chain(
        "answers",
        NfHook::Output,
        FILTER_PRIORITY,
        [gateway_rules, rewrite_rules].concat(),
    )];
    let arp = NftTable {
        family: NftFamily::Arp,
        ..build_table(NEIGHBOURS_NFT_TABLE, store, arp_chains)
    };
    [build_table(NEIGHBOURS_NFT_TABLE, store, frame_chains), arp]
}
