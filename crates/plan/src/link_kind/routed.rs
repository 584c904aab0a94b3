//! A routed network: the target gets one end of a veth pair, and the tenant's router the other.

use ipnetwork::IpNetwork;

use super::{LinkPlanInput, set_owner_mark_step};
use crate::router::{NetnsConfigObject, desired_objects_for_container_port, names};
use crate::{HostOrRouterNetns, NetnsSide, RouterStep, Step};
use netpipe_base::{Error, Result};
use netpipe_lookup::router::RouterAttachPoint;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::IfName;

fn require_router_port_ifname(record: &AttachmentRecord) -> Result<&IfName> {
    let missing = || Error::failed(format!("the record of `{}` names no port", record.owner));
    record.router_port.as_ref().ok_or_else(missing)
}

/// The router has its routes to the target before the target's end is up.
pub fn attach_to_tenant_router_steps(
    wanted: &LinkPlanInput<'_>,
    router: &RouterAttachPoint,
) -> Result<Vec<Step>> {
    let record = wanted.record;
    let pair = RouterStep::AddPort {
        port: require_router_port_ifname(record)?.clone(),
        port_mac: names::ROUTER_PORT_MAC,
        side: NetnsSide::Target,
        name: record.owner.ifname.clone(),
        mac: record.mac,
        mtu: record.mtu,
    };
    let mut steps = vec![
        HostOrRouterNetns::Router(router.netns.clone()).wrap_step(pair),
        set_owner_mark_step(record),
    ];
    steps.extend(router_to_container_config_steps(
        record,
        router,
        &record.routed_addresses(),
    )?);
    Ok(steps)
}

/// The steps by which the router reaches these addresses of an attachment.
pub fn router_to_container_config_steps(
    record: &AttachmentRecord,
    router: &RouterAttachPoint,
    addresses: &[IpNetwork],
) -> Result<Vec<Step>> {
    let within = HostOrRouterNetns::Router(router.netns.clone());
    let items = desired_objects_for_container_port(
        require_router_port_ifname(record)?,
        addresses,
        &router.addresses,
        router.bridge.as_ref(),
    )
    .into_iter();
    // The port is made up.
    let items = items.filter(|item| !matches!(item, NetnsConfigObject::Up(_)));
    Ok(items
        .map(|item| within.wrap_step(RouterStep::Add(item)))
        .collect())
}
