//! Describes a container's *sidecars*, the containers that share its network namespace, as with
//! `docker run --network container:web`. A sidecar has no attachment record, so it is described in
//! the discovery listing of its main container.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::state::ContainerHealthState;
use netpipe_registry::discovery_listing::{ContainerDescription, ContainerDiscoveryRecord};
use netpipe_spec::BackendHealth;

/// The maximum number of sidecars in a container's discovery entry, which must fit into one store
/// value.
const MAX_SIDECARS_PER_LISTING: usize = 12;

/// Returns the description and health of each sidecar in `ids` that is not stopped, up to
/// `MAX_SIDECARS_PER_LISTING`.
///
/// They come from what the engine has reported. Until it has, they come from `recorded`, the main
/// container's stored listing.
pub(super) fn list_sidecar_descriptions_and_health(
    ids: &BTreeSet<String>,
    states: &BTreeMap<String, ContainerHealthState>,
    recorded: Option<&ContainerDiscoveryRecord>,
    is_in_netns: impl Fn(u64) -> bool,
) -> Vec<(Arc<ContainerDescription>, BackendHealth)> {
    let sidecars = ids.iter().filter_map(|id| {
        let previous = recorded.and_then(|listing| {
            listing.sidecars.iter().find(|(description, _)| description.id.starts_with(id))
        });
        let reported = states
            .get(id)
            .and_then(|state| describe_sidecar_from_tracked_state(state, previous, &is_in_netns));
        reported.or_else(|| previous.cloned())
    });

    sidecars
        .filter(|(_, health)| *health != BackendHealth::Stopped)
        .take(MAX_SIDECARS_PER_LISTING)
        .collect()
}

/// Returns a sidecar's description and health from its tracked `state`, filling gaps from the
/// `previous` recorded values. Returns `None` if too little is known.
fn describe_sidecar_from_tracked_state(
    state: &ContainerHealthState,
    previous: Option<&(Arc<ContainerDescription>, BackendHealth)>,
    is_in_netns: impl Fn(u64) -> bool,
) -> Option<(Arc<ContainerDescription>, BackendHealth)> {
    let (previous_description, previous_health) = match previous {
        Some((description, health)) => (Some(description), *health),
        None => (None, BackendHealth::Starting),
    };
    let health = state.effective_health(previous_health, is_in_netns)?;
    let description = state.description.as_ref().or(previous_description)?;
    Some((Arc::clone(description), health))
}
