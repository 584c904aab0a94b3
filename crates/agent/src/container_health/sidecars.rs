//! Sidecars share the network namespace of a main container, whose listing includes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::state::ContainerHealthState;
use netpipe_registry::discovery_listing::{ContainerDescription, ContainerDiscoveryRecord};
use netpipe_spec::BackendHealth;

/// The most sidecars in a listing, which must fit into one value of the store.
const MAX_SIDECARS_PER_LISTING: usize = 12;

/// The sidecars with these short ids as their engine reports them, or else as they are `recorded`.
pub(super) fn current_descriptions_and_health(
    ids: &BTreeSet<String>,
    states: &BTreeMap<String, ContainerHealthState>,
    recorded: Option<&ContainerDiscoveryRecord>,
    is_in: impl Fn(u64) -> bool,
) -> Vec<(Arc<ContainerDescription>, BackendHealth)> {
    let now = ids.iter().filter_map(|id| {
        let mut all = recorded.iter().flat_map(|it| &it.sidecars);
        let old = all.find(|(about, _)| about.id.starts_with(id));
        let reported = states.get(id).and_then(|state| {
            let health =
                state.effective_health(old.map_or(BackendHealth::Starting, |it| it.1), &is_in)?;
            let about = state.description.as_ref().or(old.map(|it| &it.0))?;
            Some((Arc::clone(about), health))
        });
        reported.or_else(|| old.cloned())
    });
    Vec::from_iter(
        now.filter(|it| it.1 != BackendHealth::Stopped)
            .take(MAX_SIDECARS_PER_LISTING),
    )
}
