//! Removes and restores the NAT rules that redirect port 53 to Docker's embedded DNS server, in the
//! calling thread's network namespace.
//!
//! Docker's server listens on random ports of `127.0.0.11` inside a container, and four NAT rules
//! make it appear on port 53. These rules turn on connection tracking for all of the container's
//! packets, which slows each of them. When netpipe answers the container's DNS queries itself, the
//! rules are not needed, so it deletes Docker's `nat` table.
//!
//! That is safe only if nobody else has rules in the container, since those might rely on Docker's.
//! An empty table, `netpipe-docker-dns`, is the *marker* that notes the deletion.
//!
//! When netpipe's DNS server stops, or the container gets rules of its own, `restore_nat_rules`
//! writes Docker's rules again, in a form that `iptables` can list.
//!
//! Source: `setupIPTable` in Docker's libnetwork/resolver_unix.go; linux/netfilter/nf_nat.h.

use std::net::Ipv4Addr;

use netlink_packet_core::NLM_F_CREATE;

use super::batch::TableBatch;
use super::{NfHook, NftChain, NftFamily};
use crate::firewall::accept_rule::IpFamily;
use crate::firewall::base_chains;
use crate::firewall::nfnetlink::{self, NfnetlinkSocket};
use crate::firewall::nft_expr::{self, L4Protocol, NftExpr, PacketSide};
use crate::firewall::uapi::*;
use crate::netlink::attribute::{AttributeReader, AttributeWriter};
use crate::netlink::{KernelResult, NetlinkRequest};

const DOCKER_OUTPUT_CHAIN: &str = "DOCKER_OUTPUT";
const DOCKER_POSTROUTING_CHAIN: &str = "DOCKER_POSTROUTING";
const DOCKER_DNS_CHAINS: [&str; 2] = [DOCKER_OUTPUT_CHAIN, DOCKER_POSTROUTING_CHAIN];

/// The number of rules in Docker's DNS chains: one for UDP and one for TCP in each chain.
const DOCKER_DNS_RULE_COUNT: usize = 4;

const DNS_PORT: u16 = 53;

// The flags of a NAT range (linux/netfilter/nf_nat.h).
const NF_NAT_RANGE_MAP_IPS: u32 = 1;
const NF_NAT_RANGE_PROTO_SPECIFIED: u32 = 2;

/// The base chains that jump to Docker's DNS chains, each with its hook and priority.
const NAT_BASE_CHAINS: [(&str, NfHook, i32); 2] =
    [("OUTPUT", NfHook::Output, -100), ("POSTROUTING", NfHook::Postrouting, 100)];

/// The name of an empty table that records that netpipe has deleted Docker's DNS rules.
const RULES_REMOVED_MARKER_TABLE: &str = "netpipe-docker-dns";

/// The state of Docker's DNS NAT rules in a namespace, ignoring netpipe's own tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DockerDnsNatRemovalState {
    /// The namespace has Docker's DNS rules in nf_tables, and no other rules.
    OnlyDockerRules,
    /// netpipe has removed Docker's DNS rules, and no other program has a table in the namespace.
    Removed,
    /// netpipe has removed Docker's DNS rules, but another program has since added a table, whose
    /// rules may depend on the removed ones.
    RemovedButNeeded,
    /// netpipe has not removed Docker's DNS rules, and will not: they are missing, or the namespace
    /// also has other rules.
    Unknown,
}

/// Finds out whether Docker's DNS rules are in this namespace, and whether it is safe for them to
/// be absent.
pub fn read_nat_removal_state() -> KernelResult<DockerDnsNatRemovalState> {
    let mut nf = NfnetlinkSocket::open()?;
    let state = read_nat_removal_state_on_socket(&mut nf);
    nf.close_in_background();
    state
}

fn read_nat_removal_state_on_socket(
    nf: &mut NfnetlinkSocket,
) -> KernelResult<DockerDnsNatRemovalState> {
    let has_only_docker_rules = has_only_docker_dns_rules(nf)?;
    let foreign_table_count = base_chains::list_foreign_tables(nf)?.len();
    let was_removed = has_inet_table_named(nf, RULES_REMOVED_MARKER_TABLE)?;

    // Docker's `nat` table is itself a foreign table, that is, not netpipe's.
    let is_nat_the_only_foreign_table = foreign_table_count == 1;
    // Docker's rules are tested before the marker, because Docker recreates them when it restarts,
    // and the marker may then be stale.
    Ok(if has_only_docker_rules && is_nat_the_only_foreign_table {
        DockerDnsNatRemovalState::OnlyDockerRules
    } else if !was_removed {
        DockerDnsNatRemovalState::Unknown
    } else if foreign_table_count == 0 {
        DockerDnsNatRemovalState::Removed
    } else {
        DockerDnsNatRemovalState::RemovedButNeeded
    })
}

/// Returns whether the `nat` table has Docker's DNS rules and no others.
fn has_only_docker_dns_rules(nf: &mut NfnetlinkSocket) -> KernelResult<bool> {
    let parse_chain = |rule: AttributeReader<'_>| rule.find_str(NFTA_RULE_CHAIN).map(str::to_owned);
    let chain_of_each_rule =
        nf.table_reader(NFPROTO_IPV4, "nat").list_objects(NFT_MSG_GETRULE, &parse_chain)?;

    let dns_rule_count = chain_of_each_rule
        .iter()
        .filter(|chain| DOCKER_DNS_CHAINS.contains(&chain.as_str()))
        .count();
    // Besides the rules in its own chains, Docker has one jump in each base chain.
    let jump_count = NAT_BASE_CHAINS.len();
    Ok(dns_rule_count == DOCKER_DNS_RULE_COUNT
        && chain_of_each_rule.len() == dns_rule_count + jump_count)
}

/// Deletes Docker's DNS NAT rules, if no other program has rules in the namespace.
///
/// `guard_table` names a table of netpipe's that keeps queries from reaching Docker's server
/// through those rules. That table is deleted too, if the namespace is left without Docker's rules
/// or any other program's table.
pub fn remove_nat_rules(guard_table: &str) -> KernelResult<()> {
    let mut nf = NfnetlinkSocket::open()?;
    // Note the ruleset's change counter before looking at the rules. If another program changes
    // them in the meantime, the commit fails instead of deleting that program's rules.
    let generation = nf.get_ruleset_generation()?;
    let state = read_nat_removal_state_on_socket(&mut nf)?;

    let mut changes = Vec::new();
    if state == DockerDnsNatRemovalState::OnlyDockerRules {
        changes.push(build_delete_table_request(NFPROTO_IPV4, "nat"));
    }
    let leaves_no_foreign_table = matches!(
        state,
        DockerDnsNatRemovalState::OnlyDockerRules | DockerDnsNatRemovalState::Removed
    );
    if leaves_no_foreign_table && has_inet_table_named(&mut nf, guard_table)? {
        changes.push(build_delete_table_request(NFPROTO_INET, guard_table));
    }

    // Any deletion is committed together with the marker table, on which `restore_nat_rules`
    // relies.
    let result = if changes.is_empty() {
        Ok(())
    } else {
        changes.push(build_add_table_request(NFPROTO_INET, RULES_REMOVED_MARKER_TABLE));
        nf.commit_batch(generation, changes.into_iter())
    };
    nf.close_in_background();
    result
}

/// Restores Docker's DNS rules if netpipe has removed them. `ports` are the UDP and the TCP port on
/// which the DNS `server` listens.
pub fn restore_nat_rules(server: Ipv4Addr, ports: [u16; 2]) -> KernelResult<()> {
    let mut nf = NfnetlinkSocket::open()?;
    if !has_inet_table_named(&mut nf, RULES_REMOVED_MARKER_TABLE)? {
        return Ok(());
    }

    let mut changes = vec![build_delete_table_request(NFPROTO_INET, RULES_REMOVED_MARKER_TABLE)];
    // Docker recreates the rules when it restarts, so add them only if they are still missing.
    let mut nat_table = nf.table_reader(NFPROTO_IPV4, "nat");
    let has_docker_chain = nat_table.get_chain(DOCKER_OUTPUT_CHAIN, &|_| Some(()))?.is_some();
    if !has_docker_chain {
        let [udp_port, tcp_port] = ports;
        changes.push(build_add_table_request(NFPROTO_IPV4, "nat"));
        changes.extend(build_docker_dns_chain_requests(server));
        changes.extend(build_dns_dnat_and_snat_requests(server, L4Protocol::Udp, udp_port));
        changes.extend(build_dns_dnat_and_snat_requests(server, L4Protocol::Tcp, tcp_port));
    }

    let any_generation = 0;
    let result = nf.commit_batch(any_generation, changes.into_iter());
    nf.close_in_background();
    result
}

/// Builds the requests for Docker's DNS chains, and for the base chains that jump to them.
fn build_docker_dns_chain_requests(server: Ipv4Addr) -> Vec<NetlinkRequest> {
    let mut batch = TableBatch::new(NftFamily::Ip, "nat");
    for (docker_chain, (build_hooked_base_chain, hook, priority)) in
        DOCKER_DNS_CHAINS.into_iter().zip(NAT_BASE_CHAINS)
    {
        let template = NftChain {
            is_nat: true,
            ..NftChain::new_filter_base_chain(build_hooked_base_chain, hook, priority, Vec::new())
        };
        let no_hook = None;
        let no_device = None;
        batch.queue_chain_creation(docker_chain, no_hook, no_device);
        batch.queue_chain_creation(build_hooked_base_chain, Some(&template), no_device);

        let offset = PacketSide::Destination.address_offset_in_ip_header(IpFamily::V4);
        let to_server = NftExpr::Header(offset, server.octets().into());
        batch.add_rule(
            build_hooked_base_chain,
            &[to_server, NftExpr::Count, NftExpr::Jump(docker_chain)],
            None,
        );
    }
    batch.requests
}

/// Builds the requests for one protocol's two rules: queries to port 53 go to the server's `port`,
/// and packets from that port appear to come from port 53.
fn build_dns_dnat_and_snat_requests(
    server: Ipv4Addr,
    transport: L4Protocol,
    port: u16,
) -> [NetlinkRequest; 2] {
    let address = std::net::IpAddr::from(server).into();
    // Each rule matches the server's address and a port, both on the given `side` of the packet.
    let build_rule = |chain: &str, side: PacketSide, matched_port: u16, target: XtTarget| {
        nfnetlink::build_acked_nft_request(NFT_MSG_NEWRULE, NLM_F_CREATE, NFPROTO_IPV4, |body| {
            body.put_str(NFTA_TABLE, "nat");
            body.put_str(NFTA_RULE_CHAIN, chain);
            body.put_nested(NFTA_RULE_EXPRESSIONS, |attrs| {
                nft_expr::emit_subnet_match(attrs, side, address);
                NftExpr::Port(transport, side, matched_port).encode(attrs);
                NftExpr::Count.encode(attrs);
                target.encode(attrs);
            });
        })
    };

    let dnat = build_dnat_target(server, port);
    let snat = build_snat_target(DNS_PORT);
    [
        build_rule(DOCKER_OUTPUT_CHAIN, PacketSide::Destination, DNS_PORT, dnat),
        build_rule(DOCKER_POSTROUTING_CHAIN, PacketSide::Source, port, snat),
    ]
}

/// An xtables target, such as DNAT: an action in iptables' own binary form, wrapped in an nf_tables
/// rule.
struct XtTarget {
    name: &'static str,
    /// The version of the layout of `info`. iptables can list only the revisions that it writes
    /// itself.
    revision: u32,
    /// The target's options, as the bytes of a C struct.
    info: Vec<u8>,
}

impl XtTarget {
    fn encode(&self, attrs: &mut AttributeWriter) {
        // A target expression uses the same attribute numbers as a match.
        nft_expr::emit_named_expr_element(attrs, "target", |data| {
            data.put_str(NFTA_TARGET_NAME, self.name);
            data.put_be32(NFTA_MATCH_REV, self.revision);
            data.put(NFTA_MATCH_INFO, &self.info);
        });
    }
}

/// Builds a DNAT target, whose data is a `struct nf_nat_range2` with one address and one port.
fn build_dnat_target(address: Ipv4Addr, port: u16) -> XtTarget {
    let flags = NF_NAT_RANGE_MAP_IPS | NF_NAT_RANGE_PROTO_SPECIFIED;
    // An address field has room for IPv6.
    let mut address_field = [0_u8; 16];
    address_field[..4].copy_from_slice(&address.octets());

    let mut info = flags.to_ne_bytes().to_vec();
    info.extend(address_field); // min_addr
    info.extend(address_field); // max_addr
    info.extend(port.to_be_bytes()); // min_proto
    info.extend(port.to_be_bytes()); // max_proto
    info.extend([0; 8]); // base_proto, and padding to a multiple of 8 bytes
    XtTarget { name: "DNAT", revision: 2, info }
}

/// Builds an SNAT target, whose data is a `struct nf_nat_ipv4_multi_range_compat` with one range
/// that has only a port.
fn build_snat_target(port: u16) -> XtTarget {
    let range_count = 1_u32;
    let mut info = range_count.to_ne_bytes().to_vec();
    info.extend(NF_NAT_RANGE_PROTO_SPECIFIED.to_ne_bytes()); // flags
    info.extend([0; 8]); // min_ip and max_ip
    info.extend(port.to_be_bytes()); // min
    info.extend(port.to_be_bytes()); // max
    info.extend([0; 4]); // padding to a multiple of 8 bytes
    XtTarget { name: "SNAT", revision: 0, info }
}

fn build_add_table_request(family: u8, name: &str) -> NetlinkRequest {
    nfnetlink::build_acked_nft_request(NFT_MSG_NEWTABLE, 0, family, |body| {
        body.put_str(NFTA_TABLE, name);
    })
}

fn build_delete_table_request(family: u8, name: &str) -> NetlinkRequest {
    nfnetlink::build_acked_nft_request(NFT_MSG_DELTABLE, 0, family, |body| {
        body.put_str(NFTA_TABLE, name);
    })
}

fn has_inet_table_named(nf: &mut NfnetlinkSocket, name: &str) -> KernelResult<bool> {
    Ok(nf.table_reader(NFPROTO_INET, name).get_table(&|_| Some(()))?.is_some())
}
