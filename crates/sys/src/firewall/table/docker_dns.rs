//! Removes and restores the NAT rules that redirect port 53 to Docker's embedded DNS server, in the
//! calling thread's network namespace. These rules turn on connection tracking for all of a
//! container's packets.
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
const NAT_BASE_CHAINS: [(&str, NfHook, i32); 2] = [
    ("OUTPUT", NfHook::Output, -100),
    ("POSTROUTING", NfHook::Postrouting, 100),
];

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

pub fn read_nat_removal_state() -> KernelResult<DockerDnsNatRemovalState> {
    let mut nf = NfnetlinkSocket::open()?;
    let state = read_nat_removal_state_on_socket(&mut nf);
    nf.close_in_background();
    state
}

fn read_nat_removal_state_on_socket(
    nf: &mut NfnetlinkSocket,
) -> KernelResult<DockerDnsNatRemovalState> {
    let is_docker_rule = |rule: AttributeReader<'_>| {
        Some(DOCKER_DNS_CHAINS.contains(&rule.find_str(NFTA_RULE_CHAIN)?))
    };
    let rules = nf
        .table_reader(NFPROTO_IPV4, "nat")
        .list_objects(NFT_MSG_GETRULE, &is_docker_rule)?;
    // Besides the rules in its own chains, Docker has one jump in each base chain.
    let dns_rule_count = rules.iter().filter(|is_docker| **is_docker).count();
    let has_only_docker_rules = dns_rule_count == DOCKER_DNS_RULE_COUNT
        && rules.len() == DOCKER_DNS_RULE_COUNT + NAT_BASE_CHAINS.len();

    let foreign_table_count = base_chains::list_foreign_tables(nf)?.len();
    let was_removed = has_inet_table_named(nf, RULES_REMOVED_MARKER_TABLE)?;
    Ok(if has_only_docker_rules && foreign_table_count == 1 {
        DockerDnsNatRemovalState::OnlyDockerRules
    } else if !was_removed {
        DockerDnsNatRemovalState::Unknown
    } else if foreign_table_count == 0 {
        DockerDnsNatRemovalState::Removed
    } else {
        DockerDnsNatRemovalState::RemovedButNeeded
    })
}

/// Deletes Docker's DNS NAT rules, if they are the only foreign rules in the namespace. Also
/// deletes netpipe's table named `guard`, if the namespace is left without Docker's rules or any
/// other program's table.
pub fn remove_nat_rules(guard: &str) -> KernelResult<()> {
    let mut nf = NfnetlinkSocket::open()?;
    let generation = nf.get_ruleset_generation()?;
    let state = read_nat_removal_state_on_socket(&mut nf)?;

    let mut tables_to_delete = Vec::new();
    if state == DockerDnsNatRemovalState::OnlyDockerRules {
        tables_to_delete.push((NFPROTO_IPV4, "nat"));
    }
    let will_be_removed = matches!(
        state,
        DockerDnsNatRemovalState::OnlyDockerRules | DockerDnsNatRemovalState::Removed
    );
    if will_be_removed && has_inet_table_named(&mut nf, guard)? {
        tables_to_delete.push((NFPROTO_INET, guard));
    }

    let add_marker =
        build_new_or_del_table_request(NFT_MSG_NEWTABLE, NFPROTO_INET, RULES_REMOVED_MARKER_TABLE);
    let changes = tables_to_delete
        .iter()
        .map(|(family, name)| build_new_or_del_table_request(NFT_MSG_DELTABLE, *family, name))
        .chain([add_marker]);

    let result = if tables_to_delete.is_empty() {
        Ok(())
    } else {
        nf.commit_batch(generation, changes)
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

    let mut changes = vec![build_new_or_del_table_request(
        NFT_MSG_DELTABLE,
        NFPROTO_INET,
        RULES_REMOVED_MARKER_TABLE,
    )];
    // Docker recreates the rules when it restarts, so add them only if they are still missing.
    let mut nat_table = nf.table_reader(NFPROTO_IPV4, "nat");
    if nat_table
        .get_chain(DOCKER_OUTPUT_CHAIN, &|_| Some(()))?
        .is_none()
    {
        changes.push(build_new_or_del_table_request(
            NFT_MSG_NEWTABLE,
            NFPROTO_IPV4,
            "nat",
        ));
        changes.extend(build_chain_requests(server));
        for (transport, port) in [L4Protocol::Udp, L4Protocol::Tcp].into_iter().zip(ports) {
            changes.extend(build_rule_requests(server, transport, port));
        }
    }

    let result = nf.commit_batch(0, changes.into_iter());
    nf.close_in_background();
    result
}

/// Builds the requests for Docker's DNS chains, and for the base chains that jump to them.
fn build_chain_requests(server: Ipv4Addr) -> Vec<NetlinkRequest> {
    let mut batch = TableBatch::new(NftFamily::Ip, "nat");
    for (chain, (base, hook, priority)) in DOCKER_DNS_CHAINS.into_iter().zip(NAT_BASE_CHAINS) {
        let template = NftChain {
            is_nat: true,
            ..NftChain::new_base(base, hook, priority, Vec::new())
        };
        batch.add_chain(chain, None, None);
        batch.add_chain(base, Some(&template), None);

        let offset = PacketSide::Destination.ip_header_offset(IpFamily::V4);
        let to_server = NftExpr::Header(offset, server.octets().into());
        batch.add_rule(
            base,
            &[to_server, NftExpr::Count, NftExpr::Jump(chain)],
            None,
        );
    }
    batch.requests
}

/// Builds the requests for one protocol's two rules: queries to port 53 go to the server's `port`,
/// and packets from that port appear to come from port 53.
fn build_rule_requests(server: Ipv4Addr, transport: L4Protocol, port: u16) -> [NetlinkRequest; 2] {
    let address = std::net::IpAddr::from(server).into();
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

/// An xtables target, such as DNAT.
struct XtTarget {
    name: &'static str,
    /// The version of the layout of `info`. iptables can list only the revisions that it writes
    /// itself.
    revision: u32,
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
    let flags = (NF_NAT_RANGE_MAP_IPS | NF_NAT_RANGE_PROTO_SPECIFIED).to_ne_bytes();
    let address_range = [&address.octets()[..], &[0; 12]].concat().repeat(2);
    let port_range = port.to_be_bytes().repeat(2);
    XtTarget {
        name: "DNAT",
        revision: 2,
        info: [&flags[..], &address_range, &port_range, &[0; 8]].concat(),
    }
}

/// Builds an SNAT target, whose data is a `struct nf_nat_ipv4_multi_range_compat` with one range
/// that has only a port.
fn build_snat_target(port: u16) -> XtTarget {
    let range_count = 1;
    let header = [range_count, NF_NAT_RANGE_PROTO_SPECIFIED, 0, 0]
        .map(u32::to_ne_bytes)
        .concat();
    XtTarget {
        name: "SNAT",
        revision: 0,
        info: [header, port.to_be_bytes().repeat(2), vec![0; 4]].concat(),
    }
}

fn build_new_or_del_table_request(kind: u16, family: u8, name: &str) -> NetlinkRequest {
    nfnetlink::build_acked_nft_request(kind, 0, family, |body| body.put_str(NFTA_TABLE, name))
}

fn has_inet_table_named(nf: &mut NfnetlinkSocket, name: &str) -> KernelResult<bool> {
    Ok(nf
        .table_reader(NFPROTO_INET, name)
        .get_table(&|_| Some(()))?
        .is_some())
}
