//! Keeps tenants from meeting on the engine's default bridge, which a container joins unasked.

use netpipe_attach::engine_host;
use netpipe_base::{Error, Result};
use netpipe_containers::StartingContainer;
use netpipe_context::Context;
use netpipe_spec::AttachRequest;

/// Fails if a container on its engine's default bridge requests a link in a tenant. Any other
/// network of the engine is one that the user has named.
pub(super) fn reject_tenant_beside_default_bridge(
    ctx: &Context,
    starting: &StartingContainer,
    requests: &[AttachRequest],
) -> Result<()> {
    if !starting.container.is_on_default_bridge {
        return Ok(());
    }
    for request in requests {
        let (_, network) = engine_host::load_ipam_network_for_request(ctx, request)?;
        if let Some(tenant) = network.tenant {
            return Err(Error::usage(format!(
                "a container of tenant `{tenant}` would reach other tenants' containers on the \
                 engine's default bridge"
            ))
            .with_hint("pass --network none"));
        }
    }
    Ok(())
}
