//! The reconciler's part of an apply: how the host differs from the records of the things that a
//! file names, and their repair.

use netpipe_attach::check::DriftChecker;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_reconcile::{ObjectId, ObjectKind, ReconciledObject};

/// The recorded objects of one change that differ from the host.
#[derive(Debug, Default)]
pub(super) struct PendingRepairs {
    objects: Vec<ObjectId>,
    pub reasons: Vec<String>,
}

impl PendingRepairs {
    /// Compares an object with the host, and keeps it if it differs.
    pub fn add_if_drifted(
        &mut self,
        ctx: &Context,
        kind: ObjectKind,
        object: &dyn ReconciledObject,
    ) -> Result<()> {
        let diff = netpipe_reconcile::compare_object_with_host(
            &mut DriftChecker::for_single_attachment(ctx),
            object,
        )?;
        if diff.remedy.is_some() {
            let key = object.unique_key();
            self.objects.push(ObjectId { kind, key });
            self.reasons.extend(diff.lines);
        }
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    pub fn dry_run_commands(&self, ctx: &Context) -> Result<Vec<String>> {
        let mut commands = Vec::new();
        for id in &self.objects {
            if let Some(object) = id.load_object(ctx)? {
                commands.extend(object.dry_run_repair(ctx)?);
            }
        }
        Ok(commands)
    }

    /// Repairs those of one kind.
    pub fn repair_objects_of_kind(&self, ctx: &Context, kind: ObjectKind) -> Result<()> {
        let mut objects = self.objects.iter().filter(|id| id.kind == kind);
        objects.try_for_each(|id| reconcile_object_with_record(ctx, id).map(drop))
    }
}

/// Brings an object to its record as that is now. Returns whether it differed.
pub(crate) fn reconcile_object_with_record(ctx: &Context, id: &ObjectId) -> Result<bool> {
    let Some(object) = id.load_object(ctx)? else {
        return Ok(false);
    };
    let doing = format!("cannot repair {}", object.label());
    let found = netpipe_reconcile::check_or_repair_object(
        ctx,
        &mut DriftChecker::new(ctx),
        id.kind,
        object,
        true,
    )?;
    let done = found.repair.transpose();
    Ok(done.map_err(|error| error.with_prefix(&doing))?.is_some())
}
