//! Lets the other containers on a bridge follow when one container's `--mtu` changes.
//!
//! A Linux bridge without an explicit MTU takes the lowest MTU of its ports, and netpipe gives each
//! new interface the MTU of its bridge. So if `web` is attached to `br0` with `--mtu 1400`, and
//! `db` is attached later without the option, `db` *inherits* 1400 from its *neighbour*. When `web`
//! is then detached, or changed with `--exact`, `db` would be left with an MTU that nobody asked
//! for, and would hold the bridge down too.
//!
//! `NeighbourMtuUpdate` finds such neighbours and changes their MTU along with that of `web`. It
//! leaves alone those whose MTU the user chose. A record's `port_mtu()` is the MTU of its port on
//! the bridge, which can be higher than `mtu`, the MTU in the container.

use crate::change::update::lock_and_update_attachment;
use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_host::bridge::linux_bridge::{self, LinuxBridge};
use netpipe_host::bridge::mtu::find_default_attachment_mtu;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{AttachRequest, IPV6_MIN_MTU, LinkKind};

/// A planned MTU change for the attachments that inherited a bridge's MTU.
pub struct NeighbourMtuUpdate {
    neighbours: Vec<AttachmentRecord>,
    /// The neighbours' new MTU.
    mtu: u32,
}

impl NeighbourMtuUpdate {
    /// Plans the MTU update for changing `record` to match `request`. Returns `None` if no other
    /// attachment on the bridge is affected.
    pub fn plan(
        ctx: &Context,
        request: &AttachRequest,
        record: &AttachmentRecord,
    ) -> Result<Option<Self>> {
        // A request for another link takes the attachment off this bridge, like a detach.
        let requested = if request.link.name == record.link {
            request.mtu.map(|mtu| mtu.0)
        } else {
            None
        };
        Self::plan_for_mtu(ctx, requested, record)
    }

    /// Plans the MTU update for detaching `record`. Returns `None` if no other attachment on the
    /// bridge is affected.
    pub fn plan_for_detach(ctx: &Context, record: &AttachmentRecord) -> Result<Option<Self>> {
        Self::plan_for_mtu(ctx, None, record)
    }

    /// Plans the update for when `record`, whose MTU the user chose, gets the MTU `requested`.
    /// `None` means that the attachment returns to the default MTU or leaves the bridge.
    fn plan_for_mtu(
        ctx: &Context,
        requested: Option<u32>,
        record: &AttachmentRecord,
    ) -> Result<Option<Self>> {
        if record.kind != LinkKind::Bridge
            || !has_user_chosen_mtu(record)
            || requested == Some(record.mtu)
        {
            return Ok(None);
        }

        let old_mtu = record.port_mtu();
        let Some(default_mtu) = find_default_attachment_mtu(ctx, &record.link)? else {
            return Ok(None);
        };
        // If the user's MTU equals the default, the bridge's other attachments would have that MTU
        // anyway, so they need no update.
        if default_mtu == old_mtu {
            return Ok(None);
        }

        // Only touch bridges that netpipe owns: on another bridge, an administrator may have set
        // this MTU explicitly.
        let Some(bridge) =
            linux_bridge::find(ctx, &record.link)?.filter(LinuxBridge::is_owned_by_netpipe)
        else {
            return Ok(None);
        };

        // The ports that did not inherit the MTU keep theirs, and so limit the new one.
        let neighbours = find_inheriting_neighbours(ctx, record)?;
        let other_mtus = list_unchanged_port_mtus(&bridge, record, &neighbours);
        let new_mtu = choose_inherited_mtu(old_mtu, requested.unwrap_or(default_mtu), other_mtus);
        if new_mtu == old_mtu || neighbours.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self {
            neighbours,
            mtu: new_mtu,
        }))
    }

    /// Sets the MTU of the bridge's other attachments, and then runs `change`. Restores the old
    /// MTUs if either fails. The caller must not hold a target lock.
    ///
    /// This order lets a killed command be repeated: the record that `change` edits still has the
    /// old MTU, so the same update is planned again.
    pub fn apply_then_run<T>(
        &self,
        ctx: &Context,
        change: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        self.apply(ctx)
            .and_then(|()| change())
            .map_err(|error| self.roll_back(ctx, error))
    }

    fn apply(&self, ctx: &Context) -> Result<()> {
        for neighbour in &self.neighbours {
            update_inherited_mtu(ctx, &neighbour.owner, neighbour.mtu, self.mtu)?;
        }
        Ok(())
    }

    /// Restores the neighbours' old MTUs. Returns `error`, with a hint for each one that failed.
    fn roll_back(&self, ctx: &Context, mut error: Error) -> Error {
        for AttachmentRecord { owner, mtu, .. } in &self.neighbours {
            if let Err(rollback_error) =
                update_inherited_mtu(&ctx.to_uninterruptible(), owner, self.mtu, *mtu)
            {
                error = error.with_hint(format!(
                    "{owner} may keep the MTU {}: {rollback_error}",
                    self.mtu
                ));
            }
        }
        error
    }

    pub fn to_dry_run_commands(&self) -> Vec<String> {
        let mtu = self.mtu;
        let mut commands = Vec::new();
        for record in &self.neighbours {
            let AttachmentId { target, ifname, .. } = &record.owner;
            if let Some(port) = &record.host_ifname {
                commands.push(command!("ip link set", port, "mtu", mtu).to_string());
            }
            commands.push(
                command!("netpipe exec", target, "ip link set", ifname, "mtu", mtu).to_string(),
            );
        }
        commands
    }
}

/// Returns whether the user chose the MTU. Returns `false` for a record of an earlier release,
/// which does not store that.
fn has_user_chosen_mtu(record: &AttachmentRecord) -> bool {
    record.own_mtu == Some(true)
}

/// Returns whether the MTU is known to be a default, not the user's choice. Returns `false` for a
/// record of an earlier release, which does not store that.
fn has_inherited_mtu(record: &AttachmentRecord) -> bool {
    record.own_mtu == Some(false)
}

/// Returns the attachments on the bridge of `record` that have its port's MTU, although the user
/// did not choose it for them.
fn find_inheriting_neighbours(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Vec<AttachmentRecord>> {
    let mut neighbours = ctx.registry()?.attachments_on_link(&record.link)?;
    neighbours.retain(|neighbour| {
        neighbour.kind == LinkKind::Bridge
            && has_inherited_mtu(neighbour)
            && neighbour.port_mtu() == record.port_mtu()
    });
    Ok(neighbours)
}

/// Returns the MTUs of the bridge's ports, except those of `record` and `neighbours`.
fn list_unchanged_port_mtus(
    bridge: &LinuxBridge,
    record: &AttachmentRecord,
    neighbours: &[AttachmentRecord],
) -> Vec<u32> {
    let changing_ports: Vec<_> = neighbours
        .iter()
        .chain([record])
        .flat_map(|attachment| &attachment.host_ifname)
        .collect();
    let mut mtus = Vec::new();
    for port in &bridge.ports {
        let is_changing = changing_ports.iter().any(|name| name.as_str() == port.name);
        if !is_changing {
            mtus.push(port.mtu);
        }
    }
    mtus
}

/// Changes an inherited MTU from `old` to `new`. Skips an attachment whose MTU another command has
/// changed meanwhile.
fn update_inherited_mtu(ctx: &Context, owner: &AttachmentId, old: u32, new: u32) -> Result<()> {
    let edit = |record: &mut AttachmentRecord| {
        if has_inherited_mtu(record) && record.mtu == old {
            record.mtu = new;
        }
        Ok(())
    };
    lock_and_update_attachment(ctx, owner, edit).map(drop)
}

/// Returns the neighbours' MTU after one port changes from `old` to `new`: the lowest of `new` and
/// the other ports' MTUs.
///
/// The result never drops below 1280 if `old` did not, because the neighbours would lose IPv6.
fn choose_inherited_mtu(old: u32, new: u32, other_ports: impl IntoIterator<Item = u32>) -> u32 {
    let lowest = other_ports.into_iter().fold(new, u32::min);
    if old >= IPV6_MIN_MTU {
        lowest.max(IPV6_MIN_MTU)
    } else {
        lowest
    }
}

#[cfg(test)]
mod tests {
    use super::choose_inherited_mtu;

    #[test]
    fn a_neighbour_follows_the_narrowest_port_but_keeps_ipv6() {
        assert_eq!(choose_inherited_mtu(1400, 9000, []), 9000);
        assert_eq!(choose_inherited_mtu(1400, 9000, [1500, 1450]), 1450);
        assert_eq!(choose_inherited_mtu(1400, 1200, []), 1280);
        assert_eq!(choose_inherited_mtu(1200, 1100, []), 1100);
    }
}
