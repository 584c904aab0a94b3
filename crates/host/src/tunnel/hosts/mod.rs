//! Makes the peers that are hosts of the shared store follow those hosts.

mod named;

pub use named::{
    resolve_peer_ip_from_tunnel_history, resolve_peer_ip_to_current_host,
    run_and_unbind_peer_ips_from_old_hosts, update_request_to_current_host_ips,
};

use super::host_ends::{CurrentTunnelEndpoints, Hosts};
use super::{history_file, link_changes, mtu, reconcile, transition, validate};
use crate::lifecycle::WriteFirewallGuardsFn;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_plan::Step;
use netpipe_plan::tunnel_hosts::{record_with_current_peer_addresses, without_stale_peers};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelHost};

impl CurrentTunnelEndpoints {
    fn build_record(&self, ctx: &Context, before: &TunnelRecord) -> Result<TunnelRecord> {
        let netlink = &mut ctx.open_host_netlink()?;
        let mut after = record_with_current_peer_addresses(before, &self.hosts);
        after.encap.local = self.moved_local.or(after.encap.local);
        let mut after = reconcile::record_with_current_boot_and_local_ip(ctx, netlink, &after)?;

        let mut warnings = validate::check_peers_and_vlans(ctx, netlink, Some(before), &after)?;
        warnings.extend(mtu::fit_record_to_path_mtu(ctx, netlink, before, &mut after)?);
        for warning in warnings {
            ctx.warn_once(warning);
        }
        mtu::build_record_with_mtu_fitted_to_bridge(ctx, &after)
    }
}

/// Plans [`follow`]. Returns `None` if no end has changed.
pub fn plan_update_to_current_endpoint_ips(
    ctx: &Context,
    record: &TunnelRecord,
) -> Result<Option<Vec<Step>>> {
    let ends = Hosts::read(ctx)?.locate(ctx, record)?;
    let Some(ends) = ends.filter(CurrentTunnelEndpoints::have_endpoint_ips_changed) else {
        return Ok(None);
    };
    let after = ends.build_record(ctx, record)?;
    link_changes::plan_links_from_old_to_new_record(ctx, record, &after).map(Some)
}

/// Moves a tunnel's ends to where their hosts are now. If that fails, the tunnel still stops sending to
/// the addresses that hosts have left. The caller must hold no lock.
pub fn follow(ctx: &Context, name: &IfName, write_guards: WriteFirewallGuardsFn) -> Result<()> {
    let hosts = Hosts::read(ctx)?;
    let ends = match ctx.registry()?.tunnel(name)? {
        Some(record) => hosts.locate(ctx, &record)?,
        None => None,
    };
    let Some(ends) = ends.filter(CurrentTunnelEndpoints::have_endpoint_ips_changed) else {
        return Ok(());
    };

    let withdraw_stale_peers = |name| {
        update_tunnel_endpoints_if_moved(ctx, &hosts, name, write_guards, |ends, before| {
            let after = without_stale_peers(before, &ends.hosts);
            reconcile::record_with_current_boot_and_local_ip(
                ctx,
                &mut ctx.open_host_netlink()?,
                &after,
            )
        })
    };
    // An address that passes from one host to another first loses its link. That drops the MACs
    // learned from it, and frees it for a tunnel with the same key.
    let peers = Vec::from_iter(ends.hosts.iter().filter_map(|found| found.host.peer()));
    let tunnels = ctx.registry()?.tunnels()?;
    for tunnel in &tunnels {
        let other_ends = hosts.locate(ctx, tunnel)?;
        if other_ends.is_some_and(|ends| ends.has_stale_peer_among(&peers)) {
            withdraw_stale_peers(&tunnel.name)?;
        }
    }

    let result =
        update_tunnel_endpoints_if_moved(ctx, &hosts, name, write_guards, |ends, before| {
            ends.build_record(ctx, before)
        });
    if result.is_err() && ends.hosts.iter().any(|found| found.old_peer_ip_if_changed().is_some()) {
        withdraw_stale_peers(name)?;
    }
    result.map_err(|error| error.with_prefix("cannot follow its hosts"))
}

fn update_tunnel_endpoints_if_moved(
    ctx: &Context,
    hosts: &Hosts,
    name: &IfName,
    write_guards: WriteFirewallGuardsFn,
    build_record: impl FnOnce(&CurrentTunnelEndpoints, &TunnelRecord) -> Result<TunnelRecord>,
) -> Result<()> {
    transition::change_tunnel(ctx, name, write_guards, |before| {
        let Some(mut ends) =
            hosts.locate(ctx, before)?.filter(CurrentTunnelEndpoints::have_endpoint_ips_changed)
        else {
            return Ok(None);
        };
        let after = build_record(&ends, before)?;

        // Files may name a peer that is only now found to be a host.
        for found in &ends.hosts {
            if let Some(address) = found.old_peer_ip_if_changed() {
                ends.history.remember(&[TunnelHost {
                    address,
                    absent: false,
                    ..found.host.clone()
                }]);
            }
        }
        ends.history.remember(&after.hosts);
        history_file::write(ctx, name, &ends.history)?;
        Ok(Some(after).filter(|after| after != before))
    })
    .map(drop)
}

/// What the other hosts' records mean for this host's tunnels.
#[derive(Debug, Default)]
pub struct PendingTunnelPeerUpdates {
    /// Whether [`note`] has something to write.
    pub has_unnoted_hosts: bool,
    /// Whether [`follow`] has something to change.
    pub has_stale_ends: bool,
}

pub fn survey(ctx: &Context) -> Result<PendingTunnelPeerUpdates> {
    let mut survey = PendingTunnelPeerUpdates::default();
    let tunnels = ctx.registry()?.tunnels()?;
    if tunnels.is_empty() {
        return Ok(survey);
    }

    let hosts = Hosts::read(ctx)?;
    for record in &tunnels {
        if let Some(ends) = hosts.locate(ctx, record)? {
            survey.has_unnoted_hosts |= !ends.are_peer_hosts_already_recorded(record);
            survey.has_stale_ends |= ends.have_endpoint_ips_changed();
        }
    }
    Ok(survey)
}

/// Records which hosts the tunnels' peers are, while those still have the addresses. The caller must
/// hold no tunnel's lock.
pub fn note(ctx: &Context) -> Result<()> {
    if !ctx.records.is_shared() {
        return Ok(());
    }
    let tunnels = ctx.registry()?.tunnels()?;
    if tunnels.is_empty() {
        return Ok(());
    }

    let hosts = Hosts::read(ctx)?;
    for listed in &tunnels {
        if hosts
            .locate(ctx, listed)?
            .is_some_and(|ends| !ends.are_peer_hosts_already_recorded(listed))
        {
            record_which_hosts_the_peers_are(ctx, &hosts, &listed.name)?;
        }
    }
    Ok(())
}

fn record_which_hosts_the_peers_are(ctx: &Context, hosts: &Hosts, name: &IfName) -> Result<()> {
    let _lock = ctx.lock_tunnel(name)?;
    // A change of the bridge's MTU rewrites the record under the bridge's lock alone.
    let bridge = ctx.registry()?.tunnel(name)?.and_then(|record| record.bridge);
    let _bridge_lock = super::lock_bridge_if_any(ctx, bridge.as_ref())?;
    let Some(record) = ctx.registry()?.tunnel(name)? else {
        return Ok(());
    };
    let Some(mut ends) = hosts.locate(ctx, &record)? else {
        return Ok(());
    };

    let mut noted = record.clone();
    for (index, found) in ends.hosts.iter().enumerate().filter(|(_, found)| !found.has_changed()) {
        // The record's hosts come first, in their order.
        if index < record.hosts.len() {
            noted.hosts[index] = found.host.clone();
        } else {
            noted.hosts.push(found.host.clone());
        }
    }
    ends.history.remember(&noted.hosts);
    history_file::write(ctx, name, &ends.history)?;
    if noted == record {
        return Ok(());
    }
    ctx.registry()?.update_record(&record, &noted)
}

pub fn record_peer_hosts_of_tunnels_or_warn(ctx: &Context) {
    if let Err(error) = note(ctx) {
        ctx.warn(format!("cannot note which hosts the tunnels lead to: {error}"));
    }
}
