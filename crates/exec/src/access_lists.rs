//! Writes the nftables table that enforces a tenant's access lists, and clears out what the
//! previous owners of addresses have left behind.
//!
//! When an address passes from one container to another, three kinds of state must not follow it.
//! Conntrack entries are deleted for each *vacated* address, one that a container has stopped
//! using. The *pair sets*, which log denied and watched traffic, are cleared for each *taken*
//! address, one with a new owner. The addresses resolved through DNS are forgotten for each *ended*
//! address, one that a container on this host has stopped using.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crate::dry_run;
use crate::kernel_error::wrap_kernel_error;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_plan::router::stale::AddressOwnerChanges;
use netpipe_sys::conntrack;
use netpipe_sys::firewall::{NftSet, NftTable, NftTablePatch, NftValue, OpenNftTable, SetElement};
use netpipe_sys::netlink::{KernelError, KernelResult};
use netpipe_sys::netns::Netns;

/// Applies a table patch in this thread's network namespace, and first deletes the state left by
/// addresses that have changed owner.
pub(super) fn patch_nft_table_and_purge_old_ips(
    patch: &NftTablePatch,
    stale: &AddressOwnerChanges,
) -> Result<()> {
    // Delete conntrack entries first, or an address's next owner would receive replies meant for
    // the previous owner. If this process died after the patch instead, the table would look up to
    // date, and no later run would delete them.
    delete_conntrack_flows_of_ips(&stale.vacated)?;
    // Delete the logged refusals of reassigned addresses, so that they are not attributed to the
    // new owner. Ignore a failure: the log is only informational, and must not keep the access
    // lists from taking effect.
    let _ = delete_set_elements_for_ips(
        patch.table_name(),
        &stale.pair_sets,
        &stale.taken,
        stale.pair_timeout,
    );

    // A recreated table starts empty, so it has no DNS results to delete.
    if !patch.recreates_table {
        delete_set_elements_for_ips(
            patch.table_name(),
            &stale.resolved_address_sets,
            &stale.ended,
            stale.pair_timeout,
        )
        .or_fail_with(|| "cannot delete the addresses that a container has resolved".into())?;
    }

    patch.apply().map_err(|error| table_write_error(patch.table_name(), error))
}

/// Replaces the table `name` inside a container, or deletes it if `table` is `None`.
pub fn replace_or_delete_container_nft_table(
    netns: &Netns,
    name: &'static str,
    table: Option<NftTable>,
) -> Result<()> {
    if dry_run::is_enabled() {
        return Ok(());
    }
    let result = netns.run_inside(|| match table {
        Some(table) => table.create_or_replace(),
        None => NftTable::delete(name).map(drop),
    })?;
    result.map_err(|error| table_write_error(name, error))
}

fn table_write_error(table: &str, error: KernelError) -> Error {
    let is_unsupported = matches!(
        error.errno,
        libc::EOPNOTSUPP | libc::ENOENT | libc::EINVAL | libc::EPROTONOSUPPORT
    );
    let wrapped = wrap_kernel_error(format!("cannot write the nftables table `{table}`"), error);
    if !is_unsupported {
        return wrapped;
    }

    wrapped.with_hint(
        "access lists need nftables with connection tracking and its marks \
         (CONFIG_NFT_CT, CONFIG_NF_CONNTRACK_MARK)",
    )
}

/// Deletes the conntrack entries of the given addresses in this thread's network namespace.
pub fn delete_conntrack_flows_of_ips(vacated: &BTreeSet<IpAddr>) -> Result<()> {
    conntrack::delete_flows_by_address(vacated)
        .map(drop)
        .or_fail_with(|| "cannot delete stale conntrack entries".into())
}

/// Deletes the elements of the timeout sets `sets` whose key contains one of `addresses`. Does
/// nothing if the table is missing.
///
/// `timeout` is only passed on: it applies to renewed elements, and there are none.
fn delete_set_elements_for_ips(
    table: &'static str,
    sets: &[NftSet],
    addresses: &BTreeSet<IpAddr>,
    timeout: Duration,
) -> KernelResult<()> {
    if addresses.is_empty() {
        return Ok(());
    }
    let Some(mut table) = OpenNftTable::open(table)? else {
        return Ok(());
    };

    let is_listed_address =
        |value: &NftValue| matches!(value, NftValue::Address(ip) if addresses.contains(ip));
    let mut to_delete = Vec::new();
    for set in sets {
        let mut elements = table.read_element_counters(set)?;
        elements.retain(|element| element.key.iter().any(is_listed_address));
        let no_value = &[];
        for element in &elements {
            to_delete.push(SetElement::new(&set.name, &element.key, no_value));
        }
    }

    let nothing_to_renew = &[];
    table.renew_and_delete_elements(nothing_to_renew, &to_delete, timeout)
}

/// Adds or renews the elements `to_add` of timeout sets, and deletes the elements `to_delete`.
pub fn update_timed_set_elements(
    table: OpenNftTable,
    to_add: &[SetElement],
    to_delete: &[SetElement],
    timeout: Duration,
) -> KernelResult<()> {
    table.renew_and_delete_elements(to_add, to_delete, timeout)
}
