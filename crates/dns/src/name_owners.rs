//! Remembers who has had each DNS name, so that the name does not lead to a stranger while its
//! container is stopped.
//!
//! A name that the client's own network lacks is looked up in the tenant's other networks. So when
//! the `db` of the project `staging` stops, its clients would silently connect to that of
//! `production`. A bounded history in a file therefore keeps each name's *owners* per network.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::multimap::{MapEditKind, MultiMap};
use crate::persistent_line_set::PersistentLineSet;
use netpipe_base::lock_ignoring_poison;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::TenantName;

/// The placeholder for the tenant and the network of a container that has not started yet.
const ANY_TENANT_OR_NETWORK: &str = "*";

/// How long a Compose project counts as having a container after the agent has last reported one.
/// The agent repeats its reports every 5 minutes.
const PROJECT_CLAIM_TTL: Duration = Duration::from_mins(15);

/// The history of which Compose project or container has owned each DNS name, as lines of the form
/// `TENANT/NAME NETWORK OWNER`. Clones share the same state.
#[derive(Default, Clone)]
pub struct NameOwnerHistory(Arc<Mutex<NameOwnerState>>);

/// The lines of owners that still have containers are evicted only at the history's hard limit.
#[derive(Default)]
struct NameOwnerState {
    lines: PersistentLineSet,
    /// The current attachments of each Compose project or single container.
    attached: MultiMap<String, AttachmentId>,
    /// When the agent last reported a container of each Compose project.
    claimed: BTreeMap<String, Instant>,
}

impl NameOwnerState {
    fn evict_old_unused_name_owners(&mut self) {
        self.claimed.retain(|_, claimed_at| claimed_at.elapsed() < PROJECT_CLAIM_TTL);
        self.lines.evict_oldest_unused(|line| {
            let owner = parse_owner_from_history_line(line);
            self.attached.0.contains_key(owner) || self.claimed.contains_key(owner)
        });
    }
}

fn format_tenant_and_name_prefix(tenant: &str, name: &str) -> String {
    format!("{tenant}/{name} ")
}

/// Returns the `OWNER` of a line of the history, or an empty string if the line is malformed.
fn parse_owner_from_history_line(line: &str) -> &str {
    line.trim_end().splitn(3, ' ').nth(2).unwrap_or_default()
}

fn list_dns_names_for_owner_history(edit: MapEditKind, record: &AttachmentRecord) -> Vec<String> {
    let mut names = Vec::from_iter(record.dns_names());
    names.retain(|name| Some(name.as_str()) != record.short_container_id());
    if matches!(edit, MapEditKind::Add) {
        names.retain(|name| Some(name.as_str()) != record.target_dns_name());
    }
    names
}

/// Returns who an attachment's names belong to in the history: its Compose project, or else
/// `<HOST>/<CONTAINER>`.
pub(super) fn project_or_container_name(record: &AttachmentRecord) -> String {
    match record.compose_project_and_service() {
        Some((project, _)) => project.to_owned(),
        None => format!("{}/{}", record.owner.host, record.target_for_netns_lookup()),
    }
}

impl NameOwnerHistory {
    pub fn load(file: PathBuf) -> Self {
        let state =
            NameOwnerState { lines: PersistentLineSet::load(file), ..NameOwnerState::default() };
        Self(Arc::new(state.into()))
    }

    /// Forgets all current attachments. Call this before recording all attachments again.
    pub fn clear_attachment_index(&self) {
        lock_ignoring_poison(&self.0).attached = MultiMap::default();
    }

    /// Records which Compose project or container an attachment's names belong to.
    ///
    /// A container's own name is only recorded when the attachment is removed, because there are
    /// many such names, and they are only needed after the container stops.
    pub fn record_owner_of_attachment_dns_names(
        &self,
        edit: MapEditKind,
        record: &AttachmentRecord,
    ) {
        let Some(network) = &record.network else {
            return;
        };
        if record.is_compose_job() {
            return;
        }

        let tenant = record.tenant.as_ref().map_or("", TenantName::as_str);
        let owner = project_or_container_name(record);

        let mut state = lock_ignoring_poison(&self.0);
        for name in list_dns_names_for_owner_history(edit, record) {
            state.lines.add(format!("{tenant}/{name} {network} {owner}\n"));
        }

        // Evict old history entries only when an attachment is removed. While attachments are only
        // being added, as at the server's start, some owners that still have containers are not
        // known yet.
        if matches!(edit, MapEditKind::Remove) {
            state.evict_old_unused_name_owners();
        }
        state.attached.add_or_remove(edit, &owner, record.owner.clone());
    }

    /// Records that a Compose project has a service of this name, whose container may not have
    /// started yet.
    ///
    /// Also protects the project's history entries from eviction for `PROJECT_CLAIM_TTL`.
    pub fn record_compose_service(&self, project: &str, service: &str) {
        let name = service.to_ascii_lowercase();
        let mut state = lock_ignoring_poison(&self.0);
        state
            .lines
            .add(format!("{ANY_TENANT_OR_NETWORK}/{name} {ANY_TENANT_OR_NETWORK} {project}\n"));
        state.claimed.insert(project.to_owned(), Instant::now());
    }

    /// Returns the Compose projects and single containers that have had `name` in the client's
    /// `network`. The client's own `project` is included if it has had the name in any network.
    pub(super) fn find_owners_of_name(
        &self,
        name: &str,
        tenant: Option<&TenantName>,
        network: &str,
        project: Option<&str>,
    ) -> Vec<String> {
        let state = lock_ignoring_poison(&self.0);
        let mut owners = Vec::new();
        for tenant in [tenant.map_or("", TenantName::as_str), ANY_TENANT_OR_NETWORK] {
            let prefix = format_tenant_and_name_prefix(tenant, name);
            let sorted_lines = &state.lines.lines;
            for line in sorted_lines.keys_from(prefix.clone()) {
                let Some(rest) = line.strip_prefix(&prefix) else {
                    break;
                };
                if let Some((owner_network, owner)) = rest.trim_end().split_once(' ')
                    && (owner_network == network || Some(owner) == project)
                {
                    owners.push(owner.to_owned());
                }
            }
        }
        owners
    }
}
