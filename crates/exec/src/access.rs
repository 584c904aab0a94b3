//! Changes the table of a router's access lists.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::refusal::refused;
use netpipe_base::{Context as _, Result};
use netpipe_plan::router::access::{
    LEARNT_FOR, NOTED_FOR, Noted, TABLE, noted_sets, taken, vacated,
};
use netpipe_sys::conntrack;
use netpipe_sys::firewall::patch::{self, OpenTable, Patch};
use netpipe_sys::firewall::{Element, timed};
use netpipe_sys::netlink::KernelResult;

/// Applies a patch in the namespace of this thread.
pub fn patch(patch: &Patch) -> Result<()> {
    // The next holder of an address would get packets as replies. This comes first, because after the patch nothing
    // tells that it is due.
    conntrack::forget_addresses(&vacated(patch))
        .or_failed(|| "cannot delete stale entries of connection tracking".into())?;
    // Notes only inform, so a failure must not keep the lists from taking effect.
    let _ = forget_notes(&taken(patch));
    patch::apply(patch).map_err(|error| {
        let is_lack = matches!(
            error.errno,
            libc::EOPNOTSUPP | libc::ENOENT | libc::EINVAL | libc::EPROTONOSUPPORT
        );
        let failed = refused(format!("cannot write the nftables table `{TABLE}`"), error);
        match is_lack {
            true => failed.hint(
                "access lists need nftables with connection tracking and its marks \
                 (CONFIG_NFT_CT, CONFIG_NF_CONNTRACK_MARK)",
            ),
            false => failed,
        }
    })
}

/// Deletes the noted pairs of addresses that get new holders, which would be blamed for them. Until then, the pairs
/// of a container that has ended can be seen.
fn forget_notes(addresses: &BTreeSet<IpAddr>) -> KernelResult<()> {
    if addresses.is_empty() {
        return Ok(());
    }
    let Some(mut table) = OpenTable::open(TABLE)? else {
        return Ok(());
    };
    let is_theirs = |it: Noted| addresses.contains(&it.from) || addresses.contains(&it.to);
    let mut gone = Vec::new();
    for set in noted_sets() {
        let mut all = timed::read(&mut table, &set)?;
        all.retain(|one| Noted::read(one).is_some_and(is_theirs));
        gone.extend(all.iter().map(|one| Element::new(&set.name, &one.key, &[])));
    }
    timed::renew(table, (&[], &gone), NOTED_FOR)
}

/// Adds or renews the learnt addresses `new`, and deletes `gone`.
pub fn learn(table: OpenTable, new: &[Element], gone: &[Element]) -> Result<()> {
    timed::renew(table, (new, gone), LEARNT_FOR)
        .or_failed(|| format!("cannot write learnt addresses into the nftables table `{TABLE}`"))
}
