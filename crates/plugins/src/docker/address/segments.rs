//! Finds where the addresses of a pool are probed.

use std::net::IpAddr;

use crate::docker::pool::DockerPool;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::segment::Segment;
use netpipe_spec::{IfName, LinkArg, LinkKind, NetworkName, NetworkSpec};
use netpipe_tenants::ipam::network;

/// Returns the VLAN of every Docker network that has the pool's subnet, because Docker does not say
/// which network a request is for.
pub(super) fn list_vlan_segments_of_pool(
    ctx: &Context,
    pool: &DockerPool,
    spec: &NetworkSpec,
) -> Result<Vec<Segment>> {
    if spec.is_managed() {
        return Ok(Vec::new());
    }

    let mut networks = ctx.registry()?.docker_networks()?;
    networks.retain(|network| network.subnets.contains(&pool.subnet));
    Ok(Vec::from_iter(networks.iter().filter_map(DockerNetworkRecord::vlan_segment)))
}

/// Returns the host bridge on which to probe whether another machine uses `ip`.
///
/// Docker does not say which network a request is for, so this is the bridge of the first Docker
/// network without VLANs whose subnet contains `ip`. Returns `None` if there is no such bridge, and
/// for a managed network, whose gateway netpipe provides.
pub(super) fn find_bridge_of_network_containing_ip(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
    ip: IpAddr,
) -> Result<Option<IfName>> {
    if spec.is_managed() {
        // A managed network names its own bridge, and another tenant may use the same subnet.
        return Ok(None);
    }

    let contains_ip_untagged = |network: &DockerNetworkRecord| {
        network.subnets.iter().any(|subnet| subnet.contains(ip))
            && network
                .link_config()
                .is_ok_and(|options| options.vlan.is_none() && !options.vlan_filtering)
    };

    // Networks on other links may have the same subnet, so skip those that cannot have asked.
    let may_have_asked = |network: &DockerNetworkRecord| match network.link_arg() {
        _ if network.is_unmanaged_mirror() => false,
        _ if !spec.has_link() => true,
        Ok(LinkArg::Network(other)) => other == *name,
        _ => network.gives_addresses,
    };
    let mut docker_networks = ctx.registry()?.docker_networks()?;
    docker_networks.retain(may_have_asked);
    let Some(docker_network) = docker_networks.into_iter().find(contains_ip_untagged) else {
        return Ok(None);
    };
    let bridge = match docker_network.link_arg()? {
        LinkArg::Network(name) => network::find(ctx, &name)?
            .filter(|spec| spec.vlan.is_none())
            .and_then(|spec| spec.bridge),
        LinkArg::Link(link) if matches!(link.kind, None | Some(LinkKind::Bridge)) => {
            Some(link.name)
        }
        _ => None,
    };
    Ok(bridge)
}
