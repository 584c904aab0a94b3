//! Creates the tunnels between hosts, and keeps the routes to containers on other hosts up to date.
//!
//! A VXLAN link is inside a tenant's router, but its outer packets must be sent from the
//! *underlay*: the host's own namespace, or the hub. A tunnel keeps sending from the namespace
//! where it was asked for, so the code here takes care to ask from the right one.

use std::net::IpAddr;
use std::os::fd::AsFd;
use std::path::Path;

use crate::kernel_error::{ignore_not_found, wrap_kernel_error};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_lookup::router::{self, RouterNetnsHandle};
use netpipe_plan::router::{DesiredOverlayLink, names};
use netpipe_spec::{HexBytes32, IfName};
use netpipe_sys::events::MESH_SYNC_NETLINK_PORT_ID;
use netpipe_sys::netlink::{KernelError, KernelResult, NetlinkSocket};
use netpipe_sys::netns::{self, Netns};
use netpipe_sys::route::static_route::{self, StaticRoute};
use netpipe_sys::wireguard::{self, KernelWireguardPeer};
use netpipe_sys::{link, tunnel};

/// Creates a tunnel link in `netns`.
///
/// The kernel keeps the tunnel's socket in the namespace that the netlink request comes from, so
/// the request is sent from the underlay: `desired.underlay_netns` if set, and otherwise the host.
pub(super) fn create_tunnel_from_underlay_netns(
    host: &mut NetlinkSocket,
    desired: &DesiredOverlayLink,
    netns: &Netns,
) -> Result<()> {
    let result = match &desired.underlay_netns {
        Some(name) => {
            let Some(mut hub) = RouterNetnsHandle::open(name)? else {
                return Err(Error::failed(format!("the hub `{name}` no longer exists")));
            };
            create_tunnel_or_wireguard_link(&mut hub.netlink, desired, netns)
        }
        None => create_tunnel_or_wireguard_link(host, desired, netns),
    };
    result.map_err(|error| tunnel_creation_error(desired, error))
}

/// Creates the link in `netns`, through a socket in the underlay. A link without `encap` is a
/// WireGuard link.
pub(super) fn create_tunnel_or_wireguard_link(
    underlay: &mut NetlinkSocket,
    desired: &DesiredOverlayLink,
    netns: &Netns,
) -> KernelResult<()> {
    let DesiredOverlayLink { name, mac, mtu, .. } = desired;
    let Some(encap) = &desired.encap else {
        return wireguard::add_link_in_other_netns(underlay, name, *mtu, netns.as_fd());
    };

    let mut params = tunnel::NewTunnelParams {
        fragments: false,
        name,
        encap,
        dev: None,
        mac: *mac,
        mtu: *mtu,
        group: 0,
        netns: None,
    };
    if !encap.kind.is_gre() {
        params.netns = Some(netns.as_fd());
        return tunnel::add(underlay, &params);
    }

    // Before Linux 6.15, GRE sends from the namespace in which it was created, so create it in the
    // underlay and then move it.

    // First delete a link that an earlier attempt created in the underlay but did not move.
    let leftover = tunnel::find(underlay, name.as_str())?;
    if leftover.is_some_and(|leftover| leftover.encap.id == encap.id) {
        link::delete(underlay, name)?;
    }
    tunnel::add(underlay, &params)?;
    let index = link::require_index_by_name(underlay, name.as_str())?;
    link::move_to_netns_and_rename(underlay, index, netns.as_fd(), name)
}

pub(super) fn tunnel_creation_error(desired: &DesiredOverlayLink, error: KernelError) -> Error {
    let errno = error.errno;
    let encap = desired.encap.as_ref();
    let module = encap.map_or("wireguard", |encap| encap.kind.kernel_module(encap.is_over_ipv6()));
    let wrapped = wrap_kernel_error(format!("cannot create the tunnel `{}`", desired.name), error);
    match (errno, encap) {
        (libc::EOPNOTSUPP, _) => {
            wrapped.with_hint(format!("the kernel needs the module `{module}`"))
        }
        (libc::EEXIST, Some(encap)) => wrapped.with_hint(format!(
            "another link has {}: see `ip -d link`",
            encap.describe_key_or_vni()
        )),
        _ => wrapped,
    }
}

/// Sets the WireGuard link's private key and port, and removes and adds peers. Acts in the calling
/// thread's network namespace.
pub(super) fn set_wireguard_key_and_peers(
    key_file: &Path,
    port: u16,
    removed_peers: &[HexBytes32],
    added_peers: &[KernelWireguardPeer],
) -> Result<()> {
    let key = std::fs::read_to_string(key_file)
        .or_file_error("read", key_file)?
        .trim()
        .parse()
        .map_err(|_| Error::failed(format!("`{}` has no key", key_file.display())))?;
    wireguard::configure_device(&names::wireguard_ifname(), key, port, removed_peers, added_peers)
        .or_fail_with(|| "cannot set the keys of the WireGuard link".into())
}

/// Creates a tunnel between two temporary namespaces, to check that the kernel supports it. For
/// WireGuard, returns the public key that the kernel derives from `private_key`.
pub fn try_tunnel_in_scratch_netns(
    desired: &DesiredOverlayLink,
    private_key: HexBytes32,
) -> Result<Option<HexBytes32>> {
    let new_netns = || Netns::from_fd(netns::create_unnamed()?, "a trial");
    let underlay = new_netns()?;
    let overlay = new_netns()?;

    let result = underlay.run_inside(|| {
        create_tunnel_or_wireguard_link(&mut NetlinkSocket::open()?, desired, &overlay)
    })?;
    let is_wireguard = desired.encap.is_none();
    match result {
        Err(error) if is_wireguard && error.errno == libc::EOPNOTSUPP => {
            return Err(tunnel_creation_error(desired, error).with_hint(
                "on a network that you trust, a fabric can do without encryption; run this on its \
                 first host or a manager: netpipe fabric init --transport vxlan",
            ));
        }
        result => result.map_err(|error| tunnel_creation_error(desired, error))?,
    }
    if !is_wireguard {
        return Ok(None);
    }

    let device = overlay.run_inside(|| {
        let any_port = 0;
        let no_removed_peers = &[];
        let no_added_peers = &[];
        wireguard::configure_device(
            &desired.name,
            private_key,
            any_port,
            no_removed_peers,
            no_added_peers,
        )?;
        wireguard::get_device(&desired.name)
    })?;
    Ok(device.or_fail_with(|| "cannot create a key for WireGuard".into())?.public_key)
}

/// Sets the route to `ip`, an address on another host, in the router namespace `netns`. Deletes
/// that route if `route` is `None`. Does nothing if the router or its VXLAN link is missing.
///
/// Reads only one interface index from the kernel. Uses a netlink port id whose events the agent
/// ignores, so that it does not react to this change.
pub fn set_or_delete_remote_container_route(
    netns: &str,
    ip: IpAddr,
    route: Option<&StaticRoute<IfName>>,
) -> Result<()> {
    let Some(router) = router::open_named_netns_if_exists(netns)? else {
        return Ok(());
    };

    let result = router.run_inside(|| -> KernelResult<bool> {
        let mut netlink = NetlinkSocket::open_with_port_id(MESH_SYNC_NETLINK_PORT_ID)?;
        let link =
            Some(link::require_index_by_name(&mut netlink, names::routed_vxlan_ifname().as_str())?);

        // Delete only the route through the VXLAN link: the update may be stale, and a route to a
        // local container must stay.
        let was_deleted = static_route::delete_by_dest_and_link(&mut netlink, ip.into(), link)?;
        if let Some(route) = route {
            static_route::add_if_absent(&mut netlink, &route.with_output_link_identifier(link))?;
        }
        Ok(was_deleted)
    })?;
    ignore_not_found(result).map(drop).or_fail_with(|| format!("cannot route {ip} in `{netns}`"))
}
