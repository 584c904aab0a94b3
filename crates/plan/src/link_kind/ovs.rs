//! Plans connecting a target to an Open vSwitch bridge, which is created if it is missing.
//!
//! The host's end of the veth pair joins the bridge through a row in the Open vSwitch database, so
//! it has to be removed from there again too.

use super::bridge::{derive_bridge_mac, disable_accept_ra_step};
use super::{DEFAULT_MTU, LinkPlanInput, plan_host_to_target_veth_pair};
use crate::{NetnsSide, OvsStep, Step, port_security};
use netpipe_base::Result;
use netpipe_lookup::ovs::OvsBridge;
use netpipe_registry::record::{AttachmentRecord, auto_bridge_owner_mark};
use netpipe_spec::{IPV6_MIN_MTU, Mac, StoreId};
use netpipe_sys::ovsdb::{OvsBridgeConfig, OvsPortConfig, OvsPortVlans};

/// Plans connecting the target to the bridge, without addresses. The port is added before the
/// target's end comes up, so that the bridge forwards the target's announcements.
pub fn attach_steps(input: &LinkPlanInput<'_>, bridge: &OvsBridge) -> Result<Vec<Step>> {
    let record = input.record;
    port_security::reject_userspace_ovs(record, bridge)?;
    let (host_ifname, _) = record.host_end()?;

    let mut steps = match bridge.row {
        None => plan_ovs_bridge_for_attachment(record, bridge, input.accept_ra),
        Some(_) => Vec::new(),
    };
    steps.extend([
        plan_host_to_target_veth_pair(record, None, None)?,
        Step::build_owner_alias_step(NetnsSide::Host, host_ifname, record.owner_mark()),
    ]);
    // The userspace datapath does not fill in checksums that the sender has left to the hardware,
    // so the container must compute them itself.
    if bridge.is_userspace() {
        steps.push(Step::Ovs(OvsStep::DisableChecksumOffload { dev: record.owner.ifname.clone() }));
    }

    steps.extend(port_security::plan_port_filter_then_link_up(record));
    steps.extend(plan_adding_ovs_port(record));
    Ok(steps)
}

/// Plans creating an Open vSwitch bridge that is deleted with its last port.
pub fn create_bridge_steps(
    bridge: &OvsBridge,
    store: Option<StoreId>,
    mac: Mac,
    mtu: Option<u32>,
    accept_ra: Option<&str>,
) -> Vec<Step> {
    let name = &bridge.name;
    let mtu = mtu.filter(|mtu| *mtu != DEFAULT_MTU);
    let mut steps = vec![Step::Ovs(OvsStep::AddBridge {
        db: bridge.db.clone(),
        bridge: OvsBridgeConfig {
            name: name.clone(),
            datapath_type: bridge.datapath_type.clone(),
            mac,
            mtu,
            stp: false,
            mark: auto_bridge_owner_mark(store),
        },
    })];

    let has_ipv6 = mtu.is_none_or(|mtu| mtu >= IPV6_MIN_MTU);
    if has_ipv6 {
        steps.extend(disable_accept_ra_step(name, accept_ra));
    }
    steps.push(Step::build_link_up_step(NetnsSide::Host, name));
    steps
}

pub fn plan_ovs_bridge_for_attachment(
    record: &AttachmentRecord,
    bridge: &OvsBridge,
    accept_ra: Option<&str>,
) -> Vec<Step> {
    let mac = derive_bridge_mac(&record.owner.to_string(), &bridge.name);
    create_bridge_steps(bridge, record.store, mac, None, accept_ra)
}

/// Returns `None` for other kinds of attachment.
pub fn plan_adding_ovs_port(record: &AttachmentRecord) -> Option<Step> {
    let (db, name) = record.ovs_db.clone().zip(record.host_ifname.clone())?;
    Some(Step::Ovs(OvsStep::AddPort {
        db,
        port: OvsPortConfig {
            bridge: record.link.clone(),
            name,
            kind: None,
            options: [].into(),
            vlan: OvsPortVlans::for_container(record.vlan.clone()),
            protected: false,
            mark: record.owner_mark(),
        },
    }))
}

/// Plans taking the attachment's port, which has no VLAN settings, out of all VLANs. The port keeps its
/// OpenFlow number and its other settings.
pub fn plan_removing_ovs_port_from_all_vlans(record: &AttachmentRecord) -> Option<Step> {
    let Step::Ovs(OvsStep::AddPort { db, port }) = plan_adding_ovs_port(record)? else {
        return None;
    };
    let before = Box::new(OvsPortConfig { vlan: OvsPortVlans::All, ..port.clone() });
    let port = Box::new(port);
    Some(Step::Ovs(OvsStep::SetPort { db, port, before }))
}

/// Returns `None` for other kinds of attachment.
pub fn plan_deleting_ovs_port(record: &AttachmentRecord) -> Option<Step> {
    let (db, name) = record.ovs_db.clone().zip(record.host_ifname.clone())?;
    Some(Step::Ovs(OvsStep::DelPort { db, name, mark: record.owner_mark() }))
}

/// Plans deleting an automatically created Open vSwitch bridge, once no other attachment uses it.
pub fn plan_deleting_unused_ovs_bridge(record: &AttachmentRecord) -> Option<Step> {
    Some(Step::Ovs(OvsStep::DelBridge {
        db: record.ovs_db.clone()?,
        name: record.link.clone(),
        mark: auto_bridge_owner_mark(record.store),
        only_unused: true,
    }))
}
