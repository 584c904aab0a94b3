//! Checks and repairs the nftables table that confines tunnels to their peers.

use serde_json::{Value, json};

use crate::object::{ObjectDiff, ReconciledObject};
use netpipe_attach::check::DriftChecker;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::{tunnel, tunnel_firewall};

pub(super) struct TunnelFirewallObject;

impl TunnelFirewallObject {
    /// Returns `None` while the table is right. The agent lists this kind of object again after each
    /// change of the firewall.
    pub fn new_if_outdated(ctx: &Context) -> Result<Option<Self>> {
        let has_tunnels = !ctx.registry()?.tunnels()?.is_empty();
        Ok((has_tunnels && tunnel::is_tunnel_nftables_table_outdated(ctx)?).then_some(Self))
    }
}

impl ReconciledObject for TunnelFirewallObject {
    fn label(&self) -> String {
        "tunnels".into()
    }

    fn json_id_fields(&self) -> Value {
        json!({})
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let line = "the nftables table that confines them to their peers is missing or outdated";
        let is_outdated = tunnel::is_tunnel_nftables_table_outdated(checker.ctx)?;
        Ok(ObjectDiff::from_lines(Vec::from_iter(is_outdated.then(|| line.into()))))
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        tunnel_firewall::sync_table(ctx)
    }

    fn wait_for_running_commands(&self, ctx: &Context) -> Result<()> {
        ctx.wait_for_deferred_updates()?;
        drop(ctx.lock_bridge_and_tunnel_changes()?);
        for record in ctx.registry()?.tunnels()? {
            drop(ctx.lock_tunnel(&record.name)?);
        }
        Ok(())
    }
}
