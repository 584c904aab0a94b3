//! Makes the host match the recorded hooks of a Compose project. Compose runs no hook when a
//! container starts, stops or is removed, so the agent comes here instead. Every entry point leads to
//! `LockedProjectHooks::sync`.

use std::slice::from_ref;

use super::attach_hook::detach_if_recorded;
use super::containers::ComposeHookOutcome;
use super::object_set::{removal_order_rank, subtract_objects};
use super::objects::{acquire_hook_objects_file_lock, list_objects_of_hooks};
use super::project::LockedProjectHooks;
use super::runs::find_latest_run;
use netpipe_attach::attach::AttachChangeKind;
use netpipe_attach::{record_update, shape};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_containers::compose::ProjectContainer;
use netpipe_context::Context;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_registry::compose_hooks::{
    HookCommand, HookHostObjectId, HookedInterface, RecordedHook,
};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::guard::Guard;
use netpipe_spec::{ComposeName, Target};

#[derive(Debug, Default)]
pub struct SyncReport {
    /// One line of text for each change that was made.
    pub changes: Vec<String>,
    pub errors: Vec<Error>,
}

/// Makes the host match one project's record. A failure to apply a hook to one container is added
/// to the report, and the work continues with the other containers.
pub fn reconcile_compose_project_hooks(ctx: &Context, name: &ComposeName) -> Result<SyncReport> {
    let mut report = SyncReport::default();
    if let Some(mut project) = lock_and_load_project(ctx, name)? {
        project.sync(&mut report)?;
    }
    Ok(report)
}

/// Runs [`reconcile_compose_project_hooks`] for all projects on this host. After an error or a
/// signal, `report` has what was done so far.
pub fn apply_hooks_of_all_compose_projects(ctx: &Context, report: &mut SyncReport) -> Result<()> {
    for_each_locked_project(ctx, report, LockedProjectHooks::sync)
}

/// Works like [`apply_hooks_of_all_compose_projects`], but only for the projects that have no
/// containers, as after `docker compose down`.
pub fn clean_up_removed_projects(ctx: &Context, report: &mut SyncReport) -> Result<()> {
    for_each_locked_project(ctx, report, |project, report| {
        if project.containers.is_empty() { project.sync(report) } else { Ok(()) }
    })
}

/// Calls `visit` for each recorded project, under that project's lock. One project's error goes
/// into the report, and does not stop the others.
fn for_each_locked_project(
    ctx: &Context,
    report: &mut SyncReport,
    visit: impl Fn(&mut LockedProjectHooks, &mut SyncReport) -> Result<()>,
) -> Result<()> {
    for record in ctx.registry()?.list_hooks()? {
        let result = match record.and_then(|record| lock_and_load_project(ctx, &record.project)) {
            Ok(Some(mut project)) => visit(&mut project, report),
            // Skip a project whose engine is down: its attachments report that error themselves.
            Err(error) if error.kind() == ErrorKind::Unreachable => Ok(()),
            // The project's record has gone meanwhile, or cannot be loaded.
            other => other.map(drop),
        };
        ctx.interrupt.fail_if_interrupted()?;
        if let Err(error) = result {
            report.errors.push(error);
        }
    }
    Ok(())
}

/// Locks a recorded project, and lists its containers from the engine in its record. Returns `None`
/// if the project has no record.
fn lock_and_load_project(ctx: &Context, name: &ComposeName) -> Result<Option<LockedProjectHooks>> {
    let mut project = LockedProjectHooks::lock_and_load(ctx, name)?;
    if !project.is_stored() {
        return Ok(None);
    }
    project.ctx.engine =
        Some(format!("unix://{}", ctx.resolve_engine_socket(&project.record.engine)));
    project.refresh_containers()?;
    Ok(Some(project))
}

impl LockedProjectHooks {
    /// Cleans up if the project was taken down or has no containers, undoes the expired hooks if
    /// the last run has finished, applies the pending hooks, and saves the record.
    pub fn sync(&mut self, report: &mut SyncReport) -> Result<()> {
        let was_taken_down = self.was_removed_by_compose_down();
        let has_ended = was_taken_down || self.containers.is_empty();
        // A full disk must not keep the addresses from being freed.
        if has_ended && let Err(error) = self.back_up_hooks_of_removed_project() {
            report.errors.push(error);
        }
        if was_taken_down {
            self.detach_removed_or_recreated_containers(report)?;
        }
        // A project without containers need not have been taken down, so nothing is detached for
        // that alone. But the hooks that have no links left can go.
        if has_ended {
            self.delete_hooks_of_removed_containers(report)?;
        }
        // A failure to undo old hooks is only reported, so that the pending hooks are still applied
        // to new containers.
        let mut has_undone_hooks = false;
        if self.record.prunes {
            match self.undo_expired_hooks(report) {
                Ok(()) => has_undone_hooks = true,
                Err(error) => report.errors.push(error),
            }
        }

        self.apply_pending_hooks(report)?;
        if has_undone_hooks {
            self.forget_expired_hooks();
        }
        self.forget_links_of_removed_containers()?;
        self.save()
    }

    /// Applies each hook to the running containers that it has not been applied to yet.
    ///
    /// As in Compose, a container gets no further new hooks after a failure, because the failed
    /// hook may have set the access lists for the next hook's link.
    pub fn apply_pending_hooks(&mut self, report: &mut SyncReport) -> Result<()> {
        let mut failed_targets = Vec::new();
        for position in 0..self.record.hooks.len() {
            if self.record.hooks[position].expired {
                continue;
            }

            let targets = self.select_targets_and_trim_links(position)?;
            report.errors.extend(targets.rejections);
            let _shared_probes = self.set_up_shared_address_probes(position, &targets.selected);
            for target in targets.selected {
                self.ctx.interrupt.fail_if_interrupted()?;
                // An earlier hook has just failed for this container, so hold back the hooks that
                // it has never had.
                let is_blocked = failed_targets.contains(&target)
                    && self.is_container_new_to_hook(position, &target);
                if is_blocked || !self.is_hook_pending_for(position, &target) {
                    continue;
                }
                if let Err(error) = self.apply_hook_and_report(position, &target, report) {
                    report.errors.push(error);
                    failed_targets.push(target);
                }
            }
        }
        Ok(())
    }

    fn apply_hook_and_report(
        &mut self,
        position: usize,
        target: &Target,
        report: &mut SyncReport,
    ) -> Result<()> {
        let outcome = self.apply_hook(position, target)?;
        if let Some(ComposeHookOutcome::Attached(outcome)) = outcome
            && outcome.change != AttachChangeKind::Unchanged
        {
            let record = &outcome.record;
            report.changes.push(format!(
                "attached: {target} {} in {}",
                record.owner.ifname,
                record.link_name_for_display()
            ));
        }
        Ok(())
    }

    fn detach(&self, attachment: &AttachmentRecord, report: &mut SyncReport) -> Result<()> {
        let owner = &attachment.owner;
        detach_if_recorded(&self.ctx, owner)?;
        report.changes.push(format!(
            "detached: {} {} from {}",
            owner.target,
            owner.ifname,
            attachment.link_name_for_display()
        ));
        Ok(())
    }

    /// Removes the attachments and objects that no hook requests any more. Safe to repeat after a
    /// failure or a crash.
    fn undo_expired_hooks(&mut self, report: &mut SyncReport) -> Result<()> {
        self.detach_unrequested_attachments(report)?;
        self.release_unreferenced_objects(report)?;

        // The bridges and links that stay may still have settings from an expired hook, such as an
        // address or traffic shaping. Remove those settings.
        let (expired_hooks, remaining_hooks): (Vec<_>, Vec<_>) =
            self.record.hooks.iter().cloned().partition(|hook| hook.expired);
        for hook in &expired_hooks {
            self.remove_settings_of_hook(hook, &remaining_hooks)?;
        }
        Ok(())
    }

    /// An expired hook stays while a link still has its settings, as that of a stopped container
    /// does, because only the hook's arguments say which settings to remove.
    fn forget_expired_hooks(&mut self) {
        let hooks = &mut self.record.hooks;
        let claims = hooks.iter().filter(|hook| !hook.expired && hook.as_attach().is_some());
        let stale_links = claims.flat_map(|hook| &hook.links).filter(|link| link.stale);
        let stale = Vec::from_iter(
            stale_links.map(|link| self.ctx.attachment_id(&link.target, &link.ifname)),
        );

        hooks.retain_mut(|hook| {
            if hook.expired {
                hook.links.retain(|link| stale.iter().any(|owner| link.matches_attachment(owner)));
            }
            !hook.expired || (hook.as_attach().is_some() && !hook.links.is_empty())
        });
        self.record.prunes = hooks.iter().any(|hook| hook.expired);
    }

    fn detach_unrequested_attachments(&self, report: &mut SyncReport) -> Result<()> {
        for attachment in self.list_attachments()? {
            let is_requested = self
                .record
                .hooks
                .iter()
                .any(|hook| hook.find_interface_requested_by_hook(&attachment.owner).is_some());
            if !is_requested {
                self.detach(&attachment, report)?;
            }
        }
        Ok(())
    }

    /// Removes the settings of `expired_hook` from the bridge, the network and the links that stay.
    fn remove_settings_of_hook(
        &mut self,
        expired_hook: &RecordedHook,
        remaining_hooks: &[RecordedHook],
    ) -> Result<()> {
        // A hook's first object is the one that it defines. If that is a bridge, and no remaining
        // hook defines the bridge, reset its settings.
        let subject = expired_hook.objects().first();
        let is_still_defined =
            remaining_hooks.iter().any(|other| other.objects().first() == subject);
        if !is_still_defined && let Some(HookHostObjectId::Bridge(name)) = subject {
            self.reset_bridge_settings(name)?;
        }
        // A network that only its containers keep from being removed stays guarded until then.
        if let Some(network @ HookHostObjectId::Network(name)) = subject
            && (is_still_defined || !self.record.objects.contains(network))
        {
            self.remove_unnamed_guards(name, self.list_own_guards(name)?)?;
        }

        for link in &expired_hook.links {
            match expired_hook.request {
                HookCommand::Shape(_) => self.remove_traffic_shaping(link, remaining_hooks)?,
                // An interface that stays may still have settings from the expired hook. Marking it
                // as stale has the remaining hooks applied to it again.
                _ => self.mark_link_stale(&self.ctx.attachment_id(&link.target, &link.ifname)),
            }
        }
        Ok(())
    }

    /// Gives up the objects that the project's hooks have created but no longer name, such as the
    /// bridge of a deleted hook.
    fn release_unreferenced_objects(&mut self, report: &mut SyncReport) -> Result<()> {
        let mut unreferenced =
            subtract_objects(&self.record.objects, &list_objects_of_hooks(&self.record.hooks));
        unreferenced.sort_by_key(removal_order_rank);

        for object in unreferenced {
            let _lock = acquire_hook_objects_file_lock(&self.ctx)?;
            let may_be_in_use =
                matches!(object, HookHostObjectId::Network(_) | HookHostObjectId::Bridge(_));
            match self.release_object(&object) {
                // Keep an object that is still in use in the record, so that the next run or the
                // project's removal tries again.
                Err(error) if may_be_in_use && error.kind() == ErrorKind::Conflict => continue,
                Err(error) => return Err(error),
                Ok(true) => report.changes.push(format!("removed: {object}")),
                // `false` means that the object was not removed, for example because others use it.
                // The project stops tracking it all the same.
                Ok(false) => {}
            }
            self.record.objects = subtract_objects(&self.record.objects, from_ref(&object));
        }
        Ok(())
    }

    /// Clears an interface's traffic shaping, unless one of `remaining_hooks` or a command has set it.
    pub fn remove_traffic_shaping(
        &self,
        link: &HookedInterface,
        remaining_hooks: &[RecordedHook],
    ) -> Result<()> {
        let owner = self.ctx.attachment_id(&link.target, &link.ifname);
        let is_still_shaped = remaining_hooks
            .iter()
            .filter(|hook| matches!(hook.request, HookCommand::Shape(_)))
            .flat_map(|hook| &hook.links)
            .any(|other| other.matches_attachment(&owner));
        let record = self.ctx.registry()?.attachment(&owner)?;
        let is_shaped_by_others =
            record.is_some_and(|record| self.is_guard_of_others(&record, Guard::Limit));
        if is_still_shaped || is_shaped_by_others || !self.has_interface(link)? {
            return Ok(());
        }

        match self.ctx.resolve_target(&link.target, None) {
            Ok(_) => {
                shape::set_or_clear_shaping(&self.ctx, &link.target, &link.ifname, None).map(drop)
            }
            // For a stopped container, only update the record, from which its link is recreated.
            Err(error) if matches!(error.kind(), ErrorKind::Failed | ErrorKind::NotFound) => {
                record_update::update_attachment_record_only(&self.ctx, &owner, |record| {
                    record.shape = None;
                    record.guard_setters.forget(Guard::Limit);
                })
                .map(drop)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns whether the interface has a record, as an attachment or as the peer of a veth pair.
    pub fn has_interface(&self, link: &HookedInterface) -> Result<bool> {
        let registry = self.ctx.registry()?;
        let owner = self.ctx.attachment_id(&link.target, &link.ifname);
        if registry.attachment(&owner)?.is_some() {
            return Ok(true);
        }

        let veth_peers = registry.veth_peers_in_target(&link.target)?;
        Ok(veth_peers.iter().any(|(name, _)| *name == link.ifname))
    }

    /// Drops the hooks' link entries whose container and attachment both no longer exist.
    fn forget_links_of_removed_containers(&mut self) -> Result<()> {
        let mut lost = Vec::new();
        for link in self.record.hooks.iter().flat_map(|hook| &hook.links) {
            if self.find_container(&link.target).is_none() && !self.has_interface(link)? {
                lost.push(link.clone());
            }
        }

        for hook in &mut self.record.hooks {
            hook.links.retain(|link| !lost.contains(link));
        }
        Ok(())
    }

    /// Returns whether the project was removed by `docker compose down`.
    ///
    /// Having no containers does not prove that. A tool that updates containers may be replacing
    /// the last one, after the stopped container that ran the hooks was pruned. The result is then
    /// `false`, as it is if the engine cannot be asked.
    fn was_removed_by_compose_down(&self) -> bool {
        let hooks = &self.record.hooks;
        let Some(latest_run) = find_latest_run(hooks) else {
            return false;
        };
        // The project is not down while a container of the sidecar's service, or one that a hook
        // has attached, still exists: an updater tool may have replaced all the other containers.
        let keeps_project_up = |container: &ProjectContainer| {
            let mut links = hooks.iter().flat_map(|hook| &hook.links);
            container.service == latest_run.service
                || links.any(|link| link.container.as_ref() == Some(&container.id))
        };
        if self.containers.iter().any(keeps_project_up) {
            return false;
        }

        let ctx = &self.ctx;
        let result = ctx.connect_engine().and_then(|mut engine| {
            engine.was_project_taken_down(
                &self.record.project,
                &latest_run.container,
                &self.containers,
                &ctx.interrupt,
            )
        });
        result.unwrap_or(false)
    }

    /// Detaches the removed containers, to free their addresses. A successor with the same name may
    /// already have inherited an attachment, and is detached too.
    fn detach_removed_or_recreated_containers(&mut self, report: &mut SyncReport) -> Result<()> {
        for attachment in self.list_attachments()? {
            let has_successor = self.find_container(&attachment.owner.target).is_some();
            if has_successor || self.is_container_removed(&attachment)? {
                self.detach(&attachment, report)?;
            }
        }

        // Make the hooks forget their links to the successors, which then count as new containers.
        let successors = Vec::from_iter(
            self.containers.iter().map(|container| Target::Container(container.name.clone())),
        );
        for hook in &mut self.record.hooks {
            hook.links.retain(|link| !successors.contains(&link.target));
        }
        Ok(())
    }

    fn is_container_removed(&self, attachment: &AttachmentRecord) -> Result<bool> {
        if attachment.container.is_none() {
            return Ok(false);
        }
        let state = target_state::query_for_record(&self.ctx, attachment)?;
        Ok(matches!(state, TargetState::Gone(_)))
    }

    /// Deletes the hooks whose containers no longer exist. Hooks that add host objects are kept,
    /// with those objects: a tunnel may carry other traffic, and the sidecar's next run is compared
    /// with these hooks.
    fn delete_hooks_of_removed_containers(&mut self, report: &mut SyncReport) -> Result<()> {
        // Do nothing if the engine looks empty: it may have started before its disk was mounted.
        if self.ctx.connect_engine()?.query_info(&self.ctx.interrupt)?.has_no_images_or_containers()
        {
            return Ok(());
        }

        self.forget_links_of_removed_containers()?;
        self.record.hooks.retain(|hook| {
            let adds_host_objects = hook.target().is_none();
            adds_host_objects || !hook.links.is_empty()
        });

        self.release_unreferenced_objects(report)?;
        self.untrack_lost_objects()
    }
}
