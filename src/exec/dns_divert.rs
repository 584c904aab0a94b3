//! Diverts a container's queries for Docker's DNS server to the agent's sockets in that container's namespace.
//!
//! The packets are not tracked, so Docker's DNAT skips them, and no state outlives the table. A client that keeps
//! its socket, as nginx does, so changes to Docker's server when the agent ends, and back when it returns. As in
//! [`super::dns_port`], the container's own firewall sees only port 53.

use std::net::{IpAddr, Ipv4Addr};

use super::dns_port::{DNS, FIRST, LAST, OWN, with_port};
use crate::error::{Context as _, Result};
use crate::sys::firewall::{At, End, OwnChain, OwnTable, Term, Transport};

/// The address of Docker's embedded DNS server in each container's namespace.
pub const DOCKERS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));

/// The source from which the agent itself asks Docker's server.
pub const FORWARDER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 53, 11));

/// Creates the table in the network namespace of this thread. It ends with the value.
pub fn create() -> Result<OwnTable> {
    let is_agents = vec![Term::Within(End::Source, FORWARDER.into()), Term::Accept];
    let (mut sent, mut received) = (vec![is_agents.clone()], vec![is_agents]);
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
    let chain = |name, hook, priority, rules| OwnChain {
        name,
        hook,
        priority,
        is_nat: false,
        rules,
    };
    let chains = [
        chain("sent", At::Output, FIRST, sent),
        chain("received", At::Input, LAST, received),
    ];
    OwnTable::create("resolver", &[], &chains)
        .or_failed(|| "cannot create the nftables table `netpipe-resolver`".into())
}
