//! Closes and opens Docker's DNS server for the container whose network namespace this thread is in. That server
//! would ask public servers for netpipe's names, so the table that closes it outlasts netpipe's server.

use crate::dns::divert::{self, DISCOVERY, DOCKERS, DOCKERS_IPV4};
use crate::dns::port::{BEFORE_ENGINES, DNS, OWN};
use netpipe_base::{Context as _, Result};
use netpipe_sys::firewall::docker_dns::{self, DockersRules};
use netpipe_sys::firewall::{At, End, NftChain, NftTable, Term, Transport};
use netpipe_sys::listeners;

const TABLE: &str = "netpipe-no-fallback";

/// Closes the server behind [`divert`]'s table. A NAT chain sees no untracked packet, and its drop fails a
/// query at once.
pub fn close() -> Result<()> {
    write(divert::for_queries(BEFORE_ENGINES, &Term::Drop))
}

/// Closes the server until netpipe's comes. Queries get no error, so that clients repeat them.
pub fn close_silently() -> Result<()> {
    let to_server = Term::Within(End::Destination, DOCKERS.into());
    let rules = vec![
        divert::spare_forwarder(),
        vec![to_server, Term::Translated, Term::Drop],
    ];
    write(NftChain::base("queries", At::Input, 0, rules))
}

fn write(chain: NftChain) -> Result<()> {
    let written = NftTable::new(TABLE, "netpipe".into(), vec![chain]).write();
    written.or_failed(|| format!("cannot write the nftables table `{TABLE}`"))
}

pub fn open() -> Result<()> {
    let restored = restore_rules();
    let deleted = NftTable::delete(TABLE);
    divert::forget_queries();
    deleted
        .or_failed(|| format!("cannot delete the nftables table `{TABLE}`"))
        .and(restored)
}

/// The ports at which to ask the server; none for port 53, which the container's own rules may lead elsewhere.
pub fn choose_ports() -> Option<[u16; 2]> {
    match docker_dns::read().ok()? {
        DockersRules::Missed if close().and_then(|()| restore_rules()).is_ok() => None,
        DockersRules::Unknown => None,
        _ => find_ports(),
    }
}

/// The server's random ports of UDP and TCP.
fn find_ports() -> Option<[u16; 2]> {
    let [udp, tcp] = [Transport::Udp, Transport::Tcp].map(|transport| {
        let mut all = listeners::get_ports_at(transport, DOCKERS);
        all.retain(|port| ![DNS, OWN, DISCOVERY.port()].contains(port));
        all.last().copied()
    });
    Some([udp?, tcp?])
}

/// Removes Docker's rules, if they can be restored, which closes the server too. A failure only costs speed.
pub fn remove_rules() {
    let _ = find_ports().map(|_| docker_dns::remove(TABLE));
}

pub fn restore_rules() -> Result<()> {
    let restored = find_ports().map_or(Ok(()), |ports| docker_dns::restore(DOCKERS_IPV4, ports));
    restored.or_failed(|| "cannot restore Docker's rules for DNS".into())
}
