//! The claims of Compose services. The bridges and tunnels that they claim have records of their own.

use serde_json::{Value, json};

use crate::object::{Diff, Object, Remedy, Removal};
use netpipe_attach::check::Checker;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_engines::compose::ComposeProvider;
use netpipe_registry::compose::ComposeRecord;
use netpipe_tenants::compose;

impl Object for ComposeRecord {
    fn label(&self) -> String {
        format!("compose {}", ComposeRecord::name(self))
    }

    fn fields(&self) -> Value {
        json!({ "compose": ComposeRecord::name(self) })
    }

    fn compare(&self, _checker: &mut Checker<'_>) -> Result<Diff> {
        let is_unfinished = self.is_unfinished() || self.edit.is_some();
        Ok(Diff::default().with(is_unfinished.then_some(Remedy::Prune)))
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        if self.edit.is_some() {
            compose::undo_killed_edit(ctx, &ComposeProvider, self)?;
        }
        compose::prune(ctx, self).map(drop)
    }

    fn prune(self: Box<Self>, ctx: &Context) -> Result<Option<Removal>> {
        if self.edit.is_some() && compose::undo_killed_edit(ctx, &ComposeProvider, &self)? {
            return Ok(Some(Removal::Other(
                "rolled back, its edit did not finish".into(),
            )));
        }
        Ok(compose::prune(ctx, &self)?.then(|| Removal::Other("removed, it is down".into())))
    }
}
