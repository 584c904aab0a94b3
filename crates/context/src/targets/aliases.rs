//! Finds a container by an *alias*, one of the other names under which commands print it, such as a
//! DNS name or its Compose service.
//!
//! The search reads the records of all hosts, which is slow, so commands first try the name as
//! that of a local container.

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

    let is_attached_host =
        record.is_host_target() && name.strip_prefix("host@") == Some(&record.owner.host);
    record.owner.target == *target
        || has_dns_name(record, name)
        || is_attached_host
        || is_in_compose_service(record, name)
}

fn has_dns_name(record: &AttachmentRecord, name: &str) -> bool {
    // A Compose job shares the names of its service only for the purpose of access lists, so those
    // names must not find it here.
    let names = if record.is_compose_job() {
        record.dns_names()
    } else {
        record.names_matched_by_access_lists()
    };
    if names.contains(&name.to_ascii_lowercase()) {
        return true;
    }

    let network = record.network.iter().map(|network| network.as_str());
    let suffixes = network.chain(record.tenant.iter().map(|tenant| tenant.as_str()));
    let mut bare_names = suffixes.filter_map(|suffix| name.strip_suffix(suffix)?.strip_suffix('.'));
    bare_names.any(|bare_name| names.contains(bare_name))
}

fn is_in_compose_service(record: &AttachmentRecord, name: &str) -> bool {
    record
        .compose_project_and_service()
        .is_some_and(|(project, service)| format!("{project}-{service}") == name)
}

/// Returns whether two attachments belong to the same Compose service, or to no Compose service and
/// the same tenant.
fn are_in_same_compose_service_or_tenant(a: &AttachmentRecord, b: &AttachmentRecord) -> bool {
    let service = a.compose_project_and_service();
    service == b.compose_project_and_service() && (service.is_some() || a.tenant == b.tenant)
}

impl Context {
    /// Works like `find_attachments_by_alias`, but first looks the name up as a target of this
    /// host. Returns nothing unless that fails with "not found" or "unreachable". Reading all
    /// records is slow, so it is done only for a name that would otherwise be an error.
    pub fn find_by_alias_if_no_target(&self, target: &Target) -> Result<Vec<AttachmentRecord>> {
        let wait_timeout = None;
        let is_absent =
            |error: Error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable);
        if self.resolve_target(target, wait_timeout).is_err_and(is_absent) {
            self.find_attachments_by_alias(target)
        } else {
            Ok(Vec::new())
        }
    }

    /// Returns the attachments on all hosts that a name refers to, this host's first. Returns
    /// nothing if a local target with that name has attachments.
    pub fn find_attachments_by_alias(&self, target: &Target) -> Result<Vec<AttachmentRecord>> {
        if self.registry()?.target_has_attachments(&self.recorded_target_name(target)?)? {
            return Ok(Vec::new());
        }

        let mut records = self.registry()?.read_all_hosts_records()?.attachments.records;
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
            .map(AttachmentRecord::target_for_netns_lookup)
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
        let mut local_records = records.iter().filter(|record| record.owner.host == self.host);
        if let Some(first) = local_records.next()
            && local_records.all(|other| are_in_same_compose_service_or_tenant(first, other))
        {
            return Ok(first.target_for_netns_lookup());
        }
        self.resolve_single_local_target(target)
    }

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
