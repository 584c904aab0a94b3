//! Lets `netpipe apply` repair objects whose records already match the file.
//!
//! Comparing the file with the records is not enough. If the user has deleted a tunnel by hand with
//! `ip link del`, its record is still there and equals the file, yet applying the file should bring
//! the tunnel back. Such a difference between a record and the host is called *drift*. This module
//! collects the drifted objects while the apply is planned, and repairs them when it runs. The
//! comparing and repairing itself is done by the crate `netpipe_reconcile`.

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
    /// Compares an object's record with the host, and queues the object for repair if they differ.
    pub fn add_if_drifted(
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

    /// Repairs the queued objects of one kind.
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
