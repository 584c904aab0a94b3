//! Changes the default access lists of a registered network while its containers run.

use super::{network, register};
use crate::error::Result;
use crate::ops::Context;
use crate::ops::context::messages::while_doing;
use crate::registry::record::NetworkRecord;
use crate::spec::{Lists, NetworkName};

/// Gives a network that is still as the caller saw it exactly these defaults, all or nothing. Returns whether
/// they differ from its earlier ones.
pub fn set(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    lists: Lists,
) -> Result<bool> {
    while_doing(&format!("cannot change network `{name}`"), || {
        lists.check_network(Some((name, &before.spec)))?;
        let after = NetworkRecord {
            spec: before.spec.with_lists(lists),
            ..before.clone()
        };
        // Unchanged lists are written too, which completes a change that was killed.
        network::change(ctx, name, before, &after)?;
        // A network that was removed with its last Docker network would come back without these lists.
        register::keep(ctx, name)?;
        Ok(after != *before)
    })
}
