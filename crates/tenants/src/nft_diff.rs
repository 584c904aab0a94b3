//! Compares an nftables table in the kernel with the desired table.

use ipnetwork::IpNetwork;

use crate::change_plan::PlannedChange;
use crate::nft::ROUTER_TABLE;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_plan::router::PortForward;
use netpipe_plan::{HostOrRouterNetns, RouterStep};
use netpipe_sys::firewall::{
    NftFamily, NftReadScope, NftTable, NftTableDiff, NftTableSnapshot, SetElementChanges,
};
use netpipe_sys::netns::Netns;

/// Reads an `inet` table in this thread's network namespace. Returns `None` if the table does not
/// exist.
pub(crate) fn read_table(
    name: &'static str,
    with_elements: bool,
) -> Result<Option<NftTableSnapshot>> {
    let scope = if with_elements {
        NftReadScope::ChainsAndSets
    } else {
        NftReadScope::Chains
    };
    NftTableSnapshot::read(NftFamily::Inet, name, scope)
        .or_fail_with(|| format!("cannot read the nftables table `{name}`"))
}

/// Plans the change to a router's table that has rules but no set elements. `netns` is `None` for a
/// router that does not exist yet. Plans nothing for an existing router if the kernel does not
/// support the table's family.
pub(crate) fn plan_rules_only_table_change(
    step_netns: &HostOrRouterNetns,
    netns: Option<&Netns>,
    table: NftTable,
) -> Result<Option<PlannedChange>> {
    let family = table.family;
    let name = table.name;
    let Some(netns) = netns else {
        return Ok(plan_table_change(step_netns, None, table, Vec::new()));
    };

    let existing = netns
        .run_inside(|| NftTableSnapshot::read(family, name, NftReadScope::Chains))?
        .or_fail_with(|| format!("cannot read the nftables table `{name}`"))?;
    if existing.is_none() && family != NftFamily::Inet && !family.is_supported() {
        return Ok(None);
    }
    Ok(plan_table_change(step_netns, existing, table, Vec::new()))
}

/// Plans to replace the table, or to edit its set elements if only those differ. Returns `None` if
/// nothing differs. `translated` lists the subnets behind the table's NAT.
pub(crate) fn plan_table_change(
    netns: &HostOrRouterNetns,
    existing: Option<NftTableSnapshot>,
    table: NftTable,
    translated: Vec<IpNetwork>,
) -> Option<PlannedChange> {
    let name = table.name;
    let (problem, old_elements) = match existing {
        None => ("is missing", [].into()),
        Some(existing) => match existing.diff_against_desired(&table)? {
            NftTableDiff::Definition => ("has other rules", existing.elements),
            NftTableDiff::Elements(edit) => {
                let description = describe_element_edit(name, &edit)?;
                // Edit a router's table without an nftables event: an event would make the agent
                // compare all of the router's access lists.
                let is_quiet = name == ROUTER_TABLE;
                let step = RouterStep::EditTable {
                    name,
                    edit,
                    is_quiet,
                };
                return Some(PlannedChange::from_step(description, netns, step));
            }
        },
    };

    let description = format!("the nftables table `{name}` {problem}");
    let step = RouterStep::WriteTable {
        table,
        before: old_elements,
        translated,
    };
    Some(PlannedChange::from_step(description, netns, step))
}

/// Plans the deletion of an unneeded nftables table on the host. `subject` is the start of the
/// change's description, which continues with "needs the nftables table".
pub(crate) fn plan_host_table_deletion(
    name: &'static str,
    existing: NftTableSnapshot,
    subject: &str,
) -> PlannedChange {
    let description = format!("{subject} needs the nftables table `{name}`");
    let step = RouterStep::DelTable(name, existing.elements);
    PlannedChange::from_step(description, &HostOrRouterNetns::Host, step)
}

/// Returns the error for a table on the host that belongs to another store.
pub(crate) fn table_owned_by_other_store_error(name: &str, verb: &str) -> Error {
    let hint = format!("use that one; if it no longer exists: nft delete table inet {name}");
    let message = format!("another state directory {verb} the nftables table `{name}`");
    Error::conflict(message).with_hint(hint)
}

fn describe_element_edit(table: &str, edit: &SetElementChanges) -> Option<String> {
    let first = edit.added.first().or(edit.removed.first())?;
    let description = match PortForward::from_element(first) {
        Some(port) if edit.added.is_empty() => format!("{port} is published without a record"),
        Some(port) => format!("{port} is not published"),
        None => format!(
            "an entry of `{}` in the nftables table `{table}` differs",
            first.set
        ),
    };

    Some(match edit.removed.len() + edit.added.len() {
        1 => description,
        count => format!("{description}, and {} more entries differ", count - 1),
    })
}
