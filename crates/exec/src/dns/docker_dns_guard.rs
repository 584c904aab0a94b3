//! Closes Docker's DNS server in a container whose list `out` restricts names, or whose tenant has an exit. That
//! server asks a resolver on the host's loopback from the host's namespace, where neither applies.
//!
//! The server listens at 127.0.0.11, at a random port for each of UDP and TCP, to which Docker translates port 53.
//! So a packet that still has port 53 at the input is one that [`crate::dns::divert`] brings to netpipe. The
//! server has no exemption, because a container can send with any source address or mark that netpipe could use.
//!
//! The table outlasts netpipe's server. Several targets may share a namespace, so a set names the links that need it.

use std::collections::BTreeSet;

use crate::dns::divert::{DISCOVERY_API_ADDR, DOCKER_DNS_IP};
use crate::dns::port_redirect::{DNS_PORT, NETPIPE_DNS_PORT};
use crate::dry_run;
use netpipe_base::{Result, ResultExt as _};
use netpipe_spec::IfName;
use netpipe_sys::firewall::{
    L4Protocol, NfHook, NftChain, NftDataType, NftExpr, NftFamily, NftRule, NftSet, NftTable,
    NftTableSnapshot, NftValue, PacketSide, SetElement,
};
use netpipe_sys::netns::Netns;

const DNS_GUARD_TABLE: &str = "netpipe-dns-guard";

/// The links that need the table, each by its port in the router or on a bridge.
const GUARDED_LINKS_SET: &str = "links";

fn link_to_set_element(port: &IfName) -> SetElement {
    SetElement::new(GUARDED_LINKS_SET, &[NftValue::Link(port.to_string())], &[])
}

fn build_docker_dns_reject_table(elements: BTreeSet<SetElement>) -> NftTable {
    let mut rules = Vec::new();
    for (transport, refusal) in [
        (L4Protocol::Udp, NftExpr::Prohibit),
        (L4Protocol::Tcp, NftExpr::Reset),
    ] {
        let rule = |why, rest: &[NftExpr]| {
            let to_server = NftExpr::Within(PacketSide::Destination, DOCKER_DNS_IP.into());
            let quickly = NftExpr::MayBeLoopback(PacketSide::Destination);
            let terms = [
                &[quickly, to_server, NftExpr::Protocol(transport as u8)],
                rest,
            ]
            .concat();
            NftRule { why, terms }
        };
        let to_port = |port| {
            [
                NftExpr::Port(transport, PacketSide::Destination, port),
                NftExpr::Accept,
            ]
        };
        if transport == L4Protocol::Tcp {
            rules.push(rule(
                "requests for discovery",
                &to_port(DISCOVERY_API_ADDR.port()),
            ));
        }
        rules.extend([
            rule("queries for the agent", &to_port(DNS_PORT)),
            rule("the same in a user namespace", &to_port(NETPIPE_DNS_PORT)),
            rule("Docker's server would pass the list out", &[refusal]),
            rule("the same on a kernel that cannot reject", &[NftExpr::Drop]),
        ]);
    }
    let chain = NftChain {
        name: "queries",
        hook: Some((NfHook::Input, 0)),
        is_nat: false,
        rules,
    };
    NftTable {
        sets: vec![NftSet::new(GUARDED_LINKS_SET, &[NftDataType::Link], &[])],
        elements,
        ..NftTable::new(DNS_GUARD_TABLE, "netpipe".into(), vec![chain])
    }
}

/// The table as a namespace has it.
#[derive(Debug, Default)]
pub struct DockerDnsRejectTableState {
    links: BTreeSet<SetElement>,
    /// Whether the table exists, and whether its rules are intact.
    is_intact: Option<bool>,
}

impl DockerDnsRejectTableState {
    pub fn read(netns: &Netns) -> Result<Self> {
        let found =
            netns.run_inside(|| NftTableSnapshot::read(NftFamily::Inet, DNS_GUARD_TABLE, true))?;
        let found =
            found.or_fail_with(|| format!("cannot read the nftables table `{DNS_GUARD_TABLE}`"))?;
        Ok(found.map_or_else(Self::default, |found| Self {
            is_intact: Some(
                found
                    .diff_against_desired(&build_docker_dns_reject_table(found.elements.clone()))
                    .is_none(),
            ),
            links: found.elements,
        }))
    }

    /// Whether it is as a link needs it.
    pub fn is_correct_for_link(&self, port: &IfName, is_needed: bool) -> bool {
        self.links.contains(&link_to_set_element(port)) == is_needed
            && (!is_needed || self.is_intact == Some(true))
    }
}

/// Removes the links `gone` and adds the link `new`. The table goes with its last link. Returns whether anything
/// has changed.
pub fn update_docker_dns_reject_table(
    netns: &Netns,
    gone: &[&IfName],
    new: Option<&IfName>,
) -> Result<bool> {
    // The link of a host that is a member is there, and so is one that Docker has yet to move.
    if netns.is_current()? {
        return Ok(false);
    }
    let before = DockerDnsRejectTableState::read(netns)?;
    let mut links = before.links.clone();
    links.retain(|link| !gone.iter().any(|port| link_to_set_element(port) == *link));
    links.extend(new.map(link_to_set_element));
    let wanted = (!links.is_empty()).then_some(true);
    if (&links, wanted) == (&before.links, before.is_intact) || dry_run::is_enabled() {
        return Ok(false);
    }
    let done = netns.run_inside(|| {
        if links.is_empty() {
            NftTable::delete(DNS_GUARD_TABLE).map(drop)
        } else {
            build_docker_dns_reject_table(links).create_or_replace()
        }
    })?;
    done.or_fail_with(|| {
        format!("cannot write the nftables table `{DNS_GUARD_TABLE}` in the container")
    })?;
    Ok(true)
}
