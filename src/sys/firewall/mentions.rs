//! Whether the rules of others name an IPv4 address.

use std::net::Ipv4Addr;

use ipnetwork::IpNetwork;

use super::nft::Nft;
use super::uapi::*;
use super::{Family, legacy, own_table};
use crate::error::Result;
use crate::spec::MARK;
use crate::sys::netlink::attribute::Attributes;

/// Whether a rule that is not netpipe's compares with an address or a subnet inside `subnet`. Sets are not searched.
pub fn mentions(subnet: IpNetwork) -> Result<bool> {
    let found = Nft::open()?.ask("cannot list the nf_tables rules", |nf| {
        let read = |_, rule: Attributes<'_>| in_rule(rule, subnet).filter(|found| *found);
        nf.dump(NFT_MSG_GETRULE, 0, |_| {}, read)
    })?;
    let listing = legacy::listing(Family::V4)?.unwrap_or_default();
    Ok(!found.is_empty() || in_listing(&listing, subnet))
}

fn in_rule(rule: Attributes<'_>, subnet: IpNetwork) -> Option<bool> {
    let is_marked = rule.0.windows(MARK.len()).any(|it| it == MARK.as_bytes());
    if is_marked || rule.string(NFTA_TABLE)?.starts_with(own_table::PREFIX) {
        return None;
    }
    let compared = |(_, element)| {
        let element = Attributes(element);
        element.string(NFTA_EXPR_NAME).filter(|it| *it == "cmp")?;
        let data = element.inside(NFTA_EXPR_DATA)?.inside(NFTA_CMP_DATA)?;
        // A prefix of whole bytes is compared without the rest.
        match *data.find(NFTA_DATA_VALUE)? {
            [a, b, c] => Some(Ipv4Addr::new(a, b, c, 0)),
            [a, b, c, d] => Some(Ipv4Addr::new(a, b, c, d)),
            _ => None,
        }
    };
    let mut all = rule.inside(NFTA_RULE_EXPRESSIONS)?.filter_map(compared);
    Some(all.any(|ip| subnet.contains(ip.into())))
}

fn in_listing(listing: &str, subnet: IpNetwork) -> bool {
    let others = listing.lines().filter(|line| !line.contains(MARK));
    let words = others.flat_map(str::split_whitespace);
    let mut named = words.filter_map(|word| word.parse::<IpNetwork>().ok());
    named.any(|it| subnet.contains(it.ip()))
}
