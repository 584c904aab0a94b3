//! Decides whether a bridge or VLAN link is netpipe's. Any other is *foreign*: netpipe uses it, but
//! never creates it again or sets it up, because that would get in the way of its own manager.
//!
//! An existing link shows its owner by its mark. A missing one cannot, so each foreign link in use
//! has a file in the state directory. A link that was never seen counts as netpipe's.

mod vlan_links;

use std::collections::{BTreeSet, HashMap};
use std::io::Write as _;
use std::path::PathBuf;
use std::{fmt, fs, io};

use super::{bridge_record, linux_bridge};
use crate::ovs_port_owner::is_netpipe_bridge;
use netpipe_base::{Error, Result, ResultExt as _, command, file};
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_context::{Context, links};
use netpipe_lookup::attach_point::{AttachPoint, RequestedBridge};
use netpipe_lookup::ovs::{OvsBridge, is_openvswitch_or_tun_link};
use netpipe_plan::{HostIpConfigStep, Step};
use netpipe_registry::bridge::{BridgeRecord, RecordedBridgeConfig};
use netpipe_registry::keys;
use netpipe_registry::nic_link::auto_vlan_owner_mark;
use netpipe_registry::port::NicPortRecord;
use netpipe_registry::record::{PERMANENT_BRIDGE_OWNER_MARK, auto_bridge_owner_mark};
use netpipe_spec::{IfName, LinkArg};
use netpipe_sys::link::Link;
use netpipe_sys::ovsdb;
use vlan_links::VlanOnLink;
pub use vlan_links::{find_missing_or_down_foreign_vlan_link, find_outer_vlan_name};

/// The content of the note of a bridge that an engine has requested. Other notes are empty.
const ENGINE_NOTE: &[u8] = b"engine\n";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LinkOwner {
    Netpipe,
    Foreign,
}

/// A foreign link without which a recorded object cannot work.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum UnavailableForeignLink {
    Missing(IfName),
    Down(IfName),
}

impl fmt::Display for UnavailableForeignLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, state) = match self {
            Self::Missing(name) => (name, "missing"),
            Self::Down(name) => (name, "down"),
        };
        write!(f, "it waits for `{name}`, which is {state} and not netpipe's")
    }
}

impl UnavailableForeignLink {
    pub fn hint(&self) -> String {
        match self {
            Self::Missing(name) => format!(
                "start `{name}` in the host's network manager; only if nothing will ever create it \
                 again, which could then fail and leave the host offline, free a VLAN link by \
                 detaching its users and running `netpipe gc`, or replace a bridge: {}",
                command!("netpipe bridge add", name)
            ),
            Self::Down(name) => format!("set it up: {}", command!("ip link set", name, "up")),
        }
    }

    pub fn to_error(&self) -> Error {
        Error::conflict(self.to_string()).with_hint(self.hint())
    }
}

/// Returns whether somebody else has created this Linux bridge or VLAN link. A link that a killed
/// command has left without its mark is netpipe's.
pub fn is_foreign(ctx: &Context, link: &Link) -> Result<bool> {
    if link.alias.is_some() {
        return Ok(!links::has_owner_mark(link));
    }
    if let Ok(name) = link.name.parse()
        && linux_bridge::is_half_created(ctx, link, &name)
    {
        return Ok(false);
    }
    if link.group == 0 {
        return Ok(true);
    }

    let store = Some(ctx.store_id()?);
    let marks = [auto_bridge_owner_mark(store), auto_vlan_owner_mark(store)];
    let is_being_created = |mark: &String| link.is_own_link_still_lacking_alias(Some(mark));
    Ok(!marks.iter().any(is_being_created))
}

/// Returns the wait for the link `name`, which is missing and has a user, if it was foreign.
pub fn find_awaited_link_if_saved_as_foreign(
    ctx: &Context,
    name: &IfName,
) -> Result<Option<UnavailableForeignLink>> {
    Ok(is_link_saved_as_foreign(ctx, name)?.then(|| UnavailableForeignLink::Missing(name.clone())))
}

/// Returns the wait for a Linux bridge or VLAN link, if it is foreign and down.
pub fn find_awaited_link_if_foreign_and_down(
    ctx: &Context,
    link: &Link,
) -> Result<Option<UnavailableForeignLink>> {
    if link.up || !was_created_by_others(ctx, link)? {
        return Ok(None);
    }
    Ok(Some(UnavailableForeignLink::Down(link.name.parse()?)))
}

/// Like [`is_foreign`], but also right for a bridge from `bridge add`. A repair marks that even if a
/// network manager has created it, and a killed command leaves it unmarked with the recorded MAC.
fn was_created_by_others(ctx: &Context, link: &Link) -> Result<bool> {
    let Ok(name) = link.name.parse() else {
        return is_foreign(ctx, link);
    };
    if link.alias.as_deref() == Some(PERMANENT_BRIDGE_OWNER_MARK) {
        return is_link_saved_as_foreign(ctx, &name);
    }
    if !is_foreign(ctx, link)? {
        return Ok(false);
    }
    if link.alias.is_some() || is_link_saved_as_foreign(ctx, &name)? {
        return Ok(true);
    }
    let recorded_mac = find_recorded_options(ctx, &name)?.and_then(|config| config.mac);
    Ok(recorded_mac.is_none() || recorded_mac != link.mac)
}

/// Returns the wait for the bridge `name`, which has a user. Open vSwitch forwards whether or not
/// its bridge's link is up.
pub fn find_missing_or_down_foreign_bridge(
    ctx: &Context,
    name: &IfName,
) -> Result<Option<UnavailableForeignLink>> {
    match links::find(&mut ctx.open_host_netlink()?, name)? {
        None => find_awaited_link_if_saved_as_foreign(ctx, name),
        Some(link) if link.is_bridge() => find_awaited_link_if_foreign_and_down(ctx, &link),
        Some(_) => Ok(None),
    }
}

/// Returns the wait for a bridge from `bridge add` that a network manager has since taken over.
pub fn find_unavailable_bridge_taken_by_manager(
    ctx: &Context,
    name: &IfName,
) -> Result<Option<UnavailableForeignLink>> {
    let awaited = find_missing_or_down_foreign_bridge(ctx, name)?;
    if awaited.is_none() || find_recorded_options(ctx, name)?.is_none() {
        return Ok(None);
    }
    // An unmarked bridge that a repair would not adopt is a clash of names, which no wait ends.
    let link = links::find(&mut ctx.open_host_netlink()?, name)?;
    let is_clash = link.is_some_and(|link| !links::has_owner_mark(&link))
        && !bridge_record::bridge_has_taken_over_nic_addresses(ctx, name)?;
    Ok(awaited.filter(|_| !is_clash))
}

/// Returns the wait for the bridge of a NIC port. A NIC whose addresses are gone with the bridge
/// gets them back instead, unless a network manager has taken that bridge over.
pub fn find_unavailable_foreign_bridge_of_port(
    ctx: &Context,
    port: &NicPortRecord,
) -> Result<Option<UnavailableForeignLink>> {
    if port.moved.is_some() {
        return find_unavailable_bridge_taken_by_manager(ctx, &port.bridge);
    }
    let awaited = find_missing_or_down_foreign_bridge(ctx, &port.bridge)?;
    Ok(awaited.filter(|awaited| matches!(awaited, UnavailableForeignLink::Missing(_))))
}

fn find_recorded_options(ctx: &Context, name: &IfName) -> Result<Option<RecordedBridgeConfig>> {
    Ok(bridge_record::find(ctx, name)?.and_then(|record| record.config))
}

/// Makes the bridge netpipe's, until somebody else creates it again.
pub(super) fn save_bridge_as_owned_by_netpipe(ctx: &Context, name: &IfName) {
    save_link_owner_unless_read_only(ctx, name, LinkOwner::Netpipe);
}

/// Fails if the missing link `name` is still awaited. Otherwise the name is free for netpipe.
pub fn claim_link_name_unless_foreign_awaited(ctx: &Context, name: &IfName) -> Result<()> {
    match find_awaited_link_or_release_its_name(ctx, name)? {
        Some(awaited) => Err(awaited.to_error()),
        None => Ok(()),
    }
}

fn find_awaited_link_or_release_its_name(
    ctx: &Context,
    name: &IfName,
) -> Result<Option<UnavailableForeignLink>> {
    // An engine's configuration names the link even while none of its containers has a record.
    if let Some(awaited) = find_awaited_link_if_saved_as_foreign(ctx, name)?
        && (ctx.origin.is_from_engine()
            || was_saved_as_foreign_for_container_engine(ctx, name)?
            || ctx.registry()?.is_link_used_by_attachment(name)?
            || list_links_in_non_attachment_records(ctx)?.contains(name)
            || vlan_links::is_outer_qinq_link_used_by_attachment(ctx, name)?)
    {
        return Ok(Some(awaited));
    }
    save_link_owner_unless_read_only(ctx, name, LinkOwner::Netpipe);
    Ok(None)
}

/// Notes who owns the links of `attach_point`. Fails if using it would create an awaited link.
pub fn save_link_owners_or_reject_if_awaited(
    ctx: &Context,
    attach_point: &AttachPoint,
) -> Result<()> {
    match attach_point {
        AttachPoint::Bridge(RequestedBridge::Missing(name)) => {
            claim_link_name_unless_foreign_awaited(ctx, name)
        }
        AttachPoint::Bridge(RequestedBridge::Existing(link)) => {
            detect_and_save_link_owner(ctx, link)
        }
        AttachPoint::Ovs(bridge) => save_ovs_bridge_owner_or_reject_awaited(ctx, bridge),
        AttachPoint::OnNic(nic) => vlan_links::save_vlan_link_owners_or_reject_awaited(ctx, nic),
        AttachPoint::Nic(..)
        | AttachPoint::Router(_)
        | AttachPoint::Nothing
        | AttachPoint::Veth => Ok(()),
    }
}

pub fn save_ovs_bridge_owner_or_reject_awaited(ctx: &Context, bridge: &OvsBridge) -> Result<()> {
    let Some(row) = &bridge.row else {
        return claim_link_name_unless_foreign_awaited(ctx, &bridge.name);
    };
    save_link_owner_unless_read_only(ctx, &bridge.name, owner_of_ovs_bridge(row));
    Ok(())
}

/// Notes who owns the bridge `name`, which is about to get a user. Returns the wait if it is missing
/// and must not be created.
pub fn save_bridge_owner_or_return_awaited(
    ctx: &Context,
    name: &IfName,
) -> Result<Option<UnavailableForeignLink>> {
    match links::find(&mut ctx.open_host_netlink()?, name)? {
        Some(link) => detect_and_save_link_owner(ctx, &link).map(|()| None),
        None => find_awaited_link_or_release_its_name(ctx, name),
    }
}

/// Like [`save_bridge_owner_or_return_awaited`], but fails instead of returning the wait.
pub fn save_bridge_owner_or_reject_awaited(ctx: &Context, name: &IfName) -> Result<()> {
    save_bridge_owner_or_return_awaited(ctx, name)?
        .map_or(Ok(()), |awaited| Err(awaited.to_error()))
}

pub fn detect_and_save_link_owner(ctx: &Context, link: &Link) -> Result<()> {
    if let (Ok(name), Some(owner)) = (link.name.parse(), read_owner(ctx, link)?) {
        save_link_owner_unless_read_only(ctx, &name, owner);
    }
    Ok(())
}

/// Notes who owns the bridge that an engine's new network names, if there is one.
pub fn save_bridge_owner_if_it_exists(ctx: &Context, name: &IfName) -> Result<()> {
    match links::find(&mut ctx.open_host_netlink()?, name)? {
        Some(link) if link.vlan.is_none() => detect_and_save_link_owner(ctx, &link),
        _ => Ok(()),
    }
}

/// Notes the owners of all links in use. This covers the records of earlier releases, of a
/// backup, and of other hosts' networks.
pub fn save_owners_of_links_in_use(ctx: &Context) -> Result<()> {
    let host_links = links::list(&mut ctx.open_host_netlink()?)?;
    let candidates: Vec<_> = host_links
        .iter()
        .filter(|link| link.is_bridge() || link.vlan.is_some() || is_openvswitch_or_tun_link(link))
        .collect();
    if candidates.is_empty() {
        return Ok(());
    }

    let unindexed_links = list_links_in_non_attachment_records(ctx)?;
    let mut outer_vlans = Vec::new();
    if candidates.iter().any(|link| link.vlan.is_some()) {
        outer_vlans = vlan_links::list_outer_vlans(ctx)?;
    }
    let links_by_index: HashMap<_, _> = host_links.iter().map(|link| (link.index, link)).collect();
    for link in candidates {
        let Ok(name) = link.name.parse() else {
            continue;
        };
        let vlan = VlanOnLink::from_link(link, &links_by_index);
        let is_used = unindexed_links.contains(&name)
            || vlan.as_ref().is_some_and(|vlan| outer_vlans.contains(vlan))
            || ctx.registry()?.is_link_used_by_attachment(&name)?;
        if is_used && let Some(owner) = read_owner(ctx, link)? {
            save_link_owner_or_warn(ctx, &name, owner, vlan.as_ref());
        }
    }
    Ok(())
}

/// Forgets the foreign links that are missing and have no user, except bridges that an engine has used.
pub fn delete_owner_files_of_unused_missing_links(ctx: &Context) -> Result<()> {
    let directory = note_dir(ctx);
    let entries = file::none_if_not_found(fs::read_dir(&directory));
    let entries = entries.or_file_error("read", &directory)?;
    let entries: Vec<_> = entries.into_iter().flatten().flatten().collect();
    for entry in &entries {
        if let Ok(name) = entry.file_name().to_string_lossy().parse()
            && links::find(&mut ctx.open_host_netlink()?, &name)?.is_none()
        {
            find_awaited_link_or_release_its_name(ctx, &name)?;
        }
    }

    // A VLAN's symbolic link goes with the note that it leads to.
    for path in entries.iter().map(fs::DirEntry::path) {
        if may_write_state_files(ctx) && path.is_symlink() && !path.exists() {
            file::remove_if_exists(&path)?;
        }
    }
    Ok(())
}

/// Sets down those of netpipe's `ports` that have lost their `bridge`, because the frames of a
/// link outside any bridge go to the host itself. The repair sets them up again.
pub fn set_ports_of_vanished_bridge_down(
    ctx: &Context,
    bridge: &IfName,
    ports: &[IfName],
) -> Result<()> {
    let _lock = ctx.lock_bridge(bridge)?;
    let mut netlink = ctx.open_host_netlink()?;
    if links::find(&mut netlink, bridge)?.is_some() {
        return Ok(());
    }

    let mut steps = Vec::new();
    for name in ports {
        let is_loose =
            |link: Link| link.up && link.master.is_none() && links::has_owner_mark(&link);
        if links::find(&mut netlink, name)?.is_some_and(is_loose) {
            let name = name.clone();
            steps.push(Step::Lan(HostIpConfigStep::SetAdmin { name, up: false }));
        }
    }
    run_steps_or_roll_back(ctx, &mut netlink, &steps)
}

/// Returns `None` for a link that netpipe never creates, and if Open vSwitch does not answer.
fn read_owner(ctx: &Context, link: &Link) -> Result<Option<LinkOwner>> {
    if link.is_bridge() || link.vlan.is_some() {
        return Ok(Some(if was_created_by_others(ctx, link)? {
            LinkOwner::Foreign
        } else {
            LinkOwner::Netpipe
        }));
    }
    if !is_openvswitch_or_tun_link(link) || !ctx.has_ovs() {
        return Ok(None);
    }

    let answer = ctx
        .connect_ovsdb()
        .and_then(|mut client| ovsdb::query_bridge_and_datapaths(&mut client, &link.name));
    let row = answer.ok().and_then(|answer| answer.bridge);
    Ok(row.as_ref().map(owner_of_ovs_bridge))
}

fn owner_of_ovs_bridge(row: &ovsdb::OvsBridgeRow) -> LinkOwner {
    if is_netpipe_bridge(row) { LinkOwner::Netpipe } else { LinkOwner::Foreign }
}

/// Lists the links that this host's records name, apart from those of attachments.
fn list_links_in_non_attachment_records(ctx: &Context) -> Result<BTreeSet<IfName>> {
    let registry = ctx.registry()?;
    let mut names = BTreeSet::new();

    let bridges =
        registry.list_records::<BridgeRecord>(&keys::one_host_bridges_prefix(&ctx.host))?;
    let bridges = bridges.into_iter().flatten();
    names.extend(bridges.filter_map(|bridge| bridge.config.map(|_| bridge.name)));
    let tunnels = registry.list_tunnels_with_decode_errors()?.into_iter().flatten();
    names.extend(tunnels.filter_map(|tunnel| tunnel.bridge));
    let networks = registry.list_decodable_networks()?.into_iter();
    names.extend(networks.filter_map(|(_, spec)| spec.bridge));
    let ports = registry.list_records::<NicPortRecord>(&keys::host_nic_ports_prefix(&ctx.host))?;
    names.extend(ports.into_iter().flatten().map(|port| port.bridge));
    let services = registry.list_compose_records()?.into_iter().flatten();
    names.extend(services.filter_map(|service| Some(service.bridge?.name)));
    for network in registry.docker_networks()? {
        if let Ok(LinkArg::Link(spec)) = network.link_arg() {
            names.insert(spec.name);
        }
    }
    Ok(names)
}

fn is_link_saved_as_foreign(ctx: &Context, name: &IfName) -> Result<bool> {
    let path = note_dir(ctx).join(name.as_str());
    path.try_exists().or_file_error("read", &path)
}

fn was_saved_as_foreign_for_container_engine(ctx: &Context, name: &IfName) -> Result<bool> {
    let path = note_dir(ctx).join(name.as_str());
    let content = file::none_if_not_found(fs::read(&path)).or_file_error("read", &path)?;
    Ok(content.is_some_and(|content| content == ENGINE_NOTE))
}

fn note_dir(ctx: &Context) -> PathBuf {
    ctx.state_dir.join("foreign-links")
}

/// False in a dry run or a comparison.
pub(super) fn may_write_state_files(ctx: &Context) -> bool {
    !ctx.records.purpose().is_read_only() && !netpipe_exec::dry_run::is_enabled()
}

fn save_link_owner_unless_read_only(ctx: &Context, name: &IfName, owner: LinkOwner) {
    if may_write_state_files(ctx) {
        save_link_owner_or_warn(ctx, name, owner, None);
    }
}

/// A full disk must not keep a container from its link.
fn save_link_owner_or_warn(
    ctx: &Context,
    name: &IfName,
    owner: LinkOwner,
    vlan: Option<&VlanOnLink>,
) {
    // An engine's note lasts until `bridge add`, which a VLAN link does not have.
    let content = if ctx.origin.is_from_engine() && vlan.is_none() { ENGINE_NOTE } else { &[] };
    let mut result = write_or_delete_foreign_link_file(ctx, name, owner, content)
        .or_file_error("write", &note_dir(ctx));
    if let (Some(vlan), LinkOwner::Foreign) = (vlan, owner) {
        result = result.and_then(|()| vlan.write_last_name(ctx, name));
    }
    if let Err(error) = result {
        ctx.warn_once(format!("cannot note who created `{name}`: {error}"));
    }
}

fn write_or_delete_foreign_link_file(
    ctx: &Context,
    name: &IfName,
    owner: LinkOwner,
    content: &[u8],
) -> io::Result<()> {
    let directory = note_dir(ctx);
    let path = directory.join(name.as_str());
    match (owner, fs::metadata(&path).ok()) {
        (LinkOwner::Foreign, Some(note)) if content.is_empty() || note.len() > 0 => return Ok(()),
        (LinkOwner::Netpipe, None) => return Ok(()),
        (LinkOwner::Foreign, _) => {
            file::create_private_dir(&directory)?;
            let mut note = file::private_open_options().write(true).create(true).open(&path)?;
            note.write_all(content)?;
            note.sync_data()?;
        }
        (LinkOwner::Netpipe, Some(_)) => drop(file::none_if_not_found(fs::remove_file(&path))?),
    }
    file::sync_dir(&directory)
}
