//! Keeps a new network out of a VLAN that another network or a container has, on any host, because
//! their containers would reach each other. Networks that share a VLAN already stay as they are.

use netpipe_base::{Result, command};
use netpipe_context::Context;
use netpipe_plan::router::allocation::{reject_shared_vlan, shared_vlan_error};
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::segment::Segment;
use netpipe_registry::vlan_user::VlanUser;
use netpipe_spec::{NetworkName, NetworkSpec};

/// Checks a network that is new, or replaces `existing`, against the `others` and the VLAN's users.
pub(super) fn reject_network_in_used_vlan(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
    existing: Option<&NetworkSpec>,
    others: &[(&NetworkName, &NetworkSpec)],
) -> Result<()> {
    let mut prefixes = VlanUser::key_prefixes_of_possible_vlan_users(spec);
    match existing.filter(|old| old.bridge == spec.bridge && old.vlan == spec.vlan) {
        Some(old) => {
            let checked = VlanUser::key_prefixes_of_possible_vlan_users(old);
            prefixes.retain(|prefix| !checked.contains(prefix));
        }
        None => reject_shared_vlan(spec, others.iter().copied())?,
    }
    if prefixes.is_empty() {
        return Ok(());
    }

    let users = ctx.registry()?.list_vlan_users(&prefixes)?;
    match users.iter().find(|user| user.is_in_vlan_without_belonging_to_network(name, spec)) {
        Some(user) => Err(shared_vlan_error(&user.to_string(), &user.segment)),
        None => Ok(()),
    }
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
    for (name, spec) in ctx.registry()?.list_decodable_networks()? {
        // A Docker network that gets its addresses from a network is that network.
        let has_subnet = network.subnets.iter().any(|subnet| spec.subnets.contains(subnet));
        let is_same =
            (network.gives_addresses && has_subnet) || named_network.as_ref() == Some(&name);
        if !is_same
            && Segment::layer2_segment_of_network(&name, Some(&spec)).as_ref() == Some(&segment)
        {
            return Err(shared_vlan_error(&format!("network `{name}`"), &segment).with_hint(
                format!("or join that network: {}", command!("-o").joined("network=", &name)),
            ));
        }
    }
    Ok(())
}

fn reject_vlan_of_docker_network(ctx: &Context, segment: &Segment) -> Result<()> {
    let networks = ctx.registry()?.docker_networks()?;
    let is_in_vlan =
        |network: &&DockerNetworkRecord| network.vlan_segment().as_ref() == Some(segment);
    match networks.iter().find(is_in_vlan) {
        Some(other) => {
            Err(shared_vlan_error(&format!("Docker's network {:.12}", other.id), segment))
        }
        None => Ok(()),
    }
}
