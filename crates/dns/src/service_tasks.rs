//! Resolves `tasks.NAME` to the addresses of a service's healthy backends, for proxies that balance
//! the load themselves.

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
    state_dir: PathBuf,
}

impl ExcludedBackendHosts {
    /// Creates the set without any drained hosts, which the caller adds from the records.
    pub(super) fn new(ctx: &Context) -> Self {
        Self {
            drained: BTreeSet::new(),
            standalone_host: ctx.fabric_overlay().is_none().then(|| ctx.host.clone()),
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
        let rest = name.strip_prefix("tasks.")?;
        if !names.find(rest, None)?.first()?.is_service {
            return None;
        }
        let service = rest.split('.').next()?;

        let unreachable = unreachable_hosts::read_from_state_file(&self.state_dir);
        let is_reachable = |backend: &&NameRecord| {
            let is_excluded =
                self.drained.contains(&backend.host) || unreachable.contains(&backend.host);
            !is_excluded
                && self
                    .standalone_host
                    .as_ref()
                    .is_none_or(|own_host| *own_host == backend.host)
        };
        Some(
            names
                .services
                .healthy_backends(service)
                .filter(is_reachable)
                .collect(),
        )
    }
}
