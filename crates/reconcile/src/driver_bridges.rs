//! Checks and repairs the isolation of the bridges that Docker's and Podman's networks use outside
//! tenants. It follows from records that every release writes, so an upgrade needs only a repair.

use serde_json::{Value, json};

use crate::object::{ObjectDiff, PruneReport, ReconciledObject, WatchKey};
use netpipe_attach::check::DriftChecker;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_tenants::driver_bridges;

pub(super) struct DriverBridgesObject;

impl DriverBridgesObject {
    pub fn new_if_in_use(ctx: &Context) -> Result<Option<Box<dyn ReconciledObject>>> {
        if !driver_bridges::is_isolation_in_use(ctx)? {
            return Ok(None);
        }
        Ok(Some(Box::new(Self)))
    }
}

pub(super) fn remove_unused_isolation(ctx: &Context, report: &mut PruneReport) {
    let message = "table netpipe-drivers: removed, no network needs it";
    report
        .record_prune_action_or_error(message.into(), driver_bridges::remove_unused_isolation(ctx));
}

impl ReconciledObject for DriverBridgesObject {
    fn label(&self) -> String {
        "isolation of engines' networks".into()
    }

    fn json_id_fields(&self) -> Value {
        json!({})
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let plan = driver_bridges::plan_isolation_changes_counted_as_drift(checker.ctx)?;
        Ok(ObjectDiff::from_lines(plan.into_descriptions()))
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        driver_bridges::reresolve_store_and_converge_isolation(ctx).map(drop)
    }

    fn dry_run_repair(&self, ctx: &Context) -> Result<Vec<String>> {
        Ok(driver_bridges::plan_isolation_changes_counted_as_drift(ctx)?.into_shell_commands())
    }

    fn wait_for_running_commands(&self, ctx: &Context) -> Result<()> {
        ctx.lock_routes().map(drop)
    }

    fn watch_keys(&self, _ctx: &Context) -> Vec<WatchKey> {
        vec![WatchKey::Firewall, WatchKey::BridgePorts, WatchKey::Routes]
    }
}
