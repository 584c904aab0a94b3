//! Checks and repairs the VLAN interfaces of the host that `attach --vlan-filtering` would cut off. Such an object
//! has no record, and exists only until its VLAN passes.

use serde_json::{Value, json};

use crate::object::{
    ObjectDiff, ReconciledObject, ReconciledObjects, WatchKey, box_as_reconciled_objects,
};
use netpipe_attach::check::DriftChecker;
use netpipe_base::{NsenterPrefix, Result};
use netpipe_context::Context;
use netpipe_context::messages::steps_to_shell_commands;
use netpipe_host::bridge::host_paths::host_vlans::{self, FilteredOutHostVlanLink};
use netpipe_spec::escape_and_truncate;

pub(super) fn list_objects(ctx: &Context) -> Result<ReconciledObjects> {
    Ok(box_as_reconciled_objects(
        host_vlans::list_host_vlan_links_blocked_by_filtering(ctx)?.into_iter().map(Ok),
    ))
}

impl ReconciledObject for FilteredOutHostVlanLink {
    fn label(&self) -> String {
        format!("interface {}", escape_and_truncate(&self.interface))
    }

    fn json_id_fields(&self) -> Value {
        json!({ "bridge": self.bridge, "port": self.interface })
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        if self.plan_repair(checker.ctx)?.is_empty() {
            return Ok(ObjectDiff::default());
        }
        let line = format!("VLAN filtering on `{}` drops its VLAN {}", self.bridge, self.vlan);
        Ok(ObjectDiff::from_lines(vec![line]))
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        self.add_vlan(ctx)
    }

    fn dry_run_repair(&self, ctx: &Context) -> Result<Vec<String>> {
        Ok(steps_to_shell_commands(&self.plan_repair(ctx)?, NsenterPrefix::NONE))
    }

    fn watch_keys(&self, _ctx: &Context) -> Vec<WatchKey> {
        vec![WatchKey::Link(self.interface.clone()), WatchKey::BridgePorts]
    }
}
