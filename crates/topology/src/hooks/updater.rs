//! Lets a project survive an updater, such as Watchtower, that removes all of its containers and
//! creates them again without Compose. Until the sidecar returns, that looks like `down`, which must
//! free the addresses. So the hooks and links are set aside in a file, where they hold nothing.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::project::LockedProjectHooks;
use super::runs::find_latest_run;
use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _, create_private_dir};
use netpipe_containers::compose::OwnSidecarContainer;
use netpipe_context::Context;
use netpipe_registry::compose_hooks::RecordedHook;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::ComposeName;

const REMOVED_PROJECTS_DIRECTORY: &str = "removed-projects";

/// How long an updater may take to create the sidecar again.
const MAX_UPDATE_DURATION: Duration = Duration::from_secs(3600);

/// The `attach` and `shape` hooks that a project had when its last container went, with their links.
#[derive(Serialize, Deserialize)]
pub struct RemovedProject {
    hooks: Vec<RecordedHook>,
    attachments: Vec<AttachmentRecord>,
}

fn removed_project_path(ctx: &Context, project: &ComposeName) -> PathBuf {
    let directory = ctx.state_dir.join(REMOVED_PROJECTS_DIRECTORY);
    directory.join(project.as_str())
}

fn delete_old_removed_projects(ctx: &Context) {
    let entries = fs::read_dir(ctx.state_dir.join(REMOVED_PROJECTS_DIRECTORY));
    for entry in entries.into_iter().flatten().flatten() {
        let modified = entry.metadata().and_then(|metadata| metadata.modified());
        if modified.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > MAX_UPDATE_DURATION)) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

impl RemovedProject {
    fn read(ctx: &Context, project: &ComposeName) -> Option<Self> {
        delete_old_removed_projects(ctx);
        serde_json::from_slice(&fs::read(removed_project_path(ctx, project)).ok()?).ok()
    }

    /// Returns what a removed sidecar with the same definition as this one has left.
    pub(super) fn find_for_sidecar(ctx: &Context, sidecar: &OwnSidecarContainer) -> Option<Self> {
        let mut removed = Self::read(ctx, &sidecar.project)?;
        removed.hooks.retain(|hook| hook.run.service == sidecar.service);
        let run = find_latest_run(&removed.hooks)?;
        (run.config_hash == sidecar.config_hash).then_some(removed)
    }
}

impl LockedProjectHooks {
    /// Sets the hooks and links of a project without containers aside, before they are removed.
    pub fn back_up_hooks_of_removed_project(&self) -> Result<()> {
        let mut hooks = self.record.hooks.clone();
        hooks.retain(|hook| !hook.expired && hook.target().is_some());
        let Some(run) = find_latest_run(&hooks) else {
            return Ok(());
        };
        // The cleanup may take several passes, and only the first sees everything.
        let saved = RemovedProject::read(&self.ctx, &self.record.project);
        if saved.is_some_and(|saved| saved.hooks.iter().any(|hook| hook.run == *run)) {
            return Ok(());
        }

        let attachments = self.list_attachments()?;
        let path = removed_project_path(&self.ctx, &self.record.project);
        let text = serde_json::to_vec(&RemovedProject { hooks, attachments })
            .map_err(std::io::Error::from)
            .or_file_error("write", &path)?;
        create_private_dir(&path.with_file_name("")).or_file_error("write", &path)?;
        file::write_atomically(&path, &text, FileMode::Private, Durability::Unsynced)
    }

    /// Records the removed hooks and links again. The next sync creates the links.
    pub fn restore_removed_hooks(&mut self, removed: RemovedProject) -> Result<()> {
        for hook in removed.hooks {
            let mut recorded = self.record.hooks.iter();
            if recorded.any(|other| other.request == hook.request) {
                continue;
            }
            for attachment in &removed.attachments {
                self.restore_attachment_record(&hook, attachment)?;
            }
            self.record.hooks.push(hook);
        }
        Ok(())
    }

    /// With its predecessor's record, a container gets the same addresses, and the guards that
    /// commands had set.
    fn restore_attachment_record(
        &self,
        hook: &RecordedHook,
        attachment: &AttachmentRecord,
    ) -> Result<()> {
        let owner = &attachment.owner;
        let (Some(attach_hook), Some(_)) =
            (hook.as_attach(), hook.find_interface_requested_by_hook(owner))
        else {
            return Ok(());
        };
        let registry = self.ctx.registry()?;
        // The request is invalid if its network has been deleted meanwhile.
        if self.find_container(&owner.target).is_none()
            || registry.attachment(owner)?.is_some()
            || self.build_request(attach_hook, &owner.target).is_err()
        {
            return Ok(());
        }

        // If an address has been taken meanwhile, nothing is written, and the hook adds a new link.
        let ips = Vec::from_iter(attachment.addresses.iter().map(|address| address.ip()));
        registry.reserve_attachment(attachment, None, &ips).map(drop)
    }

    /// Makes a sidecar that has run no hooks the successor of the one with the same definition, so
    /// that its removal shows the next `down`.
    pub fn reassign_hooks_to_recreated_sidecar(&mut self, sidecar: &OwnSidecarContainer) {
        for hook in &mut self.record.hooks {
            if hook.run.service == sidecar.service && hook.run.config_hash == sidecar.config_hash {
                hook.run.container.clone_from(&sidecar.id);
            }
        }
    }
}
