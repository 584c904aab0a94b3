//! Makes the tunnels of a fabric, and follows the containers of other hosts.

use std::net::IpAddr;
use std::os::fd::AsFd;
use std::path::Path;

use crate::refusal::{absent_is_done, refused};
use netpipe_base::{Context as _, Error, Result};
use netpipe_plan::router::{Tunnel, names};
use netpipe_resolve::router::{self, OpenRouter};
use netpipe_spec::{Hex32, IfName};
use netpipe_sys::events::FOLLOWER;
use netpipe_sys::netlink::{KernelError, KernelResult, NetlinkSocket};
use netpipe_sys::netns::{self, Netns};
use netpipe_sys::static_route::{self, StaticRoute};
use netpipe_sys::wireguard::{self, Peer};
use netpipe_sys::{link, tunnel};

/// Makes a tunnel in a namespace. The kernel keeps its socket where the request comes from.
pub(super) fn add(host: &mut NetlinkSocket, wanted: &Tunnel, netns: &Netns) -> Result<()> {
    let open = |name: &String| {
        OpenRouter::open(name)?
            .ok_or_else(|| Error::failed(format!("the hub `{name}` no longer exists")))
    };
    let mut hub = wanted.below.as_ref().map(open).transpose()?;
    let below = hub.as_mut().map_or(host, |hub| &mut hub.netlink);
    make(below, wanted, netns).map_err(|error| not_made(wanted, error))
}

fn make(below: &mut NetlinkSocket, wanted: &Tunnel, netns: &Netns) -> KernelResult<()> {
    let Tunnel { name, mac, mtu, .. } = wanted;
    let Some(encap) = &wanted.encap else {
        return wireguard::add(below, name, *mtu, netns.as_fd());
    };
    // Before Linux 6.15, GRE sends from the namespace that it is made in, so it is moved.
    let moves = encap.kind.is_gre();
    let new = tunnel::NewTunnel {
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
    let index = link::index(below, name.as_str())?;
    link::set_netns(below, index, netns.as_fd(), name)
}

fn not_made(wanted: &Tunnel, error: KernelError) -> Error {
    let (errno, encap) = (error.errno, wanted.encap.as_ref());
    let module = encap.map_or("wireguard", |it| it.kind.module(it.is_over_ipv6()));
    let failed = refused(format!("cannot create the tunnel `{}`", wanted.name), error);
    match (errno, encap) {
        (libc::EOPNOTSUPP, _) => failed.hint(format!("the kernel needs the module `{module}`")),
        (libc::EEXIST, Some(encap)) => failed.hint(format!(
            "another link has {}: see `ip -d link`",
            encap.identity()
        )),
        _ => failed,
    }
}

/// In the namespace of the calling thread.
pub(super) fn set_wireguard(
    key_file: &Path,
    port: u16,
    gone: &[Hex32],
    new: &[Peer],
) -> Result<()> {
    let key = std::fs::read_to_string(key_file);
    let key = key.or_cannot("read", key_file)?;
    let key = key.trim().parse();
    let key = key.map_err(|_| Error::failed(format!("`{}` has no key", key_file.display())))?;
    wireguard::set(&names::wireguard(), key, port, gone, new)
        .or_failed(|| "cannot set the keys of the WireGuard link".into())
}

/// Makes a tunnel between two namespaces that end at once, to see that the kernel can. For WireGuard it
/// returns the public key to a private one, which the kernel computes.
pub fn attempt(wanted: &Tunnel, private_key: Hex32) -> Result<Option<Hex32>> {
    let new = || Netns::from_fd(netns::create()?, "a trial");
    let (below, above) = (new()?, new()?);
    let made = below.run(|| make(&mut NetlinkSocket::open()?, wanted, &above))?;
    made.map_err(|error| not_made(wanted, error))?;
    if wanted.encap.is_some() {
        return Ok(None);
    }
    let derived = above.run(|| {
        wireguard::set(&wanted.name, private_key, 0, &[], &[])?;
        wireguard::get(&wanted.name)
    })?;
    Ok(derived
        .or_failed(|| "cannot create a key for WireGuard".into())?
        .public_key)
}

/// Gives a router its route to an address on another host, or takes that away. Nothing is read but the
/// index of a link, and the agent hears no event of it.
pub fn follow(netns: &str, ip: IpAddr, route: Option<&StaticRoute<IfName>>) -> Result<()> {
    let Some(router) = router::find(netns)? else {
        return Ok(());
    };
    let done = router.run(|| {
        let mut netlink = NetlinkSocket::open_as(FOLLOWER)?;
        let link = Some(link::index(&mut netlink, names::overlay().as_str())?);
        // The news may be old, so a route to a container of this host stays.
        let was_there = static_route::delete_by(&mut netlink, ip.into(), link)?;
        let added = route.map(|route| static_route::add(&mut netlink, &route.on(link)));
        added.transpose().map(|_| was_there)
    })?;
    absent_is_done(done)
        .map(drop)
        .or_failed(|| format!("cannot route {ip} in `{netns}`"))
}
