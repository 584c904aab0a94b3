//! Resolves the other names by which commands print a container: its Compose service, an alias, a
//! service, or its name on another host.

use std::collections::BTreeSet;

use crate::Context;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Target, escape_and_truncate, join_with_commas};

/// Returns whether a name refers to an attachment. The name may end in `.NETWORK` or `.TENANT`.
/// `PROJECT-SERVICE` refers to the containers of a Compose service, and `host@NAME` to a host that
/// is attached to a network.
pub fn matches_name_or_alias(record: &AttachmentRecord, target: &Target) -> bool {
    let Target::Container(name) = target else {
        return record.owner.target == *target;
    };

    let network = record.network.iter().map(|network| network.as_str());
    let scopes = network.chain(record.tenant.iter().map(|tenant| tenant.as_str()));
    let mut bare_names = scopes.filter_map(|scope| name.strip_suffix(scope)?.strip_suffix('.'));
    // For a Compose job, match only its DNS names. Its service's names apply to it only in access
    // lists.
    let names = if record.is_compose_job() {
        record.dns_names()
    } else {
        record.access_list_names()
    };
    let compose = record.compose_project_and_service();

    let is_dns_name = names.contains(&name.to_ascii_lowercase())
        || bare_names.any(|bare_name| names.contains(bare_name));
    let is_attached_host =
        record.is_host_target() && name.strip_prefix("host@") == Some(&record.owner.host);
    let is_compose_service =
        compose.is_some_and(|(project, service)| format!("{project}-{service}") == name.as_str());

    record.owner.target == *target || is_dns_name || is_attached_host || is_compose_service
}

impl Context {
    /// Returns the attachments on all hosts that a name refers to, this host's first. Returns
    /// nothing if this host has a target with exactly that name, or if its lookup fails for a
    /// reason other than "not found" or "unreachable". Reading all records is slow, so it is done
    /// only for a name that would otherwise be an error.
    pub fn find_by_alias_if_no_target(&self, target: &Target) -> Result<Vec<AttachmentRecord>> {
        let is_absent =
            |error: Error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable);
        if !self.resolve_target(target, None).is_err_and(is_absent) {
            return Ok(Vec::new());
        }
        self.find_attachments_by_alias(target)
    }

    /// Returns the attachments on all hosts that a name refers to, this host's first. Returns
    /// nothing if a local target with that name has attachments.
    pub fn find_attachments_by_alias(&self, target: &Target) -> Result<Vec<AttachmentRecord>> {
        if self
            .registry()?
            .target_has_attachments(&self.recorded_target_name(target)?)?
        {
            return Ok(Vec::new());
        }

        let mut records = self
            .registry()?
            .read_all_hosts_records()?
            .attachments
            .records;
        records.retain(|record| matches_name_or_alias(record, target));
        records.sort_by_key(|record| record.owner.host != self.host);
        Ok(records)
    }

    /// Returns the targets on this host that a name refers to, or the name itself if it is not an
    /// alias.
    ///
    /// # Errors
    /// The name refers only to targets on other hosts.
    pub fn resolve_local_targets(&self, target: &Target) -> Result<Vec<Target>> {
        // Ignore an unreadable store here: the command reports that itself if it needs the store.
        let records = self.find_by_alias_if_no_target(target).unwrap_or_default();
        let local_targets: BTreeSet<_> = records
            .iter()
            .filter(|record| record.owner.host == self.host)
            .map(AttachmentRecord::current_target)
            .collect();
        let Some(first) = records.first() else {
            return Ok(vec![target.clone()]);
        };
        if !local_targets.is_empty() {
            return Ok(local_targets.into_iter().collect());
        }

        let host = escape_and_truncate(&first.owner.host);
        let error = Error::not_found(format!("`{target}` is not on this host"));
        Err(error.with_hint(format!(
            "host `{host}` has `{}`: run the command there",
            first.owner.target
        )))
    }

    /// Resolves a name to one local target, for a command that can use any replica of a service.
    pub fn resolve_any_local_replica(&self, target: &Target) -> Result<Target> {
        let records = self.find_by_alias_if_no_target(target).unwrap_or_default();
        // Group the local containers by Compose service, or else by tenant. If they form a single
        // group, they are replicas and the first will do.
        let local_services: BTreeSet<_> = records
            .iter()
            .filter(|record| record.owner.host == self.host)
            .map(|record| record.compose_project_and_service().ok_or(&record.tenant))
            .collect();
        match local_services.len() {
            1 => Ok(records[0].current_target()),
            _ => self.resolve_single_local_target(target),
        }
    }

    /// Resolves a name to exactly one local target. Fails if the name refers to several.
    pub fn resolve_single_local_target(&self, target: &Target) -> Result<Target> {
        match &self.resolve_local_targets(target)?[..] {
            [only] => Ok(only.clone()),
            several => Err(Error::usage(format!(
                "`{target}` matches several containers: {}",
                join_with_commas(several)
            ))
            .with_hint("specify one of them")),
        }
    }
}
