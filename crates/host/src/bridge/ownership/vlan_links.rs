//! Recognises a missing foreign VLAN link. It may have had any name, and the kernel allows only one link
//! for a VLAN of a NIC, so one under netpipe's name would keep it from returning. A symbolic link
//! beside the notes leads from the VLAN to the note of its last link.

use std::collections::HashMap;
use std::path::PathBuf;
use std::{fs, iter};

use super::{
    UnavailableForeignLink, find_awaited_link_if_foreign_and_down,
    find_awaited_link_if_saved_as_foreign, find_awaited_link_or_release_its_name,
    is_link_saved_as_foreign, may_write_state_files, note_dir, read_owner, save_link_owner_or_warn,
};
use netpipe_base::{Result, ResultExt as _, file};
use netpipe_context::{Context, links};
use netpipe_lookup::nic::{NicVlan, ParentNic, format_vlan_ifname};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, VlanId, VlanProtocol};
use netpipe_sys::link::Link;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct VlanOnLink {
    lower: String,
    id: VlanId,
    protocol: VlanProtocol,
}

impl VlanOnLink {
    pub(super) fn from_link(link: &Link, links_by_index: &HashMap<u32, &Link>) -> Option<Self> {
        let (id, protocol) = link.vlan.filter(|_| !link.peer_in_other_netns)?;
        Some(Self { lower: links_by_index.get(&link.peer?)?.name.clone(), id, protocol })
    }

    fn from_outer_tag(record: &AttachmentRecord) -> Option<Self> {
        Some(Self {
            id: record.nic.as_ref()?.svlan?,
            lower: record.link.to_string(),
            protocol: VlanProtocol::Dot1ad,
        })
    }

    /// No link's name has a space, so this is no note's path.
    fn symlink_path(&self, ctx: &Context) -> PathBuf {
        note_dir(ctx).join(format!("{} {} {}", self.lower, self.id, self.protocol))
    }

    /// Returns the name that the link had while it was foreign, or else the one that netpipe gives it.
    fn read_last_name(&self, ctx: &Context) -> Result<IfName> {
        let path = self.symlink_path(ctx);
        let target = file::none_if_not_found(fs::read_link(&path)).or_file_error("read", &path)?;
        match target.and_then(|target| target.to_str()?.parse().ok()) {
            Some(name) if is_link_saved_as_foreign(ctx, &name)? => Ok(name),
            _ => format_vlan_ifname(&self.lower.parse()?, self.id),
        }
    }

    pub(super) fn write_last_name(&self, ctx: &Context, name: &IfName) -> Result<()> {
        let path = self.symlink_path(ctx);
        if fs::read_link(&path).is_ok_and(|target| target.as_os_str() == name.as_str()) {
            return Ok(());
        }
        file::replace_symlink(&path, name.as_str())?;
        file::sync_dir(&note_dir(ctx)).or_file_error("write", &path)
    }

    /// Returns `None` if the name has passed to a link that is something else.
    fn find_name_of_missing_link(&self, ctx: &Context) -> Result<Option<IfName>> {
        let name = self.read_last_name(ctx)?;
        let other_link = links::find(&mut ctx.open_host_netlink()?, &name)?;
        Ok(other_link.is_none().then_some(name))
    }
}

fn list_vlans(nic: &ParentNic) -> impl Iterator<Item = (VlanOnLink, &NicVlan)> {
    let vlan_names = nic.vlans.iter().map(|vlan| vlan.name.to_string());
    let lower_names = iter::once(nic.link.name.clone()).chain(vlan_names);
    lower_names.zip(&nic.vlans).map(|(lower, vlan)| {
        let NicVlan { id, protocol, .. } = *vlan;
        (VlanOnLink { lower, id, protocol }, vlan)
    })
}

/// Notes who owns the NIC's VLAN links. Fails if one is missing and still awaited.
pub(super) fn save_vlan_link_owners_or_reject_awaited(
    ctx: &Context,
    nic: &ParentNic,
) -> Result<()> {
    for (vlan, state) in list_vlans(nic) {
        if let Some(link) = &state.existing_link {
            if may_write_state_files(ctx)
                && let Some(owner) = read_owner(ctx, link)?
            {
                save_link_owner_or_warn(ctx, &state.name, owner, Some(&vlan));
            }
        } else if let Some(name) = vlan.find_name_of_missing_link(ctx)?
            && find_awaited_link_or_release_its_name(ctx, &name)?.is_some()
        {
            return Err(UnavailableForeignLink::Missing(name).to_error());
        }
    }
    Ok(())
}

/// Returns the wait for the outermost of the NIC's VLAN links that is foreign, and missing or down.
pub fn find_missing_or_down_foreign_vlan_link(
    ctx: &Context,
    nic: &ParentNic,
) -> Result<Option<UnavailableForeignLink>> {
    for (vlan, state) in list_vlans(nic) {
        let awaited = if let Some(link) = &state.existing_link {
            find_awaited_link_if_foreign_and_down(ctx, link)?
        } else if let Some(name) = vlan.find_name_of_missing_link(ctx)? {
            find_awaited_link_if_saved_as_foreign(ctx, &name)?
        } else {
            None
        };
        if awaited.is_some() {
            return Ok(awaited);
        }
    }
    Ok(None)
}

/// Returns the name of a QinQ attachment's outer VLAN link, which its record lacks.
pub fn find_outer_vlan_name(ctx: &Context, record: &AttachmentRecord) -> Result<Option<IfName>> {
    let vlan = VlanOnLink::from_outer_tag(record);
    vlan.map(|vlan| vlan.read_last_name(ctx)).transpose()
}

/// The store's index of links' users has only the inner VLAN link of a QinQ attachment.
pub(super) fn list_outer_vlans(ctx: &Context) -> Result<Vec<VlanOnLink>> {
    let records = ctx.registry()?.attachments()?.records;
    Ok(records.iter().filter_map(VlanOnLink::from_outer_tag).collect())
}

pub(super) fn is_outer_qinq_link_used_by_attachment(ctx: &Context, name: &IfName) -> Result<bool> {
    for vlan in list_outer_vlans(ctx)? {
        if vlan.read_last_name(ctx)? == *name {
            return Ok(true);
        }
    }
    Ok(false)
}
