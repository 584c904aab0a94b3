//! Compares a table of nftables and its published ports.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;

use super::change::Change;
use crate::error::{Context as _, Result};
use crate::ops::Context;
use crate::plan::{RouterStep, Within};
use crate::registry::record::AttachmentRecord;
use crate::router::TRANSPORT_TABLE;
use crate::sys::firewall::lasting::{self, Found};
use crate::sys::firewall::{Forward, LastingTable, Transport};

pub(super) type There = Option<(Found, BTreeSet<Forward>)>;

/// This host's attachments that publish ports.
pub fn published(ctx: &Context) -> Result<Vec<AttachmentRecord>> {
    let mut all = ctx.registry()?.attachments_naming(&["\"publish\":"])?;
    all.retain(|one| !one.publish.is_empty());
    Ok(all)
}

/// Reads a table in the namespace of this thread.
pub(super) fn read(name: &str, with_ports: bool) -> Result<There> {
    let cannot = || format!("cannot read the nftables table `{name}`");
    let found = match name {
        TRANSPORT_TABLE => lasting::read_with_set(name),
        _ => lasting::read(name),
    };
    let Some(found) = found.or_failed(cannot)? else {
        return Ok(None);
    };
    let forwards = with_ports.then(|| lasting::forwards(name)).transpose();
    Ok(Some((
        found,
        forwards.or_failed(cannot)?.unwrap_or_default(),
    )))
}

/// Without wanted ports, only the rules are compared.
pub(super) fn change(
    within: &Within,
    there: There,
    (table, forwards): (LastingTable, Option<BTreeSet<Forward>>),
    translated: Vec<IpNetwork>,
) -> Option<Change> {
    let name = table.name;
    let (how, before) = match there {
        None => ("is missing", BTreeSet::new()),
        Some((found, before)) if !found.is(&table) => ("has other rules", before),
        Some((_, before)) => return ports(within, name, &before, &forwards?),
    };
    let step = RouterStep::WriteTable {
        table,
        before,
        forwards: forwards.unwrap_or_default(),
        translated,
    };
    Some(Change::new(
        format!("the nftables table `{name}` {how}"),
        vec![within.step(step)],
    ))
}

fn ports(
    within: &Within,
    table: &'static str,
    before: &BTreeSet<Forward>,
    wanted: &BTreeSet<Forward>,
) -> Option<Change> {
    let gone: Vec<_> = before.difference(wanted).copied().collect();
    let new: Vec<_> = wanted.difference(before).copied().collect();
    let first = new.first().or(gone.first())?;
    let protocol = if first.transport == Transport::Tcp {
        "tcp"
    } else {
        "udp"
    };
    let how = if new.is_empty() {
        "is published without a record"
    } else {
        "is not published"
    };
    let more = match gone.len() + new.len() {
        1 => String::new(),
        all => format!(", and {} more entries differ", all - 1),
    };
    let line = format!("port {}/{protocol} {how}{more}", first.port);
    Some(Change::new(
        line,
        vec![within.step(RouterStep::Forwards { table, gone, new })],
    ))
}
