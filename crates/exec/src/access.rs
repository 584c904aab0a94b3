//! Changes the table of a router's access lists.

use std::time::Duration;

use crate::refusal::refused;
use netpipe_base::{Context as _, Result};
use netpipe_plan::router::stale::StaleHolders;
use netpipe_sys::conntrack;
use netpipe_sys::firewall::{Element, OpenTable, Patch, Value};
use netpipe_sys::netlink::KernelResult;

/// Applies a patch in the namespace of this thread.
pub(super) fn patch(patch: &Patch, stale: &StaleHolders) -> Result<()> {
    // The next holder of an address would get packets as replies. This comes first, because after the patch nothing
    // tells that it is due.
    conntrack::forget_addresses(&stale.vacated)
        .or_failed(|| "cannot delete stale entries of connection tracking".into())?;
    // Notes only inform, so a failure must not keep the lists from taking effect.
    let _ = forget_notes(patch.table(), stale);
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

/// Deletes the noted pairs of addresses that get new holders, which would be blamed for them. Until then, the pairs
/// of a container that has ended can be seen.
fn forget_notes(table: &'static str, stale: &StaleHolders) -> KernelResult<()> {
    if stale.taken.is_empty() {
        return Ok(());
    }
    let Some(mut table) = OpenTable::open(table)? else {
        return Ok(());
    };
    let is_theirs = |it: &Value| matches!(it, Value::Address(ip) if stale.taken.contains(ip));
    let mut gone = Vec::new();
    for set in &stale.notes {
        let mut all = table.read_counted(set)?;
        all.retain(|one| one.key.iter().any(is_theirs));
        gone.extend(all.iter().map(|one| Element::new(&set.name, &one.key, &[])));
    }
    table.renew(&[], &gone, stale.noted_for)
}

/// Adds or renews the learnt addresses `new`, and deletes `gone`.
pub fn learn(
    table: OpenTable,
    new: &[Element],
    gone: &[Element],
    time: Duration,
) -> KernelResult<()> {
    table.renew(new, gone, time)
}
