//! Runs the steps of tunnels in the kernel.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::Executor;
use crate::kernel_error::wrap_kernel_error;
use netpipe_base::{Error, Result, ResultExt};
use netpipe_plan::NetnsSide;
use netpipe_plan::link_kind::bridge::is_created_by_netpipe;
use netpipe_plan::step::tunnel_step::{MeshLinkNameAliasMac, NewTunnelLink, TunnelStep};
use netpipe_spec::{IfName, TunnelKind};
use netpipe_sys::link::new_link;
use netpipe_sys::netlink::{KernelError, KernelResult, NetlinkSocket};
use netpipe_sys::route::route_get;
use netpipe_sys::tunnel::KernelTunnel;
use netpipe_sys::{fdb, link, route, tunnel};

impl Executor<'_> {
    pub(super) fn apply_tunnel_step(&mut self, step: &TunnelStep) -> Result<bool> {
        match step {
            TunnelStep::Add(new) => self.add_tunnel(new).map(|()| true),
            TunnelStep::Mark { name, alias } => {
                new_link::set_or_clear_owner_mark(self.host, name, alias, true)
                    .or_fail_with(|| format!("cannot mark `{name}`"))
                    .map(|()| true)
            }
            TunnelStep::Del { name, mark, group } => {
                self.delete_tunnel_if_owned(name, mark.as_deref(), *group)
            }
            TunnelStep::SetRemote { name, remote, .. } => {
                self.set_tunnel_remote(name, *remote).map(|()| true)
            }
            TunnelStep::TakeOverPeer {
                name, from, remote, ..
            } => {
                let taker = self.read_tunnel(name)?;
                let giver = self.read_tunnel(from)?;
                move_peer_between_gre_links(self.host, &taker, giver, *remote)
                    .or_fail_with(|| {
                        format!("cannot move the peer {remote} from `{from}` to `{name}`")
                    })
                    .map(|()| true)
            }
            TunnelStep::Rename { wanted, before } => {
                self.rename_tunnel(&before.name, wanted).map(|()| true)
            }
            TunnelStep::BridgeMtu {
                name,
                bridge,
                mtu,
                before,
            } => self.adjust_bridge_mtu(bridge, name, *mtu, *before),
            TunnelStep::AddRoute { name, to } => self.add_or_delete_tunnel_route(name, *to, true),
            TunnelStep::DelRoute { name, to } => self.add_or_delete_tunnel_route(name, *to, false),
            TunnelStep::AddPeer { name, host } => self.add_or_delete_vxlan_peer(name, *host, true),
            TunnelStep::DelPeer { name, host } => self.add_or_delete_vxlan_peer(name, *host, false),
        }
    }

    fn add_tunnel(&mut self, new: &NewTunnelLink) -> Result<()> {
        let dev = match &new.dev {
            None => None,
            Some(dev) => Some(
                self.cached_ifindex(NetnsSide::Host, dev)?
                    .or_fail_with(|| format!("the underlay `{dev}` no longer exists"))?,
            ),
        };
        let wanted = tunnel::NewTunnelParams {
            netns: None,
            name: &new.name,
            encap: &new.encap,
            dev,
            mac: new.mac,
            mtu: new.mtu,
            fragments: new.fragments,
            group: new.group,
        };
        tunnel::add(self.host, &wanted).map_err(|error| tunnel_creation_error(new, error))
    }

    fn delete_tunnel_if_owned(
        &mut self,
        name: &IfName,
        mark: Option<&str>,
        group: u32,
    ) -> Result<bool> {
        let cannot = || format!("cannot delete tunnel `{name}`");
        let Some(found) = link::find(self.host, name.as_str()).or_fail_with(cannot)? else {
            return Ok(false);
        };
        let proven = match found.alias.as_deref() {
            Some(alias) => Some(alias) == mark,
            None => group != 0 && found.group == group,
        };
        if !proven {
            tracing::info!(%name, "another link has the name now, so it stays");
            return Ok(false);
        }
        self.indices.clear();
        link::delete(self.host, name).or_fail_with(cannot)
    }

    fn read_tunnel(&mut self, name: &IfName) -> Result<KernelTunnel> {
        tunnel::find(self.host, name.as_str())
            .or_fail_with(|| format!("cannot look up the tunnel `{name}`"))?
            .ok_or_else(|| Error::failed(format!("the tunnel `{name}` no longer exists")))
    }

    fn set_tunnel_remote(&mut self, name: &IfName, remote: IpAddr) -> Result<()> {
        let cannot = || format!("cannot point the tunnel `{name}` at {remote}");
        let found = self.read_tunnel(name)?;

        match (found.encap.kind, found.encap.remote) {
            (TunnelKind::Vxlan, Some(before)) => {
                set_vxlan_remote(self.host, &found, remote, before)
            }
            _ => tunnel::set_remote_ip(self.host, &found, remote),
        }
        .or_fail_with(cannot)
    }

    fn rename_tunnel(&mut self, before: &IfName, wanted: &MeshLinkNameAliasMac) -> Result<()> {
        let MeshLinkNameAliasMac { name, alias, mac } = wanted;
        let renamed =
            self.with_netlink_and_ifindex(NetnsSide::Host, before, |netlink, index| {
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
        self.indices.clear();
        renamed.or_fail_with(|| format!("cannot rename `{before}` to `{name}`"))
    }

    fn adjust_bridge_mtu(
        &mut self,
        name: &IfName,
        tunnel: &IfName,
        mtu: u32,
        before: u32,
    ) -> Result<bool> {
        let cannot = || format!("cannot set the MTU of bridge `{name}` to {mtu}");
        let Some(bridge) = link::find(self.host, name.as_str()).or_fail_with(cannot)? else {
            return Ok(false);
        };
        if bridge.mtu != before || !is_created_by_netpipe(&bridge) {
            return Ok(false);
        }
        let ports = link::list_bridge_ports(self.host, bridge.index).or_fail_with(cannot)?;
        let others = ports.iter().filter(|port| port.name != tunnel.as_str());
        let lowest = others.map(|port| port.mtu).min();
        let mtu = match lowest {
            Some(lowest) if mtu > before => mtu.min(lowest),
            _ => mtu,
        };
        if mtu == bridge.mtu {
            return Ok(false);
        }
        link::set_mtu(self.host, name, mtu)
            .or_fail_with(cannot)
            .map(|()| true)
    }

    fn add_or_delete_tunnel_route(
        &mut self,
        name: &IfName,
        to: IpNetwork,
        add: bool,
    ) -> Result<bool> {
        let done = self.with_netlink_and_ifindex(NetnsSide::Host, name, |host, index| {
            let route = route::Route::new(to, None, index, None);
            if add {
                route::add(host, &route).map(|()| true)
            } else {
                route::delete(host, &route)
            }
        })?;
        match done {
            Err(error) if !add && error.is_not_found() => Ok(false),
            Err(error) if error.is_already_exists() => Err(Error::conflict(format!(
                "the host has a route to {to} already"
            ))
            .with_hint(format!("see `ip route show {to}`"))),
            done => done.or_fail_with(|| format!("cannot change the route to {to} by `{name}`")),
        }
    }

    fn add_or_delete_vxlan_peer(&mut self, name: &IfName, host: IpAddr, add: bool) -> Result<bool> {
        let done = self.with_netlink_and_ifindex(NetnsSide::Host, name, |netlink, index| {
            let is_changed = if add {
                fdb::add_flood_entry(netlink, index, host)?;
                true
            } else {
                fdb::delete_learned_from_remote(netlink, index, host)?;
                fdb::delete_flood_entry(netlink, index, host)?
            };
            // A killed `set_vxlan_remote` may have left one.
            fdb::delete_duplicate_flood_entry(netlink, index, host).map(|_| is_changed)
        })?;
        match done {
            Err(error) if !add && error.is_not_found() => Ok(false),
            done => done.or_fail_with(|| {
                let verb = if add { "add" } else { "delete" };
                format!("cannot {verb} the peer {host} of `{name}`")
            }),
        }
    }
}

/// Keeps the host `before` as a further peer. The kernel deletes its flood entry (`vxlan_changelink` in
/// drivers/net/vxlan/vxlan_core.c), so a spare one covers the gap.
fn set_vxlan_remote(
    netlink: &mut NetlinkSocket,
    found: &KernelTunnel,
    remote: IpAddr,
    before: IpAddr,
) -> KernelResult<()> {
    let index = found.link.index;
    fdb::add_duplicate_flood_entry(netlink, index, before)?;
    let outcome = tunnel::set_remote_ip(netlink, found, remote)
        .and_then(|()| fdb::add_flood_entry(netlink, index, before));
    fdb::delete_duplicate_flood_entry(netlink, index, before)?;
    outcome?;

    // The kernel's new entry names the device, so the host's entry as a further peer would stay beside it.
    if found.dev.is_some() {
        fdb::delete_flood_entry(netlink, index, remote)?;
    }
    Ok(())
}

/// The kernel refuses two GRE links with the same ends and device, but gives a packet to the closest match
/// (`ip_tunnel_find` and `ip_tunnel_lookup` in net/ipv4/ip_tunnel.c). So the links pass through inexact settings, and
/// one receives while the other changes.
fn move_peer_between_gre_links(
    netlink: &mut NetlinkSocket,
    taker: &KernelTunnel,
    mut giver: KernelTunnel,
    remote: IpAddr,
) -> KernelResult<()> {
    let mut interim = taker.clone();
    interim.dev = match taker.dev {
        Some(_) => None,
        None => route_get::lookup_route_to_ip(netlink, remote, None)
            .ok()
            .map(|way| way.link),
    };
    // Without a route to the peer, there is no traffic to keep.
    if interim.dev != taker.dev {
        tunnel::set_remote_ip(netlink, &interim, remote)?;
        fdb::flush_macs_learned_on_port(netlink, giver.link.index)?;
    }

    giver.dev = None;
    giver.encap.local = None;
    tunnel::set_remote_ip(netlink, &giver, remote)?;
    tunnel::set_remote_ip(netlink, taker, remote)?;
    // A link that is being deleted stops sending before its bridge forgets it.
    fdb::flush_macs_learned_on_port(netlink, giver.link.index)
}

fn tunnel_creation_error(new: &NewTunnelLink, error: KernelError) -> Error {
    let encap = &new.encap;
    let kind = encap.link_kind();
    let what = format!("cannot create {kind} tunnel `{}`", new.name);
    match error.errno {
        // Geneve says EBUSY (`geneve_configure` in drivers/net/geneve.c).
        libc::EEXIST | libc::EBUSY => Error::conflict(format!(
            "{what}: the kernel has `{}` or {} already",
            new.name,
            encap.describe_key_or_vni()
        ))
        .with_cause(error),
        libc::EOPNOTSUPP => {
            Error::failed(format!("kernel has no {kind} support")).with_hint(format!(
                "modprobe {}",
                encap.kind.kernel_module(encap.is_over_ipv6())
            ))
        }
        libc::EADDRNOTAVAIL | libc::EAFNOSUPPORT if encap.kind == TunnelKind::Vxlan => {
            wrap_kernel_error(what, error).with_hint("the host needs IPv6 for a tunnel over IPv6")
        }
        _ => wrap_kernel_error(what, error),
    }
}
