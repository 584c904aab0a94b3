//! Keeps a container's DNS queries away from Docker's embedded server while netpipe answers them
//! instead. Everything here acts in the calling thread's network namespace.
//!
//! Docker's server would pass a query for one of netpipe's names on to public servers, whenever
//! netpipe's server is not there to take it. So it is blocked, in one of three ways.
//!
//! Until netpipe's server is ready, `silently_drop_embedded_dns_queries` drops the queries
//! silently, so that clients retry them. `make_embedded_dns_fail_fast` makes a query fail at once
//! if it is not diverted to netpipe. Both functions write netpipe's own table,
//! `netpipe-no-fallback`, which stays in place even when netpipe's server stops.
//!
//! The third way, `remove_docker_nat_rules`, is for speed. Docker's NAT rules translate port 53 to
//! the random ports of its server. Without them, netpipe has to find those ports to ask Docker's
//! server itself, and the rules are restored when they are needed. `unblock_embedded_dns` undoes
//! all three.

use crate::dns::divert::{self, DISCOVERY_API_ADDR, DOCKER_DNS_IP, DOCKER_DNS_IPV4};
use crate::dns::port_redirect::{DNS_PORT, NETPIPE_DNS_PORT, PRIORITY_BEFORE_ENGINE_NAT};
use netpipe_base::{Result, ResultExt as _};
use netpipe_sys::firewall::docker_dns::{self, DockerDnsNatRemovalState};
use netpipe_sys::firewall::{L4Protocol, NfHook, NftChain, NftExpr, NftTable, PacketSide};
use netpipe_sys::listeners;

const NO_FALLBACK_TABLE: &str = "netpipe-no-fallback";

/// Blocks Docker's DNS server for the queries that [`divert`]'s table does not redirect to netpipe.
///
/// The drop rule is in a NAT chain. Redirected packets skip that chain, because they are untracked
/// or already translated. A drop there makes a query fail immediately.
pub fn make_embedded_dns_fail_fast() -> Result<()> {
    write_dns_blocking_nft_table(divert::build_query_nat_chain(
        PRIORITY_BEFORE_ENGINE_NAT,
        &NftExpr::Drop,
    ))
}

/// Blocks Docker's DNS server until netpipe's server is ready. Queries are dropped without an
/// error, so that clients retry them.
pub fn silently_drop_embedded_dns_queries() -> Result<()> {
    let to_server = NftExpr::Within(PacketSide::Destination, DOCKER_DNS_IP.into());
    let was_translated_by_docker = NftExpr::Translated;
    let rules = vec![
        divert::build_accept_rule_for_own_queries(),
        vec![to_server, was_translated_by_docker, NftExpr::Drop],
    ];
    let filter_priority = 0;
    write_dns_blocking_nft_table(NftChain::new_filter_base_chain(
        "queries",
        NfHook::Input,
        filter_priority,
        rules,
    ))
}

fn write_dns_blocking_nft_table(chain: NftChain) -> Result<()> {
    let result =
        NftTable::new(NO_FALLBACK_TABLE, "netpipe".into(), vec![chain]).create_or_replace();
    result.or_fail_with(|| format!("cannot write the nftables table `{NO_FALLBACK_TABLE}`"))
}

/// Restores Docker's NAT rules and deletes the blocking table. Attempts both even if one fails.
pub fn unblock_embedded_dns() -> Result<()> {
    let restored = restore_docker_nat_rules();
    let deleted = NftTable::delete(NO_FALLBACK_TABLE);
    divert::delete_dns_conntrack_flows();
    deleted
        .or_fail_with(|| format!("cannot delete the nftables table `{NO_FALLBACK_TABLE}`"))
        .and(restored)
}

/// Returns the UDP and TCP ports, in that order, at which netpipe must query Docker's DNS server.
/// First restores Docker's NAT rules if they were removed but are needed.
///
/// `None` means that netpipe must use port 53, which Docker's or the container's own rules
/// translate. That is also the answer if the state of the rules or the ports cannot be read.
pub fn restore_nat_or_find_dns_ports() -> Option<[u16; 2]> {
    let uses_port_53 = match docker_dns::read_nat_removal_state().ok()? {
        DockerDnsNatRemovalState::Unknown => true,
        DockerDnsNatRemovalState::RemovedButNeeded => {
            block_docker_dns_then_restore_its_nat().is_ok()
        }
        _ => false,
    };
    if uses_port_53 {
        return None;
    }
    find_embedded_dns_ports()
}

fn block_docker_dns_then_restore_its_nat() -> Result<()> {
    // Block the server first, because the restored rules would let queries reach it.
    make_embedded_dns_fail_fast()?;
    restore_docker_nat_rules()
}

/// Returns the random UDP and TCP ports on which Docker's DNS server listens.
fn find_embedded_dns_ports() -> Option<[u16; 2]> {
    let udp_port = find_embedded_dns_port(L4Protocol::Udp);
    let tcp_port = find_embedded_dns_port(L4Protocol::Tcp);
    Some([udp_port?, tcp_port?])
}

/// Returns a port that is bound on the address of Docker's DNS server and is not one of netpipe's.
fn find_embedded_dns_port(transport: L4Protocol) -> Option<u16> {
    let netpipe_ports = [DNS_PORT, NETPIPE_DNS_PORT, DISCOVERY_API_ADDR.port()];
    let mut ports = listeners::list_ports_bound_to_address(transport, DOCKER_DNS_IP);
    ports.retain(|port| !netpipe_ports.contains(port));
    ports.last().copied()
}

/// Removes Docker's NAT rules for DNS, provided that they can be restored later. This also blocks
/// Docker's DNS server. A failure only costs speed.
pub fn remove_docker_nat_rules() {
    if find_embedded_dns_ports().is_some() {
        let _ = docker_dns::remove_nat_rules(NO_FALLBACK_TABLE);
    }
}

/// Restores the rules that [`remove_docker_nat_rules`] removed. Does nothing if Docker's server is
/// not listening.
fn restore_docker_nat_rules() -> Result<()> {
    let Some(ports) = find_embedded_dns_ports() else {
        return Ok(());
    };
    docker_dns::restore_nat_rules(DOCKER_DNS_IPV4, ports)
        .or_fail_with(|| "cannot restore Docker's rules for DNS".into())
}
