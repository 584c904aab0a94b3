//! The reused addresses that this host keeps apart from other hosts, and the routers' rules for them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::rules::{branch, link, rule};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::agent::notes;
use netpipe_context::records::membership::{File, remove_all};
use netpipe_plan::router::names;
use netpipe_registry::record::encode;
use netpipe_spec::TenantName;
use netpipe_store::local::make_directory;
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::{Element, Family, Field, NftChain, NftRule, Set, Term, Type, Value};

/// The contents of [`File::Blocked`], which outlast a boot without the store: for each address, the numbers of the hosts.
pub(crate) type Blocked = BTreeMap<TenantName, BTreeMap<IpAddr, BTreeMap<u16, Since>>>;

#[derive(Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Since {
    /// The store has a record of the release.
    Release,
    /// The address has changed hands during an outage, which tells nothing of its holders before that.
    Outage,
}

pub(crate) fn read(ctx: &Context) -> Result<Blocked> {
    let unsaved = File::Blocked
        .json(&notes(&ctx.state_dir, "blocked"))
        .unwrap_or_default();
    let saved = File::Blocked.json(&ctx.state_dir)?;
    Ok(unsaved.or(saved).unwrap_or_default())
}

/// Writes the blocks if they have changed, or are not on the disk yet. While that is full they wait in /run, because
/// an engine does not try a failed start again.
pub(crate) fn write(ctx: &Context, all: &Blocked, has_changed: bool) -> Result<()> {
    let (bytes, spare) = (encode(all)?, notes(&ctx.state_dir, "blocked"));
    let is_due = has_changed || spare.exists();
    match is_due.then(|| File::Blocked.write(&ctx.state_dir, &bytes)) {
        Some(Err(_)) => make_directory(&spare).map(|()| File::Blocked.write(&spare, &bytes))?,
        _ => remove_all(&spare),
    }
}

/// The sets of the pairs of a host and an address, for the packets that arrive and for those that leave.
pub(crate) fn sets(family: Family) -> [Set; 2] {
    let own = Type::Address(family);
    [("blocked-in", Type::Mac), ("blocked-out", own)]
        .map(|(stem, host)| Set::new(Set::name_for(stem, family), &[host, own], &[]))
}

/// The chains for the packets from other hosts, and for those to them.
pub const CHAINS: [&str; 2] = ["reused-in", "reused-out"];

/// The rules of a router's `forward` that come before it accepts answers, and the chains that they jump to.
pub(crate) fn rules() -> ([NftRule; 2], [NftChain; 2]) {
    let overlay = |end| link(end, names::overlay().as_str());
    // A packet that took a detour would seem to come from another host.
    let moved = rule!("the address has moved" => overlay(Destination), Term::Drop);
    let mut chains = [
        branch(CHAINS[0], vec![moved]),
        branch(CHAINS[1], Vec::new()),
    ];
    for family in Family::ALL {
        let keys = [
            [Field::SenderMac, Field::Address(family, Destination)],
            [Field::NextHop(family), Field::Address(family, Source)],
        ];
        for ((set, key), chain) in sets(family).into_iter().zip(keys).zip(&mut chains) {
            let blocked = rule!("a reused address" => Term::In(set.name, key.into()), Term::Drop);
            chain.rules.push(blocked);
        }
    }
    let jump = |end| rule!("reused addresses" => overlay(end), Term::Jump(CHAINS[end as usize]));
    ([Source, Destination].map(jump), chains)
}

/// The elements that a tenant's router needs in those sets.
pub(crate) fn elements(ctx: &Context, tenant: &TenantName) -> Result<Vec<Element>> {
    let mut all = Vec::new();
    for (ip, hosts) in read(ctx)?.remove(tenant).unwrap_or_default() {
        for host in hosts.into_keys() {
            let ends = [
                Value::Mac(names::host_mac(host)),
                Value::Address(names::next_hop(host, ip.is_ipv6())),
            ];
            let both = sets(Family::of(ip)).into_iter().zip(ends);
            all.extend(
                both.map(|(set, host)| Element::new(set.name, &[host, Value::Address(ip)], &[])),
            );
        }
    }
    Ok(all)
}
