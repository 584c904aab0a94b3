//! Diverts a container's queries for Docker's DNS server to the agent's sockets in that container's namespace.
//!
//! The packets are not tracked, so Docker's DNAT skips them, and no state outlives the table. A client that keeps
//! its socket, as nginx does, so changes to Docker's server when the agent ends, and back when it returns. As in
//! [`crate::dns::port`], the container's own firewall sees only port 53.
//!
//! The kernel also notices an agent that is suspended or hangs. The agent sends a receipt whenever it has read
//! datagrams. If a query has had none for `PATIENCE`, later queries go to Docker's server, until the agent reads
//! again. So the agent needs no timer.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::dns::port::{DNS, FIRST, LAST, OWN, with_port};
use netpipe_base::{Context as _, Result};
use netpipe_sys::firewall::{
    At, End, Family, Field, NftChain, OwnTable, Set, Term, Transport, Type, Verdict,
};

/// The address of Docker's embedded DNS server in each container's namespace.
pub const DOCKERS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));

/// Where the agent answers Docker's API in a container with the label `netpipe.discovery`.
pub const DISCOVERY: SocketAddr = SocketAddr::new(DOCKERS, 2375);

/// The source from which the agent itself asks Docker's server.
pub const FORWARDER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 53, 11));

/// The destination of the agent's receipts. The table drops them.
pub const RECEIPTS: SocketAddr = SocketAddr::new(FORWARDER, OWN);

/// Two timers, each a set with at most the address [`DOCKERS`]. The agent is passed over while only `ASKED` runs.
const ASKED: &str = "asked";
const TRUSTED: &str = "trusted";

/// The seconds in which the agent must read a query. musl repeats a query after 2.5 s, and glibc after 5 s.
const PATIENCE: u32 = 2;

/// The seconds after which a silent agent is tried again, in case the kernel has dropped the query.
const PASSED_OVER: u32 = 600;

/// The seconds for which `ASKED` still runs after a receipt. Deleted elements would pile up with each query.
const LINGERS: u32 = 1;

/// The rules for sent packets that note a receipt, and that leave the queries for a silent agent to Docker.
fn unless_silent() -> [Vec<Term>; 2] {
    let receipt = vec![
        Term::Within(End::Destination, RECEIPTS.ip().into()),
        Term::Port(Transport::Udp, End::Source, OWN),
        Term::Remember(ASKED, End::Source, LINGERS),
        Term::Remember(TRUSTED, End::Source, LINGERS + PATIENCE),
        Term::Drop,
    ];
    let key = Field::Address(Family::V4, End::Destination);
    let is_silent = vec![
        Term::In(ASKED.into(), vec![key]),
        Term::Lacks(TRUSTED, End::Destination),
        Term::Accept,
    ];
    [receipt, is_silent]
}

/// The rules that start the timers. They follow the container's firewall, which may keep a query from the agent.
fn awaiting_receipt() -> [Vec<Term>; 2] {
    let end = End::Destination;
    let query = [
        Term::Within(end, DOCKERS.into()),
        Term::Port(Transport::Udp, end, DNS),
    ];
    let first = [
        Term::Lacks(ASKED, end),
        Term::Remember(TRUSTED, end, PATIENCE),
    ];
    let each = [Term::Remember(ASKED, end, PASSED_OVER)];
    [[&query[..], &first].concat(), [&query[..], &each].concat()]
}

/// Creates the table in the network namespace of this thread. It ends with the value.
pub fn create() -> Result<OwnTable> {
    let is_agents = vec![Term::Within(End::Source, FORWARDER.into()), Term::Accept];
    let (mut sent, mut received) = (vec![is_agents.clone()], vec![is_agents]);
    sent.extend(unless_silent());
    received.extend(awaiting_receipt());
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
    let chains = [
        NftChain::branch("sent", sent),
        NftChain::branch("received", received),
        NftChain::base("output", At::Output, FIRST, output.into()),
        NftChain::base("input", At::Input, LAST, input),
    ];
    let sets = [ASKED, TRUSTED].map(|name| Set::expiring(name, Type::Address(Family::V4)));
    OwnTable::create("resolver", &sets, &chains)
        .or_failed(|| "cannot create the nftables table `netpipe-resolver`".into())
}
