//! The reconciler's part of an apply: how the host differs from the records of the things that a
//! file names, and their repair.

use netpipe_attach::check::Checker;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_reconcile::{Id, Kind, Object};

/// The recorded objects of one change that differ from the host.
#[derive(Debug, Default)]
pub(super) struct Repairs {
    objects: Vec<Id>,
    pub reasons: Vec<String>,
}

impl Repairs {
    /// Compares an object with the host, and keeps it if it differs.
    pub fn compare(&mut self, ctx: &Context, kind: Kind, object: &dyn Object) -> Result<()> {
        let diff = netpipe_reconcile::compare(&mut Checker::for_one(ctx), object)?;
        if diff.remedy.is_some() {
            let key = object.key();
            self.objects.push(Id { kind, key });
            self.reasons.extend(diff.lines);
        }
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    pub fn commands(&self, ctx: &Context) -> Result<Vec<String>> {
        let mut commands = Vec::new();
        for id in &self.objects {
            if let Some(object) = id.find(ctx)? {
                commands.extend(object.preview(ctx)?);
            }
        }
        Ok(commands)
    }

    /// Repairs those of one kind.
    pub fn run(&self, ctx: &Context, kind: Kind) -> Result<()> {
        let mut objects = self.objects.iter().filter(|id| id.kind == kind);
        objects.try_for_each(|id| repair(ctx, id).map(drop))
    }
}

/// Brings an object to its record as that is now. Returns whether it differed.
pub(crate) fn repair(ctx: &Context, id: &Id) -> Result<bool> {
    let Some(object) = id.find(ctx)? else {
        return Ok(false);
    };
    let doing = format!("cannot repair {}", object.label());
    let found = netpipe_reconcile::reconcile(ctx, &mut Checker::new(ctx), id.kind, object, true)?;
    let done = found.repair.transpose();
    Ok(done.map_err(|error| error.while_doing(&doing))?.is_some())
}
