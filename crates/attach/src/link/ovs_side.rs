//! The Open vSwitch part of an attachment: its drift and its repair.

use std::fmt;

use super::security::unsecured;
use netpipe_base::{Error, Kind, Result};
use netpipe_context::undo::run_or_undo;
use netpipe_context::{Context, links};
use netpipe_host::bridge::host_bridge;
use netpipe_plan::kind::ovs as plan;
use netpipe_plan::{Step, port_security};
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::ovs::{self, OvsBridge};
use netpipe_spec::{IfName, LinkKind, LinkSpec, shown};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb::{self, Client, Port};

/// An attachment's host end and its state in Open vSwitch.
#[derive(Debug)]
pub struct OvsSide {
    pub link: Option<Link>,
    pub unsecured: Option<netpipe_spec::IfName>,
    switch: Switch,
}

#[derive(Debug)]
enum Switch {
    Silent(String),
    /// The bridge, existing or to be created, and the port with the name of its actual bridge.
    Answers(Box<OvsBridge>, Option<(String, Port)>),
}

/// One way in which Open vSwitch differs from the record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SwitchDrift {
    Silent(String),
    NoBridge(IfName),
    /// The host end is not a port of the bridge, or the port lacks its mark.
    NoPort(IfName),
    Vlans(IfName),
    Unusable(IfName, String),
}

impl fmt::Display for SwitchDrift {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Silent(why) => write!(f, "cannot query Open vSwitch: {why}"),
            Self::NoBridge(name) => write!(f, "Open vSwitch bridge `{name}` is missing"),
            Self::NoPort(name) => {
                write!(f, "the host's end is not in Open vSwitch bridge `{name}`")
            }
            Self::Vlans(name) => write!(f, "the VLANs of port `{name}` are not the recorded ones"),
            Self::Unusable(name, why) => {
                write!(f, "Open vSwitch cannot use `{name}`: {}", shown(why))
            }
        }
    }
}

/// Reads an attachment's host end and its state in Open vSwitch.
///
/// # Errors
/// The kernel failed, or a signal arrived. An unreachable Open vSwitch is part of the result.
pub fn read(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<OvsSide> {
    let (name, mac) = record.host_end()?;
    let mark = record.mark();
    let link = links::find(netlink, name)?.filter(|link| link.is_proven(Some(mac), Some(&mark)));
    let switch = match ask(ctx, netlink, record, name) {
        Ok(answer) => answer,
        Err(error) if matches!(error.kind(), Kind::Interrupted(_)) => return Err(error),
        Err(error) => Switch::Silent(error.to_string()),
    };
    Ok(OvsSide {
        unsecured: unsecured(record, link.as_ref())?,
        link,
        switch,
    })
}

fn ask(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
    name: &IfName,
) -> Result<Switch> {
    let access = access(ctx, record);
    let spec = LinkSpec {
        kind: Some(LinkKind::Ovs),
        name: record.link.clone(),
    };
    let local = links::find(netlink, &record.link)?;
    let bridge = ovs::attach_point(netlink, &spec, local, &access)?
        .map_err(|_| Error::conflict(format!("`{}` is not an Open vSwitch bridge", record.link)))?;
    let mut client = Client::connect(&bridge.db, access.interrupt)?;
    let port = ovsdb::port_of(&mut client, name.as_str())?;
    Ok(Switch::Answers(Box::new(bridge), port))
}

pub fn access<'a>(ctx: &'a Context, record: &'a AttachmentRecord) -> ovs::Access<'a> {
    ovs::Access {
        given: record.ovs_db.as_ref().or(ctx.ovs_db.as_ref()),
        interrupt: &ctx.interrupt,
    }
}

pub fn drift(record: &AttachmentRecord, side: &OvsSide) -> Vec<SwitchDrift> {
    let (bridge, port) = match &side.switch {
        Switch::Silent(why) => return vec![SwitchDrift::Silent(why.clone())],
        Switch::Answers(bridge, port) => (bridge, port),
    };
    let mut found = Vec::new();
    if bridge.found.is_none() {
        found.push(SwitchDrift::NoBridge(record.link.clone()));
    }
    let is_its = |(bridge, port): &&(String, Port)| {
        bridge == record.link.as_str() && port.is_of(&record.mark())
    };
    let Some((_, port)) = port.as_ref().filter(is_its) else {
        found.push(SwitchDrift::NoPort(record.link.clone()));
        return found;
    };
    let Some(name) = &record.host_ifname else {
        return found;
    };
    if let Err(why) = port_security::check_switch(record, bridge) {
        found.push(SwitchDrift::Unusable(name.clone(), why.to_string()));
    }
    if !port.is_in(record.vlan.as_ref()) {
        found.push(SwitchDrift::Vlans(name.clone()));
    }
    let error = port
        .interface()
        .and_then(|interface| interface.error.as_ref());
    if let Some(error) = error.filter(|_| side.link.is_some()) {
        found.push(SwitchDrift::Unusable(name.clone(), error.clone()));
    }
    found
}

/// The steps that repair any drift in Open vSwitch, by recreating the port.
pub fn mending(record: &AttachmentRecord, side: &OvsSide) -> Result<Vec<Step>> {
    let bridge = match &side.switch {
        Switch::Silent(why) => {
            return Err(
                Error::unreachable(format!("cannot query Open vSwitch: {why}"))
                    .hint("start it, or pass its database with --ovs-db unix:/PATH"),
            );
        }
        Switch::Answers(bridge, _) => bridge,
    };
    port_security::check_switch(record, bridge)?;
    let mut steps: Vec<_> = plan::plug_out(record).into_iter().collect();
    if bridge.found.is_none() {
        let accept_ra = host_bridge::accept_ra();
        steps.extend(plan::make_for(record, bridge, accept_ra.as_deref()));
    }
    steps.extend(plan::plug_in(record));
    Ok(steps)
}

/// Removes the port of a stopped container, and returns whether there was one. Unlike a Linux bridge, Open vSwitch
/// keeps a port whose link is gone.
pub fn remove_dead_port(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let Some(step) = plan::plug_out(record) else {
        return Ok(false);
    };
    let mut netlink = ctx.host_netlink()?;
    let side = read(ctx, &mut netlink, record)?;
    match (side.link, side.switch) {
        (None, Switch::Answers(_, Some((_, port)))) if port.is_of(&record.mark()) => {
            run_or_undo(ctx, &mut netlink, &[step]).map(|()| true)
        }
        _ => Ok(false),
    }
}
