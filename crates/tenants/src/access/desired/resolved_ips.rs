//! What DNS has told containers about the names in their lists `out`, as elements of a set with timeouts.

use std::net::IpAddr;
use std::time::Duration;

use super::NameHash;
use super::lan::match_not_in_lan;
use netpipe_spec::access::DomainPattern;
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    ConntrackExpr, IpFamily, NftDataType, NftExpr, NftRule, NftSet, NftValue, SetElement,
    SetKeyField,
};

/// How long an address is kept after an answer. Programs such as nginx resolve a name only at their start.
pub const RESOLVED_IP_TIMEOUT: Duration = Duration::from_hours(7 * 24);

/// How long it is kept after its last packet. This is longer, so an element's time tells whether it is in use.
const USED_ENTRY_TIMEOUT_SECS: u32 = 30 * 24 * 60 * 60;

/// The most elements of a tenant on a host. The kernel takes the lower 16 bits as a hint, and allocates that much.
const MAX_ENTRIES: u32 = 1 << 20;

/// Set in the marks of connections that a DNS name has allowed. The lower marks are free for other uses.
const ALLOWED_BY_DNS_CONNMARK_BIT: u32 = 1 << 31;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ResolvedIpOrCnameTarget {
    Address(IpAddr),
    /// The target of a CNAME, SRV or MX record, which the client may resolve next. No rule reads it; it is in the set
    /// so that it outlasts the agent, and ends with the client.
    Name(String),
}

/// What an answer has given a container for a name in its list `out`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AllowedDnsAnswer {
    pub domain: DomainPattern,
    pub client: IpAddr,
    pub told: ResolvedIpOrCnameTarget,
}

impl AllowedDnsAnswer {
    /// None for an address of the other family than the client's.
    pub fn to_set_element(&self) -> Option<SetElement> {
        let Self { domain, client, .. } = self;
        let family = IpFamily::from_ip(self.client);
        let (text, address) = match &self.told {
            ResolvedIpOrCnameTarget::Address(address) => (domain.to_string(), *address),
            ResolvedIpOrCnameTarget::Name(name) => (format!("{domain} {name}"), *client),
        };
        let key = [
            NameHash::from_name(&text).to_nft_values(),
            [*client, address].map(NftValue::Address),
        ]
        .concat();
        (family == IpFamily::from_ip(address))
            .then(|| SetElement::new(resolved_ips_set(family).name, &key, &[]))
    }
}

pub fn resolved_ips_set(family: IpFamily) -> NftSet {
    let address = NftDataType::Address(family);
    let key = [NftDataType::Number, NftDataType::Number, address, address];
    NftSet::new_with_timeouts(
        NftSet::name_with_family_suffix("learnt", family),
        &key,
        Some(MAX_ENTRIES),
    )
}

/// Each packet renews its address. The mark keeps a connection when the table has lost that address.
pub(super) fn build_domain_accept_rules(
    domain: &DomainPattern,
    ports: &[NftExpr],
    family: IpFamily,
) -> [NftRule; 2] {
    let digest = NameHash::from_name(&domain.to_string());
    let set = resolved_ips_set(family).name;
    let mark = digest.0[0] | ALLOWED_BY_DNS_CONNMARK_BIT;
    // Whoever controls one name below the domain could point it at the LAN.
    let public = Vec::from_iter(
        domain
            .is_wildcard
            .then(|| match_not_in_lan(family, Destination)),
    );
    let key =
        digest.lookup_key_with(&[Source, Destination].map(|end| SetKeyField::Peer(family, end)));
    let learnt = [
        NftExpr::In(set.clone(), key.clone()),
        NftExpr::Connection(ConntrackExpr::SetMark(mark)),
        NftExpr::Renew(set, key, USED_ENTRY_TIMEOUT_SECS),
    ];
    let marked = [
        NftExpr::Connection(ConntrackExpr::HasMark(mark)),
        NftExpr::Accept,
    ];
    [
        ("addresses of a DNS name", &learnt[..]),
        ("connections to a DNS name", &marked),
    ]
    .map(|(why, last)| NftRule {
        why,
        terms: [ports, &public, last].concat(),
    })
}
