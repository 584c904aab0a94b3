//! Says which of a pool's addresses a container may get, if it requests none.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::segments::{find_bridge_of_network_containing_ip, list_vlan_segments_of_pool};
use crate::builtin_driver_options::first_usable_ip_of_subnet;
use crate::docker::pool::DockerPool;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_spec::{AddressRange, NetworkName, NetworkSpec};
use netpipe_tenants::ipam::container_addresses::ContainerAddressRequest;

/// In a subnet with more addresses than this and no known gateway, the first usable address is kept
/// free for a router.
const SMALL_SUBNET_MAX_ADDRESSES: usize = 7;

pub(super) struct FreeAddressConstraints<'a> {
    pool: &'a DockerPool,
    /// The pool's network, limited to the pool.
    pub spec: NetworkSpec,
    pub skipped_ips: Vec<IpAddr>,
    /// The networks whose addresses are avoided too.
    pub other_networks: Vec<NetworkName>,
}

impl<'a> FreeAddressConstraints<'a> {
    pub fn new(ctx: &Context, pool: &'a DockerPool, mut spec: NetworkSpec) -> Result<Self> {
        restrict_network_to_pool(&mut spec, pool);

        // The user may have attached other containers with addresses of this subnet by hand, without
        // registering a network.
        let other_networks = if spec.tenant.is_none() {
            list_unregistered_networks_in_subnet(ctx, pool.subnet)?
        } else {
            Vec::new()
        };
        Ok(Self {
            pool,
            skipped_ips: Vec::from_iter(guess_router_ip(&spec, pool.subnet)),
            spec,
            other_networks,
        })
    }

    pub fn build_request(
        &'a self,
        ctx: &'a Context,
        note: &'a str,
    ) -> Result<ContainerAddressRequest<'a>> {
        let Self { pool, spec, .. } = self;
        let link =
            find_bridge_of_network_containing_ip(ctx, &pool.network, spec, pool.subnet.network())?;
        let request = ContainerAddressRequest::new_address_request_on_link(
            ctx,
            &pool.network,
            spec,
            note,
            link.as_ref(),
        )?;
        Ok(request.with_extra_vlans_to_probe(list_vlan_segments_of_pool(ctx, pool, spec)?))
    }
}

fn restrict_network_to_pool(spec: &mut NetworkSpec, pool: &DockerPool) {
    spec.subnets = vec![pool.subnet];
    if let Some(range) = pool.range {
        spec.ranges = vec![AddressRange { first: range.network(), last: range.broadcast() }];
    }
}

/// Returns the subnet's first usable address, where most networks have their router. Returns `None`
/// if the gateway is known, or the subnet is too small to spare an address.
fn guess_router_ip(spec: &NetworkSpec, subnet: IpNetwork) -> Option<IpAddr> {
    let has_gateway = spec.gateways.iter().any(|ip| subnet.contains(*ip));
    let is_small = subnet.iter().nth(SMALL_SUBNET_MAX_ADDRESSES).is_none();
    if has_gateway || is_small {
        return None;
    }
    first_usable_ip_of_subnet(subnet)
}

/// A network is unregistered if interfaces use it, but the user has registered none for their link.
fn list_unregistered_networks_in_subnet(
    ctx: &Context,
    subnet: IpNetwork,
) -> Result<Vec<NetworkName>> {
    let registered = ctx.registry()?.networks()?;
    let mut networks: Vec<NetworkName> = ctx.records.read_used_ips_via_callback(|allocated| {
        allocated.networks_using_subnet(subnet).cloned().collect()
    })?;
    networks.retain(|network| !registered.iter().any(|(name, _)| name == network));
    Ok(networks)
}
