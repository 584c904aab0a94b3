//! One Compose project's hook record and containers, held under the project's lock.
//!
//! The project owns what its hooks create as a topology does, under a name that is derived from the
//! project and the host, such as `compose.shop.h1a2b3c4d`.

use super::runs::does_sidecar_run_override_earlier;
use netpipe_base::Result;
use netpipe_containers::compose::ProjectContainer;
use netpipe_context::targets::compose_services::ContainerNamesByService;
use netpipe_context::{Context, RequestOrigin};
use netpipe_registry::compose_hooks::{AttachHook, ProjectHooksRecord, RecordedHook};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{ComposeName, IfName, Target, TopologyName};
use netpipe_sys::lock::{self, FileLock};

/// The length of the longest project name that a topology name contains in full.
const MAX_UNTRUNCATED_PROJECT_LEN: usize = 40;

/// The number of hash bytes in a topology name's suffix, each written as two hex digits.
const NAME_HASH_BYTES: usize = 4;

/// A project's hook record and containers. The project stays locked until this is dropped.
pub(super) struct LockedProjectHooks {
    /// A context that records the project's hooks as the owner of each object created through it.
    pub ctx: Context,
    pub record: ProjectHooksRecord,
    /// The project's containers; empty until `refresh_containers` is called.
    pub containers: Vec<ProjectContainer>,
    /// The attachments that the running hook has created, changed or detached, and that a rollback
    /// must restore.
    pub touched: Vec<AttachmentId>,
    /// The attachments in `touched` that were newly created.
    pub created: Vec<AttachmentId>,
    /// The failed hook whose settings a rollback is removing.
    pub rolled_back: Option<AttachHook>,
    /// The record as it is in the store; `None` if the store has none.
    stored: Option<ProjectHooksRecord>,
    _lock: FileLock,
}

impl LockedProjectHooks {
    /// Locks the project and reads its record, without querying the container engine.
    pub fn lock_and_load(ctx: &Context, name: &ComposeName) -> Result<Self> {
        let lock = lock::acquire_exclusive(&ctx.state_dir, "hooks", name.as_str(), &ctx.interrupt)?;
        let stored = ctx.registry()?.find_hooks(name)?;
        let record = match &stored {
            Some(record) => record.clone(),
            None => ProjectHooksRecord::new(
                &ctx.host,
                name.clone(),
                String::new(),
                derive_topology_name(&ctx.host, name)?,
            ),
        };

        // Clear the Compose services, so that targets name containers from here on, even if a
        // service has the same name.
        let ctx = ctx.with_compose_services(ContainerNamesByService::new());
        Ok(Self {
            ctx: ctx.clone_with_request_origin(RequestOrigin::Topology(record.topology.clone())),
            record,
            containers: Vec::new(),
            touched: Vec::new(),
            created: Vec::new(),
            rolled_back: None,
            stored,
            _lock: lock,
        })
    }

    pub fn is_stored(&self) -> bool {
        self.stored.is_some()
    }

    pub fn refresh_containers(&mut self) -> Result<()> {
        self.containers = self
            .ctx
            .connect_engine()?
            .list_project_containers(&self.record.project, &self.ctx.interrupt)?;
        Ok(())
    }

    /// Writes the record if it has changed, or deletes it if it has no hooks and no objects.
    pub fn save(&mut self) -> Result<()> {
        let is_empty = self.record.hooks.is_empty() && self.record.objects.is_empty();
        let new_record = (!is_empty).then(|| self.record.clone());
        if new_record == self.stored {
            return Ok(());
        }

        let registry = self.ctx.registry()?;
        match &new_record {
            Some(record) => registry.upsert_record(self.stored.as_ref(), record)?,
            None => registry.delete_record(&self.record)?,
        }
        self.stored = new_record;
        Ok(())
    }

    pub fn find_container(&self, target: &Target) -> Option<&ProjectContainer> {
        self.containers
            .iter()
            .find(|container| matches!(target, Target::Container(name) if *name == container.name))
    }

    /// Returns whether `topology` is the topology name of this project, on any host.
    pub fn is_same_project(&self, topology: &TopologyName) -> bool {
        is_topology_of_project(&self.record.project, topology)
    }

    pub fn owns_attachment(&self, attachment: &AttachmentRecord) -> bool {
        attachment.topology.as_ref() == Some(&self.record.topology)
    }

    pub fn list_attachments(&self) -> Result<Vec<AttachmentRecord>> {
        let mut attachments = self.ctx.registry()?.attachments()?.records;
        attachments.retain(|attachment| self.owns_attachment(attachment));
        Ok(attachments)
    }

    /// Returns the other hooks whose effects the hook at `position` must not undo.
    ///
    /// Leaves out *expired* hooks, which the Compose file no longer has. Also leaves out the hooks
    /// that this hook may override: those from an earlier start (*run*) of the container that runs
    /// the hooks.
    pub fn list_other_current_hooks(&self, position: usize) -> impl Iterator<Item = &RecordedHook> {
        let run = &self.record.hooks[position].run;
        self.record
            .hooks
            .iter()
            .enumerate()
            .filter(move |(index, _)| *index != position)
            .map(|(_, hook)| hook)
            .filter(|hook| {
                !hook.expired
                    && !does_sidecar_run_override_earlier(run, &hook.run, &self.containers)
            })
    }

    /// Marks an interface as stale, so that all of its hooks are applied to it again.
    pub fn mark_link_stale(&mut self, owner: &AttachmentId) {
        for hook in &mut self.record.hooks {
            for link in &mut hook.links {
                if link.matches_attachment(owner) {
                    link.stale = true;
                }
            }
        }
    }
}

/// Returns the part of a project's topology name that is the same on all hosts. A long project name
/// is truncated, with a hash to keep it unique.
fn derive_topology_name_prefix(project: &ComposeName) -> Result<String> {
    let name = project.as_str();
    if name.len() <= MAX_UNTRUNCATED_PROJECT_LEN {
        return Ok(format!("compose.{name}"));
    }

    // `IfName` is used only to format the hash, as `p` and 8 hex digits. The hash follows the first
    // 32 characters of the project name.
    Ok(format!("compose.{name:.32}.{}", IfName::with_hash_suffix("p", NAME_HASH_BYTES, name)?))
}

/// Returns the topology name for a project's hooks on one host. The hash suffix distinguishes the
/// hosts that share a network.
fn derive_topology_name(host: &str, project: &ComposeName) -> Result<TopologyName> {
    let hash = IfName::with_hash_suffix("h", NAME_HASH_BYTES, &format!("{host} {project}"))?;
    format!("{}.{hash}", derive_topology_name_prefix(project)?).parse()
}

fn is_topology_of_project(project: &ComposeName, topology: &TopologyName) -> bool {
    let stem = topology.as_str().rsplit_once('.').map(|(stem, _)| stem);
    derive_topology_name_prefix(project).is_ok_and(|prefix| stem == Some(&prefix))
}

/// Returns the names of each service's containers, without one-off containers.
pub(super) fn group_container_names_by_service(
    containers: &[ProjectContainer],
) -> ContainerNamesByService {
    let mut services = ContainerNamesByService::new();
    for container in containers {
        let names = services.entry(container.service.to_string()).or_default();
        if !container.is_one_off && !names.contains(&container.name) {
            names.push(container.name.clone());
        }
    }
    services
}

#[cfg(test)]
mod tests {
    use super::{ComposeName, derive_topology_name, is_topology_of_project};

    #[test]
    fn a_topology_names_its_project_at_any_length() {
        for length in [1, 39, 40, 63] {
            let [project, other_project]: [ComposeName; 2] =
                ["1", "2"].map(|suffix| ("a".repeat(length) + suffix).parse().unwrap());
            let topology = derive_topology_name("h1", &project).unwrap();

            assert!(is_topology_of_project(&project, &topology), "{topology}");
            assert!(!is_topology_of_project(&other_project, &topology), "{topology}");
        }
    }
}
