//! Changes the table of a router's access lists.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crate::refusal::refused;
use netpipe_base::{Context as _, Result};
use netpipe_plan::router::stale::StaleHolders;
use netpipe_sys::conntrack;
use netpipe_sys::firewall::{Element, OpenTable, Patch, Set, Value};
use netpipe_sys::netlink::KernelResult;

/// Applies a patch in the namespace of this thread.
pub(super) fn patch(patch: &Patch, stale: &StaleHolders) -> Result<()> {
    // The next holder of an address would get packets as replies. This comes first, because after the patch nothing
    // tells that it is due.
    forget(&stale.vacated)?;
    // The new holder of an address would be blamed for its notes. Until then, those of a container that has ended can
    // be seen. They only inform, so a failure must not keep the lists from taking effect.
    let _ = forget_elements(patch.table(), &stale.notes, &stale.taken, stale.noted_for);
    if !patch.is_anew {
        forget_elements(patch.table(), &stale.learnt, &stale.ended, stale.noted_for)
            .or_failed(|| "cannot delete the addresses that a container has resolved".into())?;
    }
    patch.apply().map_err(|error| {
        let is_lack = matches!(
            error.errno,
            libc::EOPNOTSUPP | libc::ENOENT | libc::EINVAL | libc::EPROTONOSUPPORT
        );
        let table = patch.table();
        let failed = refused(format!("cannot write the nftables table `{table}`"), error);
        match is_lack {
            true => failed.hint(
                "access lists need nftables with connection tracking and its marks \
                 (CONFIG_NFT_CT, CONFIG_NF_CONNTRACK_MARK)",
            ),
            false => failed,
        }
    })
}

/// Deletes the tracked connections of these addresses in the namespace of this thread.
pub fn forget(vacated: &BTreeSet<IpAddr>) -> Result<()> {
    let done = conntrack::forget_addresses(vacated).map(drop);
    done.or_failed(|| "cannot delete stale entries of connection tracking".into())
}

/// Deletes the elements of timed sets that have one of these addresses.
fn forget_elements(
    table: &'static str,
    sets: &[Set],
    addresses: &BTreeSet<IpAddr>,
    time: Duration,
) -> KernelResult<()> {
    if addresses.is_empty() {
        return Ok(());
    }
    let Some(mut table) = OpenTable::open(table)? else {
        return Ok(());
    };
    let is_theirs = |it: &Value| matches!(it, Value::Address(ip) if addresses.contains(ip));
    let mut gone = Vec::new();
    for set in sets {
        let mut all = table.read_counted(set)?;
        all.retain(|one| one.key.iter().any(is_theirs));
        gone.extend(all.iter().map(|one| Element::new(&set.name, &one.key, &[])));
    }
    table.renew(&[], &gone, time)
}

/// Adds or renews the elements `new` of timed sets, and deletes `gone`.
pub fn renew(
    table: OpenTable,
    new: &[Element],
    gone: &[Element],
    time: Duration,
) -> KernelResult<()> {
    table.renew(new, gone, time)
}
