//! The owners that names have had, so that a name does not lead to another project while its container is stopped.
//! An owner is a Compose project, or else one container by its host and name.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::index::{Edit, Index};
use crate::saved_lines::SavedLines;
use netpipe_base::locked;
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_spec::TenantName;

/// Stands for the tenant and the network of a container that has not started.
const UNKNOWN: &str = "*";

/// Lines of the form `TENANT/NAME NETWORK OWNER`. Clones share them.
#[derive(Default, Clone)]
pub struct NameOwners(Arc<Mutex<OwnerLines>>);

/// How long a project counts as having a container after a claim. The agent repeats its claims every 5 minutes.
const CLAIM_LASTS: Duration = Duration::from_mins(15);

/// The lines of an owner that has containers are never dropped.
#[derive(Default)]
struct OwnerLines {
    lines: SavedLines,
    /// The attachments of each owner.
    attached: Index<String, Owner>,
    /// When a container of each project was last claimed.
    claimed: BTreeMap<String, Instant>,
}

impl OwnerLines {
    fn trim(&mut self) {
        self.claimed.retain(|_, at| at.elapsed() < CLAIM_LASTS);
        self.lines.trim(|line| {
            let owner = line.trim_end().splitn(3, ' ').nth(2).unwrap_or_default();
            self.attached.0.contains_key(owner) || self.claimed.contains_key(owner)
        });
    }
}

pub(super) fn owner_of(record: &AttachmentRecord) -> String {
    match record.compose() {
        Some((project, _)) => project.to_owned(),
        None => format!("{}/{}", record.owner.host, record.current_target()),
    }
}

impl NameOwners {
    pub fn read(file: PathBuf) -> Self {
        let lines = OwnerLines {
            lines: SavedLines::read(file),
            ..OwnerLines::default()
        };
        Self(Arc::new(lines.into()))
    }

    /// Call this before all attachments are noted again.
    pub fn forget_attachments(&self) {
        locked(&self.0).attached = Index::default();
    }

    /// Notes the names of an attachment. The names of single containers are many, and are only needed after a stop.
    pub fn note_attachment(&self, edit: Edit, record: &AttachmentRecord) {
        let Some(network) = record.network.as_ref().filter(|_| !record.is_job()) else {
            return;
        };
        let (tenant, owner) = (
            record.tenant.as_ref().map_or("", TenantName::as_str),
            owner_of(record),
        );
        let skipped = [
            record.short_id(),
            record.own_name().filter(|_| matches!(edit, Edit::Add)),
        ];
        let mut known = locked(&self.0);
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
        if matches!(edit, Edit::Remove) {
            known.trim();
        }
        known.attached.edit(edit, &owner, record.owner.clone());
    }

    pub fn note_compose_service(&self, project: &str, service: &str) {
        let name = service.to_ascii_lowercase();
        let mut known = locked(&self.0);
        known
            .lines
            .add(format!("{UNKNOWN}/{name} {UNKNOWN} {project}\n"));
        known.claimed.insert(project.to_owned(), Instant::now());
    }

    /// The owners that a name has had in a client's network or project.
    pub(super) fn find(
        &self,
        name: &str,
        tenant: Option<&TenantName>,
        network: &str,
        project: Option<&str>,
    ) -> Vec<String> {
        let (known, mut found) = (locked(&self.0), Vec::new());
        for tenant in [tenant.map_or("", TenantName::as_str), UNKNOWN] {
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
