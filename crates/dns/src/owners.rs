//! The owners that names have had, so that a name does not lead to another project while its container is stopped.
//! An owner is a Compose project, or else one container by its host and name.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use crate::index::Edit;
use crate::saved_lines::SavedLines;
use netpipe_base::locked;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::TenantName;

/// Stands for the tenant and the network of a container that has not started.
const UNKNOWN: &str = "*";

/// Lines of the form `TENANT/NAME NETWORK OWNER`. Clones share them.
#[derive(Default, Clone)]
pub struct NameOwners(Arc<Mutex<SavedLines>>);

pub(super) fn owner_of(record: &AttachmentRecord) -> String {
    match record.compose() {
        Some((project, _)) => project.to_owned(),
        None => format!("{}/{}", record.owner.host, record.current_target()),
    }
}

impl NameOwners {
    pub fn read(file: PathBuf) -> Self {
        Self(Arc::new(SavedLines::read(file).into()))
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
        for name in record
            .dns_names()
            .iter()
            .filter(|it| !skipped.contains(&Some(it)))
        {
            locked(&self.0).add(format!("{tenant}/{name} {network} {owner}\n"));
        }
    }

    pub fn note_compose_service(&self, project: &str, service: &str) {
        let name = service.to_ascii_lowercase();
        locked(&self.0).add(format!("{UNKNOWN}/{name} {UNKNOWN} {project}\n"));
    }

    /// The owners that a name has had in a client's network or project.
    pub(super) fn find(
        &self,
        name: &str,
        tenant: Option<&TenantName>,
        network: &str,
        project: Option<&str>,
    ) -> Vec<String> {
        let (lines, mut found) = (locked(&self.0), Vec::new());
        for tenant in [tenant.map_or("", TenantName::as_str), UNKNOWN] {
            let start = format!("{tenant}/{name} ");
            let rests = lines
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
