//! A routed network: the target gets one end of a veth pair, and the tenant's router the other.

use ipnetwork::IpNetwork;

use super::{Wanted, mark};
use crate::router::{Item, names, port_items};
use crate::{RouterStep, Side, Step, Within};
use netpipe_base::{Error, Result};
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::router::Gateway;
use netpipe_spec::IfName;

fn port(record: &AttachmentRecord) -> Result<&IfName> {
    let missing = || Error::failed(format!("the record of `{}` names no port", record.owner));
    record.router_port.as_ref().ok_or_else(missing)
}

/// The router has its routes to the target before the target's end is up.
pub fn steps(wanted: &Wanted<'_>, router: &Gateway) -> Result<Vec<Step>> {
    let record = wanted.record;
    let pair = RouterStep::AddPort {
        port: port(record)?.clone(),
        port_mac: names::PORT_MAC,
        side: Side::Target,
        name: record.owner.ifname.clone(),
        mac: record.mac,
        mtu: record.mtu,
    };
    let mut steps = vec![
        Within::Router(router.netns.clone()).step(pair),
        mark(record),
    ];
    steps.extend(routes_to(record, router, &record.routed_addresses())?);
    Ok(steps)
}

/// The steps by which the router reaches these addresses of an attachment.
pub fn routes_to(
    record: &AttachmentRecord,
    router: &Gateway,
    addresses: &[IpNetwork],
) -> Result<Vec<Step>> {
    let within = Within::Router(router.netns.clone());
    let items = port_items(
        port(record)?,
        addresses,
        &router.addresses,
        router.bridge.as_ref(),
    )
    .into_iter();
    // The port is made up.
    let items = items.filter(|item| !matches!(item, Item::Up(_)));
    Ok(items
        .map(|item| within.step(RouterStep::Add(item)))
        .collect())
}
