//! Resolves `tasks.NAME` to the addresses of the healthy containers behind a service.
//!
//! The kernel balances only new connections to a service's address. A reverse proxy keeps its
//! connections open, so it does better by balancing the requests itself. The answer leaves out the
//! backends on drained or unreachable hosts, and outside a fabric those on all other hosts.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::{NameRecord, NameTable};
use netpipe_context::Context;
use netpipe_tenants::mesh::unreachable_hosts;

/// The hosts whose backends get no new connections from this host.
#[derive(Debug, Default, Clone)]
pub struct ExcludedBackendHosts {
    pub(super) drained: BTreeSet<String>,
    /// This host's name if the host is in no fabric, and so reaches no other host's backends.
    /// `None` in a fabric.
    standalone_host: Option<String>,
    /// The directory with the file that lists the currently unreachable hosts.
    state_dir: PathBuf,
}

impl ExcludedBackendHosts {
    /// Creates the set without any drained hosts, which the caller adds from the records.
    pub(super) fn new(ctx: &Context) -> Self {
        Self {
            drained: BTreeSet::new(),
            standalone_host: ctx.local_fabric_overlay_config().is_none().then(|| ctx.host.clone()),
            state_dir: ctx.state_dir.clone(),
        }
    }

    /// Returns the backends for `tasks.SERVICE` or `tasks.SERVICE.NETWORK`, or `None` for any other
    /// name.
    pub fn resolve_tasks_name<'n>(
        &self,
        names: &'n NameTable,
        name: &str,
    ) -> Option<Vec<&'n NameRecord>> {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let qualified_service = name.strip_prefix("tasks.")?;
        let records = names.find(qualified_service, None)?;
        let first_record = records.first()?;
        if !first_record.is_service {
            return None;
        }
        let service = qualified_service.split('.').next()?;

        let unreachable = unreachable_hosts::read_from_state_file(&self.state_dir);
        let backends = names.services.healthy_backends(service).filter(|backend| {
            !self.excludes(&backend.host) && !unreachable.contains(&backend.host)
        });
        Some(backends.collect())
    }

    fn excludes(&self, host: &str) -> bool {
        self.drained.contains(host) || self.is_remote_host_without_fabric(host)
    }

    /// Returns whether `host` is another host while this one is in no fabric.
    pub(super) fn is_remote_host_without_fabric(&self, host: &str) -> bool {
        self.standalone_host.as_deref().is_some_and(|own_host| own_host != host)
    }
}
