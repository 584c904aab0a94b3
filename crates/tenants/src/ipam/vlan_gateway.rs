//! Finds the tenant's router an address in a VLAN, where containers and other machines may have been
//! first.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::address::{self, vlan_probe};
use netpipe_plan::router::{allocation, names};
use netpipe_registry::pool::AddressPool;
use netpipe_registry::segment::Segment;
use netpipe_spec::{Mac, NetworkName, NetworkSpec};
use netpipe_sys::capability::{self, Capability};

/// Each probe of a free address takes 0.3 seconds, and so may that of a used one.
const MAX_PROBED_ADDRESSES: usize = 16;

/// Returns the subnet's first address, or a free one if a container, a machine or an own router has
/// that. `existing` is the network before the change, whose gateways stay somebody else's.
pub(super) fn choose_free_router_address(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
    existing: Option<&NetworkSpec>,
    subnet: IpNetwork,
) -> Result<IpAddr> {
    let registry = ctx.registry()?;
    let segment = Segment::layer2_segment_of_network(name, Some(spec));
    let networks = registry.list_decodable_networks()?;
    let spaces = address::list_segment_address_spaces(ctx, &networks, segment.as_ref(), None)?;

    // The ranges are the containers'. An exclusion of the first address has always left it to the gateway.
    let first = allocation::default_gateway_for_subnet(subnet);
    let mut candidates = NetworkSpec { subnets: vec![subnet], ranges: Vec::new(), ..spec.clone() };
    let mut used = existing.map_or_default(|old| old.list_customers_own_router_ips().to_vec());
    let mut is_first_free = !used.contains(&first) && !spec.default_route_via.contains(&first);
    for space in spaces.iter().chain([name]) {
        is_first_free &= !registry.is_address_used(space, first)?;
    }
    if is_first_free && probe_vlan_for_other_owner_of_ip(ctx, spec, first)?.is_none() {
        return Ok(first);
    }
    candidates.exclude.push(first.into());

    for _ in 0..MAX_PROBED_ADDRESSES {
        let pool =
            AddressPool { sibling_spaces: &spaces, ..AddressPool::new(name, &candidates, &used) };
        let no_lost_races = 0;
        let free = pool.choose_one_free_ip_per_subnet(&registry, no_lost_races)?;
        for ip in free.iter().map(IpNetwork::ip) {
            if probe_vlan_for_other_owner_of_ip(ctx, spec, ip)?.is_none() {
                return Ok(ip);
            }
            used.push(ip);
        }
    }
    Err(Error::conflict(format!(
        "machines in the VLAN of `{name}` reply for each address that was tried for the tenant's router"
    ))
    .with_hint("name a free one with --gateway"))
}

/// Fails if a machine in a tenant's VLAN has one of `ips`, the new addresses of the tenant's router.
pub(super) fn reject_router_ips_used_in_vlan(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
    ips: &[IpAddr],
) -> Result<()> {
    for &ip in ips {
        if let Some(mac) = probe_vlan_for_other_owner_of_ip(ctx, spec, ip)? {
            let message = format!("{ip} is in use: {mac} replies for it in the VLAN of `{name}`");
            return Err(add_own_router_hint(Error::conflict(message), ip));
        }
    }
    Ok(())
}

pub(super) fn add_own_router_hint(error: Error, ip: IpAddr) -> Error {
    error.with_hint(format!(
        "--gateway is the address of the tenant's router; if {ip} is your own router, pass \
         --default-route={ip} instead"
    ))
}

/// Returns who replies for `ip`, except a router that a lagging host still has.
fn probe_vlan_for_other_owner_of_ip(
    ctx: &Context,
    spec: &NetworkSpec,
    ip: IpAddr,
) -> Result<Option<Mac>> {
    let (Some(_), Some(bridge), Some(vlan)) = (&spec.tenant, &spec.bridge, spec.vlan) else {
        return Ok(None);
    };
    // Such a user can plan the change, but neither probe nor make it.
    if !capability::read_effective_set()?.contains(&Capability::NetAdmin) {
        return Ok(None);
    }
    let mac = vlan_probe::find_machine_with_address(ctx, bridge, vlan, ip)?;
    Ok(mac.filter(|mac| *mac != names::ROUTER_PORT_MAC))
}
