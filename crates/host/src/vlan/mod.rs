//! The VLANs of bridges and their ports.

mod ovs_trunk;

use std::collections::HashMap;

use crate::bridge::vlan_filtering::{self, list_vlan_memberships};
use crate::bridge::{self, LinuxBridge, bridge_record, linux_bridge, ovs_bridge, recorded_vlans};
use crate::tunnel::amend::{self, PeerAndVlanChange};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::messages::{steps_to_shell_commands, with_error_context};
use netpipe_context::{Context, links};
use netpipe_plan::Step;
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::port::NicPortRecord;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, PortVlans, VlanEdits, VlanSet};
use netpipe_sys::bridge_vlan::BridgePortWithVlans;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// A requested change to a port's VLANs.
#[derive(Debug, Clone)]
pub struct VlanChangeRequest {
    pub bridge: IfName,
    /// The port, or the bridge's own name for the host's membership.
    pub port: IfName,
    pub vlans: VlanSet,
    /// Whether the single VLAN becomes the PVID, which untagged frames enter.
    pub pvid: bool,
    pub untagged: bool,
}

/// The direction of a [`VlanChangeRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VlanOp {
    Add,
    Del,
}

/// Adds a port to VLANs or removes it from them, unless this is a dry run. Returns the commands that
/// equal the change.
pub fn change_port_vlans(
    ctx: &Context,
    way: VlanOp,
    wanted: &VlanChangeRequest,
    dry_run: bool,
) -> Result<Vec<String>> {
    let VlanChangeRequest {
        bridge,
        port,
        vlans,
        ..
    } = wanted;
    with_error_context(&cannot_change_vlans_error_prefix(way, wanted), || {
        let is_ovs = ovs_bridge::exists(ctx, bridge)?;
        if is_ovs && find_tunnel_for_port(ctx, bridge, port)?.is_none_or(|it| it.vlans.is_empty()) {
            reject_attachment_port(ctx, port)?;
            let how = match way {
                VlanOp::Add if wanted.pvid || wanted.untagged => {
                    ovs_trunk::DesiredVlanTagging::Untagged
                }
                VlanOp::Add => ovs_trunk::DesiredVlanTagging::Tagged,
                VlanOp::Del => ovs_trunk::DesiredVlanTagging::Absent,
            };
            return ovs_trunk::require_vlans_as_requested(ctx, bridge, port, vlans, how)
                .map(|()| Vec::new());
        }
        apply_and_record_port_vlan_edits(ctx, bridge, port, dry_run, |edits| {
            let mut after = edits.clone();
            match way {
                VlanOp::Add if is_ovs => {
                    after.added = compute_vlans_after_add(&edits.added, wanted)?;
                }
                VlanOp::Add => {}
                VlanOp::Del => after.added.remove(vlans),
            }
            if !is_ovs {
                match compute_linux_port_edits(ctx, way, wanted, edits) {
                    // The port has gone, and only its record is left.
                    Err(error) if error.kind() == ErrorKind::NotFound && after != *edits => {}
                    edited => after = edited?,
                }
            }
            edits.added.add(vlans, false);
            Ok(after)
        })
    })
}

/// Like [`change_port_vlans`], but replaces all recorded edits of a Linux bridge's port. A port that is missing gets
/// them when it joins.
pub fn replace_port_vlans(
    ctx: &Context,
    bridge: &IfName,
    name: &IfName,
    edits: &VlanEdits,
    dry_run: bool,
) -> Result<Vec<String>> {
    let derive = |_: &mut VlanEdits| match require_editable_port(ctx, bridge, name) {
        Err(error) if error.kind() != ErrorKind::NotFound && !edits.is_empty() => Err(error),
        _ => Ok(edits.clone()),
    };
    let doing = format!("cannot set the VLANs of `{name}` of `{bridge}`");
    with_error_context(&doing, || {
        apply_and_record_port_vlan_edits(ctx, bridge, name, dry_run, derive)
    })
}

/// The edits in the record of a tunnel, or else of the bridge.
pub fn read_recorded_edits_of_port(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
) -> Result<VlanEdits> {
    if let Some(tunnel) = find_tunnel_for_port(ctx, bridge, port)? {
        return Ok(tunnel.vlans);
    }
    let record = bridge_record::find(ctx, bridge)?;
    Ok(record
        .and_then(|it| Some(it.vlans_of_port(port)?.edits.clone()))
        .unwrap_or_default())
}

fn find_tunnel_for_port(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
) -> Result<Option<TunnelRecord>> {
    crate::tunnel::reject_mesh_peer_link(ctx, port)?;
    Ok(ctx
        .registry()?
        .tunnel(port)?
        .filter(|it| it.bridge.as_ref() == Some(bridge)))
}

/// Changes a port and its record under their locks. `derive` gets the recorded edits, which are
/// reverted with whatever it adds to them, and returns the new ones.
fn apply_and_record_port_vlan_edits(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
    dry_run: bool,
    derive: impl Fn(&mut VlanEdits) -> Result<VlanEdits>,
) -> Result<Vec<String>> {
    let mut steps: Vec<Step> = Vec::new();
    if let Some(tunnel) = find_tunnel_for_port(ctx, bridge, port)? {
        let mut draft = |record: &TunnelRecord| {
            let mut outdated = record.vlans.clone();
            let mut after = record.clone();
            after.vlans = derive(&mut outdated)?;
            let mut amendment = PeerAndVlanChange::new(ctx, record, after)?;
            amendment.outdated.vlans = outdated;
            steps = amendment.plan_steps(ctx)?;
            Ok(amendment)
        };
        if dry_run {
            draft(&tunnel)?;
        } else {
            amend::lock_and_change_peers_or_vlans(
                ctx,
                port,
                amend::NO_FIREWALL_GUARD_UPDATE,
                draft,
            )?;
        }
        return Ok(steps_to_shell_commands(&steps, ""));
    }
    let lock = (!dry_run).then(|| ctx.lock_bridge(bridge)).transpose()?;
    let mut outdated = read_recorded_edits_of_port(ctx, bridge, port)?;
    let had = outdated.added.all_vlans();
    let edits = derive(&mut outdated)?;
    let grows = !edits.added.all_vlans().is_subset(&had);
    let (before, after) =
        recorded_vlans::bridge_record_with_port_vlan_edits(ctx, bridge, port, edits.clone())?;
    steps = recorded_vlans::plan_port_vlans(ctx, &after, Some((port, &outdated)))?;
    if !dry_run {
        bridge_record::write_record_then_apply(ctx, before.as_ref(), &after, || {
            bridge::run_steps_and_restore_port_vlans(ctx, bridge, &steps, grows)
        })?;
        drop(lock);
        if let Err(error) = amend::apply_lower_link_mtu_for_vlan_tag(ctx, bridge, port, edits) {
            ctx.warn(format!("`{port}` has no room for a VLAN tag: {error}"));
        }
    }
    Ok(steps_to_shell_commands(&steps, ""))
}

fn cannot_change_vlans_error_prefix(way: VlanOp, wanted: &VlanChangeRequest) -> String {
    let VlanChangeRequest { port, bridge, .. } = wanted;
    match way {
        VlanOp::Add => format!("cannot add VLANs to `{port}` of `{bridge}`"),
        VlanOp::Del => format!("cannot remove VLANs from `{port}` of `{bridge}`"),
    }
}

fn read_port_vlans(netlink: &mut NetlinkSocket, port: &Link) -> Result<PortVlans> {
    let mut members = list_vlan_memberships(netlink)?.into_iter();
    let member = members.find(|member| member.index == port.index);
    Ok(member.map(|member| member.vlans).unwrap_or_default())
}

/// A Linux bridge, and that of its ports whose VLANs a command may set.
pub fn require_editable_port(
    ctx: &Context,
    bridge: &IfName,
    name: &IfName,
) -> Result<(LinuxBridge, Link)> {
    let found = linux_bridge::require_bridge(ctx, bridge)?;
    vlan_filtering::require_enabled_if_foreign(&found.link)?;
    let link = if name == bridge {
        found.link.clone()
    } else {
        require_port_of_given_bridge(&mut ctx.open_host_netlink()?, &found, name)?.clone()
    };
    reject_attachment_port(ctx, name)?;
    reject_access_vlan_tunnel(ctx, name)?;
    Ok((found, link))
}

fn compute_linux_port_edits(
    ctx: &Context,
    way: VlanOp,
    wanted: &VlanChangeRequest,
    edits: &VlanEdits,
) -> Result<VlanEdits> {
    let (bridge, port) = require_editable_port(ctx, &wanted.bridge, &wanted.port)?;
    let default = bridge.link.default_pvid;
    let before = edits.applied_to(
        read_port_vlans(&mut ctx.open_host_netlink()?, &port)?,
        default,
    );
    let after = match way {
        VlanOp::Add => compute_vlans_after_add(&before, wanted)?,
        VlanOp::Del => compute_vlans_after_delete(&before, wanted, &bridge, &port)?,
    };
    if let Some(old) = before
        .pvid
        .filter(|old| after.pvid != Some(*old) && after.untagged.contains(*old))
    {
        let VlanChangeRequest { bridge, port, .. } = wanted;
        ctx.warn(format!("`{port}` still gets the frames of VLAN {old}; to stop that: netpipe vlan del {bridge} {port} {old}"));
    }
    Ok(edits.updated_for_vlan_command(&wanted.vlans, &after, default))
}

fn require_port_of_given_bridge<'a>(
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
        Some(_) => {
            Error::not_found(format!("`{name}` is not a port of `{of}`")).with_hint(format!(
                "see `netpipe bridge show {of}`; for the host itself, specify the bridge twice"
            ))
        }
        None => Error::not_found(format!("there is no link `{name}` on this host"))
            .with_hint(format!("see `netpipe bridge show {of}`")),
    })
}

/// Refuses an attachment's port: its record defines the VLANs, and a repair would revert a change.
fn reject_attachment_port(ctx: &Context, port: &IfName) -> Result<()> {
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
            .with_hint(format!(
                "repeat its command with the new VLAN: netpipe attach {} {link} … --ifname {} --vlan N --exact",
                owner.target, owner.ifname
            )))
        }
    }
}

/// Refuses a tunnel whose record defines a VLAN, for the same reason.
fn reject_access_vlan_tunnel(ctx: &Context, port: &IfName) -> Result<()> {
    let record = ctx.registry()?.tunnel(port)?;
    match record.filter(|record| record.vlan.is_some()) {
        None => Ok(()),
        Some(_) => Err(Error::conflict(format!(
            "the port is the tunnel `{port}`, which has a VLAN"
        ))
        .with_hint("repeat `netpipe tunnel add` with another --vlan or --trunk, and --exact")),
    }
}

/// A port's VLANs after an addition, which never makes an untagged VLAN tagged.
fn compute_vlans_after_add(before: &PortVlans, wanted: &VlanChangeRequest) -> Result<PortVlans> {
    let odd = wanted.vlans.ids().find(|id| before.untagged.contains(*id));
    if let Some(id) = odd.filter(|_| !wanted.untagged) {
        let bridge = &wanted.bridge;
        let port = &wanted.port;
        return Err(
            Error::conflict(format!("it is in VLAN {id} already, untagged")).with_hint(format!(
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
fn compute_vlans_after_delete(
    before: &PortVlans,
    wanted: &VlanChangeRequest,
    bridge: &LinuxBridge,
    port: &Link,
) -> Result<PortVlans> {
    let mut after = before.clone();
    after.remove(&wanted.vlans);
    let of_netpipe = bridge.is_owned_by_netpipe() || links::has_owner_mark(port);
    if let Some(pvid) = before.pvid.filter(|pvid| after.pvid != Some(*pvid))
        && !of_netpipe
        && !wanted.pvid
    {
        return Err(Error::conflict(format!(
            "VLAN {pvid} is its PVID, and the bridge is not netpipe's"
        ))
        .with_hint("pass --pvid to remove it anyway"));
    }
    Ok(after)
}

/// One port's VLANs in a listing.
#[derive(Debug)]
pub struct VlanListEntry {
    pub bridge: Link,
    pub member: BridgePortWithVlans,
    pub attachment: Option<AttachmentRecord>,
}

/// The port VLANs of one bridge, or of all bridges with VLAN filtering.
pub fn list(ctx: &Context, bridge: Option<&IfName>) -> Result<Vec<VlanListEntry>> {
    let mut netlink = ctx.open_host_netlink()?;
    let bridges: HashMap<u32, Link> = match bridge {
        Some(name) => {
            let found = linux_bridge::require_bridge(ctx, name)?;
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
    let mut listed: Vec<VlanListEntry> = list_vlan_memberships(&mut netlink)?
        .into_iter()
        .filter_map(|member| {
            let bridge = bridges.get(&member.bridge)?.clone();
            let record = records.remove(&member.name);
            let attachment = record.filter(|record| record.link.as_str() == bridge.name);
            Some(VlanListEntry {
                bridge,
                member,
                attachment,
            })
        })
        .collect();
    listed.sort_by_key(|one| {
        (
            one.member.bridge,
            !one.member.is_bridge_itself(),
            one.member.index,
        )
    });
    Ok(listed)
}

/// The VLANs that a reboot would erase, by bridge and port: netpipe restores these ports, and has
/// no record of the VLANs.
pub fn list_unrecorded_port_vlans(ctx: &Context) -> Result<Vec<(IfName, IfName, PortVlans)>> {
    let registry = ctx.registry()?;
    let netlink = &mut ctx.open_host_netlink()?;
    let tunnels = registry
        .tunnels()?
        .into_iter()
        .filter(|it| it.vlan.is_none());
    let mut ports = Vec::from_iter(tunnels.filter_map(|it| Some((it.bridge?, it.name))));
    let nics = registry.list_records::<NicPortRecord>(&keys::host_nic_ports_prefix(&ctx.host))?;
    ports.extend(nics.into_iter().flatten().map(|it| (it.bridge, it.nic)));
    let bridges = registry.list_records(&keys::one_host_bridges_prefix(&ctx.host))?;
    for BridgeRecord { name, made, .. } in bridges.into_iter().flatten() {
        let own = made.iter().flat_map(|it| it.ports.iter().chain([&name]));
        ports.extend(own.map(|port| (name.clone(), port.clone())));
    }
    let mut all = Vec::new();
    for (bridge, port) in ports {
        let filtering = links::find(netlink, &bridge)?.filter(|it| it.vlan_filtering);
        if let Some((master, link)) = filtering.zip(links::find(netlink, &port)?) {
            let mut lost = read_port_vlans(netlink, &link)?;
            lost.remove(
                &read_recorded_edits_of_port(ctx, &bridge, &port)?
                    .added
                    .all_vlans(),
            );
            lost.remove(&master.default_pvid.into_iter().collect());
            all.extend((!lost.is_empty()).then_some((bridge, port, lost)));
        }
    }
    Ok(all)
}
