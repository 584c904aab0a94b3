//! Lets a router tell the frames for a container's neighbours from those for the gateway.
//!
//! Proxy ARP answers with the port's MAC, which is the gateway's too. So a route by a neighbour, such as a VPN
//! container, would lead to the router, and the router would send the packets out by the host. These tables give
//! neighbours another MAC, and take frames for it only within the sender's network.

use ipnetwork::IpNetwork;

use crate::rules::{FILTER, RAW, branch, chain, rule, table};
use netpipe_plan::router::names::NEIGHBOUR_MAC;
use netpipe_spec::{NetworkSpec, StoreId};
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::Term::{self, Accept, Within};
use netpipe_sys::firewall::{At, Layer, NftTable};

pub const NEIGHBOURS_TABLE: &str = "netpipe-neighbours";

/// The table that takes the frames comes before the one that asks for them.
pub(crate) fn tables<'s>(
    store: StoreId,
    routed: impl Iterator<Item = &'s NetworkSpec>,
) -> [NftTable; 2] {
    let (mut inside, mut gateways, mut answers) = (Vec::new(), Vec::new(), Vec::new());
    for spec in routed {
        let subnets = || spec.subnets.iter().copied().filter(IpNetwork::is_ipv4);
        for (from, to) in subnets().flat_map(|from| subnets().map(move |to| (from, to))) {
            let (from, to) = (Within(Source, from), Within(Destination, to));
            inside.push(rule!("one network" => to, from, Term::TakeAsOwn, Accept));
        }
        for gateway in &spec.gateways {
            if let std::net::IpAddr::V4(ip) = *gateway {
                gateways.push(rule!("the gateway" => Term::ArpSender(ip, 32), Accept));
            }
        }
        for subnet in subnets() {
            if let IpNetwork::V4(subnet) = subnet {
                let sender = Term::ArpSender(subnet.ip(), subnet.prefix());
                answers.push(rule!("neighbours" => sender, Term::SetArpSender(NEIGHBOUR_MAC)));
            }
        }
    }
    inside.push(rule!("a container is no gateway" => Term::Drop));
    let inside = branch("inside", inside);
    let sort = rule!("neighbours" => Term::ToMac(NEIGHBOUR_MAC), Term::Jump(inside.name));
    let frames = vec![chain("frames", At::Prerouting, RAW, vec![sort]), inside];
    let answers = vec![chain(
        "answers",
        At::Output,
        FILTER,
        [gateways, answers].concat(),
    )];
    let arp = NftTable {
        layer: Layer::Arp,
        ..table(NEIGHBOURS_TABLE, store, answers)
    };
    [table(NEIGHBOURS_TABLE, store, frames), arp]
}
