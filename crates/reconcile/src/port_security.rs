//! Checks and repairs the nftables tables that enforce `--port-security` on containers' ports.
//!
//! A firewall reload can delete all these tables at once, and leave the ports unprotected. They are
//! therefore restored separately from the rest of their attachments, straight from the records,
//! without asking a container engine or entering a container. `netpipe gc` also removes the tables
//! of ports that no longer exist.

use serde_json::{Value, json};

use crate::object::{ObjectDiff, PruneReport, ReconciledObject};
use crate::orphans::run_step_without_rollback;
use netpipe_attach::check::DriftChecker;
use netpipe_attach::inspect::drift::Drift;
use netpipe_attach::link::port_security::find_port_with_outdated_rules;
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, links};
use netpipe_plan::{Step, port_security};
use netpipe_registry::record::AttachmentRecord;
use netpipe_sys::firewall::PortIngressTable;

pub(super) struct PortSecurityAttachments(pub Vec<AttachmentRecord>);

/// Describes the problem if the attachment's port on the host lacks its current rules, and returns
/// `None` otherwise.
fn describe_outdated_port_rules(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<String>> {
    let (name, mac) = record.host_end()?;
    let link = links::find(&mut ctx.open_host_netlink()?, name)?;
    // The name alone does not identify the attachment's port. The link must also have the recorded
    // MAC, or the alias that netpipe gave it.
    let link =
        link.filter(|link| link.matches_mac_or_owner_mark(Some(mac), Some(&record.owner_mark())));
    Ok(find_port_with_outdated_rules(record, link.as_ref())?
        .map(|port| Drift::Unsecured(port).to_string()))
}

impl ReconciledObject for PortSecurityAttachments {
    fn label(&self) -> String {
        "port security".into()
    }

    fn json_id_fields(&self) -> Value {
        json!({})
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let describe = |record| describe_outdated_port_rules(checker.ctx, record).transpose();
        let lines: Result<_> = self.0.iter().filter_map(describe).collect();
        lines.map(ObjectDiff::from_lines)
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        let restore = |listed: &AttachmentRecord| {
            let _lock = ctx.lock_target(&listed.owner.target)?;
            if let Some(record) = ctx.registry()?.attachment(&listed.owner)?
                && let Some(step) = port_security::plan_writing_port_security_table(&record, None)
                && describe_outdated_port_rules(ctx, &record)?.is_some()
            {
                run_step_without_rollback(ctx, &mut ctx.open_host_netlink()?, step)?;
            }
            Ok(())
        };

        // Restore all ports before returning an error, so that one failure does not leave the other
        // ports unprotected.
        let outcomes = Vec::from_iter(self.0.iter().map(restore));
        outcomes.into_iter().collect()
    }
}

/// Removes the tables of ports that no longer exist.
pub(super) fn remove_unused_tables(ctx: &Context, report: &mut PruneReport) -> Result<()> {
    let mut host = ctx.open_host_netlink()?;
    for port in PortIngressTable::list_ports_with_table()
        .or_fail_with(|| "cannot list the tables of ports".into())?
    {
        if links::find(&mut host, &port)?.is_none() {
            let message = format!("rules for {port}: removed, the port no longer exists");
            let removed = run_step_without_rollback(ctx, &mut host, Step::DelUnusedPortTable(port));
            report.record_prune_action_or_error(message, removed.map(|()| true));
        }
    }
    Ok(())
}
