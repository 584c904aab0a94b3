//! Lets `netpipe apply` repair objects whose records match the file, but that have drifted, such as
//! a tunnel that was deleted by hand. They are collected while the apply is planned, and repaired
//! when it runs.

use netpipe_attach::check::DriftChecker;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_reconcile::{ObjectId, ObjectKind, ReconciledObject};

/// The recorded objects of one change whose state on the host differs from their records.
#[derive(Debug, Default)]
pub(super) struct PendingRepairs {
    objects: Vec<ObjectId>,
    /// The differences between these objects and their records, for the user.
    pub reasons: Vec<String>,
}

impl PendingRepairs {
    pub fn queue_repair_if_drifted(
        &mut self,
        ctx: &Context,
        kind: ObjectKind,
        object: &dyn ReconciledObject,
    ) -> Result<()> {
        // This checker suits a single object: it looks up only the links that it needs, and skips
        // shared firewall rules.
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

    pub fn has_object_of_kind(&self, kind: ObjectKind) -> bool {
        self.objects.iter().any(|id| id.kind == kind)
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

    pub fn repair_objects_of_kind(&self, ctx: &Context, kind: ObjectKind) -> Result<()> {
        for id in self.objects.iter().filter(|id| id.kind == kind) {
            reconcile_object_with_record(ctx, id)?;
        }
        Ok(())
    }
}

/// Repairs an object so that it matches its current record. Returns whether a repair was needed.
pub(crate) fn reconcile_object_with_record(ctx: &Context, id: &ObjectId) -> Result<bool> {
    let Some(object) = id.load_object(ctx)? else {
        return Ok(false);
    };

    ctx.interrupt.fail_if_interrupted()?;
    let error_prefix = format!("cannot repair {}", object.label());
    let should_repair = true;
    let outcome = netpipe_reconcile::check_or_repair_object(
        ctx,
        &mut DriftChecker::new(ctx),
        id.kind,
        object,
        should_repair,
    )?;

    match outcome.repair {
        None => Ok(false),
        Some(Ok(())) => Ok(true),
        Some(Err(error)) => Err(error.with_prefix(&error_prefix)),
    }
}
