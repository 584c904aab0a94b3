//! The NAT rules that lead port 53 to Docker's DNS server, in the network namespace of the calling thread. They turn
//! connection tracking on for all of a container's packets.
//!
//! Source: `setupIPTable` in Docker's libnetwork/resolver_unix.go; linux/netfilter/nf_nat.h.

use std::net::Ipv4Addr;

use netlink_packet_core::NLM_F_CREATE;

use super::batch::TableBatch;
use super::{At, Layer, NftChain};
use crate::firewall::nfchain;
use crate::firewall::nfsock::{self, Nfnetlink};
use crate::firewall::rule::Family;
use crate::firewall::term::{self, End, Term, Transport};
use crate::firewall::uapi::*;
use crate::netlink::attribute::{Attributes, Writer};
use crate::netlink::{KernelResult, Request};

const CHAINS: [&str; 2] = ["DOCKER_OUTPUT", "DOCKER_POSTROUTING"];

/// The base chains that jump to those, each with its hook and priority.
const BASES: [(&str, At, i32); 2] = [
    ("OUTPUT", At::Output, -100),
    ("POSTROUTING", At::Postrouting, 100),
];

/// An empty table that says that netpipe has deleted the rules.
const MARK: &str = "netpipe-docker-dns";

/// The rules of a namespace, apart from netpipe's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DockersRules {
    /// It has them in nf_tables, and no others.
    Alone,
    Removed,
    /// They are removed, but the container has got other rules, which may need them.
    Missed,
    Unknown,
}

pub fn read() -> KernelResult<DockersRules> {
    let mut nf = Nfnetlink::open()?;
    (read_with(&mut nf), nf.close_later()).0
}

fn read_with(nf: &mut Nfnetlink) -> KernelResult<DockersRules> {
    let is_dockers = |rule: Attributes<'_>| Some(CHAINS.contains(&rule.string(NFTA_RULE_CHAIN)?));
    let rules = nf
        .table(NFPROTO_IPV4, "nat")
        .all(NFT_MSG_GETRULE, &is_dockers)?;
    let is_plain = rules.len() == 6 && rules.iter().filter(|it| **it).count() == 4;
    Ok(match (nfchain::tables(nf)?.len(), has_table(nf, MARK)?) {
        (1, _) if is_plain => DockersRules::Alone,
        (0, true) => DockersRules::Removed,
        (_, true) => DockersRules::Missed,
        (_, false) => DockersRules::Unknown,
    })
}

/// Deletes the rules if they are alone. Without them, netpipe's table `guard` goes too.
pub fn remove(guard: &str) -> KernelResult<()> {
    let mut nf = Nfnetlink::open()?;
    let (generation, found) = (nf.generation()?, read_with(&mut nf)?);
    let mut deleted =
        Vec::from_iter((found == DockersRules::Alone).then_some((NFPROTO_IPV4, "nat")));
    let is_gone = matches!(found, DockersRules::Alone | DockersRules::Removed);
    deleted.extend((is_gone && has_table(&mut nf, guard)?).then_some((NFPROTO_INET, guard)));
    let changes = deleted
        .iter()
        .map(|(family, name)| on_table(NFT_MSG_DELTABLE, *family, name));
    let changes = changes.chain([on_table(NFT_MSG_NEWTABLE, NFPROTO_INET, MARK)]);
    let done = (!deleted.is_empty()).then(|| nf.batch(generation, changes));
    nf.close_later();
    done.unwrap_or(Ok(()))
}

/// Puts the rules back, for a server with these ports of UDP and TCP.
pub fn restore(server: Ipv4Addr, ports: [u16; 2]) -> KernelResult<()> {
    let mut nf = Nfnetlink::open()?;
    if !has_table(&mut nf, MARK)? {
        return Ok(());
    }
    let address = std::net::IpAddr::from(server).into();
    let both = |(transport, port)| {
        let rule = |chain, end, from, (target, revision, range): XtTarget| {
            let expressions = |list: &mut Writer| {
                term::within(list, end, address);
                Term::Port(transport, end, from).write(list);
                Term::Count.write(list);
                // A target has the attributes of a match.
                term::expression(list, "target", |data| {
                    data.string(NFTA_TARGET_NAME, target);
                    data.be32(NFTA_MATCH_REV, revision);
                    data.put(NFTA_MATCH_INFO, &range);
                });
            };
            nfsock::change(NFT_MSG_NEWRULE, NLM_F_CREATE, NFPROTO_IPV4, |it| {
                it.string(NFTA_TABLE, "nat");
                it.string(NFTA_RULE_CHAIN, chain);
                it.nest(NFTA_RULE_EXPRESSIONS, expressions);
            })
        };
        [
            rule(CHAINS[0], End::Destination, 53, dnat_to(server, port)),
            rule(CHAINS[1], End::Source, port, snat_to(53)),
        ]
    };
    let mut changes = vec![on_table(NFT_MSG_DELTABLE, NFPROTO_INET, MARK)];
    // Docker writes new rules when it restarts.
    if nf
        .table(NFPROTO_IPV4, "nat")
        .chain(CHAINS[0], &|_| Some(()))?
        .is_none()
    {
        changes.push(on_table(NFT_MSG_NEWTABLE, NFPROTO_IPV4, "nat"));
        for (chain, (base, at, priority)) in CHAINS.into_iter().zip(BASES) {
            let mut batch = TableBatch::new(Layer::Ip, "nat");
            let like = NftChain {
                is_nat: true,
                ..NftChain::base(base, at, priority, Vec::new())
            };
            batch.new_chain(chain, None, None);
            batch.new_chain(base, Some(&like), None);
            let to_server =
                Term::Header(End::Destination.offset(Family::V4), server.octets().into());
            batch.new_rule(base, &[to_server, Term::Count, Term::Jump(chain)], None);
            changes.extend(batch.requests);
        }
        changes.extend(
            [Transport::Udp, Transport::Tcp]
                .into_iter()
                .zip(ports)
                .flat_map(both),
        );
    }
    let done = nf.batch(0, changes.into_iter());
    nf.close_later();
    done
}

/// A target's name, revision and data. iptables can list only the revisions that it writes.
type XtTarget = (&'static str, u32, Vec<u8>);

/// With a `struct nf_nat_range2` whose flags say that it has an address and a port.
fn dnat_to(address: Ipv4Addr, port: u16) -> XtTarget {
    let (address, ports) = (
        [&address.octets()[..], &[0; 12]].concat(),
        port.to_be_bytes().repeat(2),
    );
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

/// With a `struct nf_nat_ipv4_multi_range_compat` of one range that has only a port.
fn snat_to(port: u16) -> XtTarget {
    let head = [1, 2, 0, 0].map(u32::to_ne_bytes).concat();
    (
        "SNAT",
        0,
        [head, port.to_be_bytes().repeat(2), vec![0; 4]].concat(),
    )
}

fn on_table(kind: u16, family: u8, name: &str) -> Request {
    nfsock::change(kind, 0, family, |body| body.string(NFTA_TABLE, name))
}

fn has_table(nf: &mut Nfnetlink, name: &str) -> KernelResult<bool> {
    Ok(nf.table(NFPROTO_INET, name).head(&|_| Some(()))?.is_some())
}
