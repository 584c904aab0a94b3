//! Runs inside a Compose project's sidecar. Each hook is a process of its own, which applies and
//! records it, or rolls back. The sidecar's main process waits for the last hook, and then undoes the
//! earlier hooks that the run has not repeated, if it knows that the files no longer have them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::attach_hook::detach_if_recorded;
use super::containers::ComposeHookOutcome;
use super::displaced::restore_host_object_after_hook_error;
use super::object_set::HostObjectRequest;
use super::objects::acquire_hook_objects_file_lock;
use super::project::{LockedProjectHooks, group_container_names_by_service};
use super::runs::{
    UpsertedHook, current_or_next_sidecar_run, mark_unrepeated_hooks, upsert_hook_in_list,
};
use super::sync::SyncReport;
use super::updater::RemovedProject;
use netpipe_base::{Error, Result};
use netpipe_containers::compose::{
    DeclaredHooksRunStatus, OwnSidecarContainer, SidecarHooksOutcome,
};
use netpipe_containers::compose_config::{ComposeConfig, DeclaredHook};
use netpipe_context::targets::compose_services::ContainerNamesByService;
use netpipe_context::{Context, agent};
use netpipe_registry::compose_hooks::{
    AttachHook, HookCommand, HookHostObjectId, HookTarget, ProjectHooksRecord, RecordedHook,
};
use netpipe_spec::{Target, escape_and_truncate};
use netpipe_sys::host_mount_namespace::path_into_own_container_root;

/// If no hook arrives for this long, the sidecar assumes that no more will come.
const HOOK_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// If no hook arrives this soon after the start, the sidecar assumes that Compose has not started it.
const FIRST_HOOK_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of hooks per run, which keeps the record far below the store's limit on value
/// size.
const MAX_HOOKS: usize = 500;

/// A marker file in the sidecar's own file system, created once a hook has run. The hooks' wrapper
/// script creates it too.
const HOOKS_RAN_MARKER_FILE: &str = "/.netpipe-hooks";

const SHORT_ID_LEN: usize = 12;

/// The Compose sidecar container that this process runs in.
pub struct OwnComposeSidecarContext {
    sidecar: OwnSidecarContainer,
    config: Option<ComposeConfig>,
}

/// What a start of the sidecar says about the earlier hooks that it has not repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SidecarRunCompleteness {
    /// All hooks of the files have run, so the user has deleted the others.
    Complete,
    /// The files are unknown. The others were deleted, or `up` was interrupted before them.
    Uncounted,
    /// A tool has recreated the sidecar with the same definition, and has run no hook.
    Recreated,
}

/// A locked project whose record has just had a hook added.
struct HookInProgress {
    project: LockedProjectHooks,
    /// The record without the new hook, for a rollback.
    before: ProjectHooksRecord,
    /// The hook's index in the record's list.
    position: usize,
    /// Whether an equal hook was already in effect.
    is_repeat: bool,
}

fn hooks_ran_marker_path() -> PathBuf {
    path_into_own_container_root(Path::new(HOOKS_RAN_MARKER_FILE))
}

impl OwnComposeSidecarContext {
    pub fn find_for_own_container(ctx: &Context) -> Result<Self> {
        let sidecar = ctx.connect_engine()?.find_own_sidecar(&ctx.interrupt)?;
        let directory = sidecar.directory.as_deref();
        let config =
            ComposeConfig::load(&sidecar.project, directory, &sidecar.files, &ctx.interrupt)?;
        Ok(Self { sidecar, config })
    }

    pub fn find_declared_hooks(&self) -> Option<&[DeclaredHook]> {
        self.config.as_ref()?.find_hooks(&self.sidecar.service)
    }

    pub fn is_declared_service(&self, name: &str) -> bool {
        let mut services = self.config.iter().flat_map(ComposeConfig::list_services);
        services.any(|service| service == name)
    }

    /// Returns the project's services with their containers. A service without a container is
    /// included if the Compose files, the sidecar's dependencies or a hook name it.
    pub fn list_services(&self, ctx: &Context) -> Result<ContainerNamesByService> {
        let mut services = group_container_names_by_service(
            &ctx.connect_engine()?
                .list_project_containers(&self.sidecar.project, &ctx.interrupt)?,
        );
        let hooks = self.read_hooks(ctx)?;
        let hook_services = hooks.iter().filter_map(|hook| match hook.target()? {
            HookTarget::Service(name) => Some(name.to_string()),
            HookTarget::Single(_) => None,
        });

        let declared_services = self.config.iter().flat_map(ComposeConfig::list_services);
        let named_services = declared_services.chain(&self.sidecar.dependencies).cloned();
        for name in named_services.chain(hook_services) {
            services.entry(name).or_default();
        }
        Ok(services)
    }

    fn read_hooks(&self, ctx: &Context) -> Result<Vec<RecordedHook>> {
        // The host has no store yet, so no hooks are recorded. Opening the registry might create
        // the store, which a mere lookup has no need for.
        if !ctx.records.store_exists() {
            return Ok(Vec::new());
        }
        Ok(ctx.registry()?.find_hooks(&self.sidecar.project)?.map_or_default(|record| record.hooks))
    }

    /// Returns whether the project has this hook recorded, from any run, and it has not expired.
    /// Only a recorded hook can run while a shared store is unreachable.
    pub fn is_hook_recorded(&self, ctx: &Context, request: &HookCommand) -> Result<bool> {
        Ok(self.read_hooks(ctx)?.iter().any(|hook| hook.request == *request && !hook.expired))
    }

    /// Rejects a target name that is shorter than a short container ID and is no container's name.
    /// Such a name could match a prefix of a container's ID, but is far more likely a service that
    /// has no container.
    pub fn reject_container_id_prefix(&self, ctx: &Context, target: &Target) -> Result<()> {
        let Target::Container(name) = target else {
            return Ok(());
        };

        if name.len() < SHORT_ID_LEN
            && !ctx.connect_engine()?.list_container_names(&ctx.interrupt).contains(name)
        {
            let project = &self.sidecar.project;
            return Err(Error::not_found(format!(
                "`{name}` is neither a container nor a known service of project `{project}`"
            ))
            .with_hint("if it is a service, add it to the sidecar's `depends_on`"));
        }
        Ok(())
    }

    /// Locks and loads the project's record, notes the engine's socket and the boot ID in it, and
    /// lists the project's containers.
    fn lock_project(&self, ctx: &Context) -> Result<LockedProjectHooks> {
        let mut project = LockedProjectHooks::lock_and_load(ctx, &self.sidecar.project)?;
        project.record.engine = ctx.connect_engine()?.socket_path_on_host();
        ctx.boot_id()?.clone_into(&mut project.record.boot_id);
        project.refresh_containers()?;
        Ok(project)
    }

    /// Locks the project, and adds the hook to its record as part of the current run. The record is
    /// not saved yet.
    fn lock_project_and_add_hook(
        &self,
        ctx: &Context,
        request: HookCommand,
    ) -> Result<HookInProgress> {
        let mut project = self.lock_project(ctx)?;
        let record_before = project.record.clone();
        let run = current_or_next_sidecar_run(&record_before.hooks, &self.sidecar);
        if record_before.hooks.iter().filter(|hook| hook.run == run).count() >= MAX_HOOKS {
            return Err(Error::usage(format!("a sidecar can have at most {MAX_HOOKS} hooks"))
                .with_hint("use a topology file: netpipe apply"));
        }

        // Do not prune yet: the rest of this run may still repeat a hook that has expired.
        project.record.prunes = false;
        let UpsertedHook { position, is_repeat } =
            upsert_hook_in_list(&mut project.record.hooks, &run, request);
        Ok(HookInProgress { project, before: record_before, position, is_repeat })
    }

    /// Applies an `attach` or `shape` hook to all of its running containers, or to none, and
    /// records the hook. Only a new or edited hook calls `parse_declared`, for the files' hooks.
    pub fn apply_and_record_link_hook(
        &self,
        ctx: &Context,
        request: HookCommand,
        parse_declared: impl FnOnce() -> Vec<AttachHook>,
    ) -> Result<Vec<ComposeHookOutcome>> {
        let HookInProgress { mut project, before, position, is_repeat } =
            self.lock_project_and_add_hook(ctx, request)?;
        if !is_repeat {
            project.expire_predecessors(position, &parse_declared())?;
        }
        // This hook may need a NIC that an earlier hook has added to a bridge. That bridge port is
        // removed now, and restored if this hook fails.
        let displaced = project.remove_conflicting_bridge_port(position)?;

        project.apply_hook_to_all_targets(position).map_err(|error| {
            let error = project.roll_back_after_error(before, position, error);
            restore_host_object_after_hook_error(&project.ctx, displaced, error)
        })
    }

    /// Records a hook that adds objects to the host, such as `network add`, and runs its `command`.
    ///
    /// `hook` is the form in which the hook is recorded, and `request` describes the objects that
    /// it adds.
    pub fn apply_and_record_object_hook(
        &self,
        ctx: &Context,
        hook: HookCommand,
        request: &HostObjectRequest,
        command: impl FnOnce(&Context) -> Result<()>,
    ) -> Result<()> {
        let HookInProgress { mut project, before, position, is_repeat } =
            self.lock_project_and_add_hook(ctx, hook)?;
        let _lock = acquire_hook_objects_file_lock(ctx)?;

        project.save_ownership_without_new_hook(request, &before)?;

        // A hook that was in effect already just runs again. A new or edited one may have to change
        // or replace an existing object first.
        let result = if is_repeat {
            project.run_hook_command(request, command)
        } else {
            project.run_new_or_edited_hook(position, request, command)
        };
        result.map_err(|error| project.roll_back_after_error(before, position, error))?;
        project.save()
    }

    /// Deletes the records of hooks whose effects another hook has just removed, such as a `detach`
    /// in `pre_stop`.
    pub fn delete_undone_hook_records(&self, ctx: &Context) -> Result<()> {
        let mut project = LockedProjectHooks::lock_and_load(ctx, &self.sidecar.project)?;
        for hook in std::mem::take(&mut project.record.hooks) {
            if hook.target().is_none() || !project.is_hook_effect_gone(&hook)? {
                project.record.hooks.push(hook);
            }
        }

        project.untrack_lost_objects()?;
        project.save()
    }

    /// Restores the hooks of a project that an updater has removed, if this sidecar has the same
    /// definition as the removed one, and gets no hook from Compose.
    pub fn restore_hooks_after_container_update(&self, ctx: &Context) -> Result<SyncReport> {
        let mut report = SyncReport::default();
        if !self.sidecar.is_one_off
            && !hooks_ran_marker_path().exists()
            && let Some(removed) = RemovedProject::find_for_sidecar(ctx, &self.sidecar)
            && self.wait_for_hooks(ctx, FIRST_HOOK_TIMEOUT)?
                == SidecarHooksOutcome::Succeeded(Vec::new())
        {
            let mut project = self.lock_project(ctx)?;
            project.restore_removed_hooks(removed)?;
            project.reassign_hooks_to_recreated_sidecar(&self.sidecar);
            project.save()?;
            project.sync(&mut report)?;
        }
        Ok(report)
    }

    fn wait_for_hooks(&self, ctx: &Context, quiet_period: Duration) -> Result<SidecarHooksOutcome> {
        ctx.connect_engine()?.wait_for_compose_hooks(
            &self.sidecar,
            self.find_declared_hooks(),
            quiet_period,
            &ctx.interrupt,
            &|| drop(std::fs::File::create(hooks_ran_marker_path())),
        )
    }

    /// Waits for the sidecar's last `post_start` hook. Returns `None` if this start says nothing
    /// about the project's hooks.
    ///
    /// # Errors
    /// Fails if a hook has failed or was skipped, so that the sidecar stops and the next `up` runs
    /// all hooks again. The exit code of a usage error tells `status` so.
    pub fn wait_for_last_hook(&self, ctx: &Context) -> Result<Option<SidecarRunCompleteness>> {
        // A `docker compose run` container may exit before its last hook.
        if self.sidecar.is_one_off {
            return Ok(None);
        }

        let commands = match self.wait_for_hooks(ctx, HOOK_IDLE_TIMEOUT)? {
            SidecarHooksOutcome::Succeeded(commands) => commands,
            SidecarHooksOutcome::Failed(command) => {
                let command = escape_and_truncate(&command);
                return Err(Error::usage(format!("the hook `{command}` has failed"))
                    .with_hint("correct it, and run `docker compose up` again"));
            }
        };
        // `docker restart` and restart policies start a sidecar again without its hooks.
        if commands.is_empty() && hooks_ran_marker_path().exists() {
            return Ok(None);
        }
        if commands.is_empty() && self.is_config_hash_recorded(ctx)? {
            return Ok(Some(SidecarRunCompleteness::Recreated));
        }

        match DeclaredHooksRunStatus::compare(&commands, self.find_declared_hooks()) {
            DeclaredHooksRunStatus::All => Ok(Some(SidecarRunCompleteness::Complete)),
            DeclaredHooksRunStatus::Unknown => Ok(Some(SidecarRunCompleteness::Uncounted)),
            DeclaredHooksRunStatus::Partial { declared } => Err(Error::usage(format!(
                "Compose has run only {} of the {declared} hooks in {}",
                commands.len(),
                Vec::from_iter(self.sidecar.files.iter().map(|file| escape_and_truncate(file)))
                    .join(", ")
            ))
            .with_hint("run `docker compose up` again")
            .with_hint(
                "if Compose runs on another machine, update or remove this host's copy of the file",
            )),
        }
    }

    /// Returns whether a recorded hook comes from a sidecar with the same Compose definition as
    /// this one.
    fn is_config_hash_recorded(&self, ctx: &Context) -> Result<bool> {
        let hooks = self.read_hooks(ctx)?;
        Ok(hooks.iter().any(|hook| hook.run.config_hash == self.sidecar.config_hash))
    }

    fn explain_why_hook_count_is_unknown(&self) -> &'static str {
        if self.config.is_some() {
            "the project's files on this host have other hooks than those that have run"
        } else if ComposeConfig::are_files_on_host(&self.sidecar.files) {
            "root's `docker compose config --no-interpolate` fails on this host, as it can for a \
             remote `include`, or a variable in `extends`, `condition` or `pull_policy`"
        } else {
            "the project's files are unknown on this host"
        }
    }

    /// Undoes the hooks that this run has replaced and, if it is complete, those that it has not
    /// repeated.
    pub fn finish_run_and_prune(
        &self,
        ctx: &Context,
        ending: SidecarRunCompleteness,
    ) -> Result<SyncReport> {
        let mut report = SyncReport::default();
        if !ctx.records.store_exists() {
            return Ok(report);
        }

        let mut project = self.lock_project(ctx)?;
        let run = current_or_next_sidecar_run(&project.record.hooks, &self.sidecar);
        let hooks = &mut project.record.hooks;
        match ending {
            SidecarRunCompleteness::Complete => {
                mark_unrepeated_hooks(hooks, &run, &project.containers, |hook| hook.expired = true);
            }
            SidecarRunCompleteness::Uncounted => {
                mark_unrepeated_hooks(
                    hooks,
                    &run,
                    &project.containers,
                    RecordedHook::mark_unconfirmed_by_later_run,
                );
                // An edit expires all hooks of its network, also those that the files still have. So
                // their guards must stay.
                hooks.retain(|hook| {
                    !hook.expired || !matches!(hook.objects(), [HookHostObjectId::Network(_)])
                });
            }
            SidecarRunCompleteness::Recreated => {
                project.reassign_hooks_to_recreated_sidecar(&self.sidecar);
            }
        }
        if project.record.hooks.iter().any(RecordedHook::is_unconfirmed_by_later_run) {
            let cause = self.explain_why_hook_count_is_unknown();
            ctx.warn(format!(
                "hooks that have not run again stay in effect, because {cause}; see `netpipe status`"
            ));
        }

        // Once this flag is saved, the agent finishes the pruning if this process cannot.
        project.record.prunes = true;
        project.save()?;

        project.sync(&mut report)?;
        Ok(report)
    }
}

impl LockedProjectHooks {
    /// Saves the request's objects as owned before they are created. Otherwise, a repeat after a crash
    /// would treat them as created manually. The saved record has only the hooks of `before`, because
    /// the new hook has not succeeded yet.
    fn save_ownership_without_new_hook(
        &mut self,
        request: &HostObjectRequest,
        before: &ProjectHooksRecord,
    ) -> Result<()> {
        let hooks_with_new = std::mem::replace(&mut self.record.hooks, before.hooks.clone());
        self.track_objects_as_owned(&request.list_objects())?;
        self.save()?;
        self.record.hooks = hooks_with_new;
        Ok(())
    }

    /// Applies the hook at `position` to its running containers, saves the record, and returns what
    /// was done to each.
    fn apply_hook_to_all_targets(&mut self, position: usize) -> Result<Vec<ComposeHookOutcome>> {
        let targets = self.select_targets_and_trim_links(position)?;
        let _shared_probes = self.set_up_shared_address_probes(position, &targets.selected);
        let mut outcomes = Vec::new();
        for target in &targets.selected {
            match self.apply_hook(position, target)? {
                Some(outcome) => outcomes.push(outcome),
                None => self.keep_link_of_stopped_container(position, target)?,
            }
        }
        if outcomes.is_empty() {
            self.check_agent_can_attach_later(position)?;
        }
        self.save()?;

        // The replicas that could not get the hook, such as a second one for a static address,
        // cause only warnings.
        for error in targets.rejections {
            self.ctx.warn(format!("{error}; {}", error.hints().join("; ")));
        }
        Ok(outcomes)
    }

    /// Checks that an `attach` hook without a running container is valid, and that an agent is
    /// running to apply it later.
    fn check_agent_can_attach_later(&self, position: usize) -> Result<()> {
        let HookCommand::Attach(hook) = &self.record.hooks[position].request else {
            return Ok(());
        };
        // Build the request just to validate it. The service's name stands in for a container.
        let target = match &hook.target {
            HookTarget::Service(name) => Target::Container(name.to_string()),
            HookTarget::Single(target) => target.clone(),
        };
        self.build_request(hook, &target)?;

        if agent::running_pid(&self.ctx.state_dir).is_none() {
            return Err(Error::failed(format!(
                "`{target}` is not running, and there is no agent to attach it later"
            ))
            .with_hint(
                "run `netpipe setup`, or list the service with `restart: true` in the \
                     sidecar's `depends_on`",
            ));
        }
        self.ctx.warn(format!("`{target}` is not running; the agent attaches it when it starts"));
        Ok(())
    }

    fn roll_back_after_error(
        &mut self,
        before: ProjectHooksRecord,
        position: usize,
        error: Error,
    ) -> Error {
        match self.roll_back(before, position) {
            Ok(()) => error,
            Err(rollback_error) => error.with_hint(format!(
                "the rollback was incomplete ({rollback_error}): netpipe check --repair"
            )),
        }
    }

    /// Rolls back the hook at `position`, by applying the earlier hooks again to the interfaces
    /// that the failed hook changed.
    ///
    /// `before` is the project's record without the failed hook.
    fn roll_back(&mut self, before: ProjectHooksRecord, position: usize) -> Result<()> {
        // The hook may have failed because of Ctrl-C or SIGTERM, which must not abort the rollback
        // as well.
        self.ctx.interrupt.clear_received_signal();
        let mut failed_record = std::mem::replace(&mut self.record, before);
        let failed_hook = failed_record.hooks.swap_remove(position);
        self.rolled_back = failed_hook.as_attach().cloned();

        // Take a failed `shape` hook's shaping off its links, and count those links as changed.
        if matches!(failed_hook.request, HookCommand::Shape(_)) {
            for link in &failed_hook.links {
                self.remove_traffic_shaping(link, &self.record.hooks)?;
                self.touched.push(self.ctx.attachment_id(&link.target, &link.ifname));
            }
        }
        // `touched` has the attachments that the hook has created, changed or detached. Without
        // any, restoring the record is enough.
        if self.touched.is_empty() {
            return self.save();
        }

        // Detach the links that the hook created. Mark all touched links as stale, which makes the
        // earlier hooks apply to them again.
        for owner in std::mem::take(&mut self.created) {
            detach_if_recorded(&self.ctx, &owner)?;
        }
        for owner in std::mem::take(&mut self.touched) {
            self.mark_link_stale(&owner);
        }
        self.reapply_hooks_to_stale_links()
    }

    /// Applies the pending hooks and saves the record. An error of a hook counts only if a link is
    /// left stale, which means that it has not got its earlier settings back.
    fn reapply_hooks_to_stale_links(&mut self) -> Result<()> {
        let mut report = SyncReport::default();
        self.apply_pending_hooks(&mut report)?;
        self.save()?;

        let mut links = self.record.hooks.iter().flat_map(|hook| &hook.links);
        if links.any(|link| link.stale)
            && let Some(error) = report.errors.pop()
        {
            return Err(error);
        }
        Ok(())
    }
}
