//! Compares a table of nftables with the wanted one.

use ipnetwork::IpNetwork;

use crate::change_plan::PlannedChange;
use crate::nft::ROUTER_TABLE;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_plan::router::PortForward;
use netpipe_plan::{HostOrRouterNetns, RouterStep};
use netpipe_sys::firewall::{
    NftFamily, NftTable, NftTableDiff, NftTableSnapshot, SetElementChanges,
};
use netpipe_sys::netns::Netns;

/// Reads a table in the namespace of this thread.
pub(crate) fn read_table(
    name: &'static str,
    with_elements: bool,
) -> Result<Option<NftTableSnapshot>> {
    NftTableSnapshot::read(NftFamily::Inet, name, with_elements)
        .or_fail_with(|| format!("cannot read the nftables table `{name}`"))
}

/// Compares a router's table that has no elements. `netns` is none for a router that is yet to be created. A kernel
/// that lacks the table's family does without it.
pub(crate) fn plan_rules_only_table_change(
    within: &HostOrRouterNetns,
    netns: Option<&Netns>,
    table: NftTable,
) -> Result<Option<PlannedChange>> {
    let layer = table.layer;
    let name = table.name;
    let read = netns.map(|netns| netns.run_inside(|| NftTableSnapshot::read(layer, name, false)));
    let found = read.transpose()?.transpose();
    let found = found.or_fail_with(|| format!("cannot read the nftables table `{name}`"))?;
    if found == Some(None) && layer != NftFamily::Inet && !layer.is_supported() {
        return Ok(None);
    }
    Ok(plan_table_change(
        within,
        found.flatten(),
        table,
        Vec::new(),
    ))
}

/// Replaces the table, or edits its elements if only they differ. `translated` are the subnets behind its NAT.
pub(crate) fn plan_table_change(
    netns: &HostOrRouterNetns,
    found: Option<NftTableSnapshot>,
    table: NftTable,
    translated: Vec<IpNetwork>,
) -> Option<PlannedChange> {
    let name = table.name;
    let (how, before) = match found {
        None => ("is missing", [].into()),
        Some(found) => match found.diff_against_desired(&table)? {
            NftTableDiff::Definition => ("has other rules", found.elements),
            NftTableDiff::Elements(edit) => {
                let line = describe_element_edit(name, &edit)?;
                // After an event of the firewall in a router, the agent would compare all its access lists.
                let is_quiet = name == ROUTER_TABLE;
                let step = RouterStep::EditTable {
                    name,
                    edit,
                    is_quiet,
                };
                return Some(PlannedChange::from_step(line, netns, step));
            }
        },
    };
    let line = format!("the nftables table `{name}` {how}");
    let step = RouterStep::WriteTable {
        table,
        before,
        translated,
    };
    Some(PlannedChange::from_step(line, netns, step))
}

/// Deletes a table of the host that `nobody` needs.
pub(crate) fn plan_host_table_deletion(
    name: &'static str,
    found: NftTableSnapshot,
    nobody: &str,
) -> PlannedChange {
    let line = format!("{nobody} needs the nftables table `{name}`");
    let step = RouterStep::DelTable(name, found.elements);
    PlannedChange::from_step(line, &HostOrRouterNetns::Host, step)
}

/// The error for a table of the host that belongs to another store.
pub(crate) fn table_owned_by_other_store_error(name: &str, how: &str) -> Error {
    let hint = format!("use that one; if it no longer exists: nft delete table inet {name}");
    let why = format!("another state directory {how} the nftables table `{name}`");
    Error::conflict(why).with_hint(hint)
}

fn describe_element_edit(table: &str, edit: &SetElementChanges) -> Option<String> {
    let first = edit.new.first().or(edit.gone.first())?;
    let line = match PortForward::from_element(first) {
        Some(port) if edit.new.is_empty() => format!("{port} is published without a record"),
        Some(port) => format!("{port} is not published"),
        None => format!(
            "an entry of `{}` in the nftables table `{table}` differs",
            first.set
        ),
    };
    Some(match edit.gone.len() + edit.new.len() {
        1 => line,
        all => format!("{line}, and {} more entries differ", all - 1),
    })
}
