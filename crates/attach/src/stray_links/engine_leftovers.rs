//! Deals with what a container engine may have left behind: an address that may still be in use,
//! and a link that Docker has returned to the host.

use std::os::fd::AsFd;

use super::{open_tenant_router, read_in_each_netns};
use netpipe_base::Result;
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_context::{Context, links};
use netpipe_plan::{NetnsSide, Step};
use netpipe_registry::record::AddressRecord;
use netpipe_spec::{IfName, NetworkName};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::Netns;
use netpipe_sys::netns::other_netns;
use netpipe_sys::{addr, link};

/// Returns whether the host or one of its containers has `ip` on this network.
///
/// Unrelated networks may use the same address. So in a container, the address counts only if it is
/// on a real NIC, or on a link that leads to the namespace of the network's gateway.
pub fn is_address_in_use(
    ctx: &Context,
    network: &NetworkName,
    ip: std::net::IpAddr,
) -> Result<bool> {
    let spec = ctx.registry()?.network(network)?.unwrap_or_default();
    // A tenant's network without a bridge has its gateway in the tenant's router. The links of any
    // other network lead to the host.
    let gateway_netns = match &spec.tenant {
        Some(tenant) if spec.bridge.is_none() => {
            open_tenant_router(ctx, tenant)?.map(|router| router.netns)
        }
        _ => Some(Netns::current()?),
    };
    let Some(gateway_netns) = gateway_netns else {
        return Ok(false);
    };

    let paths = other_netns::list_netns_paths_except_current();
    let container_addresses = read_in_each_netns(&paths, |netlink| {
        let mut addresses = addr::list(netlink).ok()?.into_iter();
        addresses.find(|address| {
            address.ip.ip() == ip
                && is_nic_or_leads_to_gateway_netns(netlink, address.link, &gateway_netns)
        })
    });
    let host_addresses = links::list_non_tenant_addresses(&mut ctx.open_host_netlink()?)?;
    Ok(!container_addresses.is_empty()
        || host_addresses.iter().any(|address| address.ip.ip() == ip))
}

/// Returns whether the link with this index is a real NIC, or has its peer or parent in
/// `gateway_netns`.
fn is_nic_or_leads_to_gateway_netns(
    netlink: &mut NetlinkSocket,
    index: u32,
    gateway_netns: &Netns,
) -> bool {
    let Ok(Some(link)) = link::get_by_index(netlink, index) else {
        return false;
    };
    // A link without a kind is a hardware device, unless it is the loopback.
    let is_nic = link.kind.is_none() && !link.is_loopback();
    is_nic || other_netns::is_peer_or_parent_in_netns(netlink, &link, gateway_netns.as_fd())
}

/// Rejects an address that an engine has reserved on this host, if a container or the host is using
/// it right now.
pub fn reject_ip_in_use_by_engine(
    ctx: &Context,
    network: &NetworkName,
    ip: std::net::IpAddr,
) -> Result<()> {
    let registry = ctx.registry()?;
    let is_local_reservation = |reservation: &AddressRecord| {
        reservation.is_engine_reservation() && reservation.owner_host() == Some(&ctx.host)
    };
    match registry.address_record(network, ip)?.filter(is_local_reservation) {
        Some(reservation) if is_address_in_use(ctx, network, ip)? => {
            Err(registry.build_address_conflict(reservation, network, ip).into())
        }
        _ => Ok(()),
    }
}

/// Deletes the host link `name` if it is named like a Docker endpoint's link: `npi` and 12 hex
/// digits. Docker moves such a link back from a container, which can happen after the endpoint's
/// record was pruned. Returns whether the link was deleted.
pub fn delete_link_returned_by_docker(ctx: &Context, name: IfName) -> Result<bool> {
    let mut netlink = ctx.open_host_netlink()?;
    let endpoint_id = name.as_str().strip_prefix("npi").unwrap_or_default();
    let has_endpoint_name =
        endpoint_id.len() == 12 && endpoint_id.bytes().all(|byte| byte.is_ascii_hexdigit());
    let link = match links::find(&mut netlink, &name)? {
        Some(link) if has_endpoint_name => link,
        _ => return Ok(false),
    };

    let step = Step::DelLink { side: NetnsSide::Host, name, mac: link.mac, mark: link.alias };
    run_steps_or_roll_back(ctx, &mut netlink, &[step])?;
    Ok(true)
}
