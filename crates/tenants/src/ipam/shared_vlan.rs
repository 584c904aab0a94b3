//! Keeps a new network out of a VLAN that a network of netpipe or of Docker has, because their
//! containers would reach each other. Networks that share a VLAN already stay as they are.

use netpipe_base::{Result, command};
use netpipe_context::Context;
use netpipe_plan::router::allocation::{reject_shared_vlan, shared_vlan_error};
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::segment::Segment;
use netpipe_spec::{NetworkName, NetworkSpec};

/// Checks a network that is new, or replaces `existing`, against the `others` and Docker's networks.
pub(super) fn reject_network_in_used_vlan(
    ctx: &Context,
    spec: &NetworkSpec,
    existing: Option<&NetworkSpec>,
    others: &[(&NetworkName, &NetworkSpec)],
) -> Result<()> {
    let (Some(bridge), Some(_)) = (&spec.bridge, spec.vlan) else {
        return Ok(());
    };
    if existing.is_some_and(|old| old.bridge == spec.bridge && old.vlan == spec.vlan) {
        return Ok(());
    }

    reject_shared_vlan(spec, others.iter().copied())?;
    reject_vlan_of_docker_network(ctx, &Segment::new(bridge, spec.vlan))
}

/// Checks a new Docker network whose options name a VLAN.
pub fn reject_docker_network_in_used_vlan(
    ctx: &Context,
    network: &DockerNetworkRecord,
) -> Result<()> {
    let Some(segment) = network.vlan_segment() else {
        return Ok(());
    };
    reject_vlan_of_docker_network(ctx, &segment)?;

    let named_network = network.link_config()?.network;
    for (name, spec) in ctx.registry()?.readable_networks()? {
        // A Docker network that gets its addresses from a network is that network.
        let has_subnet = network
            .subnets
            .iter()
            .any(|subnet| spec.subnets.contains(subnet));
        let is_same =
            (network.gives_addresses && has_subnet) || named_network.as_ref() == Some(&name);
        if !is_same && Segment::from_network(&name, Some(&spec)).as_ref() == Some(&segment) {
            return Err(
                shared_vlan_error(&format!("network `{name}`"), &segment).with_hint(format!(
                    "or join that network: {}",
                    command!("-o").joined("network=", &name)
                )),
            );
        }
    }
    Ok(())
}

fn reject_vlan_of_docker_network(ctx: &Context, segment: &Segment) -> Result<()> {
    let networks = ctx.registry()?.docker_networks()?;
    let is_in_vlan =
        |network: &&DockerNetworkRecord| network.vlan_segment().as_ref() == Some(segment);
    match networks.iter().find(is_in_vlan) {
        Some(other) => Err(shared_vlan_error(
            &format!("Docker's network {:.12}", other.id),
            segment,
        )),
        None => Ok(()),
    }
}
