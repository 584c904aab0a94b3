//! Changes the default access lists of a registered network, and the exit of its tenant, while its containers run.

use super::{network, register};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::messages::while_doing;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::{Exit, Lists, NetworkName, NetworkSpec};

/// Gives a network that is still as the caller saw it exactly these defaults and this exit, all or nothing.
/// Returns whether they differ from its earlier ones.
pub fn set(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    lists: Lists,
    exit: Option<Exit>,
) -> Result<bool> {
    while_doing(&format!("cannot change network `{name}`"), || {
        lists.check_network(Some((name, &before.spec)))?;
        let after = NetworkRecord {
            spec: NetworkSpec {
                exit,
                ..before.spec.with_lists(lists)
            },
            ..before.clone()
        };
        // Unchanged lists are written too, which completes a change that was killed.
        network::change(ctx, name, before, &after)?;
        // A network that was removed with its last Docker network would come back without them.
        register::keep(ctx, name)?;
        Ok(after != *before)
    })
}
