//! Sidecars: containers that share a main container's network namespace, and appear in its
//! discovery listing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::state::ContainerHealthState;
use netpipe_registry::discovery_listing::{ContainerDescription, ContainerDiscoveryRecord};
use netpipe_spec::BackendHealth;

/// The maximum number of sidecars in a listing, which must fit into one store value.
const MAX_SIDECARS_PER_LISTING: usize = 12;

/// Returns the description and health of each sidecar in `ids` that is not stopped. Uses what the
/// engine has reported, or else the entry in the `recorded` listing.
pub(super) fn current_descriptions_and_health(
    ids: &BTreeSet<String>,
    states: &BTreeMap<String, ContainerHealthState>,
    recorded: Option<&ContainerDiscoveryRecord>,
    is_in_netns: impl Fn(u64) -> bool,
) -> Vec<(Arc<ContainerDescription>, BackendHealth)> {
    let sidecars = ids.iter().filter_map(|id| {
        let mut recorded_sidecars = recorded.iter().flat_map(|listing| &listing.sidecars);
        let previous = recorded_sidecars.find(|(description, _)| description.id.starts_with(id));
        let reported = states.get(id).and_then(|state| {
            let health = state.effective_health(
                previous.map_or(BackendHealth::Starting, |(_, health)| *health),
                &is_in_netns,
            )?;
            let description = state
                .description
                .as_ref()
                .or(previous.map(|(description, _)| description))?;
            Some((Arc::clone(description), health))
        });
        reported.or_else(|| previous.cloned())
    });

    Vec::from_iter(
        sidecars
            .filter(|(_, health)| *health != BackendHealth::Stopped)
            .take(MAX_SIDECARS_PER_LISTING),
    )
}
