//! Keeps the nftables table that exempts VLAN bridge ports from connection tracking in sync with
//! the kernel's bridges. `netpipe_plan::vlan_notrack` builds and explains it.
//!
//! The table is derived from the kernel's state alone, so it needs no step, record or lock. It is
//! updated after any steps or undo steps that may have changed a VLAN's ports, unless updates are
//! deferred.

use std::cell::Cell;
use std::marker::PhantomData;

use crate::dry_run;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_lookup::vlan_bridges::{
    NOTRACK_TABLE, VlanBridgeNotrackSnapshot, is_bridge_notrack_supported,
};
use netpipe_plan::vlan_notrack::build_notrack_table;
use netpipe_plan::{Step, TunnelStep};
use netpipe_spec::IfName;
use netpipe_sys::firewall::{
    AgentRecheck, NftFamily, NftReadScope, NftTable, NftTableDiff, NftTableSnapshot, NftValue,
    SetElement,
};
use netpipe_sys::link;
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};

/// The maximum number of attempts to update the table. Every write is followed by another attempt,
/// which checks the result or retries after a failure.
const MAX_UPDATE_ATTEMPTS: usize = 16;

thread_local! {
    /// While updates are deferred, whether one is due.
    static DEFERRED: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Updates the table when it is dropped, if the thread's steps have asked for that meanwhile.
#[must_use]
pub struct DeferredNotrackUpdate {
    outer_state: Option<bool>,
    _stays_on_thread: PhantomData<*const ()>,
}

/// Lets the changes of many ports share one update, which reads all links of the host.
pub fn defer_notrack_updates_until_drop() -> DeferredNotrackUpdate {
    DeferredNotrackUpdate {
        outer_state: DEFERRED.replace(Some(false)),
        _stays_on_thread: PhantomData,
    }
}

impl Drop for DeferredNotrackUpdate {
    fn drop(&mut self) {
        if DEFERRED.replace(self.outer_state) != Some(true) {
            return;
        }
        match NetlinkSocket::open() {
            Ok(mut host) => sync_nft_table_or_warn(&mut host),
            Err(error) => tracing::warn!("{error}; run `netpipe check --repair`"),
        }
    }
}

pub(crate) fn sync_nft_table_after_vlan_steps(host: &mut NetlinkSocket, steps: &[Step]) {
    let may_be_outdated = steps.iter().any(|step| step_may_change_vlan_ports(host, step));
    if may_be_outdated {
        sync_nft_table_or_warn(host);
    }
}

/// Updates the notrack table if `bridge` filters VLANs. A command that finds no step left to run
/// calls this, because an earlier attempt may have been killed between its last step and the update.
pub fn sync_nft_table_for_bridge(host: &mut NetlinkSocket, bridge: &IfName) {
    if filters_vlans(host, bridge) {
        sync_nft_table_or_warn(host);
    }
}

/// Makes up for a deferred update that a killed command has left out.
pub fn sync_nft_table_if_host_has_vlans(host: &mut NetlinkSocket) {
    let bridges = link::list_bridges(host).unwrap_or_default();
    if bridges.iter().any(|bridge| bridge.vlan_filtering) {
        sync_nft_table_or_warn(host);
    }
}

/// Updates the notrack table, or marks a deferred update as due. A failure is only logged, because
/// VLANs work without the table.
pub fn sync_nft_table_or_warn(host: &mut NetlinkSocket) {
    if DEFERRED.get().is_some() {
        DEFERRED.set(Some(true));
    } else if let Err(error) = sync_nft_table_with_bridges(host) {
        tracing::warn!("{error}; run `netpipe check --repair`");
    }
}

/// Returns whether the nftables table that exempts VLAN ports from connection tracking needs an
/// update. Entries for ports that were deleted with their container are harmless and ignored.
pub fn is_nft_table_outdated(snapshot: &VlanBridgeNotrackSnapshot) -> bool {
    let Some(current) = &snapshot.table else {
        return build_notrack_table(&snapshot.bridges).is_some() && is_bridge_notrack_supported();
    };
    let is_live = |element: &SetElement| set_element_names_existing_link(element, snapshot);
    let Some(desired) = build_notrack_table(&snapshot.bridges) else {
        return current.elements.iter().any(is_live);
    };

    match current.diff_against_desired(&desired) {
        None => false,
        Some(NftTableDiff::Definition) => true,
        Some(NftTableDiff::Elements(edit)) => {
            !edit.added.is_empty() || edit.removed.iter().any(is_live)
        }
    }
}

fn set_element_names_existing_link(
    element: &SetElement,
    snapshot: &VlanBridgeNotrackSnapshot,
) -> bool {
    let [NftValue::Link(name)] = &element.key[..] else {
        return false;
    };
    snapshot.links.iter().any(|link| link.name == *name)
}

enum TableUpdate {
    AlreadyUpToDate,
    Written,
}

fn write_nft_table_changes(snapshot: &VlanBridgeNotrackSnapshot) -> KernelResult<TableUpdate> {
    match (&snapshot.table, build_notrack_table(&snapshot.bridges)) {
        (None, None) => return Ok(TableUpdate::AlreadyUpToDate),
        (None, Some(desired)) => desired.create_or_replace()?,
        (Some(_), None) => {
            NftTable::delete_table_of_family(NftFamily::Bridge, NOTRACK_TABLE)?;
        }
        (Some(current), Some(desired)) => match current.diff_against_desired(&desired) {
            None => return Ok(TableUpdate::AlreadyUpToDate),
            Some(NftTableDiff::Definition) => desired.create_or_replace()?,
            Some(NftTableDiff::Elements(edit)) => {
                edit.commit_set_element_changes(
                    NftFamily::Bridge,
                    NOTRACK_TABLE,
                    AgentRecheck::Skip,
                )?;
            }
        },
    }
    Ok(TableUpdate::Written)
}

/// Creates, changes or deletes the notrack table to match the bridges.
///
/// Each process checks the table again after writing, so the last of several concurrent writers
/// leaves it correct. Succeeds without a table if the kernel does not support one.
pub fn sync_nft_table_with_bridges(host: &mut NetlinkSocket) -> Result<()> {
    if dry_run::is_enabled() {
        return Ok(());
    }

    let mut last_result = Ok(());
    for _ in 0..MAX_UPDATE_ATTEMPTS {
        match write_nft_table_changes(&VlanBridgeNotrackSnapshot::read(host)?) {
            Ok(TableUpdate::AlreadyUpToDate) => return Ok(()),
            // The next attempt checks whether the table is still correct.
            Ok(TableUpdate::Written) => last_result = Ok(()),
            Err(_) if !is_bridge_notrack_supported() => return Ok(()),
            Err(error) => last_result = Err(error),
        }
    }

    last_result.or_fail_with(|| format!("cannot write the table `{NOTRACK_TABLE}`"))?;
    Err(Error::failed(format!("the table `{NOTRACK_TABLE}` keeps changing")))
}

fn filters_vlans(host: &mut NetlinkSocket, bridge: &IfName) -> bool {
    let bridge_link = link::find(host, bridge.as_str());
    matches!(bridge_link, Ok(Some(link)) if link.vlan_filtering)
}

/// Returns whether the step may have outdated the table. May query the kernel to find out.
fn step_may_change_vlan_ports(host: &mut NetlinkSocket, step: &Step) -> bool {
    let mut has_vlans = |bridge| filters_vlans(host, bridge);
    match step {
        Step::Vlan(_) | Step::Tunnel(TunnelStep::Mark { .. } | TunnelStep::Rename { .. }) => true,
        Step::AddVeth(pair) => pair.bridge.as_ref().is_some_and(has_vlans),
        Step::SetMaster { master: Some(bridge), .. } if has_vlans(bridge) => true,
        // Removing a port, link or rule can outdate the notrack table only if that table exists.
        Step::SetMaster { .. }
        | Step::DelLink { .. }
        | Step::DelLinks { .. }
        | Step::DelUnusedBridge { .. }
        | Step::DelRules(_)
        | Step::Tunnel(TunnelStep::Del { .. }) => {
            matches!(
                NftTableSnapshot::read(NftFamily::Bridge, NOTRACK_TABLE, NftReadScope::Table),
                Ok(Some(_))
            )
        }
        _ => false,
    }
}
