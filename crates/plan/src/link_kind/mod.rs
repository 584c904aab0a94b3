//! Plans creating an attachment's link, by the kind of its attach point. Its addresses are planned
//! separately.

pub mod bridge;
pub mod macvlan_ipvlan;
pub mod ovs;
pub mod physical_nic;
pub mod routed;
pub mod veth;

pub use crate::mtu::DEFAULT_MTU;

use crate::step::HostToTargetVeth;
use crate::step::ipoib_step::{IpoibChild, IpoibStep};
use crate::step::new_link::{NewLinkTypeSpec, NewTargetLink};
use crate::{NetnsSide, Step};
use netpipe_base::{Error, Result};
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::IfName;
use netpipe_sys::firewall::BridgeAcceptRule;

#[derive(Debug)]
pub struct LinkPlanInput<'a> {
    pub record: &'a AttachmentRecord,
    pub attach_point: &'a AttachPoint,
    /// The firewall rules to add for the bridge's own traffic.
    pub rules: &'a [BridgeAcceptRule],
    /// The host's default `accept_ra` value for new links. `None` if the host has no IPv6, or if no
    /// bridge needs creating.
    pub accept_ra: Option<&'a str>,
    /// The second target, for a veth pair between two targets.
    pub peer: Option<veth::VethPeerTarget<'a>>,
}

pub fn plan_attachment_link_creation(input: &LinkPlanInput<'_>) -> Result<Vec<Step>> {
    use netpipe_spec::LinkKind::{Ipoib, Phys};
    match input.attach_point {
        AttachPoint::Bridge(bridge) => bridge::attach_steps(input, bridge),
        AttachPoint::Ovs(bridge) => ovs::attach_steps(input, bridge),
        AttachPoint::Nothing => Ok(plan_dummy_link_creation(input.record)),
        AttachPoint::OnNic(nic) => macvlan_ipvlan::attach_steps(input, nic),
        AttachPoint::Router(router) => routed::plan_attaching_to_tenant_router(input, router),
        AttachPoint::Veth => veth::plan_veth_pair_between_targets(input),
        AttachPoint::Nic(Phys, _) => physical_nic::plan_moving_nic_into_target(input),
        AttachPoint::Nic(Ipoib, _) => Ok(plan_ipoib_child_creation(input.record)),
        AttachPoint::Nic(kind, _) => {
            Err(Error::usage(format!("`{kind}` is not a kind of link on a network interface")))
        }
    }
}

/// Plans creating a veth pair between the target and the host. If `bridge` is given, the host's end
/// becomes a port of that Linux bridge; `master` is the bridge's index, if it already exists.
fn plan_host_to_target_veth_pair(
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
        // With port security, the host's end stays down until its filter is in place.
        up: !record.is_port_secured(),
        host_mtu: record.port_mtu(),
        mtu: record.mtu,
        ifname: record.owner.ifname.clone(),
        mac: record.mac,
    }))
}

fn plan_setting_link_owner_alias(record: &AttachmentRecord) -> Step {
    // A link without a MAC of its own, such as an ipvlan, cannot be recognised by its MAC. It is
    // created in a special link group, which identifies it until its alias is set.
    if record.shares_parent_mac() {
        return Step::build_set_alias_and_clear_group_step(
            NetnsSide::Target,
            &record.owner.ifname,
            record.owner_mark(),
        );
    }
    Step::build_owner_alias_step(NetnsSide::Target, &record.owner.ifname, record.owner_mark())
}

fn plan_dummy_link_creation(record: &AttachmentRecord) -> Vec<Step> {
    let link = NewTargetLink {
        ifname: record.owner.ifname.clone(),
        mac: Some(record.mac),
        creation_mark: None,
        mtu: record.mtu,
        spec: NewLinkTypeSpec::Dummy,
    };
    vec![Step::AddLink(link), plan_setting_link_owner_alias(record)]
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

fn plan_ipoib_child_creation(record: &AttachmentRecord) -> Vec<Step> {
    let add = IpoibStep::Add(record_to_ipoib_child(record));
    vec![Step::Ipoib(add), plan_setting_link_owner_alias(record)]
}
