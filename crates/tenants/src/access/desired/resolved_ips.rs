//! Makes DNS names usable in outbound access lists.
//!
//! Before netpipe's DNS server answers, it adds a hash of the list's domain, the client's address
//! and the resolved address to a set in the router. So an answer opens the address only for the
//! container that asked.

use std::net::IpAddr;
use std::time::Duration;

use super::NameHash;
use super::lan::match_ip_outside_lan_and_private;
use netpipe_spec::access::DomainPattern;
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    ConntrackExpr, IpFamily, NftDataType, NftExpr, NftRule, NftSet, NftValue, SetElement,
    SetKeyField,
};

/// How long a resolved address is kept after the DNS answer. The timeout is long because programs
/// such as nginx resolve a name only at startup.
pub const RESOLVED_IP_TIMEOUT: Duration = Duration::from_hours(7 * 24);

/// How long a resolved address is kept after its last packet. This exceeds `RESOLVED_IP_TIMEOUT`,
/// so an element's remaining time shows whether it is in use.
const USED_ENTRY_TIMEOUT_SECS: u32 = 30 * 24 * 60 * 60;

/// The capacity of a router's set of resolved addresses, per IP family. The kernel uses the lower
/// 16 bits as a hint for how much to preallocate, so they are zero.
const MAX_ENTRIES: u32 = 1 << 20;

/// The connmark bit that is set on connections allowed by a DNS name. Marks without this bit are
/// free for other uses.
const ALLOWED_BY_DNS_CONNMARK_BIT: u32 = 1 << 31;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ResolvedDestination {
    Address(IpAddr),
    /// The target name of a CNAME, SRV or MX record, which the client may resolve next. No rule
    /// matches on the name. It is stored in the nftables set only so that it survives an agent
    /// restart and is deleted with the client.
    Name(String),
}

/// An address or name that a DNS answer has given a container for a domain in the container's
/// outbound list.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AllowedDnsAnswer {
    pub domain: DomainPattern,
    pub client: IpAddr,
    pub answer: ResolvedDestination,
}

impl AllowedDnsAnswer {
    /// Returns the element for the set of resolved addresses, or `None` if the resolved address and
    /// the client differ in IP family.
    pub fn to_set_element(&self) -> Option<SetElement> {
        let Self { domain, client, .. } = self;
        let family = IpFamily::from_ip(self.client);
        // The key is a hash and two addresses. If the answer is a name, it has no address: include
        // the name in the hash, and repeat the client's address instead.
        let (text, address) = match &self.answer {
            ResolvedDestination::Address(address) => (domain.to_string(), *address),
            ResolvedDestination::Name(name) => (format!("{domain} {name}"), *client),
        };

        if family != IpFamily::from_ip(address) {
            return None;
        }

        let key =
            [NameHash::from_name(&text).to_nft_values(), [*client, address].map(NftValue::Address)]
                .concat();
        Some(SetElement::new(resolved_ips_set(family).name, &key, &[]))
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

/// Builds the rules that accept packets to the addresses resolved for `domain`. Each packet renews
/// its address's timeout, and a connmark keeps a connection open after the address has left the
/// set.
pub(super) fn build_domain_accept_rules(
    domain: &DomainPattern,
    ports: &[NftExpr],
    family: IpFamily,
) -> [NftRule; 2] {
    let digest = NameHash::from_name(&domain.to_string());
    let set = resolved_ips_set(family).name;
    let NameHash([domain_hash, _]) = digest;
    let mark = domain_hash | ALLOWED_BY_DNS_CONNMARK_BIT;

    let mut shared_terms = ports.to_vec();
    if domain.excludes_lan {
        shared_terms.push(match_ip_outside_lan_and_private(family, Destination));
    }

    let key = digest.build_set_key_from_hash_and_fields(
        &[Source, Destination].map(|side| SetKeyField::Peer(family, side)),
    );
    let resolved = [
        NftExpr::In(set.clone(), key.clone()),
        NftExpr::Connection(ConntrackExpr::SetMark(mark)),
        NftExpr::Track(set, key, USED_ENTRY_TIMEOUT_SECS),
    ];
    let marked = [NftExpr::Connection(ConntrackExpr::HasMark(mark)), NftExpr::Accept];

    let build_rule = |description, terms: &[NftExpr]| NftRule {
        description,
        terms: [&shared_terms[..], terms].concat(),
    };
    [
        build_rule("addresses of a DNS name", &resolved),
        build_rule("connections to a DNS name", &marked),
    ]
}
