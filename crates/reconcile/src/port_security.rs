//! The tables of port security, apart from the attachments that they belong to.

use serde_json::{Value, json};

use crate::object::{Diff, Object, Pruned};
use crate::orphans::run;
use netpipe_attach::check::Checker;
use netpipe_attach::inspect::drift::Drift;
use netpipe_attach::link::security::unsecured;
use netpipe_base::{Context as _, Result};
use netpipe_context::{Context, links};
use netpipe_plan::{Step, port_security};
use netpipe_registry::record::AttachmentRecord;
use netpipe_sys::firewall::PortTable;

/// The attachments with port security. After a reload of the firewall, this restores their tables without asking an
/// engine or entering a container.
pub(super) struct SecuredPorts(pub Vec<AttachmentRecord>);

fn drift(ctx: &Context, record: &AttachmentRecord) -> Result<Option<String>> {
    let (name, mac) = record.host_end()?;
    let link = links::find(&mut ctx.host_netlink()?, name)?;
    let link = link.filter(|link| link.is_proven(Some(mac), Some(&record.mark())));
    Ok(unsecured(record, link.as_ref())?.map(|port| Drift::Unsecured(port).to_string()))
}

impl Object for SecuredPorts {
    fn label(&self) -> String {
        "port security".into()
    }

    fn fields(&self) -> Value {
        json!({})
    }

    fn compare(&self, checker: &mut Checker<'_>) -> Result<Diff> {
        let line = |record| drift(checker.ctx, record).transpose();
        let lines: Result<_> = self.0.iter().filter_map(line).collect();
        lines.map(Diff::of)
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        let restore = |seen: &AttachmentRecord| {
            let _lock = ctx.lock_target(&seen.owner.target)?;
            if let Some(record) = ctx.registry()?.attachment(&seen.owner)?
                && let Some(step) = port_security::secure(&record, None)
                && drift(ctx, &record)?.is_some()
            {
                run(ctx, &mut ctx.host_netlink()?, step)?;
            }
            Ok(())
        };
        // One failure must not leave the other ports open.
        let outcomes = Vec::from_iter(self.0.iter().map(restore));
        outcomes.into_iter().collect()
    }
}

/// Removes the tables of ports that no longer exist.
pub(super) fn remove_unused(ctx: &Context, pruned: &mut Pruned) -> Result<()> {
    let mut host = ctx.host_netlink()?;
    for port in PortTable::list().or_failed(|| "cannot list the tables of ports".into())? {
        if links::find(&mut host, &port)?.is_none() {
            let what = format!("rules for {port}: removed, the port no longer exists");
            let removed = run(ctx, &mut host, Step::DelUnusedPortTable(port));
            pruned.note(what, removed.map(|()| true));
        }
    }
    Ok(())
}
