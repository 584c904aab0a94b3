//! Plans connecting a target to its tenant's router with a veth pair, whose end in the router is
//! the *port*. In a routed network, the router has a route through the port to each address.

use ipnetwork::IpNetwork;

use super::{LinkPlanInput, plan_setting_link_owner_alias};
use crate::router::{NetnsConfigObject, desired_objects_for_container_port, names};
use crate::{NetnsSide, RouterStep, RouterStepNetns, Step};
use netpipe_base::{Error, Result};
use netpipe_lookup::router::RouterAttachPoint;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::IfName;

fn require_router_port_ifname(record: &AttachmentRecord) -> Result<&IfName> {
    let missing_port_error =
        || Error::failed(format!("the record of `{}` has no port", record.owner));
    record.router_port.as_ref().ok_or_else(missing_port_error)
}

/// Plans connecting the target to its tenant's router. The router gets its routes to the target
/// before the target's end comes up.
pub fn plan_attaching_to_tenant_router(
    input: &LinkPlanInput<'_>,
    router: &RouterAttachPoint,
) -> Result<Vec<Step>> {
    let record = input.record;
    let add_port = RouterStep::AddPort {
        port: require_router_port_ifname(record)?.clone(),
        port_mac: names::ROUTER_PORT_MAC,
        side: NetnsSide::Target,
        name: record.owner.ifname.clone(),
        mac: record.mac,
        mtu: record.mtu,
    };

    let mut steps = vec![
        RouterStepNetns::Router(router.netns.clone()).wrap_as_step_in_netns(add_port),
        plan_setting_link_owner_alias(record),
    ];
    steps.extend(plan_router_port_config(
        record,
        router,
        &record.addresses_routed_by_tenant_router(),
    )?);
    Ok(steps)
}

pub fn plan_router_port_config(
    record: &AttachmentRecord,
    router: &RouterAttachPoint,
    addresses: &[IpNetwork],
) -> Result<Vec<Step>> {
    let router_netns = RouterStepNetns::Router(router.netns.clone());
    let objects = desired_objects_for_container_port(
        require_router_port_ifname(record)?,
        addresses,
        &router.addresses,
        router.bridge.as_ref(),
    );

    // Omit the step that sets the port up, because the port is created up.
    Ok(objects
        .into_iter()
        .filter(|object| !matches!(object, NetnsConfigObject::Up(_)))
        .map(|object| router_netns.wrap_as_step_in_netns(RouterStep::Add(object)))
        .collect())
}
