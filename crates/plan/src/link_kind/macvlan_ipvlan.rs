//! Plans connecting a target to the LAN of a host NIC with a macvlan or ipvlan link.
//!
//! The kernel passes no traffic between such a link and its parent. With `--host-shim`, the host
//! therefore gets a link of the same kind on the NIC, the *shim*, and routes through it.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::{LinkPlanInput, plan_setting_link_owner_alias};
use crate::step::new_link::{NewLinkTypeSpec, NewTargetLink};
use crate::step::nic_subinterface_step::{HostRouteToContainer, NewVlanLink, NicSubinterfaceStep};
use crate::{NetnsSide, Step, teardown};
use netpipe_base::{Error, Result};
use netpipe_lookup::nic::{HostShimKernelState, ParentNic};
use netpipe_registry::nic_link::auto_vlan_owner_mark;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, Mac, Sysctl};
use netpipe_sys::link::Link;

/// Plans creating the target's link and any missing parent VLAN links. If requested, also plans the
/// shim and routes through which the host reaches the target.
pub fn attach_steps(input: &LinkPlanInput<'_>, nic: &ParentNic) -> Result<Vec<Step>> {
    let record = input.record;
    let mut steps = plan_link_creation(record, nic)?;
    if let Some(shim_state) = &nic.shim {
        steps.extend(plan_host_shim_link_setup(shim_state));
        steps.extend(plan_host_routes_to_container(record, shim_state, &record.addresses));
    }
    Ok(steps)
}

/// Plans the part of [`attach_steps`] that comes before the shim.
pub fn plan_link_creation(record: &AttachmentRecord, nic: &ParentNic) -> Result<Vec<Step>> {
    let Some(nic_record) = &record.nic else {
        return Err(Error::failed(format!(
            "the record of `{}` has no network interface",
            record.owner
        )));
    };

    let mut steps = plan_parent_vlan_link_setup(record, nic)?;
    let has_own_mac = !record.shares_parent_mac();
    steps.push(Step::AddLink(NewTargetLink {
        ifname: record.owner.ifname.clone(),
        mac: has_own_mac.then_some(record.mac),
        creation_mark: (!has_own_mac).then(|| record.owner_mark()),
        mtu: record.mtu,
        spec: NewLinkTypeSpec::OnNic {
            parent: nic_record.parent.clone(),
            mode: nic_record.mode,
            sources: nic_record.sources.clone(),
        },
    }));
    steps.push(plan_setting_link_owner_alias(record));
    Ok(steps)
}

fn plan_parent_vlan_link_setup(record: &AttachmentRecord, nic: &ParentNic) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    let mut parent: IfName = nic.link.name.parse()?;
    for vlan in &nic.vlans {
        let name = vlan.name.clone();
        let mark = auto_vlan_owner_mark(record.store);
        let is_half_created =
            |link: &Link| link.alias.is_none() && link.matches_mac_or_owner_mark(None, Some(&mark));

        if vlan.existing_link.is_none() {
            steps.push(Step::Nic(NicSubinterfaceStep::AddVlan(NewVlanLink {
                name: name.clone(),
                parent,
                id: vlan.id,
                protocol: vlan.protocol,
                mark: mark.clone(),
            })));
        }

        // Set netpipe's alias on a new VLAN link, and on one that a crash left without it.
        if vlan.existing_link.as_ref().is_none_or(is_half_created) {
            steps.push(Step::build_set_alias_and_clear_group_step(NetnsSide::Host, &name, mark));
        }
        if !vlan.existing_link.as_ref().is_some_and(|link| link.up) {
            steps.push(Step::build_link_up_step(NetnsSide::Host, &name));
        }
        parent = name;
    }
    Ok(steps)
}

/// Plans creating the shim, the host's own macvlan or ipvlan link on the NIC, or setting an
/// existing shim up.
///
/// The shim has no address in the network; its packets use the NIC's addresses. It answers ARP for
/// those addresses only to containers (`arp_filter`). Otherwise other machines would learn a MAC
/// for the host that disappears with the last container.
pub fn plan_host_shim_link_setup(shim_state: &HostShimKernelState) -> Vec<Step> {
    let shim = &shim_state.shim;
    let link_up = Step::build_link_up_step(NetnsSide::Host, &shim.name);
    if shim_state.is_fully_configured() {
        let is_up = shim_state.existing_link.as_ref().is_some_and(|link| link.up);
        return if is_up { Vec::new() } else { vec![link_up] };
    }

    // Recreate a shim that a crash left unfinished.
    let mut steps = Vec::new();
    if shim_state.existing_link.is_some() {
        steps.push(teardown::plan_deleting_host_shim(shim));
    }

    steps.push(Step::Nic(NicSubinterfaceStep::AddShim { shim: shim.clone() }));
    steps.extend(plan_host_shim_sysctls(shim_state));
    steps.push(link_up);
    // IPv6 answers only for the addresses of the receiving link, so the shim needs a proxy entry
    // for each IPv6 address of the NIC.
    for address in &shim_state.nic_addresses {
        if let IpAddr::V6(ip) = address.ip() {
            let dev = shim.name.clone();
            steps.push(Step::Nic(NicSubinterfaceStep::AddProxy { dev, ip }));
        }
    }

    let mark = shim.mark.clone();
    steps.push(Step::build_set_alias_and_clear_group_step(NetnsSide::Host, &shim.name, mark));
    steps
}

/// Plans the sysctls with which the host answers on the shim for the addresses that it has on the
/// NIC.
fn plan_host_shim_sysctls(shim_state: &HostShimKernelState) -> Vec<Step> {
    let sysctl_step = |key: &str, value: &str, before: &str| {
        let setting = Sysctl::new(key.replace("NAME", shim_state.shim.name.as_str()), value);
        Step::build_set_sysctl_step(NetnsSide::Host, setting, before)
    };

    let mut steps = vec![sysctl_step("net/ipv4/conf/NAME/arp_filter", "1", "0")];
    if let Some(accept_ra) = &shim_state.accept_ra {
        steps.push(sysctl_step("net/ipv6/conf/NAME/accept_ra", "0", accept_ra));
    }
    if shim_state.nic_addresses.iter().any(IpNetwork::is_ipv6) {
        // Set `forwarding`, which only marks the link as a router and does not enable packet
        // forwarding. The kernel answers neighbour solicitations for another link's address only on
        // such a link (`ndisc_recv_ns` in net/ipv6/ndisc.c).
        steps.push(sysctl_step("net/ipv6/conf/NAME/forwarding", "1", "0"));
        steps.push(sysctl_step("net/ipv6/conf/NAME/proxy_ndp", "1", "0"));
        // Disable duplicate address detection, or the host could not resolve any neighbour during
        // the shim's first seconds.
        steps.push(sysctl_step("net/ipv6/conf/NAME/accept_dad", "0", "1"));
        steps.push(sysctl_step("net/ipv6/neigh/NAME/proxy_delay", "0", "80"));
    }
    steps
}

/// Plans adding the host's missing routes to these addresses of the target.
pub fn plan_host_routes_to_container(
    record: &AttachmentRecord,
    shim_state: &HostShimKernelState,
    addresses: &[IpNetwork],
) -> Vec<Step> {
    let mut steps = Vec::new();
    for ip in addresses.iter().map(IpNetwork::ip) {
        if shim_state.routed_ips.contains(&ip) {
            continue;
        }
        let route = |source| HostRouteToContainer {
            dev: shim_state.shim.name.clone(),
            ip,
            source,
            mac: static_neighbour_mac_if_ipvlan(record, shim_state),
        };
        if shim_state.ips_routed_without_source.contains(&ip) {
            steps.push(Step::Nic(NicSubinterfaceStep::DelHostRoute(route(None))));
        }
        let source = shim_state.source_address_for(ip);
        steps.push(Step::Nic(NicSubinterfaceStep::AddHostRoute(route(source))));
    }
    steps
}

/// Returns the MAC for a static neighbour entry, or `None` for macvlan. ipvlan needs the entry,
/// because the reply to the host's ARP request arrives on the NIC instead of the requesting link
/// (`ipvlan_xmit_mode_l2` in drivers/net/ipvlan/ipvlan_core.c). With ipvlan, the container's MAC is
/// the NIC's.
fn static_neighbour_mac_if_ipvlan(
    record: &AttachmentRecord,
    shim_state: &HostShimKernelState,
) -> Option<Mac> {
    shim_state.shim.mac.is_none().then_some(record.mac)
}
