//! The VLANs of bridges and their ports.

mod ovs_trunk;

use std::collections::HashMap;

use crate::bridge::filtering::{self, members};
use crate::bridge::{self, LinuxBridge, host_bridge, ovs_bridge, owner, recorded_vlans};
use crate::tunnel::amend::{self, Amendment};
use netpipe_base::{Error, Kind, Result};
use netpipe_context::messages::{commands, while_doing};
use netpipe_context::{Context, links};
use netpipe_plan::Step;
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::port::PortRecord;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, PortVlans, VlanEdits, VlanSet};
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

/// Adds a port to VLANs or removes it from them, unless this is a dry run. Returns the commands that
/// equal the change.
pub fn change(ctx: &Context, way: Way, wanted: &Change, dry_run: bool) -> Result<Vec<String>> {
    let Change {
        bridge,
        port,
        vlans,
        ..
    } = wanted;
    while_doing(&doing(way, wanted), || {
        let is_ovs = ovs_bridge::has(ctx, bridge)?;
        if is_ovs && tunnel_of(ctx, bridge, port)?.is_none_or(|it| it.vlans.is_empty()) {
            refuse_attachments(ctx, port)?;
            let how = match way {
                Way::Add if wanted.pvid || wanted.untagged => ovs_trunk::Wanted::Untagged,
                Way::Add => ovs_trunk::Wanted::Tagged,
                Way::Del => ovs_trunk::Wanted::Absent,
            };
            return ovs_trunk::confirm(ctx, bridge, port, vlans, how).map(|()| Vec::new());
        }
        edit(ctx, bridge, port, dry_run, |edits| {
            let mut after = edits.clone();
            match way {
                Way::Add if is_ovs => after.added = added(&edits.added, wanted)?,
                Way::Add => {}
                Way::Del => after.added.remove(vlans),
            }
            if !is_ovs {
                match edit_linux_port(ctx, way, wanted, edits) {
                    // The port has gone, and only its record is left.
                    Err(error) if error.kind() == Kind::NotFound && after != *edits => {}
                    edited => after = edited?,
                }
            }
            edits.added.add(vlans, false);
            Ok(after)
        })
    })
}

/// Like [`change`], but replaces all recorded edits of a Linux bridge's port. A port that is missing gets
/// them when it joins.
pub fn replace(
    ctx: &Context,
    bridge: &IfName,
    name: &IfName,
    edits: &VlanEdits,
    dry_run: bool,
) -> Result<Vec<String>> {
    let derive = |_: &mut VlanEdits| match find_port(ctx, bridge, name) {
        Err(error) if error.kind() != Kind::NotFound && !edits.is_empty() => Err(error),
        _ => Ok(edits.clone()),
    };
    let doing = format!("cannot set the VLANs of `{name}` of `{bridge}`");
    while_doing(&doing, || edit(ctx, bridge, name, dry_run, derive))
}

/// The edits in the record of a tunnel, or else of the bridge.
pub fn recorded(ctx: &Context, bridge: &IfName, port: &IfName) -> Result<VlanEdits> {
    if let Some(tunnel) = tunnel_of(ctx, bridge, port)? {
        return Ok(tunnel.vlans);
    }
    let record = owner::of(ctx, bridge)?;
    Ok(record
        .and_then(|it| Some(it.vlans_of(port)?.edits.clone()))
        .unwrap_or_default())
}

fn tunnel_of(ctx: &Context, bridge: &IfName, port: &IfName) -> Result<Option<TunnelRecord>> {
    crate::tunnel::refuse_peer_link(ctx, port)?;
    Ok(ctx
        .registry()?
        .tunnel(port)?
        .filter(|it| it.bridge.as_ref() == Some(bridge)))
}

/// Changes a port and its record under their locks. `derive` gets the recorded edits, which are
/// reverted with whatever it adds to them, and returns the new ones.
fn edit(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
    dry_run: bool,
    derive: impl Fn(&mut VlanEdits) -> Result<VlanEdits>,
) -> Result<Vec<String>> {
    let mut steps: Vec<Step> = Vec::new();
    if let Some(tunnel) = tunnel_of(ctx, bridge, port)? {
        let mut draft = |record: &TunnelRecord| {
            let (mut outdated, mut after) = (record.vlans.clone(), record.clone());
            after.vlans = derive(&mut outdated)?;
            let mut amendment = Amendment::new(ctx, record, after)?;
            amendment.outdated.vlans = outdated;
            steps = amendment.steps(ctx)?;
            Ok(amendment)
        };
        if dry_run {
            draft(&tunnel)?;
        } else {
            amend::change(ctx, port, amend::KEEP_GUARDS, draft)?;
        }
        return Ok(commands(&steps, ""));
    }
    let lock = (!dry_run).then(|| ctx.lock_bridge(bridge)).transpose()?;
    let mut outdated = recorded(ctx, bridge, port)?;
    let had = outdated.added.all();
    let edits = derive(&mut outdated)?;
    let grows = !edits.added.all().is_within(&had);
    let (before, after) = recorded_vlans::with_edits(ctx, bridge, port, edits.clone())?;
    steps = recorded_vlans::steps(ctx, &after, Some((port, &outdated)))?;
    if !dry_run {
        owner::recorded(ctx, before.as_ref(), &after, || {
            bridge::run_on_bridge(ctx, bridge, &steps, grows)
        })?;
        drop(lock);
        if let Err(error) = amend::fit_plain_port(ctx, bridge, port, edits) {
            ctx.warn(format!("`{port}` has no room for a VLAN tag: {error}"));
        }
    }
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

/// A Linux bridge, and that of its ports whose VLANs a command may set.
pub fn find_port(ctx: &Context, bridge: &IfName, name: &IfName) -> Result<(LinuxBridge, Link)> {
    let found = host_bridge::existing(ctx, bridge)?;
    filtering::refuse_foreign(&found.link)?;
    let link = match name == bridge {
        true => found.link.clone(),
        false => port(&mut ctx.host_netlink()?, &found, name)?.clone(),
    };
    refuse_attachments(ctx, name)?;
    refuse_tunnel(ctx, name)?;
    Ok((found, link))
}

fn edit_linux_port(
    ctx: &Context,
    way: Way,
    wanted: &Change,
    edits: &VlanEdits,
) -> Result<VlanEdits> {
    let (bridge, port) = find_port(ctx, &wanted.bridge, &wanted.port)?;
    let default = bridge.link.default_pvid;
    let before = edits.apply_to(vlans_of(&mut ctx.host_netlink()?, &port)?, default);
    let after = match way {
        Way::Add => added(&before, wanted)?,
        Way::Del => removed(&before, wanted, &bridge, &port)?,
    };
    if let Some(old) = before
        .pvid
        .filter(|old| after.pvid != Some(*old) && after.untagged.contains(*old))
    {
        let Change { bridge, port, .. } = wanted;
        ctx.warn(format!("`{port}` still gets the frames of VLAN {old}; to stop that: netpipe vlan del {bridge} {port} {old}"));
    }
    Ok(edits.after_command(&wanted.vlans, &after, default))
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
                "repeat its command with the new VLAN: netpipe attach {} {link} … --ifname {} --vlan N --exact",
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
        .hint("repeat `netpipe tunnel add` with another --vlan or --trunk, and --exact")),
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

/// The VLANs that a reboot would erase, by bridge and port: netpipe restores these ports, and has
/// no record of the VLANs.
pub fn unrecorded(ctx: &Context) -> Result<Vec<(IfName, IfName, PortVlans)>> {
    let (registry, netlink) = (ctx.registry()?, &mut ctx.host_netlink()?);
    let tunnels = registry
        .tunnels()?
        .into_iter()
        .filter(|it| it.vlan.is_none());
    let mut ports = Vec::from_iter(tunnels.filter_map(|it| Some((it.bridge?, it.name))));
    let nics = registry.singles::<PortRecord>(&keys::ports(&ctx.host))?;
    ports.extend(nics.into_iter().flatten().map(|it| (it.bridge, it.nic)));
    let bridges = registry.singles(&keys::bridges(&ctx.host))?;
    for BridgeRecord { name, made, .. } in bridges.into_iter().flatten() {
        let own = made.iter().flat_map(|it| it.ports.iter().chain([&name]));
        ports.extend(own.map(|port| (name.clone(), port.clone())));
    }
    let mut all = Vec::new();
    for (bridge, port) in ports {
        let filtering = links::find(netlink, &bridge)?.filter(|it| it.vlan_filtering);
        if let Some((master, link)) = filtering.zip(links::find(netlink, &port)?) {
            let mut lost = vlans_of(netlink, &link)?;
            lost.remove(&recorded(ctx, &bridge, &port)?.added.all());
            lost.remove(&master.default_pvid.into_iter().collect());
            all.extend((!lost.is_empty()).then_some((bridge, port, lost)));
        }
    }
    Ok(all)
}
