//! Diverts a container's queries for Docker's DNS server to netpipe's sockets in that container's namespace.
//!
//! The packets are not tracked, so Docker's DNAT skips them. As in [`crate::dns::port_redirect`], the container's own
//! firewall sees only port 53, and cannot flush the table.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;

use crate::dns::port_redirect::{
    DNS_PORT, NETPIPE_DNS_PORT, PRIORITY_BEFORE_ENGINE_NAT, PRIORITY_FIRST, PRIORITY_LAST,
    build_port_rewrite_nft_rules,
};
use netpipe_base::{Result, ResultExt as _};
use netpipe_sys::conntrack;
use netpipe_sys::firewall::{
    IpFamily, L4Protocol, NfHook, NftChain, NftExpr, NftVerdict, PacketSide, SocketOwnedTable,
};

/// The address of Docker's embedded DNS server in each container's namespace.
pub const DOCKER_DNS_IP: IpAddr = IpAddr::V4(DOCKER_DNS_IPV4);
pub(super) const DOCKER_DNS_IPV4: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// Where the agent answers Docker's API in a container with the label `netpipe.discovery`.
pub const DISCOVERY_API_ADDR: SocketAddr = SocketAddr::new(DOCKER_DNS_IP, 2375);

/// The source from which netpipe itself asks Docker's server.
pub const FORWARDER_SOURCE_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 53, 11));

/// Creates the table in the network namespace of this thread. It ends with the returned socket.
pub fn create_dns_divert_table() -> Result<OwnedFd> {
    let create = |chains: &[NftChain]| SocketOwnedTable::create("resolver", &[], chains);
    // Recent kernels rewrite no port in a user namespace.
    let by_nat = |_| {
        let chain = build_query_nat_chain(
            PRIORITY_BEFORE_ENGINE_NAT - 1,
            &NftExpr::Dnat(DOCKER_DNS_IPV4, NETPIPE_DNS_PORT),
        );
        create(&[chain]).inspect(|_| delete_dns_conntrack_flows())
    };
    (create(&build_port_rewrite_chains()).or_else(by_nat))
        .or_fail_with(|| "cannot create the nftables table `netpipe-resolver`".into())
}

/// Has a client that keeps its socket, as nginx does, follow a change of the translation.
pub(super) fn delete_dns_conntrack_flows() {
    let _ = conntrack::delete_matching_udp_flows(IpFamily::V4, |it| {
        it.destination == (DOCKER_DNS_IP, DNS_PORT).into()
    });
}

pub(super) fn build_forwarder_accept_rule() -> Vec<NftExpr> {
    vec![
        NftExpr::Within(PacketSide::Source, FORWARDER_SOURCE_IP.into()),
        NftExpr::Accept,
    ]
}

/// A NAT chain that does one thing with the container's queries.
pub(super) fn build_query_nat_chain(priority: i32, action: &NftExpr) -> NftChain {
    let [udp, tcp] = [L4Protocol::Udp, L4Protocol::Tcp].map(|transport| {
        let port = NftExpr::Port(transport, PacketSide::Destination, DNS_PORT);
        vec![
            NftExpr::Within(PacketSide::Destination, DOCKER_DNS_IP.into()),
            port,
            action.clone(),
        ]
    });
    NftChain {
        is_nat: true,
        ..NftChain::new_base(
            "queries",
            NfHook::Output,
            priority,
            vec![build_forwarder_accept_rule(), udp, tcp],
        )
    }
}

fn build_port_rewrite_chains() -> [NftChain; 4] {
    let mut sent = vec![build_forwarder_accept_rule()];
    let mut received = vec![build_forwarder_accept_rule()];
    for transport in [L4Protocol::Udp, L4Protocol::Tcp] {
        let at = |end, port| {
            let address = NftExpr::Within(end, DOCKER_DNS_IP.into());
            vec![address, NftExpr::Port(transport, end, port)]
        };
        let untracked = |end, port| [at(end, port), vec![NftExpr::NoTrack]].concat();
        sent.push(untracked(PacketSide::Destination, DNS_PORT));
        let answer = untracked(PacketSide::Source, NETPIPE_DNS_PORT);
        sent.extend(build_port_rewrite_nft_rules(
            &answer,
            transport,
            PacketSide::Source,
            DNS_PORT,
        ));
        let query = at(PacketSide::Destination, DNS_PORT);
        received.extend(build_port_rewrite_nft_rules(
            &query,
            transport,
            PacketSide::Destination,
            NETPIPE_DNS_PORT,
        ));
    }
    // All packets of the container pass the base chains, and all these rules are about the loopback's addresses.
    let only = |end, chain: &str| {
        let goto = NftExpr::Verdict(NftVerdict::Goto(chain.into()));
        vec![NftExpr::MayBeLoopback(end), goto]
    };
    let output = [PacketSide::Destination, PacketSide::Source].map(|end| only(end, "sent"));
    let input = vec![only(PacketSide::Destination, "received")];
    [
        NftChain::new_regular("sent", sent),
        NftChain::new_regular("received", received),
        NftChain::new_base("output", NfHook::Output, PRIORITY_FIRST, output.into()),
        NftChain::new_base("input", NfHook::Input, PRIORITY_LAST, input),
    ]
}
