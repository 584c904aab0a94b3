//! Makes the tunnels of a fabric, and follows the containers of other hosts.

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

/// Makes a tunnel in a namespace. The kernel keeps its socket where the request comes from.
pub(super) fn create_tunnel_from_host_or_hub(
    host: &mut NetlinkSocket,
    wanted: &DesiredOverlayLink,
    netns: &Netns,
) -> Result<()> {
    let open = |name: &String| {
        RouterNetnsHandle::open(name)?
            .ok_or_else(|| Error::failed(format!("the hub `{name}` no longer exists")))
    };
    let mut hub = wanted.below.as_ref().map(open).transpose()?;
    let below = hub.as_mut().map_or(host, |hub| &mut hub.netlink);
    create_tunnel_or_wireguard_link(below, wanted, netns)
        .map_err(|error| tunnel_creation_error(wanted, error))
}

fn create_tunnel_or_wireguard_link(
    below: &mut NetlinkSocket,
    wanted: &DesiredOverlayLink,
    netns: &Netns,
) -> KernelResult<()> {
    let DesiredOverlayLink { name, mac, mtu, .. } = wanted;
    let Some(encap) = &wanted.encap else {
        return wireguard::add_link_in_other_netns(below, name, *mtu, netns.as_fd());
    };
    // Before Linux 6.15, GRE sends from the namespace that it is made in, so it is moved.
    let moves = encap.kind.is_gre();
    let new = tunnel::NewTunnelParams {
        fragments: false,
        name,
        encap,
        dev: None,
        mac: *mac,
        mtu: *mtu,
        group: 0,
        netns: (!moves).then(|| netns.as_fd()),
    };
    if !moves {
        return tunnel::add(below, &new);
    }
    if tunnel::find(below, name.as_str())?.is_some_and(|left| left.encap.id == encap.id) {
        link::delete(below, name)?;
    }
    tunnel::add(below, &new)?;
    let index = link::require_index_by_name(below, name.as_str())?;
    link::move_to_netns_and_rename(below, index, netns.as_fd(), name)
}

fn tunnel_creation_error(wanted: &DesiredOverlayLink, error: KernelError) -> Error {
    let errno = error.errno;
    let encap = wanted.encap.as_ref();
    let module = encap.map_or("wireguard", |it| it.kind.kernel_module(it.is_over_ipv6()));
    let failed = wrap_kernel_error(format!("cannot create the tunnel `{}`", wanted.name), error);
    match (errno, encap) {
        (libc::EOPNOTSUPP, _) => {
            failed.with_hint(format!("the kernel needs the module `{module}`"))
        }
        (libc::EEXIST, Some(encap)) => failed.with_hint(format!(
            "another link has {}: see `ip -d link`",
            encap.describe_key_or_vni()
        )),
        _ => failed,
    }
}

/// In the namespace of the calling thread.
pub(super) fn set_wireguard_key_and_peers(
    key_file: &Path,
    port: u16,
    gone: &[HexBytes32],
    new: &[KernelWireguardPeer],
) -> Result<()> {
    let key = std::fs::read_to_string(key_file);
    let key = key.or_file_error("read", key_file)?;
    let key = key.trim().parse();
    let key = key.map_err(|_| Error::failed(format!("`{}` has no key", key_file.display())))?;
    wireguard::configure_device(&names::wireguard_ifname(), key, port, gone, new)
        .or_fail_with(|| "cannot set the keys of the WireGuard link".into())
}

/// Makes a tunnel between two namespaces that end at once, to see that the kernel can. For WireGuard it
/// returns the public key to a private one, which the kernel computes.
pub fn try_tunnel_in_scratch_netns(
    wanted: &DesiredOverlayLink,
    private_key: HexBytes32,
) -> Result<Option<HexBytes32>> {
    let new = || Netns::from_fd(netns::create_unnamed()?, "a trial");
    let below = new()?;
    let above = new()?;
    let made = below.run_inside(|| {
        create_tunnel_or_wireguard_link(&mut NetlinkSocket::open()?, wanted, &above)
    })?;
    made.map_err(|error| tunnel_creation_error(wanted, error))?;
    if wanted.encap.is_some() {
        return Ok(None);
    }
    let derived = above.run_inside(|| {
        wireguard::configure_device(&wanted.name, private_key, 0, &[], &[])?;
        wireguard::get_device(&wanted.name)
    })?;
    Ok(derived
        .or_fail_with(|| "cannot create a key for WireGuard".into())?
        .public_key)
}

/// Gives a router its route to an address on another host, or takes that away. Nothing is read but the
/// index of a link, and the agent hears no event of it.
pub fn set_or_delete_remote_container_route(
    netns: &str,
    ip: IpAddr,
    route: Option<&StaticRoute<IfName>>,
) -> Result<()> {
    let Some(router) = router::open_named_netns_if_exists(netns)? else {
        return Ok(());
    };
    let done = router.run_inside(|| {
        let mut netlink = NetlinkSocket::open_with_port_id(MESH_SYNC_NETLINK_PORT_ID)?;
        let link = Some(link::require_index_by_name(
            &mut netlink,
            names::routed_vxlan_ifname().as_str(),
        )?);
        // The news may be old, so a route to a container of this host stays.
        let was_there = static_route::delete_by_dest_and_link(&mut netlink, ip.into(), link)?;
        let added =
            route.map(|route| static_route::add_if_absent(&mut netlink, &route.with_link(link)));
        added.transpose().map(|_| was_there)
    })?;
    ignore_not_found(done)
        .map(drop)
        .or_fail_with(|| format!("cannot route {ip} in `{netns}`"))
}
