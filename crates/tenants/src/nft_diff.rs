//! Compares an nftables table in the kernel with the desired table, and plans the change. If only
//! set elements differ, they are edited in place. Otherwise the table is written as a whole.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;

use crate::change_plan::PlannedChange;
use crate::nft::ROUTER_TABLE;
use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_plan::router::PortForward;
use netpipe_plan::{RouterStep, RouterStepNetns};
use netpipe_sys::firewall::{
    NftFamily, NftReadScope, NftTable, NftTableDiff, NftTableSnapshot, SetElementChanges,
};
use netpipe_sys::netns::Netns;

/// Reads an `inet` table in this thread's network namespace.
pub(crate) fn read_table(
    name: &'static str,
    with_elements: bool,
) -> Result<Option<NftTableSnapshot>> {
    let scope = if with_elements { NftReadScope::ChainsAndSets } else { NftReadScope::Chains };
    NftTableSnapshot::read(NftFamily::Inet, name, scope)
        .or_fail_with(|| format!("cannot read the nftables table `{name}`"))
}

/// Plans the change to a router's table that has rules but no set elements. `router` names the
/// router for the change's step. `open_netns` is its namespace, or `None` if that does not exist
/// yet. Plans nothing for an existing router if the kernel does not support the table's family.
pub(crate) fn plan_rules_only_table_change(
    router: &RouterStepNetns,
    open_netns: Option<&Netns>,
    table: NftTable,
) -> Result<Option<PlannedChange>> {
    let family = table.family;
    let name = table.name;
    let existing = match open_netns {
        Some(netns) => netns
            .run_inside(|| NftTableSnapshot::read(family, name, NftReadScope::Chains))?
            .or_fail_with(|| format!("cannot read the nftables table `{name}`"))?,
        None => None,
    };

    // A kernel may lack the families `arp` and `bridge`. A table of such a family is left out,
    // instead of being reported as missing forever.
    let router_lacks_table = open_netns.is_some() && existing.is_none();
    if router_lacks_table && family != NftFamily::Inet && !family.is_supported() {
        return Ok(None);
    }

    let translated_subnets = Vec::new();
    Ok(plan_table_change(router, existing, table, translated_subnets))
}

/// Plans to replace the table, or to edit its set elements if only those differ. Returns `None` if
/// nothing differs. `translated` lists the subnets behind the table's NAT.
pub(crate) fn plan_table_change(
    netns: &RouterStepNetns,
    existing: Option<NftTableSnapshot>,
    table: NftTable,
    translated: Vec<IpNetwork>,
) -> Option<PlannedChange> {
    let name = table.name;
    let plan_write = |problem: &str, table, old_elements| {
        let description = format!("the nftables table `{name}` {problem}");
        let step = RouterStep::WriteTable { table, before: old_elements, translated };
        PlannedChange::from_step(description, netns, step)
    };

    let Some(existing) = existing else {
        return Some(plan_write("is missing", table, BTreeSet::new()));
    };
    match existing.diff_against_desired(&table) {
        None => None,
        Some(NftTableDiff::Elements(edit)) => plan_nft_set_element_changes(netns, name, edit),
        Some(NftTableDiff::Definition) => {
            Some(plan_write("has other rules", table, existing.elements))
        }
    }
}

fn plan_nft_set_element_changes(
    netns: &RouterStepNetns,
    name: &'static str,
    edit: SetElementChanges,
) -> Option<PlannedChange> {
    let description = describe_element_edit(name, &edit)?;
    // Edit a router's table without an nftables event: an event would make the agent compare all of
    // the router's access lists.
    let is_quiet = name == ROUTER_TABLE;
    let step = RouterStep::EditTable { name, edit, is_quiet };
    Some(PlannedChange::from_step(description, netns, step))
}

/// Plans the deletion of an unneeded nftables table on the host. `subject` starts the change's
/// description: "no network" gives "no network needs the nftables table …".
pub(crate) fn plan_host_table_deletion(
    name: &'static str,
    existing: NftTableSnapshot,
    subject: &str,
) -> PlannedChange {
    let description = format!("{subject} needs the nftables table `{name}`");
    let step = RouterStep::DelTable(name, existing.elements);
    PlannedChange::from_step(description, &RouterStepNetns::Host, step)
}

/// Returns the error for a table on the host that netpipe has created from another state
/// directory. `verb` completes the message "another state directory … the nftables table".
pub(crate) fn table_owned_by_other_store_error(name: &str, verb: &str) -> Error {
    let hint = format!(
        "use that one; if it no longer exists: {}",
        command!("nft delete table inet", name)
    );
    let message = format!("another state directory {verb} the nftables table `{name}`");
    Error::conflict(message).with_hint(hint)
}

fn describe_element_edit(table: &str, edit: &SetElementChanges) -> Option<String> {
    let first = edit.added.first().or(edit.removed.first())?;
    let description = match PortForward::from_element(first) {
        Some(port) if edit.added.is_empty() => format!("{port} is published without a record"),
        Some(port) => format!("{port} is not published"),
        None => format!("an entry of `{}` in the nftables table `{table}` differs", first.set),
    };

    Some(match edit.removed.len() + edit.added.len() {
        1 => description,
        count => format!("{description}, and {} more entries differ", count - 1),
    })
}
