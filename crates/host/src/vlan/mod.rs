//! Implements `netpipe vlan add`, `del` and `list`, which manage the VLANs of a bridge's ports.
//!
//! The change is recorded, so that a repair can apply it again, as the port's *edits*: the VLANs
//! that were added, and whether the bridge's default VLAN was removed. Each change is planned as
//! "undo the old edits, then apply the new ones", which leaves alone any VLAN that someone has
//! added by hand.
//!
//! What happens depends on the port:
//! - An ordinary port of a Linux bridge, such as a NIC, keeps its edits in the bridge's record.
//! - A tunnel keeps its edits in its own record.
//! - The port of a container (an *attachment*) is refused, because its VLANs belong to its
//!   `netpipe attach` command. So is a tunnel that was created with `--vlan`.
//! - On Open vSwitch, netpipe changes only tunnels that are trunks, and merely checks other ports.

mod ovs_trunk;
mod ports;

use std::collections::{BTreeMap, HashMap};

pub use ports::{have_ports_their_vlans, replace_vlans_of_ports};

use crate::bridge::vlan_filtering::{self, list_vlan_memberships};
use crate::bridge::{LinuxBridge, bridge_record, linux_bridge, ovs_bridge};
use crate::tunnel::amend::{self, TunnelAmendment};
use netpipe_base::{Error, ErrorKind, NsenterPrefix, Result, command};
use netpipe_context::messages::{steps_to_shell_commands, with_error_context};
use netpipe_context::{Context, links};
use netpipe_plan::Step;
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::port::NicPortRecord;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, PortVlans, VlanEdits, VlanId, VlanSet};
use netpipe_sys::bridge_vlan::PortVlanMembership;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

#[derive(Debug, Clone)]
pub struct VlanChangeRequest {
    pub bridge: IfName,
    /// The port's name, or the bridge's own name to change the host's membership.
    pub port: IfName,
    pub vlans: VlanSet,
    /// Whether the single VLAN in `vlans` becomes the PVID, which untagged incoming frames are
    /// assigned to.
    pub pvid: bool,
    /// Whether frames of these VLANs leave the port without a tag.
    pub untagged: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VlanOp {
    Add,
    Del,
}

struct EditReplacement {
    /// The edits that are undone on the port first.
    to_undo: VlanEdits,
    /// The edits that are then applied and recorded.
    new: VlanEdits,
}

impl EditReplacement {
    fn replacing_all_recorded_edits(recorded: VlanEdits, new: &VlanEdits) -> Self {
        Self { to_undo: recorded, new: new.clone() }
    }
}

/// Adds a port to VLANs or removes it from them, unless `dry_run` is set. Returns the equivalent
/// shell commands.
pub fn change_port_vlans(
    ctx: &Context,
    op: VlanOp,
    request: &VlanChangeRequest,
    dry_run: bool,
) -> Result<Vec<String>> {
    with_error_context(&cannot_change_vlans_error_prefix(op, request), || {
        let VlanChangeRequest { bridge, port, .. } = request;
        let is_ovs = ovs_bridge::exists(ctx, bridge)?;
        // On Open vSwitch, any port but a trunk tunnel is left as it is: the command succeeds
        // without a step if the port already matches.
        if is_ovs {
            let tunnel = find_tunnel_for_port(ctx, bridge, port)?;
            let is_trunk_tunnel = tunnel.is_some_and(|tunnel| !tunnel.vlans.is_empty());
            if !is_trunk_tunnel {
                require_ovs_port_as_requested(ctx, op, request)?;
                return Ok(Vec::new());
            }
        }

        apply_and_record_port_vlan_edits(ctx, bridge, port, dry_run, |recorded_edits| {
            let new = if is_ovs {
                compute_ovs_tunnel_edits(op, request, recorded_edits)?
            } else {
                compute_edits_of_present_or_missing_port(ctx, op, request, recorded_edits)?
            };

            // Undo the requested VLANs too, which resets them in the kernel even if they were not
            // recorded.
            let mut to_undo = recorded_edits.clone();
            to_undo.added.add_tagged(&request.vlans);
            Ok(EditReplacement { to_undo, new })
        })
    })
}

/// Works like [`change_port_vlans`], but replaces all recorded VLAN edits of a Linux bridge's port.
/// A missing port gets the VLANs when it joins the bridge.
pub fn replace_port_vlans(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
    edits: &VlanEdits,
    dry_run: bool,
) -> Result<Vec<String>> {
    let compute_edits = |recorded: &VlanEdits| {
        ignore_error_if_port_missing_or_no_edits(require_editable_port(ctx, bridge, port), edits)?;
        Ok(EditReplacement::replacing_all_recorded_edits(recorded.clone(), edits))
    };
    let error_prefix = format!("cannot set the VLANs of `{port}` of `{bridge}`");
    with_error_context(&error_prefix, || {
        apply_and_record_port_vlan_edits(ctx, bridge, port, dry_run, compute_edits)
    })
}

/// A port that is missing gets its VLANs when it joins the bridge. And clearing a port's edits is
/// allowed even if the port could not be given new ones.
fn ignore_error_if_port_missing_or_no_edits<T>(
    editable_port: Result<T>,
    edits: &VlanEdits,
) -> Result<()> {
    match editable_port {
        Err(error) if error.kind() != ErrorKind::NotFound && !edits.is_empty() => Err(error),
        _ => Ok(()),
    }
}

/// Changes a port's VLANs and its record, and returns the equivalent shell commands. `compute_edits`
/// receives the recorded edits, under the required locks.
fn apply_and_record_port_vlan_edits(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
    dry_run: bool,
    compute_edits: impl Fn(&VlanEdits) -> Result<EditReplacement>,
) -> Result<Vec<String>> {
    let compute_replacements = || {
        let recorded = read_recorded_edits_of_port(ctx, bridge, port)?;
        Ok(BTreeMap::from([(port, compute_edits(&recorded)?)]))
    };
    let steps = match find_tunnel_for_port(ctx, bridge, port)? {
        Some(tunnel) if dry_run => {
            plan_tunnel_change(ctx, &tunnel, &compute_edits)?.plan_steps(ctx)?
        }
        Some(_) => change_tunnel_vlans(ctx, port, &compute_edits)?,
        None if dry_run => ports::plan(ctx, bridge, &compute_replacements()?)?.steps,
        None => ports::change(ctx, bridge, compute_replacements)?,
    };
    Ok(steps_to_shell_commands(&steps, NsenterPrefix::NONE))
}

fn plan_tunnel_change(
    ctx: &Context,
    record: &TunnelRecord,
    compute_edits: impl Fn(&VlanEdits) -> Result<EditReplacement>,
) -> Result<TunnelAmendment> {
    let EditReplacement { to_undo, new } = compute_edits(&record.vlans)?;
    let after = TunnelRecord { vlans: new, ..record.clone() };
    let mut change = TunnelAmendment::new(ctx, record, after)?;
    // Removals are planned against `outdated`, so this also removes requested VLANs that were never
    // recorded.
    change.outdated.vlans = to_undo;
    Ok(change)
}

/// Changes the VLANs of a tunnel, which are kept in its own record. Returns the steps.
fn change_tunnel_vlans(
    ctx: &Context,
    name: &IfName,
    compute_edits: impl Fn(&VlanEdits) -> Result<EditReplacement>,
) -> Result<Vec<Step>> {
    // Plan the steps inside the callback, which gets the current record under the tunnel's lock.
    let mut steps = Vec::new();
    amend::lock_and_change_peers_or_vlans(ctx, name, amend::NO_FIREWALL_GUARD_UPDATE, |record| {
        let change = plan_tunnel_change(ctx, record, compute_edits)?;
        steps = change.plan_steps(ctx)?;
        Ok(change)
    })?;
    Ok(steps)
}
fn cannot_change_vlans_error_prefix(op: VlanOp, request: &VlanChangeRequest) -> String {
    let VlanChangeRequest { port, bridge, .. } = request;
    match op {
        VlanOp::Add => format!("cannot add VLANs to `{port}` of `{bridge}`"),
        VlanOp::Del => format!("cannot remove VLANs from `{port}` of `{bridge}`"),
    }
}

/// Fails unless an Open vSwitch port, which netpipe does not change, already matches the request.
fn require_ovs_port_as_requested(
    ctx: &Context,
    op: VlanOp,
    request: &VlanChangeRequest,
) -> Result<()> {
    reject_attachment_port(ctx, &request.port)?;

    let tagging = match op {
        VlanOp::Add if request.pvid || request.untagged => ovs_trunk::DesiredVlanTagging::Untagged,
        VlanOp::Add => ovs_trunk::DesiredVlanTagging::Tagged,
        VlanOp::Del => ovs_trunk::DesiredVlanTagging::Absent,
    };
    ovs_trunk::require_vlans_as_requested(
        ctx,
        &request.bridge,
        &request.port,
        &request.vlans,
        tagging,
    )
}

fn compute_ovs_tunnel_edits(
    op: VlanOp,
    request: &VlanChangeRequest,
    edits: &VlanEdits,
) -> Result<VlanEdits> {
    let mut after = edits.clone();
    match op {
        VlanOp::Add => after.added = compute_vlans_after_add(&edits.added, request)?,
        VlanOp::Del => after.added.remove(&request.vlans),
    }
    Ok(after)
}

/// Returns the edits to record for a Linux bridge's port: its old `edits`, updated by the request.
/// Recorded VLANs can be removed even if the port no longer exists.
fn compute_edits_of_present_or_missing_port(
    ctx: &Context,
    op: VlanOp,
    request: &VlanChangeRequest,
    edits: &VlanEdits,
) -> Result<VlanEdits> {
    let tunnel = find_tunnel_for_port(ctx, &request.bridge, &request.port)?;
    if op == VlanOp::Add && tunnel.is_some_and(|tunnel| tunnel.is_waiting_for_absent_hosts()) {
        reject_access_vlan_tunnel(ctx, &request.port)?;
        let default_pvid = Some(VlanId::DEFAULT);
        let old_vlans = edits.port_vlans_with_edits_applied(
            PortVlans::from_default_pvid(default_pvid),
            default_pvid,
        );
        let new_vlans = compute_vlans_after_add(&old_vlans, request)?;
        return Ok(edits.updated_for_vlan_command(&request.vlans, &new_vlans, default_pvid));
    }

    match compute_linux_port_edits(ctx, op, request, edits) {
        // The port or its bridge is gone. `vlan del` then just updates the edits, and fails if they
        // have none of the VLANs.
        Err(error) if error.kind() == ErrorKind::NotFound && op == VlanOp::Del => {
            let mut after = edits.clone();
            after.added.remove(&request.vlans);
            if after == *edits { Err(error) } else { Ok(after) }
        }
        result => result,
    }
}

fn compute_linux_port_edits(
    ctx: &Context,
    op: VlanOp,
    request: &VlanChangeRequest,
    edits: &VlanEdits,
) -> Result<VlanEdits> {
    let bridge = linux_bridge::require_bridge(ctx, &request.bridge)?;
    if !bridge.link.vlan_filtering && needs_filtering(ctx, op, request, edits)? {
        vlan_filtering::require_enabled_if_foreign(&mut ctx.open_host_netlink()?, &bridge.link)?;
    }
    let port = find_editable_port(ctx, &bridge, &request.port)?;
    let default_pvid = bridge.link.default_pvid;
    // Start from the port's VLANs as they should be now: the kernel's, with the recorded edits
    // applied.
    let old_vlans = edits.port_vlans_with_edits_applied(
        read_port_vlans(&mut ctx.open_host_netlink()?, &port)?,
        default_pvid,
    );
    let new_vlans = match op {
        VlanOp::Add => compute_vlans_after_add(&old_vlans, request)?,
        VlanOp::Del => compute_vlans_after_delete(&old_vlans, request, &bridge, &port)?,
    };

    // Edits cannot record the removal of another program's VLAN.
    if let Some(old_pvid) = find_replaced_pvid(&old_vlans, request)
        && op == VlanOp::Add
        && Some(old_pvid) != default_pvid
        && !edits.added.contains(old_pvid)
    {
        let VlanChangeRequest { bridge, port, .. } = request;
        return Err(Error::conflict(format!(
            "its untagged frames are in VLAN {old_pvid}, which netpipe has not set"
        ))
        .with_hint(format!(
            "remove that VLAN first: {}",
            command!("netpipe vlan del", bridge, port, old_pvid, "--pvid")
        )));
    }

    Ok(edits.updated_for_vlan_command(&request.vlans, &new_vlans, default_pvid))
}

/// Returns false for a change that lets the host's frames pass before filtering starts, and for one
/// that takes recorded VLANs back after it has ended.
fn needs_filtering(
    ctx: &Context,
    op: VlanOp,
    request: &VlanChangeRequest,
    edits: &VlanEdits,
) -> Result<bool> {
    let exempt = match op {
        VlanOp::Del => edits.added.all_vlans(),
        VlanOp::Add if request.pvid || request.untagged => VlanSet::from_iter([VlanId::DEFAULT]),
        VlanOp::Add => vlan_filtering::list_vlans_needed_by_host(&mut ctx.open_host_netlink()?)?,
    };
    Ok(!request.vlans.is_subset(&exempt))
}

/// Returns the untagged PVID that the request replaces. The port must leave that VLAN, or its
/// frames would reach the machines of the new one.
fn find_replaced_pvid(before: &PortVlans, request: &VlanChangeRequest) -> Option<VlanId> {
    before
        .pvid
        .filter(|id| request.pvid && !request.vlans.contains(*id) && before.untagged.contains(*id))
}

/// Returns a port's VLANs after an addition. Fails if that would make an untagged VLAN tagged.
fn compute_vlans_after_add(before: &PortVlans, request: &VlanChangeRequest) -> Result<PortVlans> {
    let untagged_vlan = request.vlans.ids().find(|id| before.untagged.contains(*id));
    if let Some(id) = untagged_vlan
        && !request.untagged
    {
        let bridge = &request.bridge;
        let port = &request.port;
        return Err(Error::conflict(format!("it is already in VLAN {id}, untagged")).with_hint(
            format!(
                "pass --untagged too, or remove the VLAN first: {}",
                command!("netpipe vlan del", bridge, port, id)
            ),
        ));
    }

    let mut after = before.clone();
    after.remove(&VlanSet::from_iter(find_replaced_pvid(before, request)));
    after.add(&request.vlans, request.untagged);
    if request.pvid {
        after.pvid = request.vlans.ids().next();
    }
    Ok(after)
}

/// Returns a port's VLANs after a removal. If neither the bridge nor the port is netpipe's,
/// removing the PVID requires `--pvid`.
fn compute_vlans_after_delete(
    before: &PortVlans,
    request: &VlanChangeRequest,
    bridge: &LinuxBridge,
    port: &Link,
) -> Result<PortVlans> {
    let mut after = before.clone();
    after.remove(&request.vlans);

    let is_netpipe_owned = bridge.is_owned_by_netpipe() || links::has_owner_mark(port);
    // The removal takes away the port's PVID, and with it the port's untagged traffic.
    if let Some(pvid) = before.pvid.filter(|pvid| after.pvid != Some(*pvid))
        && !is_netpipe_owned
        && !request.pvid
    {
        return Err(Error::conflict(format!(
            "VLAN {pvid} is its PVID, and the bridge is not managed by netpipe"
        ))
        .with_hint("pass --pvid to remove it anyway"));
    }
    Ok(after)
}

pub fn read_recorded_edits_of_port(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
) -> Result<VlanEdits> {
    if let Some(tunnel) = find_tunnel_for_port(ctx, bridge, port)? {
        return Ok(tunnel.vlans);
    }
    let record = bridge_record::find(ctx, bridge)?;
    Ok(ports::recorded_edits(record.as_ref(), port))
}

/// Returns the record of `port` if it is a tunnel of this bridge. Fails if `port` is one of the
/// additional per-peer links of a tunnel.
fn find_tunnel_for_port(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
) -> Result<Option<TunnelRecord>> {
    crate::tunnel::reject_mesh_peer_link(ctx, port)?;
    Ok(ctx.registry()?.tunnel(port)?.filter(|tunnel| tunnel.bridge.as_ref() == Some(bridge)))
}

fn read_port_vlans(netlink: &mut NetlinkSocket, port: &Link) -> Result<PortVlans> {
    let mut members = list_vlan_memberships(netlink)?.into_iter();
    let member = members.find(|member| member.index == port.index);
    Ok(member.map_or_default(|member| member.vlans))
}

/// Returns a Linux bridge and its port `name`. Fails unless a command may set that port's VLANs.
pub fn require_editable_port(
    ctx: &Context,
    bridge: &IfName,
    name: &IfName,
) -> Result<(LinuxBridge, Link)> {
    let linux_bridge = require_editable_bridge(ctx, bridge)?;
    let link = find_editable_port(ctx, &linux_bridge, name)?;
    Ok((linux_bridge, link))
}

fn require_editable_bridge(ctx: &Context, name: &IfName) -> Result<LinuxBridge> {
    let bridge = linux_bridge::require_bridge(ctx, name)?;
    vlan_filtering::require_enabled_if_foreign(&mut ctx.open_host_netlink()?, &bridge.link)?;
    Ok(bridge)
}

fn find_editable_port(ctx: &Context, bridge: &LinuxBridge, name: &IfName) -> Result<Link> {
    // The bridge's own name stands for the host's membership in the VLANs.
    let link = if name.as_str() == bridge.link.name {
        bridge.link.clone()
    } else {
        require_port_of_given_bridge(&mut ctx.open_host_netlink()?, bridge, name)?.clone()
    };
    reject_attachment_port(ctx, name)?;
    reject_access_vlan_tunnel(ctx, name)?;
    Ok(link)
}

fn require_port_of_given_bridge<'a>(
    netlink: &mut NetlinkSocket,
    bridge: &'a LinuxBridge,
    name: &IfName,
) -> Result<&'a Link> {
    if let Some(port) = bridge.ports.iter().find(|port| port.name == name.as_str()) {
        return Ok(port);
    }

    let bridge_name = &bridge.link.name;
    let link = links::find(netlink, name)?;
    Err(match link {
        Some(_) => Error::not_found(format!("`{name}` is not a port of `{bridge_name}`"))
            .with_hint(format!(
                "see `{}`; for the host itself, specify the bridge twice",
                command!("netpipe bridge show", bridge_name)
            )),
        None => Error::not_found(format!("no such link on this host: {name}"))
            .with_hint(format!("see `{}`", command!("netpipe bridge show", bridge_name)))
            .with_hint("for a container, pass --vlan to its `netpipe attach` command"),
    })
}

/// Fails for an attachment's port: its record defines its VLANs, so a repair would revert any
/// change.
fn reject_attachment_port(ctx: &Context, port: &IfName) -> Result<()> {
    let filter = AttachmentFilter::HostEnd(port.as_str());
    let attachments = ctx.registry()?.find_attachments(&[filter])?;
    let mut records = attachments.iter();
    match records.find(|record| record.host_ifname.as_ref() == Some(port)) {
        None => Ok(()),
        Some(record) => {
            let AttachmentRecord { owner, link, .. } = record;
            Err(Error::conflict(format!(
                "the port belongs to the attachment `{}` of `{}`",
                owner.ifname, owner.target
            ))
            .with_hint(format!(
                "repeat its command with the new VLAN: {}",
                command!(
                    "netpipe attach",
                    owner.target,
                    link,
                    "… --ifname",
                    owner.ifname,
                    "--vlan N --exact"
                )
            )))
        }
    }
}

/// Fails for a tunnel whose record defines an access VLAN, because a repair would revert any
/// change.
fn reject_access_vlan_tunnel(ctx: &Context, port: &IfName) -> Result<()> {
    let record = ctx.registry()?.tunnel(port)?;
    match record.filter(|record| record.vlan.is_some()) {
        None => Ok(()),
        Some(_) => {
            Err(Error::conflict(format!("the port is the tunnel `{port}`, which has a VLAN"))
                .with_hint(
                    "repeat `netpipe tunnel add` with another --vlan or --trunk, and --exact",
                ))
        }
    }
}

#[derive(Debug)]
pub struct VlanListEntry {
    pub bridge: Link,
    pub member: PortVlanMembership,
    pub attachment: Option<AttachmentRecord>,
}

/// Lists the port VLANs of one bridge, or of all bridges with VLAN filtering.
pub fn list(ctx: &Context, bridge: Option<&IfName>) -> Result<Vec<VlanListEntry>> {
    let mut netlink = ctx.open_host_netlink()?;
    let bridges: HashMap<u32, Link> = match bridge {
        Some(name) => {
            let linux_bridge = linux_bridge::require_bridge(ctx, name)?;
            if !linux_bridge.link.vlan_filtering {
                ctx.warn(format!("`{name}` has VLAN filtering off"));
            }
            [(linux_bridge.link.index, linux_bridge.link)].into()
        }
        None => {
            let links = links::list(&mut netlink)?;
            let filtering_bridges = links.into_iter().filter(|link| link.vlan_filtering);
            filtering_bridges.map(|link| (link.index, link)).collect()
        }
    };

    // Index the attachments by the host's end of their veth pair, which is their port's name.
    let attachments = ctx.registry()?.attachments()?;
    let key_by_host_end = |record: AttachmentRecord| {
        let host_end = record.host_ifname.as_ref()?.to_string();
        Some((host_end, record))
    };
    let mut records: HashMap<_, _> =
        attachments.records.into_iter().filter_map(key_by_host_end).collect();

    let mut entries = Vec::new();
    for member in list_vlan_memberships(&mut netlink)? {
        let Some(bridge) = bridges.get(&member.bridge).cloned() else {
            continue;
        };
        let record = records.remove(&member.name);
        let attachment = record.filter(|record| record.link.as_str() == bridge.name);
        entries.push(VlanListEntry { bridge, member, attachment });
    }

    entries.sort_by_key(|entry| {
        (entry.member.bridge, !entry.member.is_bridge_itself(), entry.member.index)
    });
    Ok(entries)
}

/// Lists the bridge ports that netpipe restores after a reboot and whose VLANs `vlan add` may set,
/// as pairs of bridge and port. A recorded bridge counts as a port of itself.
fn list_ports_restored_after_reboot(ctx: &Context) -> Result<Vec<(IfName, IfName)>> {
    let registry = ctx.registry()?;
    let mut ports = Vec::new();
    // Tunnels, except those with an access VLAN, which `vlan add` refuses.
    for tunnel in registry.tunnels()? {
        if let Some(bridge) = tunnel.bridge
            && tunnel.vlan.is_none()
        {
            ports.push((bridge, tunnel.name));
        }
    }

    // NICs from `bridge port add`.
    let nics = registry.list_records::<NicPortRecord>(&keys::host_nic_ports_prefix(&ctx.host))?;
    for record in nics.into_iter().flatten() {
        ports.push((record.bridge, record.nic));
    }

    // Ports from `bridge add --port`, and the recorded bridges themselves.
    let bridges = registry.list_records(&keys::one_host_bridges_prefix(&ctx.host))?;
    for BridgeRecord { name, config, .. } in bridges.into_iter().flatten() {
        let Some(config) = config else { continue };
        for port in config.ports {
            ports.push((name.clone(), port));
        }
        ports.push((name.clone(), name));
    }
    Ok(ports)
}

/// Lists the VLANs that a reboot would erase, by bridge and port: the unrecorded VLANs of the ports
/// that netpipe restores.
pub fn list_unrecorded_port_vlans(ctx: &Context) -> Result<Vec<(IfName, IfName, PortVlans)>> {
    let ports = list_ports_restored_after_reboot(ctx)?;
    if ports.is_empty() {
        return Ok(Vec::new());
    }
    let netlink = &mut ctx.open_host_netlink()?;
    let memberships = list_vlan_memberships(netlink)?.into_iter();
    let vlans_by_link: HashMap<_, _> = memberships.map(|port| (port.index, port.vlans)).collect();

    let mut unrecorded = Vec::new();
    for (bridge, port) in ports {
        let filtering_bridge = links::find(netlink, &bridge)?.filter(|link| link.vlan_filtering);
        let (Some(master), Some(link)) = (filtering_bridge, links::find(netlink, &port)?) else {
            continue;
        };

        // Take the kernel's VLANs, minus the recorded ones and the bridge's default VLAN, which a
        // new port gets anyway.
        let mut vlans = vlans_by_link.get(&link.index).cloned().unwrap_or_default();
        let recorded = read_recorded_edits_of_port(ctx, &bridge, &port)?;
        vlans.remove(&recorded.added.all_vlans());
        vlans.remove(&master.default_pvid.into_iter().collect());
        if !vlans.is_empty() {
            unrecorded.push((bridge, port, vlans));
        }
    }
    Ok(unrecorded)
}
