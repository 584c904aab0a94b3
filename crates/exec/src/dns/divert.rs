//! Diverts a container's queries for Docker's DNS server to netpipe's sockets in that container's namespace.
//!
//! The packets are not tracked, so Docker's DNAT skips them. As in [`crate::dns::port`], the container's own firewall
//! sees only port 53, and cannot flush the table.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;

use crate::dns::port::{BEFORE_ENGINES, DNS, FIRST, LAST, OWN, with_port};
use netpipe_base::{Context as _, Result};
use netpipe_sys::conntrack;
use netpipe_sys::firewall::{At, End, Family, NftChain, OwnTable, Term, Transport, Verdict};

/// The address of Docker's embedded DNS server in each container's namespace.
pub const DOCKERS: IpAddr = IpAddr::V4(DOCKERS_IPV4);
pub(super) const DOCKERS_IPV4: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// Where the agent answers Docker's API in a container with the label `netpipe.discovery`.
pub const DISCOVERY: SocketAddr = SocketAddr::new(DOCKERS, 2375);

/// The source from which netpipe itself asks Docker's server.
pub const FORWARDER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 53, 11));

/// Creates the table in the network namespace of this thread. It ends with the returned socket.
pub fn create() -> Result<OwnedFd> {
    let create = |chains: &[NftChain]| OwnTable::create("resolver", &[], chains);
    // Recent kernels rewrite no port in a user namespace.
    let by_nat = |_| {
        let chain = for_queries(BEFORE_ENGINES - 1, &Term::Dnat(DOCKERS_IPV4, OWN));
        create(&[chain]).inspect(|_| forget_queries())
    };
    (create(&rewriting()).or_else(by_nat))
        .or_failed(|| "cannot create the nftables table `netpipe-resolver`".into())
}

/// Has a client that keeps its socket, as nginx does, follow a change of the translation.
pub(super) fn forget_queries() {
    let _ = conntrack::forget_udp(Family::V4, |it| it.destination == (DOCKERS, DNS).into());
}

pub(super) fn spare_forwarder() -> Vec<Term> {
    vec![Term::Within(End::Source, FORWARDER.into()), Term::Accept]
}

/// A NAT chain that does one thing with the container's queries.
pub(super) fn for_queries(priority: i32, action: &Term) -> NftChain {
    let [udp, tcp] = [Transport::Udp, Transport::Tcp].map(|transport| {
        let port = Term::Port(transport, End::Destination, DNS);
        vec![
            Term::Within(End::Destination, DOCKERS.into()),
            port,
            action.clone(),
        ]
    });
    NftChain {
        is_nat: true,
        ..NftChain::base(
            "queries",
            At::Output,
            priority,
            vec![spare_forwarder(), udp, tcp],
        )
    }
}

fn rewriting() -> [NftChain; 4] {
    let (mut sent, mut received) = (vec![spare_forwarder()], vec![spare_forwarder()]);
    for transport in [Transport::Udp, Transport::Tcp] {
        let at = |end, port| {
            let address = Term::Within(end, DOCKERS.into());
            vec![address, Term::Port(transport, end, port)]
        };
        let untracked = |end, port| [at(end, port), vec![Term::NoTrack]].concat();
        sent.push(untracked(End::Destination, DNS));
        let answer = untracked(End::Source, OWN);
        sent.extend(with_port(&answer, transport, End::Source, DNS));
        let query = at(End::Destination, DNS);
        received.extend(with_port(&query, transport, End::Destination, OWN));
    }
    // All packets of the container pass the base chains, and all these rules are about the loopback's addresses.
    let only = |end, chain: &str| {
        let goto = Term::Verdict(Verdict::Goto(chain.into()));
        vec![Term::MayBeLoopback(end), goto]
    };
    let output = [End::Destination, End::Source].map(|end| only(end, "sent"));
    let input = vec![only(End::Destination, "received")];
    [
        NftChain::branch("sent", sent),
        NftChain::branch("received", received),
        NftChain::base("output", At::Output, FIRST, output.into()),
        NftChain::base("input", At::Input, LAST, input),
    ]
}
