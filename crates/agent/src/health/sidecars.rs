//! Sidecars share the network namespace of a main container, whose listing includes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::state::State;
use netpipe_registry::listing::{Description, Listing};
use netpipe_spec::Health;

/// The most sidecars in a listing, which must fit into one value of the store.
const MOST: usize = 12;

/// The sidecars with these short ids as their engine reports them, or else as they are `recorded`.
pub(super) fn listed(
    ids: &BTreeSet<String>,
    states: &BTreeMap<String, State>,
    recorded: Option<&Listing>,
    is_in: impl Fn(u64) -> bool,
) -> Vec<(Arc<Description>, Health)> {
    let now = ids.iter().filter_map(|id| {
        let mut all = recorded.iter().flat_map(|it| &it.sidecars);
        let old = all.find(|(about, _)| about.id.starts_with(id));
        let reported = states.get(id).and_then(|state| {
            let health = state.health(old.map_or(Health::Starting, |it| it.1), &is_in)?;
            let about = state.description.as_ref().or(old.map(|it| &it.0))?;
            Some((Arc::clone(about), health))
        });
        reported.or_else(|| old.cloned())
    });
    Vec::from_iter(now.filter(|it| it.1 != Health::Stopped).take(MOST))
}
