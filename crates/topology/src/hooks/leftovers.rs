//! Forgets the hooks that may be left over, once a command has removed what they had added.
//! Otherwise `status` would go on naming them, and the next container would get their links.

use super::objects::filter_existing_on_host;
use super::project::LockedProjectHooks;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::compose_hooks::{HookCommand, RecordedHook};

pub fn forget_hooks_whose_objects_are_gone(ctx: &Context) -> Result<()> {
    if !ctx.records.store_exists() {
        return Ok(());
    }

    for record in ctx.registry()?.list_hooks()?.into_iter().flatten() {
        if !record.hooks.iter().any(RecordedHook::is_unconfirmed_by_later_run) {
            continue;
        }
        let mut project = LockedProjectHooks::lock_and_load(ctx, &record.project)?;
        for hook in std::mem::take(&mut project.record.hooks) {
            if !hook.is_unconfirmed_by_later_run() || !project.is_hook_effect_gone(&hook)? {
                project.record.hooks.push(hook);
            }
        }
        project.save()?;
    }
    Ok(())
}

impl LockedProjectHooks {
    /// Returns whether the hook had an effect, and nothing is left of it.
    pub fn is_hook_effect_gone(&self, hook: &RecordedHook) -> Result<bool> {
        if let Some(subject) = hook.objects().get(..1) {
            return Ok(filter_existing_on_host(&self.ctx, subject)?.is_empty());
        }

        let is_shape = matches!(hook.request, HookCommand::Shape(_));
        for link in &hook.links {
            let owner = self.ctx.attachment_id(&link.target, &link.ifname);
            let is_left = match self.ctx.registry()?.attachment(&owner)? {
                Some(record) => !is_shape || record.shape.is_some(),
                None => self.has_interface(link)?,
            };
            if is_left {
                return Ok(false);
            }
        }
        Ok(!hook.links.is_empty())
    }
}
