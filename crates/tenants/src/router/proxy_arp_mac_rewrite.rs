//! Gives a container's neighbours in a routed network another MAC than its gateway, although the
//! router answers ARP for both. Frames for that MAC pass only within the sender's network.
//!
//! Otherwise the frames of a container whose default route leads through a VPN container would look
//! like frames for the gateway, and the router would send them out past the VPN.

use std::net::IpAddr;

use ipnetwork::{IpNetwork, Ipv4Network};

use crate::nft::{
    FILTER_PRIORITY, RAW_PRIORITY, build_hooked_base_chain, build_table, build_unhooked_chain, rule,
};
use netpipe_plan::router::names::PROXY_ARP_MAC;
use netpipe_spec::{NetworkSpec, StoreId};
use netpipe_sys::firewall::NftExpr::{self, Accept, Within};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{NfHook, NftFamily, NftTable};

pub const NEIGHBOURS_NFT_TABLE: &str = "netpipe-neighbours";

/// Builds two nftables tables, which must be installed in the returned order.
///
/// The first accepts frames sent to `PROXY_ARP_MAC` within one network. The second puts that MAC
/// into proxy ARP replies for every address except the gateway's.
pub(crate) fn build_nft_tables<'s>(
    store: StoreId,
    routed: impl Iterator<Item = &'s NetworkSpec>,
) -> [NftTable; 2] {
    let networks = Vec::from_iter(routed);
    [build_frame_filter_table(store, &networks), build_arp_rewrite_table(store, &networks)]
}

fn build_frame_filter_table(store: StoreId, networks: &[&NetworkSpec]) -> NftTable {
    let mut rules = Vec::new();
    for spec in networks {
        for source in ipv4_subnets(spec) {
            for destination in ipv4_subnets(spec) {
                let from = Within(Source, source.into());
                let to = Within(Destination, destination.into());
                // `PROXY_ARP_MAC` is a multicast MAC, but the router forwards only frames addressed
                // to itself. So mark the frame as addressed to the router.
                let treat_as_unicast = NftExpr::SetPacketTypeHost;
                rules.push(rule!("one network" => to, from, treat_as_unicast, Accept));
            }
        }
    }
    // Any other frame uses a container as its gateway, which the router cannot honour.
    rules.push(rule!("a container is no gateway" => NftExpr::Drop));

    let same_network_chain = build_unhooked_chain("inside", rules);
    let to_neighbour = NftExpr::ToMac(PROXY_ARP_MAC);
    let dispatch = rule!("neighbours" => to_neighbour, NftExpr::Jump(same_network_chain.name));
    let chains = vec![
        build_hooked_base_chain("frames", NfHook::Prerouting, RAW_PRIORITY, vec![dispatch]),
        same_network_chain,
    ];
    build_table(NEIGHBOURS_NFT_TABLE, store, chains)
}

fn build_arp_rewrite_table(store: StoreId, networks: &[&NetworkSpec]) -> NftTable {
    let mut rules = Vec::new();
    for gateway in networks.iter().flat_map(|spec| &spec.gateways) {
        if let IpAddr::V4(ip) = *gateway {
            rules.push(rule!("the gateway" => NftExpr::ArpSender(ip, 32), Accept));
        }
    }
    for subnet in networks.iter().flat_map(|spec| ipv4_subnets(spec)) {
        let sender = NftExpr::ArpSender(subnet.ip(), subnet.prefix());
        rules.push(rule!("neighbours" => sender, NftExpr::SetArpSender(PROXY_ARP_MAC)));
    }

    let chains = vec![build_hooked_base_chain("answers", NfHook::Output, FILTER_PRIORITY, rules)];
    NftTable { family: NftFamily::Arp, ..build_table(NEIGHBOURS_NFT_TABLE, store, chains) }
}

fn ipv4_subnets(spec: &NetworkSpec) -> impl Iterator<Item = Ipv4Network> {
    spec.subnets.iter().filter_map(|subnet| match subnet {
        IpNetwork::V4(subnet) => Some(*subnet),
        IpNetwork::V6(_) => None,
    })
}
