//! Looks up the host's Linux bridges, and tells which of them netpipe has created.
//!
//! A name proves nothing, since an administrator may have made a `br0` of their own, so netpipe
//! goes by the owner mark in the alias.

use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::Context;
pub use netpipe_plan::link_kind::bridge::is_created_by_netpipe;
use netpipe_registry::tunnel;
use netpipe_spec::{IfName, Mac, OWNER_MARK_PREFIX};
use netpipe_sys::addr::{self, InterfaceAddress};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::sysctl;

/// A Linux bridge as the kernel has it now, whoever created it.
#[derive(Debug)]
pub struct LinuxBridge {
    pub link: Link,
    pub ports: Vec<Link>,
    /// The bridge's addresses, except link-scope ones.
    pub addresses: Vec<InterfaceAddress>,
}

impl LinuxBridge {
    pub fn is_owned_by_netpipe(&self) -> bool {
        is_created_by_netpipe(&self.link)
    }
}

/// Returns the MAC that a bridge gets unless one is requested, derived from the host's and the
/// bridge's names.
pub fn default_mac(ctx: &Context, name: &IfName) -> Mac {
    netpipe_plan::link_kind::bridge::derive_bridge_mac(&ctx.host, name)
}

/// Returns whether a bridge looks as a crash of `bridge::add` leaves it: with the default MAC but
/// no owner mark. Repeating the command finishes the bridge.
pub fn is_half_created(ctx: &Context, bridge: &Link, name: &IfName) -> bool {
    bridge.alias.is_none() && bridge.mac == Some(default_mac(ctx, name))
}

/// Returns the `accept_ra` sysctl value that a new link gets, or `None` if the host has no IPv6.
pub fn read_default_accept_ra() -> Option<String> {
    sysctl::get("net/ipv6/conf/default/accept_ra")
}

/// Returns whether a bridge still needs its firewall rules, because a port other than a tunnel has
/// netpipe's owner mark in its alias. Ports made with another state directory count too.
pub fn has_attachment_ports(netlink: &mut NetlinkSocket, name: &str) -> Result<bool> {
    let error_message = || format!("cannot look up the ports of `{name}`");
    let Some(bridge) = link::find(netlink, name).or_fail_with(error_message)? else {
        return Ok(false);
    };
    let ports = link::list_bridge_ports(netlink, bridge.index).or_fail_with(error_message)?;
    let mut marks = ports.iter().filter_map(|port| port.alias.as_deref());
    Ok(marks.any(is_attachment_mark))
}

/// Returns whether a port's alias shows that netpipe created the port, and not as a tunnel.
pub fn is_attachment_mark(alias: &str) -> bool {
    alias.starts_with(OWNER_MARK_PREFIX) && !tunnel::is_tunnel_owner_mark(alias)
}

pub fn global_addresses_of_link(
    addresses: &[InterfaceAddress],
    link_index: u32,
) -> Vec<InterfaceAddress> {
    addresses
        .iter()
        .filter(|address| address.link == link_index && !address.link_scope)
        .copied()
        .collect()
}

/// Looks up a Linux bridge with its ports. Returns `None` if no link has the name, and fails if
/// another kind of link has it.
pub fn find(ctx: &Context, name: &IfName) -> Result<Option<LinuxBridge>> {
    let Some(bridge) = find_bridge_without_listing_ports(ctx, name)? else {
        return Ok(None);
    };
    let error_message = || format!("cannot look up the ports of `{name}`");
    let ports = link::list_bridge_ports(&mut ctx.open_host_netlink()?, bridge.link.index)
        .or_fail_with(error_message)?;
    Ok(Some(LinuxBridge { ports, ..bridge }))
}

pub(crate) fn require_bridge(ctx: &Context, name: &IfName) -> Result<LinuxBridge> {
    find(ctx, name)?.ok_or_else(|| {
        Error::not_found(format!("no such bridge: {name}")).with_hint("see `netpipe bridge list`")
    })
}

/// Looks up a bridge without its ports, because listing the ports makes the kernel scan all links.
pub(crate) fn find_bridge_without_listing_ports(
    ctx: &Context,
    name: &IfName,
) -> Result<Option<LinuxBridge>> {
    let mut netlink = ctx.open_host_netlink()?;
    let error_message = || format!("cannot look up bridge `{name}`");
    let Some(link) = link::find(&mut netlink, name.as_str()).or_fail_with(error_message)? else {
        return Ok(None);
    };
    if !link.is_bridge() {
        return Err(
            wrong_link_kind_error(name, &link, "a bridge").with_hint("see `netpipe bridge list`")
        );
    }

    let addresses = addr::list_on_link(&mut netlink, link.index).or_fail_with(error_message)?;
    Ok(Some(LinuxBridge {
        addresses: global_addresses_of_link(&addresses, link.index),
        link,
        ports: Vec::new(),
    }))
}

pub fn list(ctx: &Context) -> Result<Vec<LinuxBridge>> {
    let mut netlink = ctx.open_host_netlink()?;
    let error_message = || "cannot list bridges".to_owned();
    let links = link::list(&mut netlink).or_fail_with(error_message)?;
    let addresses = addr::list(&mut netlink).or_fail_with(error_message)?;

    let bridge_links = links.iter().filter(|link| link.is_bridge());
    let bridges = bridge_links.map(|bridge| {
        let ports = links.iter().filter(|link| link.master == Some(bridge.index));
        LinuxBridge {
            link: bridge.clone(),
            ports: ports.cloned().collect(),
            addresses: global_addresses_of_link(&addresses, bridge.index),
        }
    });
    Ok(bridges.collect())
}

pub(crate) fn wrong_link_kind_error(name: &IfName, link: &Link, expected: &str) -> Error {
    let kind = link.kind.as_deref().unwrap_or("network interface");
    Error::conflict(format!("`{name}` is a {kind}, not {expected}"))
}
