//! Checks and repairs the Open vSwitch part of a container's interface.
//!
//! A port and its VLAN live in Open vSwitch's database, so they can drift by themselves, and a port
//! even stays behind when its link is gone. netpipe's port is recognised by its owner mark. If Open
//! vSwitch does not answer, a check reports that as drift and carries on.

use std::fmt;

use super::port_security::find_port_with_outdated_rules;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_context::{Context, links};
use netpipe_host::bridge::linux_bridge;
use netpipe_lookup::ovs::{self, OvsBridge};
use netpipe_plan::link_kind::ovs as plan;
use netpipe_plan::{Step, port_security};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, LinkKind, LinkSpec, escape_and_truncate};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb::{self, OvsPortRow, OvsPortVlans, OvsdbClient};

#[derive(Debug)]
pub struct OvsSideState {
    /// The host end, or `None` if it is missing.
    pub link: Option<Link>,
    /// The host end's name, if its port security rules are missing or outdated.
    pub unsecured_port: Option<netpipe_spec::IfName>,
    ovsdb: OvsdbState,
}

impl OvsSideState {
    pub fn is_bridge_missing(&self) -> bool {
        matches!(&self.ovsdb, OvsdbState::Reachable(bridge, _) if bridge.row.is_none())
    }

    /// Returns the VLANs of the attachment's port, if no command has requested any and somebody
    /// has set some.
    pub fn find_manually_set_ovs_port_vlans(
        &self,
        record: &AttachmentRecord,
    ) -> Option<OvsPortVlans> {
        let OvsdbState::Reachable(_, bridge_name_and_port) = &self.ovsdb else {
            return None;
        };
        let port = find_recorded_port(record, bridge_name_and_port.as_ref())?;
        port.vlans_unless_default_or_untagged().filter(|_| record.vlan.is_none())
    }
}

#[derive(Debug)]
enum OvsdbState {
    /// The query failed, usually because Open vSwitch is not running. Holds the error message.
    Unreachable(String),
    /// Open vSwitch answered. Holds the recorded bridge, which may not exist yet, and the port, if
    /// it exists, with the name of the bridge that contains it.
    Reachable(Box<OvsBridge>, Option<(String, OvsPortRow)>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OvsDrift {
    Unreachable(String),
    NoBridge(IfName),
    /// The host end is not a port of the bridge, or the port lacks the attachment's owner mark.
    NoPort(IfName),
    /// The named port's VLANs differ from the recorded ones.
    Vlans(IfName),
    /// The named port should have no VLAN, but lacks VLAN settings, which puts it into all.
    InAllVlans(IfName),
    /// Open vSwitch cannot use the named port as recorded. Holds the reason.
    Unusable(IfName, String),
}

impl fmt::Display for OvsDrift {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(reason) => write!(f, "cannot query Open vSwitch: {reason}"),
            Self::NoBridge(name) => write!(f, "Open vSwitch bridge `{name}` is missing"),
            Self::NoPort(name) => {
                write!(f, "the host's end is not in Open vSwitch bridge `{name}`")
            }
            Self::Vlans(name) => write!(f, "the VLANs of port `{name}` are not the recorded ones"),
            Self::InAllVlans(name) => write!(f, "port `{name}` is in all VLANs"),
            Self::Unusable(name, reason) => {
                write!(f, "Open vSwitch cannot use `{name}`: {}", escape_and_truncate(reason))
            }
        }
    }
}

/// Reads an attachment's host end and its state in Open vSwitch.
///
/// # Errors
/// Fails if the host end or its port security cannot be read, or if a signal arrives. A failed
/// query of Open vSwitch is not an error, but part of the result.
pub fn read_host_end_and_ovs_port(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<OvsSideState> {
    let (name, mac) = record.host_end()?;
    let mark = record.owner_mark();
    let link = links::find(netlink, name)?
        .filter(|link| link.matches_mac_or_owner_mark(Some(mac), Some(&mark)));

    let ovsdb_state = match query_ovs_bridge_and_port(ctx, netlink, record, name) {
        Ok(state) => state,
        Err(error) if matches!(error.kind(), ErrorKind::Interrupted(_)) => return Err(error),
        Err(error) => OvsdbState::Unreachable(error.to_string()),
    };
    Ok(OvsSideState {
        unsecured_port: find_port_with_outdated_rules(record, link.as_ref())?,
        link,
        ovsdb: ovsdb_state,
    })
}

fn query_ovs_bridge_and_port(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
    name: &IfName,
) -> Result<OvsdbState> {
    let connect_options = build_connect_options(ctx, record);
    let spec = LinkSpec { kind: Some(LinkKind::Ovs), name: record.link.clone() };

    let host_link = links::find(netlink, &record.link)?;
    let bridge =
        ovs::resolve_link_spec_as_bridge(netlink, &spec, host_link.as_ref(), &connect_options)?
            .ok_or_else(|| {
                Error::conflict(format!("`{}` is not an Open vSwitch bridge", record.link))
            })?;

    let mut client = OvsdbClient::connect(&bridge.db, connect_options.interrupt)?;
    let port = ovsdb::find_port_and_bridge(&mut client, name.as_str())?;
    Ok(OvsdbState::Reachable(Box::new(bridge), port))
}

/// Returns the options for connecting to the record's Open vSwitch database, or else to the
/// configured one.
pub fn build_connect_options<'a>(
    ctx: &'a Context,
    record: &'a AttachmentRecord,
) -> ovs::OvsdbConnectOptions<'a> {
    ovs::OvsdbConnectOptions {
        configured_address: record.ovs_db.as_ref().or(ctx.ovs_db.as_ref()),
        interrupt: &ctx.interrupt,
    }
}

pub fn find_bridge_and_port_drift(record: &AttachmentRecord, side: &OvsSideState) -> Vec<OvsDrift> {
    let (bridge, bridge_name_and_port) = match &side.ovsdb {
        OvsdbState::Unreachable(reason) => return vec![OvsDrift::Unreachable(reason.clone())],
        OvsdbState::Reachable(bridge, port) => (bridge, port),
    };

    let mut drifts = Vec::new();
    let bridge_exists = bridge.row.is_some();
    if !bridge_exists {
        drifts.push(OvsDrift::NoBridge(record.link.clone()));
    }

    let Some(port) = find_recorded_port(record, bridge_name_and_port.as_ref()) else {
        drifts.push(OvsDrift::NoPort(record.link.clone()));
        return drifts;
    };
    let Some(name) = &record.host_ifname else {
        return drifts;
    };

    if let Err(reason) = port_security::reject_userspace_ovs(record, bridge) {
        drifts.push(OvsDrift::Unusable(name.clone(), reason.to_string()));
    }
    if !port.matches_vlan_config(record.vlan.as_ref()) {
        drifts.push(match record.vlan {
            Some(_) => OvsDrift::Vlans(name.clone()),
            None => OvsDrift::InAllVlans(name.clone()),
        });
    }
    let error = port.first_interface().and_then(|interface| interface.error.as_ref());
    // A port whose link is missing has an error too, but the missing link is reported separately.
    if side.link.is_some()
        && let Some(error) = error
    {
        drifts.push(OvsDrift::Unusable(name.clone(), error.clone()));
    }
    drifts
}

fn find_recorded_port<'p>(
    record: &AttachmentRecord,
    bridge_name_and_port: Option<&'p (String, OvsPortRow)>,
) -> Option<&'p OvsPortRow> {
    let (bridge_name, port) = bridge_name_and_port?;
    let is_recorded =
        bridge_name == record.link.as_str() && port.matches_owner_mark(&record.owner_mark());
    is_recorded.then_some(port)
}

/// Returns the steps that repair any drift in Open vSwitch, usually by recreating the port.
pub fn plan_port_repair(record: &AttachmentRecord, side: &OvsSideState) -> Result<Vec<Step>> {
    let bridge = match &side.ovsdb {
        OvsdbState::Unreachable(reason) => {
            return Err(Error::unreachable(format!("cannot query Open vSwitch: {reason}"))
                .with_hint("start it, or pass its database with --ovs-db unix:/PATH"));
        }
        OvsdbState::Reachable(bridge, _) => bridge,
    };
    port_security::reject_userspace_ovs(record, bridge)?;

    if let [OvsDrift::InAllVlans(_)] = find_bridge_and_port_drift(record, side)[..] {
        return Ok(Vec::from_iter(plan::plan_removing_ovs_port_from_all_vlans(record)));
    }

    let mut steps: Vec<_> = plan::plan_deleting_ovs_port(record).into_iter().collect();
    if bridge.row.is_none() {
        let accept_ra = linux_bridge::read_default_accept_ra();
        steps.extend(plan::plan_ovs_bridge_for_attachment(record, bridge, accept_ra.as_deref()));
    }
    steps.extend(plan::plan_adding_ovs_port(record));
    Ok(steps)
}

/// Removes the Open vSwitch port of a stopped container if its link is gone, and returns whether a
/// port was removed. Unlike a Linux bridge, Open vSwitch keeps a port after its link is deleted.
pub fn remove_ovs_port_if_link_is_gone(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let Some(step) = plan::plan_deleting_ovs_port(record) else {
        return Ok(false);
    };
    let mut netlink = ctx.open_host_netlink()?;
    let side = read_host_end_and_ovs_port(ctx, &mut netlink, record)?;
    let OvsdbState::Reachable(_bridge, Some((_bridge_name, port))) = &side.ovsdb else {
        return Ok(false);
    };
    if side.link.is_some() || !port.matches_owner_mark(&record.owner_mark()) {
        return Ok(false);
    }
    // Only the port knows these VLANs, and the container's next one must get them.
    if side.find_manually_set_ovs_port_vlans(record).is_some() {
        return Ok(false);
    }

    run_steps_or_roll_back(ctx, &mut netlink, &[step])?;
    Ok(true)
}
