//! Checks that the host's network managers leave netpipe's links alone.

use crate::finding::{Code, Finding};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::bridge::port;
use netpipe_host::manager::{self, Advice};
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;

const NAME: &str = "network manager";

pub fn examine(ctx: &Context) -> Result<Vec<Finding>> {
    let check = |advice: Advice| Finding {
        fix: (!advice.commands.is_empty()).then(|| advice.commands.join("\n")),
        ..Code::HostSetup.about(NAME, advice.problem)
    };
    Ok(advice(ctx)?.into_iter().map(check).collect())
}

fn advice(ctx: &Context) -> Result<Vec<Advice>> {
    let registry = ctx.registry()?;
    let (mut all, mut with_addresses) = (Vec::new(), Vec::new());
    let ports = registry.singles(&keys::ports(&ctx.host))?;
    for record in ports.into_iter().flatten() {
        all.extend(port::advice(ctx, &record)?);
        with_addresses.extend(record.moved.is_some().then_some(record.bridge));
    }
    let bridges = registry.singles::<BridgeRecord>(&keys::bridges(&ctx.host))?;
    let mut bridges: Vec<_> = bridges.into_iter().flatten().collect();
    bridges.retain(|bridge| bridge.owns_bridge() && !with_addresses.contains(&bridge.name));
    for bridge in &bridges {
        for nic in bridge.made.iter().flat_map(|made| &made.ports) {
            all.extend(port::plain_advice(ctx, &bridge.name, nic));
        }
    }
    let tunnels = registry.tunnels()?;
    let mut own = vec![manager::VETHS, manager::SHIMS];
    own.extend(bridges.iter().map(|it| (it.name.as_str(), "bridge")));
    own.extend(
        tunnels
            .iter()
            .filter(|it| !it.ovs)
            .map(|it| (it.name.as_str(), it.encap.link_kind())),
    );
    all.extend(manager::catch_all(&own));
    Ok(all)
}
