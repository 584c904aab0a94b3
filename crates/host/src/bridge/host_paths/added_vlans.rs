//! Notes the memberships that netpipe adds for the host when a foreign bridge filters, to remove exactly those later.
//!
//! The kernel does not show who added a VLAN. The note is a file in the state directory, written before the change.
//! It counts until a new first attachment starts filtering, and its ports only for the link that it was written for.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::bridge::{bridge_record, ownership};
use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_plan::{Step, VlanStep};
use netpipe_spec::{IfName, VlanSet};
use netpipe_sys::bridge_vlan::PortVlanMembership;
use netpipe_sys::link::Link;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VlansAutoAddedForHost {
    boot_id: String,
    host_cookie: u64,
    bridge_index: u32,
    /// The bridge itself counts as a port.
    by_port: BTreeMap<String, VlanSet>,
    /// All VLANs that were added, also to earlier links of this name.
    pub(super) needed_by_host: VlanSet,
}

impl VlansAutoAddedForHost {
    /// A damaged note counts as empty, which leaves the VLANs in place.
    pub(super) fn read(ctx: &Context, bridge: &Link) -> Result<Self> {
        let empty = Self {
            boot_id: ctx.boot_id()?.to_owned(),
            host_cookie: ctx.host_cookie,
            bridge_index: bridge.index,
            by_port: BTreeMap::new(),
            needed_by_host: VlanSet::default(),
        };
        let path = added_vlans_state_dir(ctx).join(&bridge.name);
        let content = file::none_if_not_found(fs::read(&path)).or_file_error("read", &path)?;
        let note = content.and_then(|content| serde_json::from_slice::<Self>(&content).ok());
        let Some(note) = note else {
            return Ok(empty);
        };
        if note.boot_id == empty.boot_id
            && note.host_cookie == empty.host_cookie
            && note.bridge_index == empty.bridge_index
        {
            return Ok(note);
        }
        Ok(Self { needed_by_host: note.needed_by_host, ..empty })
    }

    /// Leaves out the VLANs that the user has since asked for with `vlan add`.
    pub(crate) fn read_auto_added_vlans_not_in_record(
        ctx: &Context,
        bridge: &Link,
    ) -> Result<Self> {
        let mut note = Self::read(ctx, bridge)?;
        let record = bridge_record::find(ctx, &bridge.name.parse()?)?;
        for recorded in record.iter().flat_map(|record| &record.port_vlans) {
            if let Some(vlans) = note.by_port.get_mut(recorded.port.as_str()) {
                vlans.remove_all(&recorded.edits.added.all_vlans());
            }
        }
        Ok(note)
    }

    /// Takes the added VLANs out of `memberships`, and returns the steps that do the same in the kernel.
    pub(crate) fn plan_removal(&self, memberships: &mut [PortVlanMembership]) -> Result<Vec<Step>> {
        let mut steps = Vec::new();
        for member in memberships {
            let before = member.vlans.clone();
            if member.bridge == self.bridge_index
                && let Some(added) = self.by_port.get(&member.name)
            {
                member.vlans.remove(added);
            }
            if member.vlans != before {
                steps.push(Step::Vlan(VlanStep::SetPortVlans {
                    port: member.name.parse()?,
                    is_bridge_itself: member.is_bridge_itself(),
                    desired: member.vlans.clone(),
                    before,
                }));
            }
        }
        Ok(steps)
    }

    fn write(&self, ctx: &Context, bridge: &Link) -> Result<()> {
        let directory = added_vlans_state_dir(ctx);
        file::create_private_dir(&directory).or_file_error("create", &directory)?;
        let path = directory.join(&bridge.name);
        let content = serde_json::json!(self).to_string();
        file::write_atomically(
            &path,
            content.as_bytes(),
            FileMode::Exact(0o600),
            Durability::Synced,
        )
    }
}

/// Notes what `steps` are about to add. The caller holds the bridge's lock.
pub(super) fn save_vlans_about_to_be_added(
    ctx: &Context,
    bridge: &Link,
    steps: &[Step],
) -> Result<()> {
    if !ownership::may_write_state_files(ctx) {
        return Ok(());
    }

    let old_note = VlansAutoAddedForHost::read(ctx, bridge)?;
    let mut note = old_note.clone();
    if !is_filtering_for_attachments(ctx, &bridge.name.parse()?)? {
        note.by_port.clear();
        note.needed_by_host = VlanSet::default();
    }
    for step in steps {
        if let Step::Vlan(VlanStep::SetPortVlans { port, desired, before, .. }) = step {
            let added = desired.all_vlans().without(&before.all_vlans());
            let noted = note.by_port.entry(port.to_string()).or_default();
            noted.insert_all(&added);
            note.needed_by_host.insert_all(&added);
        }
    }

    // A full disk must not keep the host from its VLANs.
    if note != old_note
        && let Err(error) = note.write(ctx, bridge)
    {
        let name = &bridge.name;
        ctx.warn_once(format!("cannot note the VLANs added to `{name}`: {error}"));
    }
    Ok(())
}

/// Returns whether an attachment's `--vlan-filtering` is why the bridge filters.
pub(crate) fn is_filtering_for_attachments(ctx: &Context, bridge: &IfName) -> Result<bool> {
    let attachments =
        ctx.registry()?.find_attachments_on_link(bridge, |record| record.enabled_vlan_filtering)?;
    Ok(!attachments.is_empty())
}

fn added_vlans_state_dir(ctx: &Context) -> PathBuf {
    ctx.state_dir.join("added-vlans")
}
