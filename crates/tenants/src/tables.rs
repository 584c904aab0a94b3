//! Compares a table of nftables with the wanted one.

use ipnetwork::IpNetwork;

use crate::change::Change;
use crate::rules::ROUTER_TABLE;
use netpipe_base::{Context as _, Error, Result};
use netpipe_plan::router::Forward;
use netpipe_plan::{RouterStep, Within};
use netpipe_sys::firewall::{Difference, Edit, Layer, NftTable, SeenTable};
use netpipe_sys::netns::Netns;

/// Reads a table in the namespace of this thread.
pub(crate) fn read(name: &'static str, with_elements: bool) -> Result<Option<SeenTable>> {
    SeenTable::read(Layer::Inet, name, with_elements)
        .or_failed(|| format!("cannot read the nftables table `{name}`"))
}

/// Compares a router's table that has no elements. `netns` is none for a router that is yet to be created. A kernel
/// that lacks the table's family does without it.
pub(crate) fn guard(
    within: &Within,
    netns: Option<&Netns>,
    table: NftTable,
) -> Result<Option<Change>> {
    let (layer, name) = (table.layer, table.name);
    let read = netns.map(|netns| netns.run(|| SeenTable::read(layer, name, false)));
    let found = read.transpose()?.transpose();
    let found = found.or_failed(|| format!("cannot read the nftables table `{name}`"))?;
    if found == Some(None) && layer != Layer::Inet && !layer.is_supported() {
        return Ok(None);
    }
    Ok(change(within, found.flatten(), table, Vec::new()))
}

/// Replaces the table, or edits its elements if only they differ. `translated` are the subnets behind its NAT.
pub(crate) fn change(
    within: &Within,
    found: Option<SeenTable>,
    table: NftTable,
    translated: Vec<IpNetwork>,
) -> Option<Change> {
    let name = table.name;
    let (how, before) = match found {
        None => ("is missing", [].into()),
        Some(found) => match found.difference(&table)? {
            Difference::Definition => ("has other rules", found.elements),
            Difference::Elements(edit) => {
                let line = describe(name, &edit)?;
                // After an event of the firewall in a router, the agent would compare all its access lists.
                let is_quiet = name == ROUTER_TABLE;
                let step = RouterStep::EditTable {
                    name,
                    edit,
                    is_quiet,
                };
                return Some(Change::step(line, within, step));
            }
        },
    };
    let line = format!("the nftables table `{name}` {how}");
    let step = RouterStep::WriteTable {
        table,
        before,
        translated,
    };
    Some(Change::step(line, within, step))
}

/// Deletes a table of the host that `nobody` needs.
pub(crate) fn removal(name: &'static str, found: SeenTable, nobody: &str) -> Change {
    let line = format!("{nobody} needs the nftables table `{name}`");
    let step = RouterStep::DelTable(name, found.elements);
    Change::step(line, &Within::Host, step)
}

/// The error for a table of the host that belongs to another store.
pub(crate) fn taken(name: &str, how: &str) -> Error {
    let hint = format!("use that one; if it no longer exists: nft delete table inet {name}");
    let why = format!("another state directory {how} the nftables table `{name}`");
    Error::conflict(why).hint(hint)
}

fn describe(table: &str, edit: &Edit) -> Option<String> {
    let first = edit.new.first().or(edit.gone.first())?;
    let line = match Forward::from_element(first) {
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
