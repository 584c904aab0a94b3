//! A bridge of Open vSwitch: the target gets one end of a veth pair, and the other is a port
//! of the bridge, which only the switch's database knows.

use super::bridge::{ignore_ra, pinned_mac};
use super::{USUAL_MTU, Wanted, pair};
use crate::{OvsStep, Side, Step, port_security};
use netpipe_base::Result;
use netpipe_registry::record::{AttachmentRecord, auto_bridge};
use netpipe_resolve::ovs::OvsBridge;
use netpipe_spec::{LEAST_MTU_OF_IPV6, Mac, StoreId};
use netpipe_sys::ovsdb::{NewBridge, NewPort};

/// The steps that give the target a link into the bridge, without addresses yet. The port
/// is in the switch before the target's end is up, so that what it announces is switched.
pub fn steps(wanted: &Wanted<'_>, bridge: &OvsBridge) -> Result<Vec<Step>> {
    let record = wanted.record;
    port_security::check_switch(record, bridge)?;
    let (host_ifname, _) = record.host_end()?;
    let mut steps = match bridge.found {
        None => make_for(record, bridge, wanted.accept_ra),
        Some(_) => Vec::new(),
    };
    steps.extend([
        pair(record, None, None)?,
        Step::mark(Side::Host, host_ifname, record.mark()),
    ]);
    if bridge.is_userspace() {
        steps.push(Step::Ovs(OvsStep::WholeChecksums {
            dev: record.owner.ifname.clone(),
        }));
    }
    steps.extend(port_security::open(record));
    steps.extend(plug_in(record));
    Ok(steps)
}

/// The steps that create a bridge which is deleted with its last port.
pub fn make(
    bridge: &OvsBridge,
    store: Option<StoreId>,
    mac: Mac,
    mtu: Option<u32>,
    accept_ra: Option<&str>,
) -> Vec<Step> {
    let name = &bridge.name;
    let mtu = mtu.filter(|mtu| *mtu != USUAL_MTU);
    let mut steps = vec![Step::Ovs(OvsStep::AddBridge {
        db: bridge.db.clone(),
        bridge: NewBridge {
            name: name.clone(),
            datapath_type: bridge.datapath_type.clone(),
            mac,
            mtu,
            stp: false,
            mark: auto_bridge(store),
        },
    })];
    let accept_ra = accept_ra.filter(|_| mtu.is_none_or(|mtu| mtu >= LEAST_MTU_OF_IPV6));
    steps.extend(ignore_ra(name, accept_ra));
    steps.push(Step::up(Side::Host, name));
    steps
}

/// The steps that make the bridge of an attachment.
pub fn make_for(
    record: &AttachmentRecord,
    bridge: &OvsBridge,
    accept_ra: Option<&str>,
) -> Vec<Step> {
    let mac = pinned_mac(&record.owner.to_string(), &bridge.name);
    make(bridge, record.store, mac, Some(record.mtu), accept_ra)
}

/// The step that makes the host's end a port of its bridge.
pub fn plug_in(record: &AttachmentRecord) -> Option<Step> {
    let (db, name) = record.ovs_db.clone().zip(record.host_ifname.clone())?;
    Some(Step::Ovs(OvsStep::AddPort {
        db,
        port: NewPort {
            bridge: record.link.clone(),
            name,
            kind: None,
            options: [].into(),
            vlan: record.vlan.clone(),
            protected: false,
            mark: record.mark(),
        },
    }))
}

/// The step that takes the host's end out again, if the switch has it.
pub fn plug_out(record: &AttachmentRecord) -> Option<Step> {
    let (db, name) = record.ovs_db.clone().zip(record.host_ifname.clone())?;
    Some(Step::Ovs(OvsStep::DelPort {
        db,
        name,
        mark: record.mark(),
    }))
}

/// The step that follows when no other attachment uses the bridge.
pub fn last_user(record: &AttachmentRecord) -> Option<Step> {
    Some(Step::Ovs(OvsStep::DelBridge {
        db: record.ovs_db.clone()?,
        name: record.link.clone(),
        mark: auto_bridge(record.store),
        only_unused: true,
    }))
}
