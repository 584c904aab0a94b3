//! `tasks.NAME`: the addresses of a service's healthy backends, for proxies that balance the load themselves.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::{NameRecord, NameTable};
use netpipe_context::Context;
use netpipe_tenants::mesh::unreachable_hosts;

/// The hosts whose backends get no new connections from this one.
#[derive(Debug, Default, Clone)]
pub struct ExcludedBackendHosts {
    pub(super) drained: BTreeSet<String>,
    /// This host, if it is in no fabric and so reaches no other.
    alone: Option<String>,
    state_dir: PathBuf,
}

impl ExcludedBackendHosts {
    /// Without the drained hosts, which the records tell.
    pub(super) fn new(ctx: &Context) -> Self {
        Self {
            drained: BTreeSet::new(),
            alone: ctx.fabric_overlay().is_none().then(|| ctx.host.clone()),
            state_dir: ctx.state_dir.clone(),
        }
    }

    /// The backends that answer to `tasks.SERVICE` or `tasks.SERVICE.NETWORK`; none for any other name.
    pub fn resolve_tasks_name<'n>(
        &self,
        names: &'n NameTable,
        name: &str,
    ) -> Option<Vec<&'n NameRecord>> {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let rest = name.strip_prefix("tasks.")?;
        names.find(rest, None)?.first().filter(|it| it.is_service)?;
        let service = rest.split('.').next()?;
        let unreachable = unreachable_hosts::read_from_state_file(&self.state_dir);
        let is_reached = |one: &&NameRecord| {
            let is_out = self.drained.contains(&one.host) || unreachable.contains(&one.host);
            !is_out && self.alone.as_ref().is_none_or(|own| *own == one.host)
        };
        Some(
            names
                .services
                .healthy_backends(service)
                .filter(is_reached)
                .collect(),
        )
    }
}
