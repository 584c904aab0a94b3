//! Brings questions for port 53 to netpipe, which listens at another port and leaves that one to others.
//!
//! The port of a packet is rewritten after all filters, and that of an answer before them. So firewalls
//! and connection tracking see port 53 alone, and no state outlives the table, which ends when the server is stopped.
//!
//! | Question to an address of netpipe | Goes to |
//! |---|---|
//! | from a container on that bridge; the probe | netpipe |
//! | all others | another server at port 53 if there is one, otherwise netpipe |

use std::collections::BTreeSet;
use std::net::IpAddr;

use netpipe_base::{Context as _, Result};
use netpipe_sys::firewall::{
    At, Element, End, Family, Field, NftChain, OwnTable, Set, Term, Transport, Type, Value,
};
use netpipe_sys::inherited::{self, Kept};

pub const DNS: u16 = 53;

/// netpipe's port, above those that the kernel gives to clients by default.
pub const OWN: u16 = 61053;

/// Before the translations of the engines, which are at -100.
pub(super) const BEFORE_ENGINES: i32 = -110;
/// Before connection tracking and the table `raw`.
pub(super) const FIRST: i32 = -450;
pub(super) const LAST: i32 = 1 << 30;

const SERVERS: &str = "servers";
const ASKERS: &str = "askers";

/// The addresses at which netpipe listens, and each container with the one that it asks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wanted {
    pub servers: BTreeSet<IpAddr>,
    pub askers: BTreeSet<(IpAddr, IpAddr)>,
}

pub struct Redirect {
    _kept: Kept,
    table: OwnTable,
    now: Wanted,
}

impl Redirect {
    /// Makes the table, or takes the former server's. `probe` is the question by which commands find the server.
    pub fn create(probe: &[u8]) -> Result<Self> {
        let cannot = || "cannot create the nftables table `netpipe-dns`".to_owned();
        let create = || OwnTable::create("dns", &sets(), &chains(probe));
        let (socket, kept) = inherited::take_or_make("h", create).or_failed(cannot)?;
        Ok(Self {
            _kept: kept,
            table: OwnTable::of("dns", socket).or_failed(cannot)?,
            now: Wanted::default(),
        })
    }

    pub fn set(&mut self, wanted: Wanted) -> Result<()> {
        if wanted == self.now {
            return Ok(());
        }
        let element = |stem, addresses: &[IpAddr]| {
            let key = Vec::from_iter(addresses.iter().copied().map(Value::Address));
            Element::new(Set::name_for(stem, Family::of(addresses[0])), &key, &[])
        };
        let mut all = Vec::from_iter(wanted.servers.iter().map(|ip| element(SERVERS, &[*ip])));
        for (from, to) in &wanted.askers {
            all.push(element(ASKERS, &[*from, *to]));
        }
        let filled = self.table.fill(&sets(), &all);
        filled.or_failed(|| "cannot change the nftables table `netpipe-dns`".into())?;
        self.now = wanted;
        Ok(())
    }
}

fn sets() -> Vec<Set> {
    let both = |family| {
        let set = |stem, key: &[Type]| Set::new(Set::name_for(stem, family), key, &[]);
        let address = Type::Address(family);
        [set(SERVERS, &[address]), set(ASKERS, &[address, address])]
    };
    Family::ALL.into_iter().flat_map(both).collect()
}

fn is_in(stem: &str, family: Family, ends: &[End]) -> Term {
    let key = ends.iter().map(|end| Field::Address(family, *end));
    Term::In(Set::name_for(stem, family), key.collect())
}

fn chains(probe: &[u8]) -> [NftChain; 4] {
    let (mut keep, mut take, mut rest, mut back) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for transport in [Transport::Udp, Transport::Tcp] {
        let asks = Term::Port(transport, End::Destination, DNS);
        let to_agent = |rule: &Vec<Term>| with_port(rule, transport, End::Destination, OWN);
        rest.push(vec![asks.clone(), Term::HasSocket, Term::Accept]);
        for family in Family::ALL {
            let to_server = vec![asks.clone(), is_in(SERVERS, family, &[End::Destination])];
            let is_asker = is_in(ASKERS, family, &[End::Source, End::Destination]);
            let mut own = vec![vec![asks.clone(), is_asker]];
            if transport == Transport::Udp {
                own.push(then(&to_server, Term::Datagram(probe.to_vec())));
            }
            // Otherwise `docker run -p 53:53` would take them.
            keep.extend(
                own.iter()
                    .map(|rule| then(rule, Term::KeepDestination(family))),
            );
            take.extend(own.iter().flat_map(to_agent));
            rest.extend(to_agent(&to_server));
            let answer = [
                Term::Port(transport, End::Source, OWN),
                is_in(SERVERS, family, &[End::Source]),
            ];
            back.extend(with_port(&answer, transport, End::Source, DNS));
        }
    }
    take.extend(rest);
    let chain = |name, hook, priority, rules| NftChain {
        is_nat: priority == BEFORE_ENGINES,
        ..NftChain::base(name, hook, priority, rules)
    };
    [
        chain("keep", At::Prerouting, BEFORE_ENGINES, keep.clone()),
        chain("keep_own", At::Output, BEFORE_ENGINES, keep),
        chain("questions", At::Input, LAST, take),
        chain("answers", At::Output, FIRST, back),
    ]
}

/// The rules that rewrite a port. `matches` must test that port, so that only one of them applies.
pub(super) fn with_port(
    matches: &[Term],
    transport: Transport,
    end: End,
    port: u16,
) -> Vec<Vec<Term>> {
    let bare = (transport == Transport::Udp).then_some(Term::SetPortWithoutChecksum(end, port));
    let all = bare
        .into_iter()
        .chain([Term::SetPort(transport, end, port)]);
    all.map(|last| then(matches, last)).collect()
}

fn then(matches: &[Term], last: Term) -> Vec<Term> {
    [matches, &[last]].concat()
}
