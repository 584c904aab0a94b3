//! The steps that give a target its link, before it has addresses. Most kinds of link have a file of their own.

pub mod bridge;
pub mod macvlan_ipvlan;
pub mod ovs;
pub mod physical_nic;
pub mod routed;
pub mod veth;

use crate::step::HostToTargetVeth;
use crate::step::ipoib_step::{IpoibChild, IpoibStep};
use crate::step::new_link::{DummyOrSubinterfaceSpec, NewTargetLink};
use crate::{NetnsSide, Step};
use netpipe_base::{Error, Result};
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::IfName;
use netpipe_sys::firewall::BridgeAcceptRule;

/// The default MTU of a link, in bytes.
pub const DEFAULT_MTU: u32 = 1500;

/// The input of the plan for a link.
#[derive(Debug)]
pub struct LinkPlanInput<'a> {
    pub record: &'a AttachmentRecord,
    pub attach_point: &'a AttachPoint,
    pub rules: &'a [BridgeAcceptRule],
    /// The host's `accept_ra` for a new link, if it has IPv6 and a bridge is to be made.
    pub accept_ra: Option<&'a str>,
    pub far: Option<veth::VethPeerTarget<'a>>,
}

/// The steps that give the target its link, and mark it.
pub fn create_link_steps(wanted: &LinkPlanInput<'_>) -> Result<Vec<Step>> {
    use netpipe_spec::LinkKind::{Ipoib, Phys};
    match wanted.attach_point {
        AttachPoint::Bridge(bridge) => bridge::attach_steps(wanted, bridge),
        AttachPoint::Ovs(bridge) => ovs::attach_steps(wanted, bridge),
        AttachPoint::Nothing => Ok(create_dummy_steps(wanted.record)),
        AttachPoint::OnNic(nic) => macvlan_ipvlan::attach_steps(wanted, nic),
        AttachPoint::Router(router) => routed::attach_to_tenant_router_steps(wanted, router),
        AttachPoint::Veth => veth::create_pair_steps(wanted),
        AttachPoint::Nic(Phys, _) => physical_nic::move_into_target_steps(wanted),
        AttachPoint::Nic(Ipoib, _) => Ok(create_ipoib_steps(wanted.record)),
        AttachPoint::Nic(kind, _) => Err(Error::usage(format!(
            "`{kind}` is not a kind of link on a network interface"
        ))),
    }
}

/// The MTU in bytes: the one asked for, else that of the link of the host, so that no port
/// makes a bridge lower its own and no link is larger than the NIC it is on.
pub fn choose_link_mtu(attach_point: &AttachPoint, asked: Option<u32>) -> u32 {
    asked.or(attach_point.mtu()).unwrap_or(DEFAULT_MTU)
}

/// The step that makes a veth pair whose other end is the host's, in a bridge of the kernel's
/// with that index or in none.
fn add_veth_pair_step(
    record: &AttachmentRecord,
    bridge: Option<IfName>,
    master: Option<u32>,
) -> Result<Step> {
    let (host_ifname, host_mac) = record.host_end()?;
    Ok(Step::AddVeth(HostToTargetVeth {
        host_ifname: host_ifname.clone(),
        host_mac,
        bridge,
        master,
        up: !record.has_port_security(),
        host_mtu: record.port_mtu(),
        mtu: record.mtu,
        ifname: record.owner.ifname.clone(),
        mac: record.mac,
    }))
}

/// The step that marks a link which is found and deleted in the target.
fn set_owner_mark_step(record: &AttachmentRecord) -> Step {
    if record.shares_parent_mac() {
        return Step::new_mark_created_link(
            NetnsSide::Target,
            &record.owner.ifname,
            record.owner_mark(),
        );
    }
    Step::new_set_owner_mark(NetnsSide::Target, &record.owner.ifname, record.owner_mark())
}

/// The steps that create a dummy link in the target, for addresses that need no network.
fn create_dummy_steps(record: &AttachmentRecord) -> Vec<Step> {
    let link = NewTargetLink {
        ifname: record.owner.ifname.clone(),
        mac: Some(record.mac),
        birth: None,
        mtu: record.mtu,
        what: DummyOrSubinterfaceSpec::Dummy,
    };
    vec![Step::AddLink(link), set_owner_mark_step(record)]
}

pub fn record_to_ipoib_child(record: &AttachmentRecord) -> IpoibChild {
    IpoibChild {
        ifname: record.owner.ifname.clone(),
        parent: record.link.clone(),
        mtu: record.mtu,
        ipoib: record.ipoib,
        mark: record.owner_mark(),
    }
}

/// The steps that create a child of an InfiniBand NIC in the target.
fn create_ipoib_steps(record: &AttachmentRecord) -> Vec<Step> {
    let add = IpoibStep::Add(record_to_ipoib_child(record));
    vec![Step::Ipoib(add), set_owner_mark_step(record)]
}
