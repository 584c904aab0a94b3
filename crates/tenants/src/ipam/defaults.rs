//! Changes the default access lists of a registered network and the exit of its tenant, or adds IPv6, while its containers run.

use super::{network, register, served};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::messages::while_doing;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::{Exit, Lists, NetworkName, NetworkRequest};

/// Gives a network that is still as the caller saw it exactly these defaults and this exit, all or nothing.
/// With `ipv6`, it gets a free IPv6 subnet unless it has one. Returns whether it has changed.
pub fn set(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    lists: Lists,
    exit: Option<Exit>,
    ipv6: bool,
) -> Result<bool> {
    while_doing(&format!("cannot change network `{name}`"), || {
        lists.check_network(Some((name, &before.spec)))?;
        let mut request = NetworkRequest::from(before.spec.with_lists(lists));
        (request.spec.exit, request.ipv6) = (exit, ipv6);
        let after = NetworkRecord {
            spec: served::complete(ctx, name, request, &ctx.registry()?.networks_now()?.1)?,
            ..before.clone()
        };
        // Unchanged lists are written too, which completes a change that was killed.
        network::change(ctx, name, before, &after)?;
        // A network that was removed with its last Docker network would come back without them.
        register::keep(ctx, name)?;
        netpipe_host::setup::refresh(ctx);
        Ok(after != *before)
    })
}
