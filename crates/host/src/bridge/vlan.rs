//! The VLANs of bridges and their ports.

use std::collections::HashMap;

use super::filtering::{self, members};
use super::{LinuxBridge, host_bridge, ovs_bridge, ovs_trunk};
use netpipe_base::{Error, Result};
use netpipe_context::messages::{commands, while_doing};
use netpipe_context::undo::run_or_undo;
use netpipe_context::{Context, links};
use netpipe_plan::{Step, VlanStep};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, PortVlans, VlanSet};
use netpipe_sys::bridge_vlan::Membership;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// A requested change to a port's VLANs.
#[derive(Debug, Clone)]
pub struct Change {
    pub bridge: IfName,
    /// The port, or the bridge's own name for the host's membership.
    pub port: IfName,
    pub vlans: VlanSet,
    /// Whether the single VLAN becomes the PVID, which untagged frames enter.
    pub pvid: bool,
    pub untagged: bool,
}

/// The direction of a [`Change`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    Add,
    Del,
}

/// Adds a port to VLANs or removes it from them. Returns whether anything changed.
pub fn change(ctx: &Context, way: Way, wanted: &Change) -> Result<bool> {
    while_doing(&doing(way, wanted), || {
        let _lock = ctx.lock_bridge(&wanted.bridge)?;
        let mut netlink = ctx.host_netlink()?;
        let steps = steps(ctx, &mut netlink, way, wanted)?;
        run_or_undo(ctx, &mut netlink, &steps)?;
        Ok(!steps.is_empty())
    })
}

/// The steps [`change`] would run, as commands. Nothing is changed.
pub fn dry_run(ctx: &Context, way: Way, wanted: &Change) -> Result<Vec<String>> {
    let steps = steps(ctx, &mut ctx.host_netlink()?, way, wanted)
        .map_err(|error| error.while_doing(&doing(way, wanted)))?;
    Ok(commands(&steps, ""))
}

fn doing(way: Way, wanted: &Change) -> String {
    let Change { port, bridge, .. } = wanted;
    match way {
        Way::Add => format!("cannot add VLANs to `{port}` of `{bridge}`"),
        Way::Del => format!("cannot remove VLANs from `{port}` of `{bridge}`"),
    }
}

fn vlans_of(netlink: &mut NetlinkSocket, port: &Link) -> Result<PortVlans> {
    let mut members = members(netlink)?.into_iter();
    let member = members.find(|member| member.index == port.index);
    Ok(member.map(|member| member.vlans).unwrap_or_default())
}

fn steps(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    way: Way,
    wanted: &Change,
) -> Result<Vec<Step>> {
    if ovs_bridge::has(ctx, &wanted.bridge)? {
        refuse_attachments(ctx, &wanted.port)?;
        let how = match way {
            Way::Add if wanted.pvid || wanted.untagged => ovs_trunk::Wanted::Untagged,
            Way::Add => ovs_trunk::Wanted::Tagged,
            Way::Del => ovs_trunk::Wanted::Absent,
        };
        ovs_trunk::confirm(ctx, &wanted.bridge, &wanted.port, &wanted.vlans, how)?;
        return Ok(Vec::new());
    }
    let bridge = host_bridge::existing(ctx, &wanted.bridge)?;
    filtering::refuse_foreign(&bridge.link)?;
    let own = wanted.port == wanted.bridge;
    let port = match own {
        true => &bridge.link,
        false => port(netlink, &bridge, &wanted.port)?,
    };
    refuse_attachments(ctx, &wanted.port)?;
    refuse_tunnel(ctx, &wanted.port)?;
    let before = vlans_of(netlink, port)?;
    let after = match way {
        Way::Add => added(&before, wanted)?,
        Way::Del => removed(&before, wanted, &bridge, port)?,
    };
    let mut steps = Vec::new();
    if after != before {
        steps.push(Step::Vlan(VlanStep::SetPortVlans {
            port: wanted.port.clone(),
            own,
            wanted: after,
            before,
        }));
    }
    if way == Way::Add {
        let (link, ports) = (Some(&bridge.link), &bridge.ports);
        match filtering::turn_on(netlink, &wanted.bridge, link, ports, None, Some(port.index)) {
            Ok(more) => steps.extend(more),
            // Only warn: this command is how users fix the ports that would be cut off, one by one.
            Err(error) => ctx.warn(format!("VLAN filtering stays off: {error}")),
        }
    }
    Ok(steps)
}

fn port<'a>(
    netlink: &mut NetlinkSocket,
    bridge: &'a LinuxBridge,
    name: &IfName,
) -> Result<&'a Link> {
    if let Some(port) = bridge.ports.iter().find(|port| port.name == name.as_str()) {
        return Ok(port);
    }
    let of = &bridge.link.name;
    let known = links::find(netlink, name)?;
    Err(match known {
        Some(_) => Error::not_found(format!("`{name}` is not a port of `{of}`")).hint(format!(
            "see `netpipe bridge show {of}`; for the host itself, specify the bridge twice"
        )),
        None => Error::not_found(format!("there is no link `{name}` on this host"))
            .hint(format!("see `netpipe bridge show {of}`")),
    })
}

/// Refuses an attachment's port: its record defines the VLANs, and a repair would revert a change.
fn refuse_attachments(ctx: &Context, port: &IfName) -> Result<()> {
    let found = ctx.registry()?.attachments()?;
    let mut records = found.records.iter();
    match records.find(|record| record.host_ifname.as_ref() == Some(port)) {
        None => Ok(()),
        Some(record) => {
            let AttachmentRecord { owner, link, .. } = record;
            Err(Error::conflict(format!(
                "the port belongs to the attachment `{}` of `{}`",
                owner.ifname, owner.target
            ))
            .hint(format!(
                "set its VLANs there: netpipe attach {} {link} … --ifname {} --vlan N --replace",
                owner.target, owner.ifname
            )))
        }
    }
}

/// Refuses a tunnel whose record defines a VLAN, for the same reason.
fn refuse_tunnel(ctx: &Context, port: &IfName) -> Result<()> {
    let record = ctx.registry()?.tunnel(port)?;
    match record.filter(|record| record.vlan.is_some()) {
        None => Ok(()),
        Some(_) => Err(Error::conflict(format!(
            "the port is the tunnel `{port}`, which has a VLAN"
        ))
        .hint(format!(
            "recreate the tunnel with another one: netpipe tunnel del {port}"
        ))),
    }
}

/// A port's VLANs after an addition, which never makes an untagged VLAN tagged.
fn added(before: &PortVlans, wanted: &Change) -> Result<PortVlans> {
    let odd = wanted.vlans.ids().find(|id| before.untagged.contains(*id));
    if let Some(id) = odd.filter(|_| !wanted.untagged) {
        let (bridge, port) = (&wanted.bridge, &wanted.port);
        return Err(
            Error::conflict(format!("it is in VLAN {id} already, untagged")).hint(format!(
                "pass --untagged too, or take it out first: netpipe vlan del {bridge} {port} {id}"
            )),
        );
    }
    let mut after = before.clone();
    after.add(&wanted.vlans, wanted.untagged);
    if wanted.pvid {
        after.pvid = wanted.vlans.ids().next();
    }
    Ok(after)
}

/// A port's VLANs after a removal. On a foreign bridge, removing the PVID needs --pvid.
fn removed(
    before: &PortVlans,
    wanted: &Change,
    bridge: &LinuxBridge,
    port: &Link,
) -> Result<PortVlans> {
    let mut after = before.clone();
    after.remove(&wanted.vlans);
    let of_netpipe = bridge.is_ours() || links::is_marked(port);
    if let Some(pvid) = before.pvid.filter(|pvid| after.pvid != Some(*pvid))
        && !of_netpipe
        && !wanted.pvid
    {
        return Err(Error::conflict(format!(
            "VLAN {pvid} is its PVID, and the bridge is not netpipe's"
        ))
        .hint("pass --pvid to remove it anyway"));
    }
    Ok(after)
}

/// One port's VLANs in a listing.
#[derive(Debug)]
pub struct Listed {
    pub bridge: Link,
    pub member: Membership,
    pub attachment: Option<AttachmentRecord>,
}

/// The port VLANs of one bridge, or of all bridges with VLAN filtering.
pub fn list(ctx: &Context, bridge: Option<&IfName>) -> Result<Vec<Listed>> {
    let mut netlink = ctx.host_netlink()?;
    let bridges: HashMap<u32, Link> = match bridge {
        Some(name) => {
            let found = host_bridge::existing(ctx, name)?;
            if !found.link.vlan_filtering {
                ctx.warn(format!("`{name}` has VLAN filtering off"));
            }
            [(found.link.index, found.link)].into()
        }
        None => {
            let links = links::list(&mut netlink)?;
            let filters = links.into_iter().filter(|link| link.vlan_filtering);
            filters.map(|link| (link.index, link)).collect()
        }
    };
    let found = ctx.registry()?.attachments()?;
    let named = |record: AttachmentRecord| {
        let end = record.host_ifname.as_ref()?.to_string();
        Some((end, record))
    };
    let mut records: HashMap<_, _> = found.records.into_iter().filter_map(named).collect();
    let mut listed: Vec<Listed> = members(&mut netlink)?
        .into_iter()
        .filter_map(|member| {
            let bridge = bridges.get(&member.bridge)?.clone();
            let record = records.remove(&member.name);
            let attachment = record.filter(|record| record.link.as_str() == bridge.name);
            Some(Listed {
                bridge,
                member,
                attachment,
            })
        })
        .collect();
    listed.sort_by_key(|one| (one.member.bridge, !one.member.is_own(), one.member.index));
    Ok(listed)
}
