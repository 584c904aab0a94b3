//! Runs the steps of a plan that create and change tunnels between hosts. The peers of a tunnel
//! that is carrying traffic change without losing packets:
//!
//! - A VXLAN link has a *flood entry* for each peer: the FDB entry that sends it broadcasts and
//!   frames for unknown MACs. When the link's default remote changes, the kernel deletes the old
//!   remote's entry, although that host may still be a peer. So in `set_vxlan_remote`, a second,
//!   *duplicate* flood entry stands in for a moment.
//! - A GRE link has a single peer, which `move_peer_between_gre_links` hands from one link to
//!   another.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::Executor;
use crate::kernel_error::wrap_kernel_error;
use netpipe_base::{Error, Result, ResultExt, command};
use netpipe_plan::NetnsSide;
use netpipe_plan::link_kind::bridge::is_created_by_netpipe;
use netpipe_plan::step::tunnel_step::{MeshLinkNameAliasMac, NewTunnelLink, TunnelStep};
use netpipe_spec::{IfName, TunnelKind};
use netpipe_sys::link::new_link;
use netpipe_sys::netlink::{KernelError, KernelResult, NetlinkSocket};
use netpipe_sys::route::route_get;
use netpipe_sys::tunnel::KernelTunnel;
use netpipe_sys::{fdb, link, route, tunnel};

/// The link group of a link that was not put into one.
const DEFAULT_LINK_GROUP: u32 = 0;

impl Executor<'_> {
    pub(super) fn apply_tunnel_step(&mut self, step: &TunnelStep) -> Result<bool> {
        match step {
            TunnelStep::Add(new) => self.add_tunnel(new).map(|()| true),
            TunnelStep::Mark { name, alias } => new_link::set_or_clear_owner_alias_and_group(
                self.host,
                name,
                alias,
                new_link::MarkChange::Set,
            )
            .or_fail_with(|| format!("cannot mark `{name}`"))
            .map(|()| true),
            TunnelStep::Del { name, mark, group } => {
                self.delete_tunnel_if_owned(name, mark.as_deref(), *group)
            }
            TunnelStep::SetRemote { name, remote, .. } => {
                self.set_tunnel_remote(name, *remote).map(|()| true)
            }
            TunnelStep::SetFragments { name, on, .. } => {
                let gre = self.read_tunnel(name)?;
                tunnel::set_fragments(self.host, &gre, *on)
                    .or_fail_with(|| format!("cannot change whether tunnel `{name}` fragments"))
                    .map(|()| true)
            }
            TunnelStep::TakeOverPeer { name, from, remote, .. } => {
                let receiver = self.read_tunnel(name)?;
                let previous = self.read_tunnel(from)?;
                move_peer_between_gre_links(self.host, &receiver, previous, *remote)
                    .or_fail_with(|| {
                        format!("cannot move the peer {remote} from `{from}` to `{name}`")
                    })
                    .map(|()| true)
            }
            TunnelStep::Rename { desired: identity, before } => {
                self.rename_tunnel(&before.name, identity).map(|()| true)
            }
            TunnelStep::BridgeMtu { name, bridge, mtu, before } => {
                self.change_bridge_mtu_for_tunnel(bridge, name, *mtu, *before)
            }
            TunnelStep::AddRoute { name, to: destination } => {
                self.add_tunnel_route(name, *destination)
            }
            TunnelStep::DelRoute { name, to: destination } => {
                self.delete_tunnel_route(name, *destination)
            }
            TunnelStep::AddPeer { name, host: peer } => self.add_vxlan_peer(name, *peer),
            TunnelStep::DelPeer { name, host: peer } => self.delete_vxlan_peer(name, *peer),
        }
    }

    fn add_tunnel(&mut self, new_tunnel: &NewTunnelLink) -> Result<()> {
        // `dev` is the host's link that carries the tunnel's packets, if the tunnel is bound to
        // one.
        let dev = match &new_tunnel.dev {
            None => None,
            Some(dev) => Some(
                self.cached_ifindex(NetnsSide::Host, dev)?
                    .or_fail_with(|| format!("the underlay `{dev}` no longer exists"))?,
            ),
        };

        let params = tunnel::NewTunnelParams {
            netns: None,
            name: &new_tunnel.name,
            encap: &new_tunnel.encap,
            dev,
            mac: new_tunnel.mac,
            mtu: new_tunnel.mtu,
            fragments: new_tunnel.fragments,
            group: new_tunnel.group,
        };
        tunnel::add(self.host, &params).map_err(|error| tunnel_creation_error(new_tunnel, error))
    }

    /// Deletes the tunnel if it has the owner mark `mark`, or has no mark yet and is in the link
    /// group `group`.
    fn delete_tunnel_if_owned(
        &mut self,
        name: &IfName,
        mark: Option<&str>,
        group: u32,
    ) -> Result<bool> {
        let error_message = || format!("cannot delete tunnel `{name}`");
        let Some(tunnel_link) = link::find(self.host, name.as_str()).or_fail_with(error_message)?
        else {
            return Ok(false);
        };

        let is_owned = match tunnel_link.alias.as_deref() {
            Some(alias) => Some(alias) == mark,
            None => group != DEFAULT_LINK_GROUP && tunnel_link.group == group,
        };
        if !is_owned {
            tracing::info!(%name, "another link has the name now, so it was not deleted");
            return Ok(false);
        }

        self.ifindex_cache.clear();
        link::delete(self.host, name).or_fail_with(error_message)
    }

    fn read_tunnel(&mut self, name: &IfName) -> Result<KernelTunnel> {
        tunnel::find(self.host, name.as_str())
            .or_fail_with(|| format!("cannot look up the tunnel `{name}`"))?
            .ok_or_else(|| Error::failed(format!("the tunnel `{name}` no longer exists")))
    }

    /// Changes a tunnel's remote address. A VXLAN link that already has a remote keeps the old one
    /// as an additional peer.
    fn set_tunnel_remote(&mut self, name: &IfName, remote: IpAddr) -> Result<()> {
        let error_message = || format!("cannot set the remote of tunnel `{name}` to {remote}");
        let kernel_tunnel = self.read_tunnel(name)?;

        match (kernel_tunnel.encap.kind, kernel_tunnel.encap.remote) {
            (TunnelKind::Vxlan, Some(old_remote)) => {
                set_vxlan_remote(self.host, &kernel_tunnel, remote, old_remote)
            }
            _ => tunnel::set_remote_ip(self.host, &kernel_tunnel, remote),
        }
        .or_fail_with(error_message)
    }

    fn rename_tunnel(&mut self, old_name: &IfName, identity: &MeshLinkNameAliasMac) -> Result<()> {
        let MeshLinkNameAliasMac { name, alias, mac } = identity;
        let renamed =
            self.with_netlink_and_ifindex(NetnsSide::Host, old_name, |netlink, index| {
                match link::set_name_alias_and_mac(netlink, index, name, alias, *mac) {
                    // Kernels before 6.2 rename only links that are down.
                    Err(error) if error.errno == libc::EBUSY => {
                        link::set_down_by_index(netlink, index)?;
                        link::set_name_alias_and_mac(netlink, index, name, alias, *mac)?;
                        link::set_up(netlink, name)
                    }
                    renamed => renamed,
                }
            })?;
        self.ifindex_cache.clear();
        renamed.or_fail_with(|| format!("cannot rename `{old_name}` to `{name}`"))
    }

    /// Changes the MTU of netpipe's bridge `bridge_name` from `old_mtu` to `mtu`, for the sake of
    /// its port `tunnel`. Returns whether the MTU changed.
    ///
    /// Does nothing if its MTU is no longer `old_mtu`, because someone else has set it since. When
    /// raising the MTU, stops at the lowest MTU of the other ports.
    fn change_bridge_mtu_for_tunnel(
        &mut self,
        bridge_name: &IfName,
        tunnel: &IfName,
        mtu: u32,
        old_mtu: u32,
    ) -> Result<bool> {
        let error_message = || format!("cannot set the MTU of bridge `{bridge_name}` to {mtu}");
        let Some(bridge) =
            link::find(self.host, bridge_name.as_str()).or_fail_with(error_message)?
        else {
            return Ok(false);
        };
        if bridge.mtu != old_mtu || !is_created_by_netpipe(&bridge) {
            return Ok(false);
        }

        let ports = link::list_bridge_ports(self.host, bridge.index).or_fail_with(error_message)?;
        let other_ports = ports.iter().filter(|port| port.name != tunnel.as_str());
        let lowest_port_mtu = other_ports.map(|port| port.mtu).min();
        let new_mtu = match lowest_port_mtu {
            Some(lowest_port_mtu) if mtu > old_mtu => mtu.min(lowest_port_mtu),
            _ => mtu,
        };

        if new_mtu == bridge.mtu {
            return Ok(false);
        }
        link::set_mtu(self.host, bridge_name, new_mtu).or_fail_with(error_message).map(|()| true)
    }

    fn add_tunnel_route(&mut self, name: &IfName, destination: IpNetwork) -> Result<bool> {
        let result = self.with_netlink_and_ifindex(NetnsSide::Host, name, |netlink, index| {
            route::add(netlink, &build_direct_route(destination, index))
        })?;
        explain_route_error(result.map(|()| true), name, destination)
    }

    /// Returns `false` if the route or the tunnel no longer exists.
    fn delete_tunnel_route(&mut self, name: &IfName, destination: IpNetwork) -> Result<bool> {
        let result = self.with_netlink_and_ifindex(NetnsSide::Host, name, |netlink, index| {
            route::delete(netlink, &build_direct_route(destination, index))
        })?;
        match result {
            Err(error) if error.is_not_found() => Ok(false),
            result => explain_route_error(result, name, destination),
        }
    }

    fn add_vxlan_peer(&mut self, name: &IfName, peer: IpAddr) -> Result<bool> {
        let result = self.with_netlink_and_ifindex(NetnsSide::Host, name, |netlink, index| {
            fdb::add_flood_entry(netlink, index, peer)?;
            // An interrupted `set_vxlan_remote` may have left a duplicate flood entry behind.
            fdb::delete_duplicate_flood_entry(netlink, index, peer).map(|_| true)
        })?;
        result.or_fail_with(|| peer_error_message("add", name, peer))
    }

    /// Returns `false` if the peer or the tunnel no longer exists.
    fn delete_vxlan_peer(&mut self, name: &IfName, peer: IpAddr) -> Result<bool> {
        let result = self.with_netlink_and_ifindex(NetnsSide::Host, name, |netlink, index| {
            // First forget the MACs that were learned from the peer, so that no frame is sent there
            // any more.
            fdb::delete_learned_from_remote(netlink, index, peer)?;
            let was_deleted = fdb::delete_flood_entry(netlink, index, peer)?;
            // An interrupted `set_vxlan_remote` may have left a duplicate flood entry behind.
            fdb::delete_duplicate_flood_entry(netlink, index, peer).map(|_| was_deleted)
        })?;
        match result {
            Err(error) if error.is_not_found() => Ok(false),
            result => result.or_fail_with(|| peer_error_message("delete", name, peer)),
        }
    }
}

fn build_direct_route(destination: IpNetwork, link_index: u32) -> route::Route {
    route::Route::new(destination, None, link_index, None)
}

fn explain_route_error(
    result: KernelResult<bool>,
    name: &IfName,
    destination: IpNetwork,
) -> Result<bool> {
    match result {
        Err(error) if error.is_already_exists() => {
            Err(Error::conflict(format!("the host already has a route to {destination}"))
                .with_hint(format!("see `{}`", command!("ip route show", destination))))
        }
        result => {
            result.or_fail_with(|| format!("cannot change the route to {destination} dev `{name}`"))
        }
    }
}

fn peer_error_message(verb: &str, name: &IfName, host: IpAddr) -> String {
    format!("cannot {verb} the peer {host} of `{name}`")
}

/// Changes a VXLAN link's default remote, and keeps `old_remote` as an additional peer.
///
/// The kernel deletes the old remote's flood entry (`vxlan_changelink` in
/// `drivers/net/vxlan/vxlan_core.c`), so a temporary duplicate entry covers the gap.
fn set_vxlan_remote(
    netlink: &mut NetlinkSocket,
    vxlan: &KernelTunnel,
    remote: IpAddr,
    old_remote: IpAddr,
) -> KernelResult<()> {
    let index = vxlan.link.index;
    // Changing the remote deletes the old remote's flood entry. A temporary duplicate keeps traffic
    // flowing until that entry is back, and is removed even if the change fails.
    fdb::add_duplicate_flood_entry(netlink, index, old_remote)?;
    let outcome = tunnel::set_remote_ip(netlink, vxlan, remote)
        .and_then(|()| fdb::add_flood_entry(netlink, index, old_remote));
    fdb::delete_duplicate_flood_entry(netlink, index, old_remote)?;
    outcome?;

    // The new remote may already have had a flood entry as an additional peer. If the link has an
    // underlay device, the kernel adds a second entry that names the device, so delete the old one.
    if vxlan.dev.is_some() {
        fdb::delete_flood_entry(netlink, index, remote)?;
    }
    Ok(())
}

/// Moves the peer `remote` from the GRE link `previous` to the link `receiver` without losing
/// packets.
///
/// The kernel refuses two GRE links with the same endpoints and device, but delivers a packet to
/// the closest match (`ip_tunnel_find` and `ip_tunnel_lookup` in net/ipv4/ip_tunnel.c). So each
/// link temporarily gets a different device or local address, and one link receives while the other
/// changes.
fn move_peer_between_gre_links(
    netlink: &mut NetlinkSocket,
    receiver: &KernelTunnel,
    mut previous: KernelTunnel,
    remote: IpAddr,
) -> KernelResult<()> {
    // Phase 1: point `receiver` at the peer with another underlay setting than `previous` has, so
    // that they do not collide. It drops its device if it has one, and otherwise takes the device
    // of the route to the peer. `set_remote_ip` writes all settings of the copy that it is given.
    let mut interim = receiver.clone();
    interim.dev = match receiver.dev {
        Some(_) => None,
        None => route_get::lookup_route_to_ip(netlink, remote, None).ok().map(|route| route.link),
    };
    // Skip the interim step if there is no route to the peer, because then there is no traffic to
    // preserve.
    if interim.dev != receiver.dev {
        tunnel::set_remote_ip(netlink, &interim, remote)?;
        fdb::flush_macs_learned_on_port(netlink, previous.link.index)?;
    }

    // Phase 2: clear the device and local address of `previous`, so that it will not collide with
    // `receiver`.
    previous.dev = None;
    previous.encap.local = None;
    tunnel::set_remote_ip(netlink, &previous, remote)?;

    // Phase 3: give `receiver` its final settings.
    tunnel::set_remote_ip(netlink, receiver, remote)?;
    // Flush the MACs that the bridge learned on the old link: a link that is being deleted stops
    // sending before its bridge forgets those MACs.
    fdb::flush_macs_learned_on_port(netlink, previous.link.index)
}

fn tunnel_creation_error(new_tunnel: &NewTunnelLink, error: KernelError) -> Error {
    let encap = &new_tunnel.encap;
    let kind = encap.link_kind();
    let message = format!("cannot create {kind} tunnel `{}`", new_tunnel.name);
    match error.errno {
        // Geneve returns EBUSY for a duplicate (`geneve_configure` in drivers/net/geneve.c).
        libc::EEXIST | libc::EBUSY => Error::conflict(format!(
            "{message}: the kernel already has `{}` or {}",
            new_tunnel.name,
            encap.describe_key_or_vni()
        ))
        .with_cause(error),
        libc::EOPNOTSUPP => Error::failed(format!("kernel has no {kind} support")).with_hint(
            command!("modprobe", encap.kind.kernel_module(encap.is_over_ipv6())).to_string(),
        ),
        libc::EADDRNOTAVAIL | libc::EAFNOSUPPORT if encap.kind == TunnelKind::Vxlan => {
            wrap_kernel_error(message, error)
                .with_hint("the host needs IPv6 for a tunnel over IPv6")
        }
        _ => wrap_kernel_error(message, error),
    }
}
