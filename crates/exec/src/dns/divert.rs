//! Makes netpipe answer the DNS queries that a container sends to Docker's DNS server.
//!
//! Docker's server at `127.0.0.11` does not know netpipe's names. So netpipe opens sockets inside
//! the container's namespace, and an nftables table diverts the queries to them. netpipe can still
//! ask Docker's server itself, from a special source address that the table lets through.
//!
//! Docker has its own DNAT rule for that address and port, and there are two ways to get past it.
//! Where the kernel allows it, the table rewrites the ports directly. The packets then bypass
//! connection tracking, so Docker's DNAT skips them, and the container's own firewall sees only
//! port 53. Otherwise a DNAT rule of netpipe's runs before Docker's.
//!
//! The table belongs to a socket of netpipe's, so the container cannot flush it.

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

/// The address at which the agent serves Docker's API in a container with the label
/// `netpipe.discovery`. It shares the IP address of Docker's DNS server.
pub const DISCOVERY_API_ADDR: SocketAddr = SocketAddr::new(DOCKER_DNS_IP, 2375);

/// The source address from which netpipe itself queries Docker's DNS server.
pub const FORWARDER_SOURCE_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 53, 11));

/// Creates the nftables table that diverts queries for Docker's DNS server to netpipe, in this
/// thread's network namespace. The kernel deletes the table when the returned socket is closed.
pub fn create_dns_divert_table() -> Result<OwnedFd> {
    let no_sets = &[];
    let create = |chains: &[NftChain]| SocketOwnedTable::create("resolver", no_sets, chains);
    if let Ok(socket) = create(&build_port_rewrite_chains()) {
        return Ok(socket);
    }

    // Fall back on NAT, because recent kernels do not allow rewriting a port in a user namespace.
    let dnat = NftExpr::Dnat(DOCKER_DNS_IPV4, NETPIPE_DNS_PORT);
    let chain = build_query_nat_chain(PRIORITY_BEFORE_ENGINE_NAT - 1, &dnat);
    let socket = create(&[chain])
        .or_fail_with(|| "cannot create the nftables table `netpipe-resolver`".into())?;
    delete_dns_conntrack_flows();
    Ok(socket)
}

/// Deletes the conntrack entries for Docker's DNS server, so that a client that keeps its socket
/// open, as nginx does, picks up the changed translation.
pub(super) fn delete_dns_conntrack_flows() {
    let _ = conntrack::delete_matching_udp_flows(IpFamily::V4, |flow| {
        flow.destination == (DOCKER_DNS_IP, DNS_PORT).into()
    });
}

/// Builds the rule that lets netpipe's own queries reach Docker's DNS server.
pub(super) fn build_accept_rule_for_own_queries() -> Vec<NftExpr> {
    vec![NftExpr::Within(PacketSide::Source, FORWARDER_SOURCE_IP.into()), NftExpr::Accept]
}

/// Builds a NAT chain that applies `action` to the container's DNS queries.
pub(super) fn build_query_nat_chain(priority: i32, action: &NftExpr) -> NftChain {
    let [udp, tcp] = [L4Protocol::Udp, L4Protocol::Tcp].map(|transport| {
        let port = NftExpr::Port(transport, PacketSide::Destination, DNS_PORT);
        vec![NftExpr::Within(PacketSide::Destination, DOCKER_DNS_IP.into()), port, action.clone()]
    });
    NftChain {
        is_nat: true,
        ..NftChain::new_filter_base_chain(
            "queries",
            NfHook::Output,
            priority,
            vec![build_accept_rule_for_own_queries(), udp, tcp],
        )
    }
}

/// Builds the chains that divert queries by rewriting their port, without NAT.
fn build_port_rewrite_chains() -> [NftChain; 4] {
    let mut sent = vec![build_accept_rule_for_own_queries()];
    let mut received = vec![build_accept_rule_for_own_queries()];
    for transport in [L4Protocol::Udp, L4Protocol::Tcp] {
        sent.extend(build_notrack_and_reply_port_rules(transport));
        received.extend(build_query_port_rewrite_rules(transport));
    }

    // Every packet of the container passes the base chains, so they jump to the rules only for
    // loopback addresses.
    let goto_if_loopback = |side, chain: &str| {
        let goto = NftExpr::Verdict(NftVerdict::Goto(chain.into()));
        vec![NftExpr::MayBeLoopback(side), goto]
    };
    let output =
        [PacketSide::Destination, PacketSide::Source].map(|side| goto_if_loopback(side, "sent"));
    let input = vec![goto_if_loopback(PacketSide::Destination, "received")];

    [
        NftChain::new_chain_without_hook("sent", sent),
        NftChain::new_chain_without_hook("received", received),
        NftChain::new_filter_base_chain("output", NfHook::Output, PRIORITY_FIRST, output.into()),
        NftChain::new_filter_base_chain("input", NfHook::Input, PRIORITY_LAST, input),
    ]
}

/// Builds the rules that stop tracking queries and answers, and give netpipe's answers the source
/// port 53.
fn build_notrack_and_reply_port_rules(transport: L4Protocol) -> Vec<Vec<NftExpr>> {
    let mut untracked_query =
        build_docker_dns_ip_and_port_match(transport, PacketSide::Destination, DNS_PORT);
    untracked_query.push(NftExpr::NoTrack);
    let mut untracked_answer =
        build_docker_dns_ip_and_port_match(transport, PacketSide::Source, NETPIPE_DNS_PORT);
    untracked_answer.push(NftExpr::NoTrack);

    let mut rules = vec![untracked_query];
    rules.extend(build_port_rewrite_nft_rules(
        &untracked_answer,
        transport,
        PacketSide::Source,
        DNS_PORT,
    ));
    rules
}

fn build_query_port_rewrite_rules(transport: L4Protocol) -> Vec<Vec<NftExpr>> {
    let query = build_docker_dns_ip_and_port_match(transport, PacketSide::Destination, DNS_PORT);
    build_port_rewrite_nft_rules(&query, transport, PacketSide::Destination, NETPIPE_DNS_PORT)
}

/// Builds the match for packets that have the address of Docker's DNS server and `port` on `side`.
fn build_docker_dns_ip_and_port_match(
    transport: L4Protocol,
    side: PacketSide,
    port: u16,
) -> Vec<NftExpr> {
    vec![NftExpr::Within(side, DOCKER_DNS_IP.into()), NftExpr::Port(transport, side, port)]
}
