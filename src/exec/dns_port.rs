//! Brings questions for port 53 to the agent, which listens at another port and leaves that one to others.
//!
//! The port of a packet is rewritten after all filters, and that of an answer before them. So firewalls
//! and connection tracking see port 53 alone, and no state outlives the table, which ends with the agent.
//!
//! | Question to an address of the agent | Goes to |
//! |---|---|
//! | from a container on that bridge; the probe | the agent |
//! | all others | another server at port 53 if there is one, otherwise the agent |

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::error::{Context as _, Result};
use crate::sys::firewall::{At, End, Family, OwnChain, OwnTable, Set, Term, Transport};

pub const DNS: u16 = 53;

/// The agent's port, above those that the kernel gives to clients by default.
pub const OWN: u16 = 61053;

/// Before the translations of the engines, which are at -100.
const BEFORE_ENGINES: i32 = -110;
/// Before connection tracking and the table `raw`.
const FIRST: i32 = -450;
const LAST: i32 = 1 << 30;

/// The addresses at which the agent listens, and each container with the one that it asks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wanted {
    pub servers: BTreeSet<IpAddr>,
    pub askers: BTreeSet<(IpAddr, IpAddr)>,
}

pub struct Redirect {
    table: OwnTable,
    now: Wanted,
}

impl Redirect {
    /// Makes the table, without addresses yet. `probe` is the question by which netpipe finds the agent.
    pub fn create(probe: &[u8]) -> Result<Self> {
        let sets = Family::ALL.map(|family| [servers(family, &[End::Destination]), askers(family)]);
        let table = OwnTable::create("dns", sets.as_flattened(), &chains(probe));
        Ok(Self {
            table: table.or_failed(|| "cannot make the nftables table `netpipe-dns`".into())?,
            now: Wanted::default(),
        })
    }

    pub fn set(&mut self, wanted: Wanted) -> Result<()> {
        if wanted == self.now {
            return Ok(());
        }
        let sets = Family::ALL.map(|family| {
            let is_own = |element: &Vec<IpAddr>| element[0].is_ipv4() == (family == Family::V4);
            let single = wanted.servers.iter().map(|server| vec![*server]);
            let pairs = wanted.askers.iter().map(|(from, to)| vec![*from, *to]);
            [
                (
                    servers(family, &[End::Destination]),
                    single.filter(is_own).collect(),
                ),
                (askers(family), pairs.filter(is_own).collect()),
            ]
        });
        let filled = self.table.fill(sets.as_flattened());
        filled.or_failed(|| "cannot change the nftables table `netpipe-dns`".into())?;
        self.now = wanted;
        Ok(())
    }
}

fn servers(family: Family, ends: &'static [End]) -> Set {
    let stem = "servers";
    Set { stem, family, ends }
}

fn askers(family: Family) -> Set {
    let (stem, ends) = ("askers", &[End::Source, End::Destination]);
    Set { stem, family, ends }
}

fn chains(probe: &[u8]) -> [OwnChain; 4] {
    let (mut keep, mut take, mut rest, mut back) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for transport in [Transport::Udp, Transport::Tcp] {
        let asks = Term::Port(transport, End::Destination, DNS);
        let to_agent = Term::SetPort(transport, End::Destination, OWN);
        rest.push(vec![asks.clone(), Term::HasSocket, Term::Accept]);
        for family in Family::ALL {
            let to_server = vec![asks.clone(), Term::In(servers(family, &[End::Destination]))];
            let mut own = vec![vec![asks.clone(), Term::In(askers(family))]];
            if transport == Transport::Udp {
                own.push(then(&to_server, Term::Datagram(probe.to_vec())));
            }
            // Otherwise `docker run -p 53:53` would take them.
            keep.extend(
                own.iter()
                    .map(|rule| then(rule, Term::KeepDestination(family))),
            );
            take.extend(own.iter().map(|rule| then(rule, to_agent.clone())));
            rest.push(then(&to_server, to_agent.clone()));
            back.push(vec![
                Term::Port(transport, End::Source, OWN),
                Term::In(servers(family, &[End::Source])),
                Term::SetPort(transport, End::Source, DNS),
            ]);
        }
    }
    take.extend(rest);
    let chain = |name, hook, priority, rules| OwnChain {
        name,
        hook,
        priority,
        is_nat: priority == BEFORE_ENGINES,
        rules,
    };
    [
        chain("keep", At::Prerouting, BEFORE_ENGINES, keep.clone()),
        chain("keep_own", At::Output, BEFORE_ENGINES, keep),
        chain("questions", At::Input, LAST, take),
        chain("answers", At::Output, FIRST, back),
    ]
}

fn then(matches: &[Term], last: Term) -> Vec<Term> {
    [matches, &[last]].concat()
}
