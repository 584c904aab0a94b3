//! A macvlan or ipvlan on a NIC of the host, or on a VLAN of it.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::{LinkPlanInput, set_owner_mark_step};
use crate::step::new_link::{DummyOrSubinterfaceSpec, NewTargetLink};
use crate::step::nic_subinterface_step::{HostRouteToContainer, NewVlanLink, NicSubinterfaceStep};
use crate::{NetnsSide, Step, teardown};
use netpipe_base::{Error, Result};
use netpipe_lookup::nic::{HostShimKernelState, ParentNic};
use netpipe_registry::nic_link::auto_vlan_owner_mark;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, Mac, Sysctl};
use netpipe_sys::link::Link;

/// The steps that give the target its link, with the VLANs that it lacks, and the host a way
/// to it if that is wanted.
///
/// # Errors
/// Never for the record of a link on a NIC.
pub fn attach_steps(wanted: &LinkPlanInput<'_>, nic: &ParentNic) -> Result<Vec<Step>> {
    let record = wanted.record;
    let Some(on) = &record.nic else {
        return Err(Error::failed(format!(
            "the record of `{}` names no network interface",
            record.owner
        )));
    };
    let mut steps = plan_parent_vlan_link_setup(record, nic)?;
    let own_mac = !record.shares_parent_mac();
    steps.push(Step::AddLink(NewTargetLink {
        ifname: record.owner.ifname.clone(),
        mac: own_mac.then_some(record.mac),
        birth: (!own_mac).then(|| record.owner_mark()),
        mtu: record.mtu,
        what: DummyOrSubinterfaceSpec::OnNic {
            parent: on.parent.clone(),
            mode: on.mode,
            sources: on.sources.clone(),
        },
    }));
    steps.push(set_owner_mark_step(record));
    if let Some(site) = &nic.shim {
        steps.extend(plan_host_shim_link_setup(site));
        steps.extend(add_host_route_steps(record, site, &record.addresses));
    }
    Ok(steps)
}

/// The steps that make the VLANs which are not there, and set those up which are down.
fn plan_parent_vlan_link_setup(record: &AttachmentRecord, nic: &ParentNic) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    let mut parent: IfName = nic.link.name.parse()?;
    for vlan in &nic.vlans {
        let name = vlan.name.clone();
        let mark = auto_vlan_owner_mark(record.store);
        let is_newborn =
            |link: &Link| link.alias.is_none() && link.matches_mac_or_owner_mark(None, Some(&mark));
        if vlan.found.is_none() {
            steps.push(Step::Nic(NicSubinterfaceStep::AddVlan(NewVlanLink {
                name: name.clone(),
                parent,
                id: vlan.id,
                protocol: vlan.protocol,
                mark: mark.clone(),
            })));
        }
        // One that a crash left unfinished is marked as well.
        if vlan.found.as_ref().is_none_or(is_newborn) {
            steps.push(Step::new_mark_created_link(NetnsSide::Host, &name, mark));
        }
        if !vlan.found.as_ref().is_some_and(|link| link.up) {
            steps.push(Step::new_link_up(NetnsSide::Host, &name));
        }
        parent = name;
    }
    Ok(steps)
}

/// The steps that give the host its link on the NIC, if it is not there. It gets no address
/// of the network's: packets leave it with the NIC's. So it answers for those as well, but
/// to containers alone, for whose addresses the route leads to it (arp_filter): others would
/// come to know the host by an address that goes with the last container.
pub fn plan_host_shim_link_setup(site: &HostShimKernelState) -> Vec<Step> {
    let name = &site.shim.name;
    let mut steps = Vec::new();
    if !site.is_fully_configured() {
        // One that a crash left unfinished is made anew.
        steps.extend(
            site.found
                .is_some()
                .then(|| teardown::delete_host_shim_step(&site.shim)),
        );
        steps.push(Step::Nic(NicSubinterfaceStep::AddShim {
            shim: site.shim.clone(),
        }));
        steps.extend(host_shim_sysctl_steps(site));
        steps.push(Step::new_link_up(NetnsSide::Host, name));
        steps.extend(site.own.iter().filter_map(|own| match own.ip() {
            IpAddr::V6(ip) => Some(Step::Nic(NicSubinterfaceStep::AddProxy {
                dev: name.clone(),
                ip,
            })),
            IpAddr::V4(_) => None,
        }));
        steps.push(Step::new_mark_created_link(
            NetnsSide::Host,
            name,
            site.shim.mark.clone(),
        ));
    } else if !site.found.as_ref().is_some_and(|link| link.up) {
        steps.push(Step::new_link_up(NetnsSide::Host, name));
    }
    steps
}

/// The steps by which the host answers on its link for the addresses that it has on the NIC.
fn host_shim_sysctl_steps(site: &HostShimKernelState) -> Vec<Step> {
    let set = |key: &str, value: &str, before: &str| {
        let setting = Sysctl::new(key.replace("NAME", site.shim.name.as_str()), value);
        Step::new_set_sysctl(NetnsSide::Host, setting, before)
    };
    let mut steps = vec![set("net/ipv4/conf/NAME/arp_filter", "1", "0")];
    if let Some(accept_ra) = &site.accept_ra {
        steps.push(set("net/ipv6/conf/NAME/accept_ra", "0", accept_ra));
    }
    if site.own.iter().any(IpNetwork::is_ipv6) {
        // The kernel answers for an address of another link only as a router does on
        // this one (`ndisc_recv_ns` in net/ipv6/ndisc.c); it forwards nothing more.
        steps.push(set("net/ipv6/conf/NAME/forwarding", "1", "0"));
        steps.push(set("net/ipv6/conf/NAME/proxy_ndp", "1", "0"));
        // Or the host could ask for no neighbour in the first seconds.
        steps.push(set("net/ipv6/conf/NAME/accept_dad", "0", "1"));
        steps.push(set("net/ipv6/neigh/NAME/proxy_delay", "0", "80"));
    }
    steps
}

/// The steps that give the host its ways to these addresses of the target.
pub fn add_host_route_steps(
    record: &AttachmentRecord,
    site: &HostShimKernelState,
    addresses: &[IpNetwork],
) -> Vec<Step> {
    let route = |ip: &IpNetwork| {
        Step::Nic(NicSubinterfaceStep::AddHostRoute(HostRouteToContainer {
            dev: site.shim.name.clone(),
            ip: ip.ip(),
            source: site.source_address_for(ip.ip()),
            mac: static_neighbour_mac_if_ipvlan(record, site),
        }))
    };
    let missing = addresses
        .iter()
        .filter(|ip| !site.reached.contains(&ip.ip()));
    missing.map(route).collect()
}

/// With ipvlan the answer to the host's question for a MAC comes in by the NIC, which did
/// not ask (`ipvlan_xmit_mode_l2` in drivers/net/ipvlan/ipvlan_core.c). It is the NIC's.
fn static_neighbour_mac_if_ipvlan(
    record: &AttachmentRecord,
    site: &HostShimKernelState,
) -> Option<Mac> {
    site.shim.mac.is_none().then_some(record.mac)
}
