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

const DOCKER_DNS_CHAINS: [&str; 2] = ["DOCKER_OUTPUT", "DOCKER_POSTROUTING"];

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
    Removed,
    /// netpipe has removed the rules, but the container has since added other rules, which may
    /// depend on them.
    RemovedButNeeded,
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
    let has_only_docker_rules =
        rules.len() == 6 && rules.iter().filter(|is_docker| **is_docker).count() == 4;

    Ok(
        match (
            base_chains::list_foreign_tables(nf)?.len(),
            has_inet_table_named(nf, RULES_REMOVED_MARKER_TABLE)?,
        ) {
            (1, _) if has_only_docker_rules => DockerDnsNatRemovalState::OnlyDockerRules,
            (0, true) => DockerDnsNatRemovalState::Removed,
            (_, true) => DockerDnsNatRemovalState::RemovedButNeeded,
            (_, false) => DockerDnsNatRemovalState::Unknown,
        },
    )
}

/// Deletes Docker's DNS rules if the namespace has no other rules. If the DNS rules are deleted now
/// or were deleted earlier, also deletes netpipe's table named `guard`.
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

/// Restores Docker's DNS rules, for a DNS server that listens on these UDP and TCP `ports`.
pub fn restore_nat_rules(server: Ipv4Addr, ports: [u16; 2]) -> KernelResult<()> {
    let mut nf = NfnetlinkSocket::open()?;
    if !has_inet_table_named(&mut nf, RULES_REMOVED_MARKER_TABLE)? {
        return Ok(());
    }

    let address = std::net::IpAddr::from(server).into();
    let build_rules_for = |(transport, port)| {
        let build_rule = |chain, side, matched_port, (target, revision, range): XtTarget| {
            let expressions = |attrs: &mut AttributeWriter| {
                nft_expr::emit_subnet_match(attrs, side, address);
                NftExpr::Port(transport, side, matched_port).encode(attrs);
                NftExpr::Count.encode(attrs);
                // A target expression uses the same attribute numbers as a match.
                nft_expr::emit_named_expr_element(attrs, "target", |data| {
                    data.put_str(NFTA_TARGET_NAME, target);
                    data.put_be32(NFTA_MATCH_REV, revision);
                    data.put(NFTA_MATCH_INFO, &range);
                });
            };
            nfnetlink::build_acked_nft_request(
                NFT_MSG_NEWRULE,
                NLM_F_CREATE,
                NFPROTO_IPV4,
                |body| {
                    body.put_str(NFTA_TABLE, "nat");
                    body.put_str(NFTA_RULE_CHAIN, chain);
                    body.put_nested(NFTA_RULE_EXPRESSIONS, expressions);
                },
            )
        };
        [
            build_rule(
                DOCKER_DNS_CHAINS[0],
                PacketSide::Destination,
                53,
                build_dnat_target(server, port),
            ),
            build_rule(
                DOCKER_DNS_CHAINS[1],
                PacketSide::Source,
                port,
                build_snat_target(53),
            ),
        ]
    };

    let mut changes = vec![build_new_or_del_table_request(
        NFT_MSG_DELTABLE,
        NFPROTO_INET,
        RULES_REMOVED_MARKER_TABLE,
    )];
    // Docker recreates the rules when it restarts, so add them only if they are still missing.
    if nf
        .table_reader(NFPROTO_IPV4, "nat")
        .get_chain(DOCKER_DNS_CHAINS[0], &|_| Some(()))?
        .is_none()
    {
        changes.push(build_new_or_del_table_request(
            NFT_MSG_NEWTABLE,
            NFPROTO_IPV4,
            "nat",
        ));
        for (chain, (base, hook, priority)) in DOCKER_DNS_CHAINS.into_iter().zip(NAT_BASE_CHAINS) {
            let mut batch = TableBatch::new(NftFamily::Ip, "nat");
            let template = NftChain {
                is_nat: true,
                ..NftChain::new_base(base, hook, priority, Vec::new())
            };
            batch.add_chain(chain, None, None);
            batch.add_chain(base, Some(&template), None);
            let to_server = NftExpr::Header(
                PacketSide::Destination.ip_header_offset(IpFamily::V4),
                server.octets().into(),
            );
            batch.add_rule(
                base,
                &[to_server, NftExpr::Count, NftExpr::Jump(chain)],
                None,
            );
            changes.extend(batch.requests);
        }
        changes.extend(
            [L4Protocol::Udp, L4Protocol::Tcp]
                .into_iter()
                .zip(ports)
                .flat_map(build_rules_for),
        );
    }

    let result = nf.commit_batch(0, changes.into_iter());
    nf.close_in_background();
    result
}

/// An xtables target's name, revision and data. iptables can list only the revisions that it writes
/// itself.
type XtTarget = (&'static str, u32, Vec<u8>);

/// Builds a DNAT target, whose data is a `struct nf_nat_range2` flagged as having an address and a
/// port.
fn build_dnat_target(address: Ipv4Addr, port: u16) -> XtTarget {
    let address = [&address.octets()[..], &[0; 12]].concat();
    let ports = port.to_be_bytes().repeat(2);
    (
        "DNAT",
        2,
        [
            &3_u32.to_ne_bytes()[..],
            &address,
            &address,
            &ports,
            &[0; 8],
        ]
        .concat(),
    )
}

/// Builds an SNAT target, whose data is a `struct nf_nat_ipv4_multi_range_compat` with one range
/// that has only a port.
fn build_snat_target(port: u16) -> XtTarget {
    let header = [1, 2, 0, 0].map(u32::to_ne_bytes).concat();
    (
        "SNAT",
        0,
        [header, port.to_be_bytes().repeat(2), vec![0; 4]].concat(),
    )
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
