//! The other names by which commands print a container: its Compose service, an alias, a service, or its name on
//! another host.

use std::collections::BTreeSet;

use crate::Context;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Target, escape_and_truncate, join_with_commas};

/// Whether a name means an attachment. It may end with the network or tenant, and `PROJECT-SERVICE` means the
/// containers of a Compose service. `host@NAME` means a member host.
pub fn matches_name_or_alias(record: &AttachmentRecord, target: &Target) -> bool {
    let Target::Container(name) = target else {
        return record.owner.target == *target;
    };
    let network = record.network.iter().map(|it| it.as_str());
    let scopes = network.chain(record.tenant.iter().map(|it| it.as_str()));
    let mut bare = scopes.filter_map(|scope| name.strip_suffix(scope)?.strip_suffix('.'));
    // A job has its Compose service's names only in access lists.
    let names = if record.is_compose_job() {
        record.dns_names()
    } else {
        record.access_list_names()
    };
    let compose = record.compose_project_and_service();
    record.owner.target == *target
        || names.contains(&name.to_ascii_lowercase())
        || bare.any(|bare| names.contains(bare))
        || record.is_host_target() && name.strip_prefix("host@") == Some(&record.owner.host)
        || compose.is_some_and(|(project, service)| format!("{project}-{service}") == name.as_str())
}

impl Context {
    /// The attachments of all hosts that a name means, this host's first. Empty if this host has a target of that
    /// very name, so that only a name which would be an error costs a read of all records.
    pub fn find_by_alias_if_no_target(&self, target: &Target) -> Result<Vec<AttachmentRecord>> {
        let is_absent =
            |error: Error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable);
        if !self.resolve_target(target, None).is_err_and(is_absent) {
            return Ok(Vec::new());
        }
        self.find_attachments_by_alias(target)
    }

    /// The same, even if this host has such a target, unless that has attachments.
    pub fn find_attachments_by_alias(&self, target: &Target) -> Result<Vec<AttachmentRecord>> {
        if self
            .registry()?
            .target_has_attachments(&self.recorded_target_name(target)?)?
        {
            return Ok(Vec::new());
        }
        let mut all = self
            .registry()?
            .read_all_hosts_records()?
            .attachments
            .records;
        all.retain(|record| matches_name_or_alias(record, target));
        all.sort_by_key(|record| record.owner.host != self.host);
        Ok(all)
    }

    /// The targets of this host that a name means; the name itself if it is no other's.
    ///
    /// # Errors
    /// If only other hosts have such targets.
    pub fn resolve_local_targets(&self, target: &Target) -> Result<Vec<Target>> {
        // The command itself reports a store that cannot be read, if it needs one.
        let all = self.find_by_alias_if_no_target(target).unwrap_or_default();
        let here = all.iter().filter(|it| it.owner.host == self.host);
        let here = BTreeSet::from_iter(here.map(AttachmentRecord::current_target));
        let Some(first) = all.first() else {
            return Ok(vec![target.clone()]);
        };
        if !here.is_empty() {
            return Ok(here.into_iter().collect());
        }
        let host = escape_and_truncate(&first.owner.host);
        let error = Error::not_found(format!("`{target}` is not on this host"));
        Err(error.with_hint(format!(
            "host `{host}` has `{}`: run the command there",
            first.owner.target
        )))
    }

    /// The same for a command to which one replica is as good as another.
    pub fn resolve_any_local_replica(&self, target: &Target) -> Result<Target> {
        let all = self.find_by_alias_if_no_target(target).unwrap_or_default();
        let here = all.iter().filter(|it| it.owner.host == self.host);
        match BTreeSet::from_iter(here.map(|it| it.compose_project_and_service().ok_or(&it.tenant)))
            .len()
        {
            1 => Ok(all[0].current_target()),
            _ => self.resolve_single_local_target(target),
        }
    }

    /// The same for a command that works on one target.
    pub fn resolve_single_local_target(&self, target: &Target) -> Result<Target> {
        match &self.resolve_local_targets(target)?[..] {
            [only] => Ok(only.clone()),
            several => Err(Error::usage(format!(
                "`{target}` means several containers: {}",
                join_with_commas(several)
            ))
            .with_hint("specify one of them")),
        }
    }
}
