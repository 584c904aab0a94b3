//! Lets a router tell the frames for a container's neighbours from those for the gateway.
//!
//! Proxy ARP answers with the port's MAC, which is the gateway's too. So a route by a neighbour, such as a VPN
//! container, would lead to the router, and the router would send the packets out by the host. These rules give
//! neighbours another MAC, and take frames for it only within the sender's network.

use ipnetwork::IpNetwork;

use crate::rules::{FILTER, branch, chain, rule, table};
use netpipe_plan::router::names::NEIGHBOUR_MAC;
use netpipe_spec::{NetworkSpec, StoreId};
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::Term::{self, Accept, Within};
use netpipe_sys::firewall::{At, Layer, NftChain, NftRule, NftTable, Verdict};

/// The table of ARP. Up to release 0.3.0, a table of the family `inet` had that name too, and the rules of [`frames`].
pub(crate) const NEIGHBOURS_TABLE: &str = "netpipe-neighbours";
/// The chain of the router's own table that takes the frames.
pub const INSIDE: &str = "inside";

/// The rule for all packets that arrive, and the chain that it jumps to.
pub(crate) fn frames(routed: &[&NetworkSpec]) -> (NftRule, NftChain) {
    let mut inside = Vec::new();
    for spec in routed {
        let subnets = || spec.subnets.iter().copied().filter(IpNetwork::is_ipv4);
        for (from, to) in subnets().flat_map(|from| subnets().map(move |to| (from, to))) {
            let (from, to) = (Within(Source, from), Within(Destination, to));
            let back = Term::Verdict(Verdict::Return);
            inside.push(rule!("one network" => to, from, Term::TakeAsOwn, back));
        }
    }
    inside.push(rule!("a container is no gateway" => Term::Drop));
    let sort = rule!("neighbours" => Term::ToMac(NEIGHBOUR_MAC), Term::Jump(INSIDE));
    (sort, branch(INSIDE, inside))
}

/// The table that asks for those frames.
pub(crate) fn answers(store: StoreId, routed: &[&NetworkSpec]) -> NftTable {
    let (mut gateways, mut answers) = (Vec::new(), Vec::new());
    for spec in routed {
        for gateway in &spec.gateways {
            if let std::net::IpAddr::V4(ip) = *gateway {
                gateways.push(rule!("the gateway" => Term::ArpSender(ip, 32), Accept));
            }
        }
        for subnet in &spec.subnets {
            if let IpNetwork::V4(subnet) = subnet {
                let sender = Term::ArpSender(subnet.ip(), subnet.prefix());
                answers.push(rule!("neighbours" => sender, Term::SetArpSender(NEIGHBOUR_MAC)));
            }
        }
    }
    let answers = chain("answers", At::Output, FILTER, [gateways, answers].concat());
    NftTable {
        layer: Layer::Arp,
        ..table(NEIGHBOURS_TABLE, store, vec![answers])
    }
}
