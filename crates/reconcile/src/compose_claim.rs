//! Reconciles the claims of Compose services, which record the bridges, networks and tunnels that a
//! service uses. The claimed bridges and tunnels have separate records, and are reconciled
//! separately.

use serde_json::{Value, json};

use crate::object::{DriftRemedy, ObjectDiff, PruneOutcome, ReconciledObject};
use netpipe_attach::check::DriftChecker;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_plugins::compose::ClapOptionParserAndNetworkUpdater;
use netpipe_registry::compose::ComposeServiceRecord;
use netpipe_tenants::compose_provider;

impl ReconciledObject for ComposeServiceRecord {
    fn label(&self) -> String {
        format!("compose {}", ComposeServiceRecord::qualified_name(self))
    }

    fn json_id_fields(&self) -> Value {
        json!({ "compose": ComposeServiceRecord::qualified_name(self) })
    }

    fn compare_with_host(&self, _checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        // `edit` is set while an edit of the service has not finished.
        let is_unfinished = self.is_unfinished() || self.edit.is_some();
        Ok(ObjectDiff::default().with_remedy(is_unfinished.then_some(DriftRemedy::Prune)))
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        if self.edit.is_some() {
            compose_provider::undo_interrupted_edit(ctx, &ClapOptionParserAndNetworkUpdater, self)?;
        }
        compose_provider::delete_stopped_service_leftovers(ctx, self).map(drop)
    }

    fn prune(self: Box<Self>, ctx: &Context) -> Result<Option<PruneOutcome>> {
        if self.edit.is_some()
            && compose_provider::undo_interrupted_edit(
                ctx,
                &ClapOptionParserAndNetworkUpdater,
                &self,
            )?
        {
            return Ok(Some(PruneOutcome::Other(
                "rolled back, its edit did not finish".into(),
            )));
        }

        let was_removed = compose_provider::delete_stopped_service_leftovers(ctx, &self)?;
        Ok(was_removed.then(|| PruneOutcome::Other("removed, it is down".into())))
    }
}
