//! The steps that give a target its link, before it has addresses. Most kinds of link have a file of their own.

pub mod bridge;
pub mod nic;
pub mod ovs;
pub mod phys;
pub mod routed;
pub mod veth;

use crate::ipoib_step::{IpoibChild, IpoibStep};
use crate::new_link::{NewLink, Virtual};
use crate::step::VethPair;
use crate::{Side, Step};
use netpipe_base::{Error, Result};
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::host::AttachPoint;
use netpipe_spec::IfName;
use netpipe_sys::firewall::BridgeRule;

/// The default MTU of a link, in bytes.
pub const USUAL_MTU: u32 = 1500;

/// The input of the plan for a link.
#[derive(Debug)]
pub struct Wanted<'a> {
    pub record: &'a AttachmentRecord,
    pub attach_point: &'a AttachPoint,
    pub rules: &'a [BridgeRule],
    /// The host's `accept_ra` for a new link, if it has IPv6 and a bridge is to be made.
    pub accept_ra: Option<&'a str>,
    pub far: Option<veth::FarEnd<'a>>,
}

/// The steps that give the target its link, and mark it.
pub fn steps(wanted: &Wanted<'_>) -> Result<Vec<Step>> {
    use netpipe_spec::LinkKind::{Ipoib, Phys};
    match wanted.attach_point {
        AttachPoint::Bridge(bridge) => bridge::steps(wanted, bridge),
        AttachPoint::Ovs(bridge) => ovs::steps(wanted, bridge),
        AttachPoint::Nothing => Ok(dummy(wanted.record)),
        AttachPoint::OnNic(nic) => nic::steps(wanted, nic),
        AttachPoint::Router(router) => routed::steps(wanted, router),
        AttachPoint::Veth => veth::steps(wanted),
        AttachPoint::Nic(Phys, _) => phys::steps(wanted),
        AttachPoint::Nic(Ipoib, _) => Ok(ipoib(wanted.record)),
        AttachPoint::Nic(kind, _) => Err(Error::usage(format!(
            "`{kind}` is not a kind of link on a network interface"
        ))),
    }
}

/// The MTU in bytes: the one asked for, else that of the link of the host, so that no port
/// makes a bridge lower its own and no link is larger than the NIC it is on.
pub fn mtu(attach_point: &AttachPoint, asked: Option<u32>) -> u32 {
    asked.or(attach_point.mtu()).unwrap_or(USUAL_MTU)
}

/// The step that makes a veth pair whose other end is the host's, in a bridge of the kernel's
/// with that index or in none.
fn pair(record: &AttachmentRecord, bridge: Option<IfName>, master: Option<u32>) -> Result<Step> {
    let (host_ifname, host_mac) = record.host_end()?;
    Ok(Step::AddVeth(VethPair {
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
fn mark(record: &AttachmentRecord) -> Step {
    if record.shares_mac() {
        return Step::mark_newborn(Side::Target, &record.owner.ifname, record.mark());
    }
    Step::mark(Side::Target, &record.owner.ifname, record.mark())
}

/// The steps that create a dummy link in the target, for addresses that need no network.
fn dummy(record: &AttachmentRecord) -> Vec<Step> {
    let link = NewLink {
        ifname: record.owner.ifname.clone(),
        mac: Some(record.mac),
        birth: None,
        mtu: record.mtu,
        what: Virtual::Dummy,
    };
    vec![Step::AddLink(link), mark(record)]
}

pub fn ipoib_child(record: &AttachmentRecord) -> IpoibChild {
    IpoibChild {
        ifname: record.owner.ifname.clone(),
        parent: record.link.clone(),
        mtu: record.mtu,
        ipoib: record.ipoib,
        mark: record.mark(),
    }
}

/// The steps that create a child of an InfiniBand NIC in the target.
fn ipoib(record: &AttachmentRecord) -> Vec<Step> {
    let add = IpoibStep::Add(ipoib_child(record));
    vec![Step::Ipoib(add), mark(record)]
}
