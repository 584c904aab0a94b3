//! What DNS has told containers about the names in their lists `out`, as elements of a set with timeouts.

use std::net::IpAddr;
use std::time::Duration;

use super::Digest;
use super::lan::not_in_lan;
use netpipe_spec::access::Domain;
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::{Connection, Element, Family, Field, NftRule, Set, Term, Type, Value};

/// How long an address is kept after an answer. Programs such as nginx resolve a name only at their start.
pub const LEARNT_FOR: Duration = Duration::from_hours(7 * 24);

/// How long it is kept after its last packet. This is longer, so an element's time tells whether it is in use.
const USED_FOR: u32 = 30 * 24 * 60 * 60;

/// The most elements of a tenant on a host. The kernel takes the lower 16 bits as a hint, and allocates that much.
const MOST: u32 = 1 << 20;

/// Set in the marks of connections that a DNS name has allowed. The lower marks are free for other uses.
const BY_NAME: u32 = 1 << 31;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Told {
    Address(IpAddr),
    /// The target of a CNAME, SRV or MX record, which the client may resolve next. No rule reads it; it is in the set
    /// so that it outlasts the agent, and ends with the client.
    Name(String),
}

/// What an answer has given a container for a name in its list `out`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Learnt {
    pub domain: Domain,
    pub client: IpAddr,
    pub told: Told,
}

impl Learnt {
    /// None for an address of the other family than the client's.
    pub fn element(&self) -> Option<Element> {
        let (Self { domain, client, .. }, family) = (self, Family::of(self.client));
        let (text, address) = match &self.told {
            Told::Address(address) => (domain.to_string(), *address),
            Told::Name(name) => (format!("{domain} {name}"), *client),
        };
        let key = [
            Digest::of(&text).values(),
            [*client, address].map(Value::Address),
        ]
        .concat();
        (family == Family::of(address)).then(|| Element::new(learnt_set(family).name, &key, &[]))
    }
}

pub fn learnt_set(family: Family) -> Set {
    let address = Type::Address(family);
    let key = [Type::Number, Type::Number, address, address];
    Set::timed(Set::name_for("learnt", family), &key, Some(MOST))
}

/// Each packet renews its address. The mark keeps a connection when the table has lost that address.
pub(super) fn domain_rules(domain: &Domain, ports: &[Term], family: Family) -> [NftRule; 2] {
    let digest = Digest::of(&domain.to_string());
    let (set, mark) = (learnt_set(family).name, digest.0[0] | BY_NAME);
    // Whoever controls one name below the domain could point it at the LAN.
    let public = Vec::from_iter(domain.is_wildcard.then(|| not_in_lan(family, Destination)));
    let key = digest.key(&[Source, Destination].map(|end| Field::Peer(family, end)));
    let learnt = [
        Term::In(set.clone(), key.clone()),
        Term::Connection(Connection::SetMark(mark)),
        Term::Renew(set, key, USED_FOR),
    ];
    let marked = [Term::Connection(Connection::HasMark(mark)), Term::Accept];
    [
        ("addresses of a DNS name", &learnt[..]),
        ("connections to a DNS name", &marked),
    ]
    .map(|(why, last)| NftRule {
        why,
        terms: [ports, &public, last].concat(),
    })
}
