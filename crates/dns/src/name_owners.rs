//! The owners that names have had, so that a name does not lead to another project while its container is stopped.
//! An owner is a Compose project, or else one container by its host and name.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::multimap::{MapEditKind, MultiMap};
use crate::persistent_line_set::PersistentLineSet;
use netpipe_base::lock_ignoring_poison;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::TenantName;

/// Stands for the tenant and the network of a container that has not started.
const ANY_TENANT_OR_NETWORK: &str = "*";

/// Lines of the form `TENANT/NAME NETWORK OWNER`. Clones share them.
#[derive(Default, Clone)]
pub struct NameOwnerHistory(Arc<Mutex<NameOwnerState>>);

/// How long a project counts as having a container after a claim. The agent repeats its claims every 5 minutes.
const PROJECT_CLAIM_TTL: Duration = Duration::from_mins(15);

/// The lines of an owner that has containers are never dropped.
#[derive(Default)]
struct NameOwnerState {
    lines: PersistentLineSet,
    /// The attachments of each owner.
    attached: MultiMap<String, AttachmentId>,
    /// When a container of each project was last claimed.
    claimed: BTreeMap<String, Instant>,
}

impl NameOwnerState {
    fn evict_unused_entries(&mut self) {
        self.claimed
            .retain(|_, at| at.elapsed() < PROJECT_CLAIM_TTL);
        self.lines.evict_oldest_unused(|line| {
            let owner = line.trim_end().splitn(3, ' ').nth(2).unwrap_or_default();
            self.attached.0.contains_key(owner) || self.claimed.contains_key(owner)
        });
    }
}

pub(super) fn project_or_container_name(record: &AttachmentRecord) -> String {
    match record.compose_project_and_service() {
        Some((project, _)) => project.to_owned(),
        None => format!("{}/{}", record.owner.host, record.current_target()),
    }
}

impl NameOwnerHistory {
    pub fn load(file: PathBuf) -> Self {
        let lines = NameOwnerState {
            lines: PersistentLineSet::load(file),
            ..NameOwnerState::default()
        };
        Self(Arc::new(lines.into()))
    }

    /// Call this before all attachments are noted again.
    pub fn clear_attachment_index(&self) {
        lock_ignoring_poison(&self.0).attached = MultiMap::default();
    }

    /// Notes the names of an attachment. The names of single containers are many, and are only needed after a stop.
    pub fn record_attachment_names(&self, edit: MapEditKind, record: &AttachmentRecord) {
        let Some(network) = record.network.as_ref().filter(|_| !record.is_compose_job()) else {
            return;
        };
        let tenant = record.tenant.as_ref().map_or("", TenantName::as_str);
        let owner = project_or_container_name(record);
        let skipped = [
            record.short_container_id(),
            record
                .target_dns_name()
                .filter(|_| matches!(edit, MapEditKind::Add)),
        ];
        let mut known = lock_ignoring_poison(&self.0);
        for name in record
            .dns_names()
            .iter()
            .filter(|it| !skipped.contains(&Some(it)))
        {
            known
                .lines
                .add(format!("{tenant}/{name} {network} {owner}\n"));
        }

        // While attachments are only added, as at the server's start, some owners are not known yet.
        if matches!(edit, MapEditKind::Remove) {
            known.evict_unused_entries();
        }
        known
            .attached
            .add_or_remove(edit, &owner, record.owner.clone());
    }

    pub fn record_compose_service(&self, project: &str, service: &str) {
        let name = service.to_ascii_lowercase();
        let mut known = lock_ignoring_poison(&self.0);
        known.lines.add(format!(
            "{ANY_TENANT_OR_NETWORK}/{name} {ANY_TENANT_OR_NETWORK} {project}\n"
        ));
        known.claimed.insert(project.to_owned(), Instant::now());
    }

    /// The owners that a name has had in a client's network or project.
    pub(super) fn find_owners_of_name(
        &self,
        name: &str,
        tenant: Option<&TenantName>,
        network: &str,
        project: Option<&str>,
    ) -> Vec<String> {
        let known = lock_ignoring_poison(&self.0);
        let mut found = Vec::new();
        for tenant in [tenant.map_or("", TenantName::as_str), ANY_TENANT_OR_NETWORK] {
            let start = format!("{tenant}/{name} ");
            let rests = known
                .lines
                .all
                .keys_from(start.clone())
                .map_while(|line| line.strip_prefix(&start));
            let all = rests.filter_map(|rest| rest.trim_end().split_once(' '));
            let own = all.filter(|(its, owner)| *its == network || Some(*owner) == project);
            found.extend(own.map(|(_, owner)| owner.to_owned()));
        }
        found
    }
}
