//! Updates the attachments that have inherited a neighbour's `--mtu`, when that neighbour changes it.
//!
//! A bridge without an MTU of its own has that of its narrowest port, and gives it to each new attachment.

use crate::change::update::lock_and_update_attachment;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::bridge::linux_bridge::{self, LinuxBridge};
use netpipe_host::bridge::mtu::find_default_attachment_mtu;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{AttachRequest, IPV6_MIN_MTU, LinkKind};

pub struct NeighbourMtuUpdate {
    neighbours: Vec<AttachmentRecord>,
    mtu: u32,
}

impl NeighbourMtuUpdate {
    /// Returns none if changing `record` to `request` concerns no neighbour.
    pub fn plan(
        ctx: &Context,
        request: &AttachRequest,
        record: &AttachmentRecord,
    ) -> Result<Option<Self>> {
        let stays = request.link.name == record.link;
        let requested = request.mtu.map(|mtu| mtu.0).filter(|_| stays);
        Self::plan_for_mtu(ctx, requested, record)
    }

    /// The same for the removal of `record`.
    pub fn plan_for_detach(ctx: &Context, record: &AttachmentRecord) -> Result<Option<Self>> {
        Self::plan_for_mtu(ctx, None, record)
    }

    fn plan_for_mtu(
        ctx: &Context,
        requested: Option<u32>,
        record: &AttachmentRecord,
    ) -> Result<Option<Self>> {
        if record.kind != LinkKind::Bridge
            || record.own_mtu != Some(true)
            || requested == Some(record.mtu)
        {
            return Ok(None);
        }
        let inherited = record.port_mtu();
        let Some(default) =
            find_default_attachment_mtu(ctx, &record.link)?.filter(|mtu| *mtu != inherited)
        else {
            return Ok(None);
        };
        // An administrator may have fixed another bridge at this MTU.
        let Some(bridge) =
            linux_bridge::find(ctx, &record.link)?.filter(LinuxBridge::is_owned_by_netpipe)
        else {
            return Ok(None);
        };

        let mut neighbours = ctx.registry()?.attachments_on_link(&record.link)?;
        neighbours.retain(|it| {
            it.kind == LinkKind::Bridge && it.own_mtu == Some(false) && it.port_mtu() == inherited
        });
        let changing = Vec::from_iter(
            neighbours
                .iter()
                .chain([record])
                .flat_map(|it| &it.host_ifname),
        );
        let mut other_ports = bridge.ports;
        other_ports.retain(|port| changing.iter().all(|name| name.as_str() != port.name));

        let others = other_ports.iter().map(|port| port.mtu);
        let mtu = choose_inherited_mtu(inherited, requested.unwrap_or(default), others);
        Ok((mtu != inherited && !neighbours.is_empty()).then_some(Self { neighbours, mtu }))
    }

    /// Resizes the neighbours and then runs `change`: all or nothing. In this order, the repeat of a killed command
    /// still finds the old MTU. The caller holds no lock of a target.
    pub fn apply_then_run<T>(
        &self,
        ctx: &Context,
        change: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let resized = self
            .neighbours
            .iter()
            .try_for_each(|it| update_inherited_mtu(ctx, &it.owner, it.mtu, self.mtu));

        resized.and_then(|()| change()).map_err(|mut error| {
            for AttachmentRecord { owner, mtu, .. } in &self.neighbours {
                if let Err(why) =
                    update_inherited_mtu(&ctx.to_uninterruptible(), owner, self.mtu, *mtu)
                {
                    error =
                        error.with_hint(format!("{owner} may keep the MTU {}: {why}", self.mtu));
                }
            }
            error
        })
    }

    pub fn to_dry_run_commands(&self) -> Vec<String> {
        let mtu = self.mtu;
        let mut commands = Vec::new();
        for record in &self.neighbours {
            let AttachmentId { target, ifname, .. } = &record.owner;
            commands.extend(
                record
                    .host_ifname
                    .iter()
                    .map(|port| format!("ip link set {port} mtu {mtu}")),
            );
            commands.push(format!(
                "netpipe exec {target} ip link set {ifname} mtu {mtu}"
            ));
        }
        commands
    }
}

/// Leaves an attachment alone that another command has changed meanwhile.
fn update_inherited_mtu(ctx: &Context, owner: &AttachmentId, old: u32, new: u32) -> Result<()> {
    let edit = |record: &mut AttachmentRecord| {
        if record.own_mtu == Some(false) && record.mtu == old {
            record.mtu = new;
        }
        Ok(())
    };
    lock_and_update_attachment(ctx, owner, edit).map(drop)
}

/// The bridge's MTU after one port has gone from `old` to `new`, but none that would cost a neighbour its IPv6.
fn choose_inherited_mtu(old: u32, new: u32, other_ports: impl IntoIterator<Item = u32>) -> u32 {
    let narrowest = other_ports.into_iter().fold(new, u32::min);
    if old >= IPV6_MIN_MTU {
        narrowest.max(IPV6_MIN_MTU)
    } else {
        narrowest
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
