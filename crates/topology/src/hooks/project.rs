//! A project's record of hooks under its lock, with the project's containers.

use super::runs::does_run_supersede;
use netpipe_base::Result;
use netpipe_containers::compose::ProjectContainer;
use netpipe_context::targets::compose_services::ContainerNamesByService;
use netpipe_context::{Context, RequestOrigin};
use netpipe_registry::compose_hooks::{ProjectHooksRecord, RecordedHook};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{ComposeName, IfName, Target, TopologyName};
use netpipe_sys::lock::{self, FileLock};

pub(super) struct LockedProjectHooks {
    /// Whatever is created with this context belongs to the project's hooks.
    pub ctx: Context,
    pub record: ProjectHooksRecord,
    pub containers: Vec<ProjectContainer>,
    /// The attachments that have been created, changed or removed under the lock, for a rollback.
    pub touched: Vec<AttachmentId>,
    /// Those of them that are new.
    pub created: Vec<AttachmentId>,
    stored: Option<ProjectHooksRecord>,
    _lock: FileLock,
}

/// The part of a project's topology name that is the same on all hosts. A hash tells long names apart.
fn derive_topology_name_prefix(project: &ComposeName) -> Result<String> {
    let name = project.as_str();
    if name.len() <= 40 {
        return Ok(format!("compose.{name}"));
    }
    Ok(format!(
        "compose.{name:.32}.{}",
        IfName::with_hash_suffix("p", 4, name)?
    ))
}

/// The hash tells the hosts of a shared network apart.
fn derive_topology_name(host: &str, project: &ComposeName) -> Result<TopologyName> {
    let hash = IfName::with_hash_suffix("h", 4, &format!("{host} {project}"))?;
    format!("{}.{hash}", derive_topology_name_prefix(project)?).parse()
}

fn is_topology_of_project(project: &ComposeName, topology: &TopologyName) -> bool {
    let stem = topology.as_str().rsplit_once('.').map(|(stem, _)| stem);
    derive_topology_name_prefix(project).is_ok_and(|own| stem == Some(&own))
}

/// The regular containers of each service.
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

impl LockedProjectHooks {
    /// Locks the project and reads its record, without asking the engine.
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

        // From here on, targets are containers, even if a service has the same name.
        let ctx = ctx.with_compose_services(ContainerNamesByService::new());
        Ok(Self {
            ctx: ctx.for_origin(RequestOrigin::Topology(record.topology.clone())),
            record,
            containers: Vec::new(),
            touched: Vec::new(),
            created: Vec::new(),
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

    /// Writes the record if it has changed, and deletes it if nothing is left.
    pub fn save(&mut self) -> Result<()> {
        let is_empty = self.record.hooks.is_empty() && self.record.objects.is_empty();
        let wanted = (!is_empty).then(|| self.record.clone());
        if wanted == self.stored {
            return Ok(());
        }

        let registry = self.ctx.registry()?;
        match &wanted {
            Some(record) => registry.upsert_record(self.stored.as_ref(), record)?,
            None => registry.delete_record(&self.record)?,
        }
        self.stored = wanted;
        Ok(())
    }

    pub fn find_container(&self, target: &Target) -> Option<&ProjectContainer> {
        self.containers
            .iter()
            .find(|it| matches!(target, Target::Container(name) if *name == it.name))
    }

    /// Whether a topology stands for this project, on any host.
    pub fn is_same_project(&self, topology: &TopologyName) -> bool {
        is_topology_of_project(&self.record.project, topology)
    }

    pub fn owns_attachment(&self, attachment: &AttachmentRecord) -> bool {
        attachment.topology.as_ref() == Some(&self.record.topology)
    }

    /// The attachments that belong to the project's hooks.
    pub fn list_attachments(&self) -> Result<Vec<AttachmentRecord>> {
        let mut attachments = self.ctx.registry()?.attachments()?.records;
        attachments.retain(|attachment| self.owns_attachment(attachment));
        Ok(attachments)
    }

    /// The other hooks whose effects the hook at `position` must leave alone.
    pub fn list_other_current_hooks(&self, position: usize) -> impl Iterator<Item = &RecordedHook> {
        let run = &self.record.hooks[position].run;
        let others = self
            .record
            .hooks
            .iter()
            .enumerate()
            .filter(move |(other, _)| *other != position);
        others
            .map(|(_, hook)| hook)
            .filter(|hook| !hook.expired && !does_run_supersede(run, &hook.run, &self.containers))
    }

    /// Has all hooks of an interface applied to it again.
    pub fn mark_link_stale(&mut self, owner: &AttachmentId) {
        for link in self
            .record
            .hooks
            .iter_mut()
            .flat_map(|hook| &mut hook.links)
        {
            link.stale |= link.matches_attachment(owner);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ComposeName, derive_topology_name, is_topology_of_project};

    #[test]
    fn a_topology_names_its_project_at_any_length() {
        for length in [1, 39, 40, 63] {
            let [own, other]: [ComposeName; 2] =
                ["1", "2"].map(|end| ("a".repeat(length) + end).parse().unwrap());
            let topology = derive_topology_name("h1", &own).unwrap();

            assert!(is_topology_of_project(&own, &topology), "{topology}");
            assert!(!is_topology_of_project(&other, &topology), "{topology}");
        }
    }
}
