//! Keeps containers apart on `docker_gwbridge`, to which Docker connects a container for which
//! `Join` names no gateway (`needDefaultGW` in moby's libnetwork/default_gateway.go).

use serde_json::Value;

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_tenants::driver_bridges;

const DISABLE_FIELD: &str = "DisableGatewayService";

/// Writes the bridge's rules if the `response` to `Join` leads there, or else declines the bridge.
pub(super) fn isolate_or_decline_docker_gwbridge(
    ctx: &Context,
    response: &mut Value,
) -> Result<()> {
    let leads_to_bridge = response["Gateway"].is_null() && response[DISABLE_FIELD] != true;
    if leads_to_bridge && !driver_bridges::install_gwbridge_rules_before_connect(ctx)? {
        ctx.warn(
            "the container gets no outbound access or published ports, because a kernel without \
             nftables cannot keep it from the host; see `netpipe doctor`"
                .into(),
        );
        response[DISABLE_FIELD] = true.into();
    }
    Ok(())
}

/// Runs at `EndpointOperInfo`, the only call between the port's creation and the container's start.
pub(super) fn isolate_new_ports_or_warn(ctx: &Context) {
    if let Err(error) = driver_bridges::isolate_new_docker_gwbridge_ports(ctx) {
        ctx.warn(format!("{error}; run `netpipe check --repair`"));
    }
}
