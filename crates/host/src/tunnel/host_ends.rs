//! Finds where the hosts at a tunnel's ends are now. `netpipe_plan::tunnel_hosts` decides.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;

use super::history_file;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_lookup::peer_paths::compare_recorded_paths_with_routes;
use netpipe_lookup::underlay;
use netpipe_plan::tunnel_hosts::{LocatedHost, PeerHistory, TunnelPeerHostLocator};
use netpipe_registry::host_endpoints::HostEndpoints;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{TunnelEncapParams, TunnelKind, escape_and_truncate};

#[derive(Default)]
pub(super) struct Hosts {
    pub endpoints: Rc<BTreeMap<String, HostEndpoints>>,
    own_addresses: Vec<IpAddr>,
}

/// A tunnel's ends as they are now.
pub(super) struct CurrentTunnelEndpoints {
    pub hosts: Vec<LocatedHost>,
    pub moved_local: Option<IpAddr>,
    /// The tunnel's history, with what its record says.
    pub history: PeerHistory,
    is_history_saved: bool,
}

impl Hosts {
    pub fn read(ctx: &Context) -> Result<Self> {
        if !ctx.records.is_shared() {
            return Ok(Self::default());
        }
        let registry = ctx.registry()?;
        if ctx.records.is_offline() {
            return Ok(Self::default());
        }
        let own_addresses = links::list_addresses(&mut ctx.open_host_netlink()?)?;
        Ok(Self {
            endpoints: registry.decode_once("host endpoints", || registry.host_endpoints())?,
            own_addresses: own_addresses.iter().map(|address| address.ip.ip()).collect(),
        })
    }

    pub fn finder<'a>(
        &'a self,
        ctx: &'a Context,
        history: &'a PeerHistory,
        encap: &'a TunnelEncapParams,
    ) -> TunnelPeerHostLocator<'a> {
        TunnelPeerHostLocator {
            hosts: &self.endpoints,
            history,
            own_name: &ctx.host,
            own_addresses: &self.own_addresses,
            encap,
        }
    }

    /// Returns `None` for a tunnel that cannot follow hosts, or that a command is working on.
    pub fn locate(
        &self,
        ctx: &Context,
        record: &TunnelRecord,
    ) -> Result<Option<CurrentTunnelEndpoints>> {
        let is_busy = record.is_unfinished() || record.replaces.is_some();
        if self.endpoints.is_empty() || is_busy || !record.is_not_multicast_tunnel() {
            return Ok(None);
        }

        let saved = history_file::read(ctx, &record.name)?;
        let finder = self.finder(ctx, &saved, &record.encap);
        let hosts = finder.find_current_addresses_of_peer_hosts(record);
        let moved_local = self.find_changed_local_endpoint_ip(ctx, &finder, record)?;

        let mut history = saved.clone();
        history.remember(&record.hosts);
        let locals = [record.encap.local, moved_local];
        let in_fabric = finder.own_fabric_address();
        history.fabric_locals.extend(in_fabric.filter(|ip| locals.contains(&Some(*ip))));
        Ok(Some(CurrentTunnelEndpoints {
            hosts,
            moved_local,
            is_history_saved: history == saved,
            history,
        }))
    }

    /// Finds a new local address in the cases in which the route to the first peer does not give it.
    fn find_changed_local_endpoint_ip(
        &self,
        ctx: &Context,
        finder: &TunnelPeerHostLocator<'_>,
        record: &TunnelRecord,
    ) -> Result<Option<IpAddr>> {
        let is_own = |ip: &IpAddr| self.own_addresses.contains(ip);
        if record.encap.local.is_none_or(|ip| is_own(&ip)) {
            return Ok(None);
        }

        let netlink = &mut ctx.open_host_netlink()?;
        let mut local = finder.find_moved_local();
        if local.is_none() && record.chosen_local.is_some() {
            // After a swap, this host has the address of its peer.
            local = record.hosts.iter().map(|host| host.address).find(is_own);
        }
        // The kernel chooses Geneve's source itself, but other hosts learn it from the record.
        if let (None, Some(_), Some(remote)) = (local, record.chosen_local, record.encap.remote)
            && record.encap.kind == TunnelKind::Geneve
        {
            let path = underlay::resolve_for_tunnel_peer(netlink, record, remote);
            local = path.ok().and_then(|path| path.local);
        }

        // The fabric may leave a VPN that is down. A tunnel waits for it.
        let mut moved = record.clone();
        moved.encap.local = local;
        let keeps_paths = local.is_some()
            && compare_recorded_paths_with_routes(netlink, &moved)?.detours.is_empty();
        Ok(local.filter(|_| keeps_paths))
    }
}

impl CurrentTunnelEndpoints {
    pub fn have_endpoint_ips_changed(&self) -> bool {
        self.moved_local.is_some() || self.hosts.iter().any(LocatedHost::has_changed)
    }

    /// Returns whether the record and the history say which hosts the unchanged peers are.
    pub fn are_peer_hosts_already_recorded(&self, record: &TunnelRecord) -> bool {
        let mut unchanged = self.hosts.iter().filter(|found| !found.has_changed());
        self.is_history_saved && unchanged.all(|found| record.hosts.contains(&found.host))
    }

    pub fn has_stale_peer_among(&self, addresses: &[IpAddr]) -> bool {
        let mut stale = self.hosts.iter().filter_map(LocatedHost::old_peer_ip_if_changed);
        stale.any(|peer| addresses.contains(&peer))
    }
}

/// Returns one line for each end of the tunnel that is no longer where the record says.
pub(super) fn describe_stale_ends(ctx: &Context, record: &TunnelRecord) -> Result<Vec<String>> {
    let Some(ends) = Hosts::read(ctx)?.locate(ctx, record)? else {
        return Ok(Vec::new());
    };

    let describe = |found: &LocatedHost| {
        let host = escape_and_truncate(&found.host.name);
        match (found.old_peer_ip_if_changed(), found.new_peer_ip_if_changed()) {
            (Some(old), Some(new)) => {
                Some(format!("it sends to {old}, but host `{host}` is at {new}"))
            }
            (Some(old), None) => Some(format!("it sends to {old}, which host `{host}` has left")),
            (None, Some(new)) => Some(format!("it lacks host `{host}`, which is at {new}")),
            (None, None) => None,
        }
    };
    let mut lines = Vec::from_iter(ends.hosts.iter().filter_map(describe));
    if let Some((from, to)) = record.encap.local.zip(ends.moved_local) {
        lines.push(format!("it sends from {from}, but the host's address is {to}"));
    }
    Ok(lines)
}
