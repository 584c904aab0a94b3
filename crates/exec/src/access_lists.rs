//! Changes the table of a router's access lists.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crate::kernel_error::wrap_kernel_error;
use netpipe_base::{Result, ResultExt as _};
use netpipe_plan::router::stale::VacatedAndTakenAddresses;
use netpipe_sys::conntrack;
use netpipe_sys::firewall::{NftSet, NftTablePatch, NftValue, OpenNftTable, SetElement};
use netpipe_sys::netlink::KernelResult;

/// Applies a patch in the namespace of this thread.
pub(super) fn patch_nft_table_and_purge_old_ips(
    patch: &NftTablePatch,
    stale: &VacatedAndTakenAddresses,
) -> Result<()> {
    // The next holder of an address would get packets as replies. This comes first, because after the patch nothing
    // tells that it is due.
    delete_conntrack_flows_of_ips(&stale.vacated)?;
    // The new holder of an address would be blamed for its notes. Until then, those of a container that has ended can
    // be seen. They only inform, so a failure must not keep the lists from taking effect.
    let _ = delete_set_elements_for_ips(
        patch.table_name(),
        &stale.notes,
        &stale.taken,
        stale.noted_for,
    );
    if !patch.is_anew {
        delete_set_elements_for_ips(
            patch.table_name(),
            &stale.learnt,
            &stale.ended,
            stale.noted_for,
        )
        .or_fail_with(|| "cannot delete the addresses that a container has resolved".into())?;
    }
    patch.apply().map_err(|error| {
        let is_lack = matches!(
            error.errno,
            libc::EOPNOTSUPP | libc::ENOENT | libc::EINVAL | libc::EPROTONOSUPPORT
        );
        let table = patch.table_name();
        let failed = wrap_kernel_error(format!("cannot write the nftables table `{table}`"), error);
        if is_lack {
            failed.with_hint(
                "access lists need nftables with connection tracking and its marks \
                 (CONFIG_NFT_CT, CONFIG_NF_CONNTRACK_MARK)",
            )
        } else {
            failed
        }
    })
}

/// Deletes the tracked connections of these addresses in the namespace of this thread.
pub fn delete_conntrack_flows_of_ips(vacated: &BTreeSet<IpAddr>) -> Result<()> {
    let done = conntrack::delete_flows_by_address(vacated).map(drop);
    done.or_fail_with(|| "cannot delete stale entries of connection tracking".into())
}

/// Deletes the elements of timed sets that have one of these addresses.
fn delete_set_elements_for_ips(
    table: &'static str,
    sets: &[NftSet],
    addresses: &BTreeSet<IpAddr>,
    time: Duration,
) -> KernelResult<()> {
    if addresses.is_empty() {
        return Ok(());
    }
    let Some(mut table) = OpenNftTable::open(table)? else {
        return Ok(());
    };
    let is_theirs = |it: &NftValue| matches!(it, NftValue::Address(ip) if addresses.contains(ip));
    let mut gone = Vec::new();
    for set in sets {
        let mut all = table.read_element_counters(set)?;
        all.retain(|one| one.key.iter().any(is_theirs));
        gone.extend(
            all.iter()
                .map(|one| SetElement::new(&set.name, &one.key, &[])),
        );
    }
    table.renew_and_delete_elements(&[], &gone, time)
}

/// Adds or renews the elements `new` of timed sets, and deletes `gone`.
pub fn update_timed_set_elements(
    table: OpenNftTable,
    new: &[SetElement],
    gone: &[SetElement],
    time: Duration,
) -> KernelResult<()> {
    table.renew_and_delete_elements(new, gone, time)
}
