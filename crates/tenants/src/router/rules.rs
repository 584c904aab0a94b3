//! The nftables table of a tenant's router.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use crate::mesh::blocked;
use crate::ports::ingress;
use crate::rules::{
    DSTNAT, FILTER, RAW, ROUTER_TABLE, SRCNAT, branch, chain, closed, link, link_local, other,
    rule, table,
};
use crate::transport;
use netpipe_plan::router::names::UPLINK;
use netpipe_plan::router::{Overlay, PortMap};
use netpipe_spec::StoreId;
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::Term::{self, Accept, Drop, Masquerade, Translated, Within};
use netpipe_sys::firewall::{At, Family, Helper, NftChain, NftTable, Set, Transport, Verdict};

/// The metadata services that are not link-local: Alibaba's, Azure's, Amazon's, Google's and Oracle's.
const METADATA: [IpAddr; 5] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe)),
];

/// Azure serves DNS at the same address. Queries return, because an internal network must still stop them.
fn metadata() -> NftChain {
    let dns = |it| rule!("DNS" => Term::Port(it, Destination, 53), Term::Verdict(Verdict::Return));
    let mut rules = vec![dns(Transport::Udp), dns(Transport::Tcp)];
    rules.extend(METADATA.map(|ip| rule!("metadata" => Within(Destination, ip.into()), Drop)));
    branch("metadata", rules)
}

pub(crate) struct TableInputs<'t> {
    /// The subnets with outbound access, and those without.
    pub translated: &'t [IpNetwork],
    pub internal: &'t [IpNetwork],
    /// The address to which the router translates, if that is not its uplink's own.
    pub private: Option<Ipv4Addr>,
    pub helpers: &'t [Helper],
    pub overlay: Option<&'t Overlay>,
    pub limit: (NftChain, Set),
}

/// The rules that keep a tenant apart. Its access lists are in a table of their own, because `forward` accepts
/// answers without a look at them.
pub(crate) fn router_table(store: StoreId, inputs: TableInputs<'_>) -> NftTable {
    let TableInputs {
        translated,
        internal,
        private,
        helpers,
        overlay,
        limit: (limit, groups),
    } = inputs;
    let (from, to) = (|| link(Source, UPLINK), || link(Destination, UPLINK));
    let mut source = Vec::from_iter(overlay.and_then(transport::wanted::unchecked));
    source.extend(overlay.map(|_| ingress::exemption()));
    source.push(rule!("nobody sends as another" => Term::WrongWay, other(Source, "lo"), Drop));
    // On most kernels, a translation adjusts TCP's sequence numbers only for a helper that was set before it.
    let help = |way: Term| {
        let port = |it: &Helper| Term::Port(it.transport, Destination, it.port);
        Vec::from_iter(
            helpers
                .iter()
                .map(|it| rule!("helper" => way.clone(), port(it), Term::Help(*it))),
        )
    };
    let mut ports = help(from());
    ports.extend(Family::ALL.map(|family| {
        let by_address = false;
        rule!("published ports" => from(), PortMap { family, by_address }.dnat())
    }));
    let mut forward = Vec::from_iter(overlay.and_then(transport::wanted::sent_by_tenant));
    let mut sets = [PortMap::sets(), vec![groups]].concat();
    let (jumps, reused) = blocked::rules();
    if overlay.is_some() {
        forward.extend(jumps);
        sets.extend(Family::ALL.into_iter().flat_map(blocked::sets));
    }
    forward.extend([
        rule!("answers" => Term::Established, Accept),
        rule!("no connection" => Term::Invalid, Drop),
        rule!("published ports" => from(), Translated, Accept),
        rule!("no way in" => from(), Drop),
    ]);
    let metadata = metadata();
    forward.push(rule!("a cloud's services" => to(), Term::Jump(metadata.name)));
    for subnet in link_local() {
        forward.push(rule!("link-local addresses" => to(), Within(Destination, subnet), Drop));
    }
    for subnet in internal {
        // The client gets an error at once, as in Docker. The second rule is for a kernel that cannot reject.
        let from = || Within(Source, *subnet);
        forward
            .extend([Term::Reject, Drop].map(|end| rule!("internal network" => to(), from(), end)));
    }
    if !internal.is_empty() {
        // A container of an internal network may have a second address, from Docker's allocator.
        let allowed = |from| rule!("outbound access" => to(), Within(Source, from), Accept);
        forward.extend(translated.iter().copied().map(allowed));
        forward.extend([Term::Reject, Drop].map(|end| rule!("internal network" => to(), end)));
    }
    // A chain of NAT sees only the first packet of each connection.
    let mut translate = vec![rule!("new connections" => to(), Term::Jump(limit.name))];
    translate.extend(help(to()));
    translate.extend(private.map(|ip| rule!("outbound access" => to(), Term::Snat(ip))));
    translate.push(rule!("way out" => to(), Masquerade));
    let mut chains = vec![
        chain("source", At::Prerouting, RAW, source),
        chain("publish", At::Prerouting, DSTNAT, ports),
        chain("input", At::Input, FILTER, closed(UPLINK, "no way in")),
        chain("forward", At::Forward, FILTER, forward),
        chain("translate", At::Postrouting, SRCNAT, translate),
        limit,
        metadata,
    ];
    chains.extend(reused.into_iter().filter(|_| overlay.is_some()));
    NftTable {
        sets,
        ..table(ROUTER_TABLE, store, chains)
    }
}
