//! Closes Docker's DNS server in a container whose list `out` restricts names, or whose tenant has an exit. That
//! server asks a resolver on the host's loopback from the host's namespace, where neither applies.
//!
//! The server listens at 127.0.0.11, at a random port for each of UDP and TCP, to which Docker translates port 53.
//! So a packet that still has port 53 at the input is one that [`crate::dns::divert`] brings to netpipe. The
//! server has no exemption, because a container can send with any source address or mark that netpipe could use.
//!
//! The table outlasts netpipe's server. Several targets may share a namespace, so a set names the links that need it.

use std::collections::BTreeSet;

use crate::dns::divert::{DISCOVERY, DOCKERS};
use crate::dns::port::{DNS, OWN};
use crate::pretend;
use netpipe_base::{Context as _, Result};
use netpipe_spec::IfName;
use netpipe_sys::firewall::{
    At, Element, End, Layer, NftChain, NftRule, NftTable, SeenTable, Set, Term, Transport, Type,
    Value,
};
use netpipe_sys::netns::Netns;

const TABLE: &str = "netpipe-dns-guard";

/// The links that need the table, each by its port in the router or on a bridge.
const LINKS: &str = "links";

fn element(port: &IfName) -> Element {
    Element::new(LINKS, &[Value::Link(port.to_string())], &[])
}

fn table(elements: BTreeSet<Element>) -> NftTable {
    let mut rules = Vec::new();
    for (transport, refusal) in [
        (Transport::Udp, Term::Prohibit),
        (Transport::Tcp, Term::Reset),
    ] {
        let rule = |why, rest: &[Term]| {
            let to_server = Term::Within(End::Destination, DOCKERS.into());
            let quickly = Term::MayBeLoopback(End::Destination);
            let terms = [&[quickly, to_server, Term::Protocol(transport as u8)], rest].concat();
            NftRule { why, terms }
        };
        let to_port = |port| [Term::Port(transport, End::Destination, port), Term::Accept];
        if transport == Transport::Tcp {
            rules.push(rule("requests for discovery", &to_port(DISCOVERY.port())));
        }
        rules.extend([
            rule("queries for the agent", &to_port(DNS)),
            rule("the same in a user namespace", &to_port(OWN)),
            rule("Docker's server would pass the list out", &[refusal]),
            rule("the same on a kernel that cannot reject", &[Term::Drop]),
        ]);
    }
    let chain = NftChain {
        name: "queries",
        hook: Some((At::Input, 0)),
        is_nat: false,
        rules,
    };
    NftTable {
        sets: vec![Set::new(LINKS, &[Type::Link], &[])],
        elements,
        ..NftTable::new(TABLE, "netpipe".into(), vec![chain])
    }
}

/// The table as a namespace has it.
#[derive(Debug, Default)]
pub struct Guard {
    links: BTreeSet<Element>,
    /// Whether the table exists, and whether its rules are intact.
    is_intact: Option<bool>,
}

impl Guard {
    pub fn read(netns: &Netns) -> Result<Self> {
        let found = netns.run(|| SeenTable::read(Layer::Inet, TABLE, true))?;
        let found = found.or_failed(|| format!("cannot read the nftables table `{TABLE}`"))?;
        Ok(found.map_or_else(Self::default, |found| Self {
            is_intact: Some(found.difference(&table(found.elements.clone())).is_none()),
            links: found.elements,
        }))
    }

    /// Whether it is as a link needs it.
    pub fn suits(&self, port: &IfName, is_needed: bool) -> bool {
        self.links.contains(&element(port)) == is_needed
            && (!is_needed || self.is_intact == Some(true))
    }
}

/// Removes the links `gone` and adds the link `new`. The table goes with its last link. Returns whether anything
/// has changed.
pub fn edit(netns: &Netns, gone: &[&IfName], new: Option<&IfName>) -> Result<bool> {
    // The link of a host that is a member is there, and so is one that Docker has yet to move.
    if netns.is_here()? {
        return Ok(false);
    }
    let before = Guard::read(netns)?;
    let mut links = before.links.clone();
    links.retain(|link| !gone.iter().any(|port| element(port) == *link));
    links.extend(new.map(element));
    let wanted = (!links.is_empty()).then_some(true);
    if (&links, wanted) == (&before.links, before.is_intact) || pretend::is_on() {
        return Ok(false);
    }
    let done = netns.run(|| match links.is_empty() {
        true => NftTable::delete(TABLE).map(drop),
        false => table(links).write(),
    })?;
    done.or_failed(|| format!("cannot write the nftables table `{TABLE}` in the container"))?;
    Ok(true)
}
