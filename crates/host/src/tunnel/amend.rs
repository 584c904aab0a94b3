//! Changes the peers and the VLANs of an existing tunnel.

use super::{
    TunnelAddOutcome, key_conflict, lock_bridge_if_any, mtu, ovs_tunnel, port_mtu, reconcile,
    validate,
};
use crate::bridge::{loop_detection, repair};
use crate::lifecycle::WriteFirewallGuardsFn;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::undo::{keep_or_roll_back_steps, run_steps_or_roll_back};
use netpipe_exec::{Executor, fault_injection};
use netpipe_plan::{Step, TunnelStep, tunnel as plan};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelSpec, VlanEdits};

/// The record with the request's further peers and VLANs.
pub fn with_requested_peers_and_vlans(record: &TunnelRecord, spec: &TunnelSpec) -> TunnelRecord {
    let mut after = record.clone();
    for host in spec.remotes() {
        if !after.has_remote(host) {
            after.peers.push(host);
        }
    }
    // A port of Open vSwitch without a list carries every VLAN, tagged.
    if !record.ovs
        || record.vlans.no_default
        || spec.vlans.no_default
        || !spec.vlans.added.untagged.is_empty()
    {
        after.vlans = record.vlans.merged_with(&spec.vlans);
    }
    after
}

/// A checked change of a tunnel.
pub struct PeerAndVlanChange {
    before: TunnelRecord,
    /// The peers and VLANs that the tunnel loses unless it keeps them: the recorded ones, and any that
    /// the command names.
    pub outdated: TunnelRecord,
    after: TunnelRecord,
    warnings: Vec<String>,
}

impl PeerAndVlanChange {
    pub fn new(ctx: &Context, before: &TunnelRecord, mut after: TunnelRecord) -> Result<Self> {
        let netlink = &mut ctx.open_host_netlink()?;
        let mut warnings = validate::check_peers_and_vlans(ctx, netlink, Some(before), &after)?;
        warnings.extend(mtu::fit_record_to_path_mtu(
            ctx, netlink, before, &mut after,
        )?);
        Ok(Self {
            before: before.clone(),
            outdated: before.clone(),
            after: reconcile::record_with_current_boot_and_local_ip(ctx, netlink, &after)?,
            warnings,
        })
    }

    pub fn plan_steps(&self, ctx: &Context) -> Result<Vec<Step>> {
        let rest = reconcile::plan_converge_to_record(
            ctx,
            &mut ctx.open_host_netlink()?,
            &self.outdated,
            &self.after,
        )?;
        Ok([self.plan_peer_removals(ctx), rest].concat())
    }

    fn plan_peer_removals(&self, ctx: &Context) -> Vec<Step> {
        let Self {
            outdated, after, ..
        } = self;
        if outdated.is_mesh() {
            let gone = outdated
                .per_link_records()
                .into_iter()
                .filter(|link| !after.has_link(link.name.as_str()));
            let delete = |link| {
                if after.ovs {
                    ovs_tunnel::plan_port_deletion(ctx, &link)
                } else {
                    plan::delete_link_step(&link)
                }
            };
            return gone.map(delete).collect();
        }
        let gone = outdated
            .peers
            .iter()
            .filter(|host| !after.peers.contains(host));
        let name = || after.name.clone();
        gone.map(|&host| Step::Tunnel(TunnelStep::DelPeer { name: name(), host }))
            .collect()
    }

    /// Links go before the record changes, and come after it, so a crash leaves none without a record.
    /// The caller holds the locks of the tunnel and its bridge.
    pub(super) fn apply(
        self,
        ctx: &Context,
        write_guards: WriteFirewallGuardsFn,
    ) -> Result<TunnelAddOutcome> {
        let before = &self.before;
        let after = &self.after;
        let registry = ctx.registry()?;
        let steps = self.plan_steps(ctx)?;
        let (removals, rest) = steps.split_at(self.plan_peer_removals(ctx).len());
        let grows = after.remotes().any(|host| !before.has_remote(host))
            || !after
                .vlans
                .added
                .all_vlans()
                .is_subset(&before.vlans.added.all_vlans());
        let mut netlink = ctx.open_host_netlink()?;
        let mut executor = Executor::new(&mut netlink, None, &ctx.interrupt);
        let mut is_written = false;
        let done = executor.run_steps(removals).and_then(|()| {
            if before != after {
                registry.update_record(before, after)?;
                is_written = true;
                fault_injection::inject_if_due("the record")?;
            }
            write_guards(ctx)?;
            executor.run_steps(rest)?;
            after
                .bridge
                .iter()
                .filter(|_| grows)
                .try_for_each(|bridge| loop_detection::send_probe_and_reject_loop(ctx, bridge))
        });
        let restore = || {
            if is_written {
                registry.update_record(after, before)?;
            }
            // A deletion has no inverse.
            let deletes = |step: &Step| matches!(step, Step::Tunnel(TunnelStep::Del { .. }));
            if removals.is_empty() && !rest.iter().any(deletes) {
                return Ok(());
            }
            let (ctx, netlink) = (&ctx.to_uninterruptible(), &mut ctx.open_host_netlink()?);
            let deleted = reconcile::plan_converge_to_record(ctx, netlink, before, before)?;
            run_steps_or_roll_back(ctx, netlink, &deleted)
        };
        keep_or_roll_back_steps(executor, done, restore)
            .map_err(|error| key_conflict::add_key_used_in_other_netns_hint(ctx, after, error))?;
        let made = !steps.is_empty() || before.peers != after.peers;
        self.warnings.into_iter().for_each(|text| ctx.warn(text));
        Ok(TunnelAddOutcome {
            record: self.after,
            made,
        })
    }
}

/// For a change that leaves the ends of a tunnel alone.
pub(crate) const NO_FIREWALL_GUARD_UPDATE: WriteFirewallGuardsFn = |_| Ok(());

/// Locks a tunnel, and makes the change that `draft` derives from its record.
pub fn lock_and_change_peers_or_vlans(
    ctx: &Context,
    name: &IfName,
    write_guards: WriteFirewallGuardsFn,
    draft: impl FnOnce(&TunnelRecord) -> Result<PeerAndVlanChange>,
) -> Result<TunnelAddOutcome> {
    if let Some(bridge) = ctx.registry()?.tunnel(name)?.and_then(|it| it.bridge) {
        repair::recreate_if_missing(ctx, &bridge)?;
    }
    let changed = {
        let _lock = ctx.lock_tunnel(name)?;
        ovs_tunnel::adopt_if_unrecorded(ctx, name)?;
        let record =
            reconcile::load_and_recover(ctx, name)?.ok_or_else(|| tunnel_not_found_error(name))?;
        if record.replaces.is_some() {
            return Err(
                Error::conflict(format!("a command that changed `{name}` did not finish"))
                    .with_hint("`netpipe check --repair` finishes it"),
            );
        }
        let _bridge = lock_bridge_if_any(ctx, record.bridge.as_ref())?;
        draft(&record)?.apply(ctx, write_guards)?
    };
    if changed.record.asked_mtu.is_some() {
        port_mtu::lower_attachment_mtus(ctx, &changed.record);
    }
    Ok(changed)
}

/// Lowers the MTU for a tag if the port is a tunnel that has joined the bridge like any other link.
pub(crate) fn apply_lower_link_mtu_for_vlan_tag(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
    vlans: VlanEdits,
) -> Result<()> {
    let Some(before) = ctx.registry()?.tunnel(port)? else {
        return Ok(());
    };
    let mut joined = TunnelRecord {
        bridge: Some(bridge.clone()),
        vlans,
        ..before.clone()
    };
    if let Some(warning) = validate::shared_mac_learning_warning(&joined) {
        ctx.warn(warning);
    }
    mtu::fit_record_to_path_mtu(ctx, &mut ctx.open_host_netlink()?, &before, &mut joined)?;
    if joined.mtu != before.mtu {
        lock_and_change_peers_or_vlans(ctx, port, NO_FIREWALL_GUARD_UPDATE, |record| {
            let mut after = record.clone();
            (after.mtu, after.asked_mtu) = (joined.mtu, joined.asked_mtu);
            PeerAndVlanChange::new(ctx, record, after)
        })?;
        port_mtu::lower_attachment_mtus(ctx, &joined);
    }
    Ok(())
}

pub(super) fn tunnel_not_found_error(name: &IfName) -> Error {
    Error::not_found(format!("there is no tunnel `{name}` of netpipe's"))
        .with_hint("see `netpipe tunnel list`")
}
