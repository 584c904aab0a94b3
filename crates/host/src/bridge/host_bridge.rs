//! Looks up the host's Linux bridges and their ownership.

use netpipe_base::{Context as _, Error, Result};
use netpipe_context::Context;
pub use netpipe_plan::kind::bridge::is_ours;
use netpipe_registry::tunnel;
use netpipe_spec::{IfName, MARK, Mac};
use netpipe_sys::addr::{self, Address};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::sysctl;

#[derive(Debug)]
pub struct LinuxBridge {
    pub link: Link,
    pub ports: Vec<Link>,
    pub addresses: Vec<Address>,
}

impl LinuxBridge {
    pub fn is_ours(&self) -> bool {
        is_ours(&self.link)
    }
}

/// A bridge's default MAC.
pub fn own_mac(ctx: &Context, name: &IfName) -> Mac {
    netpipe_plan::kind::bridge::pinned_mac(&ctx.host, name)
}

/// Whether a crash of `bridge::add` left this bridge unfinished. Repeating the command finishes it.
pub fn is_unfinished(ctx: &Context, bridge: &Link, name: &IfName) -> bool {
    bridge.alias.is_none() && bridge.mac == Some(own_mac(ctx, name))
}

/// The `accept_ra` value that a new link gets; none without IPv6.
pub fn accept_ra() -> Option<String> {
    sysctl::get("net/ipv6/conf/default/accept_ra")
}

/// Whether a bridge has attachments of any store, which need its firewall rules: ports with
/// netpipe's mark that are not tunnels.
pub fn has_attachments(netlink: &mut NetlinkSocket, name: &str) -> Result<bool> {
    let cannot = || format!("cannot look up the ports of `{name}`");
    let Some(bridge) = link::find(netlink, name).or_failed(cannot)? else {
        return Ok(false);
    };
    let ports = link::ports(netlink, bridge.index).or_failed(cannot)?;
    let mut marks = ports.iter().filter_map(|port| port.alias.as_deref());
    Ok(marks.any(is_attachments))
}

pub fn is_attachments(alias: &str) -> bool {
    alias.starts_with(MARK) && !tunnel::is_tunnels(alias)
}

/// A link's addresses without the link-scope ones.
pub fn own_addresses(all: &[Address], link: u32) -> Vec<Address> {
    let own = all.iter().filter(|one| one.link == link && !one.link_scope);
    own.copied().collect()
}

pub fn find(ctx: &Context, name: &IfName) -> Result<Option<LinuxBridge>> {
    let Some(found) = without_ports(ctx, name)? else {
        return Ok(None);
    };
    let cannot = || format!("cannot look up the ports of `{name}`");
    let ports = link::ports(&mut ctx.host_netlink()?, found.link.index).or_failed(cannot)?;
    Ok(Some(LinuxBridge { ports, ..found }))
}

/// Like [`find`], for a bridge that must exist.
pub(crate) fn existing(ctx: &Context, name: &IfName) -> Result<LinuxBridge> {
    find(ctx, name)?.ok_or_else(|| {
        Error::not_found(format!("there is no bridge `{name}`")).hint("see `netpipe bridge list`")
    })
}

/// Looks up a bridge without its ports, for which the kernel would scan all links.
pub(crate) fn without_ports(ctx: &Context, name: &IfName) -> Result<Option<LinuxBridge>> {
    let mut netlink = ctx.host_netlink()?;
    let cannot = || format!("cannot look up bridge `{name}`");
    let Some(link) = link::find(&mut netlink, name.as_str()).or_failed(cannot)? else {
        return Ok(None);
    };
    if !link.is_bridge() {
        return Err(is_not(name, &link, "a bridge").hint("see `netpipe bridge list`"));
    }
    let addresses = addr::get(&mut netlink, link.index).or_failed(cannot)?;
    Ok(Some(LinuxBridge {
        addresses: own_addresses(&addresses, link.index),
        link,
        ports: Vec::new(),
    }))
}

pub fn list(ctx: &Context) -> Result<Vec<LinuxBridge>> {
    let mut netlink = ctx.host_netlink()?;
    let cannot = || "cannot list bridges".to_owned();
    let links = link::list(&mut netlink).or_failed(cannot)?;
    let addresses = addr::list(&mut netlink).or_failed(cannot)?;
    let bridges = links.iter().filter(|link| link.is_bridge());
    let found = bridges.map(|bridge| {
        let ports = links
            .iter()
            .filter(|link| link.master == Some(bridge.index));
        LinuxBridge {
            link: bridge.clone(),
            ports: ports.cloned().collect(),
            addresses: own_addresses(&addresses, bridge.index),
        }
    });
    Ok(found.collect())
}

/// The error for a link of another kind than `expected`.
pub(crate) fn is_not(name: &IfName, link: &Link, expected: &str) -> Error {
    let kind = link.kind.as_deref().unwrap_or("network interface");
    Error::conflict(format!("`{name}` is a {kind}, not {expected}"))
}
