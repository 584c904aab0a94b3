//! Lets a router tell the frames for a container's neighbours from those for the gateway.
//!
//! Proxy ARP answers with the port's MAC, which is the gateway's too. So a route by a neighbour, such as a VPN
//! container, would lead to the router, and the router would send the packets out by the host. These tables give
//! neighbours another MAC, and take frames for it only within the sender's network.

use ipnetwork::IpNetwork;

use crate::nft::{FILTER_PRIORITY, RAW_PRIORITY, base_chain, build_table, regular_chain, rule};
use netpipe_plan::router::names::PROXY_ARP_MAC;
use netpipe_spec::{NetworkSpec, StoreId};
use netpipe_sys::firewall::NftExpr::{self, Accept, Within};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{NfHook, NftFamily, NftTable};

pub const NEIGHBOURS_NFT_TABLE: &str = "netpipe-neighbours";

/// The table that takes the frames comes before the one that asks for them.
pub(crate) fn build_nft_tables<'s>(
    store: StoreId,
    routed: impl Iterator<Item = &'s NetworkSpec>,
) -> [NftTable; 2] {
    let mut inside = Vec::new();
    let mut gateways = Vec::new();
    let mut answers = Vec::new();
    for spec in routed {
        let subnets = || spec.subnets.iter().copied().filter(IpNetwork::is_ipv4);
        for (from, to) in subnets().flat_map(|from| subnets().map(move |to| (from, to))) {
            let from = Within(Source, from);
            let to = Within(Destination, to);
            inside.push(rule!("one network" => to, from, NftExpr::TakeAsOwn, Accept));
        }
        for gateway in &spec.gateways {
            if let std::net::IpAddr::V4(ip) = *gateway {
                gateways.push(rule!("the gateway" => NftExpr::ArpSender(ip, 32), Accept));
            }
        }
        for subnet in subnets() {
            if let IpNetwork::V4(subnet) = subnet {
                let sender = NftExpr::ArpSender(subnet.ip(), subnet.prefix());
                answers.push(rule!("neighbours" => sender, NftExpr::SetArpSender(PROXY_ARP_MAC)));
            }
        }
    }
    inside.push(rule!("a container is no gateway" => NftExpr::Drop));
    let inside = regular_chain("inside", inside);
    let sort = rule!("neighbours" => NftExpr::ToMac(PROXY_ARP_MAC), NftExpr::Jump(inside.name));
    let frames = vec![
        base_chain("frames", NfHook::Prerouting, RAW_PRIORITY, vec![sort]),
        inside,
    ];
    let answers = vec![base_chain(
        "answers",
        NfHook::Output,
        FILTER_PRIORITY,
        [gateways, answers].concat(),
    )];
    let arp = NftTable {
        layer: NftFamily::Arp,
        ..build_table(NEIGHBOURS_NFT_TABLE, store, answers)
    };
    [build_table(NEIGHBOURS_NFT_TABLE, store, frames), arp]
}
