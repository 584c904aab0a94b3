//! The links of a namespace, looked up through its netlink socket.

use std::collections::BTreeSet;

use crate::Context;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_plan::router::names;
use netpipe_spec::{IfName, OWNER_MARK_PREFIX};
use netpipe_sys::addr::{self, InterfaceAddress};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::{self, Route};

pub fn find(netlink: &mut NetlinkSocket, name: &IfName) -> Result<Option<Link>> {
    link::find(netlink, name.as_str()).or_fail_with(|| format!("cannot look up the link `{name}`"))
}

pub fn list(netlink: &mut NetlinkSocket) -> Result<Vec<Link>> {
    link::list(netlink).or_fail_with(|| "cannot list links".into())
}

/// The addresses of all links.
pub fn list_addresses(netlink: &mut NetlinkSocket) -> Result<Vec<InterfaceAddress>> {
    addr::list(netlink).or_fail_with(|| "cannot read the host's addresses".into())
}

/// The indices of those links with one of these addresses by which the host is a member of a tenant's network.
pub fn find_host_ifindexes_in_tenants(
    netlink: &mut NetlinkSocket,
    held: &[InterfaceAddress],
) -> Result<BTreeSet<u32>> {
    // Each container's link and each uplink has one of these, and each lookup is a request.
    let is_usual = |it: &&InterfaceAddress| {
        let ip = it.ip.ip();
        it.link_scope || ip.is_loopback() || names::uplink_supernet(ip.is_ipv6()).contains(ip)
    };
    let others = held.iter().filter(|it| !is_usual(it));
    let mut found = BTreeSet::new();
    for index in BTreeSet::from_iter(others.map(|it| it.link)) {
        let link = link::get_by_index(netlink, index)
            .or_fail_with(|| "cannot look up the host's links".into())?;
        found.extend(
            link.filter(|it| names::is_host_member_ifname(&it.name))
                .map(|_| index),
        );
    }
    Ok(found)
}

/// Removes the addresses that the host has inside tenants. They mean nothing elsewhere, and other tenants may have
/// the same ones.
pub fn filter_out_host_ips_in_tenants(
    netlink: &mut NetlinkSocket,
    held: &mut Vec<InterfaceAddress>,
) -> Result<()> {
    let members = find_host_ifindexes_in_tenants(netlink, held)?;
    held.retain(|it| !members.contains(&it.link));
    Ok(())
}

/// [`list_addresses`] without those [inside tenants](filter_out_host_ips_in_tenants).
pub fn list_non_tenant_addresses(netlink: &mut NetlinkSocket) -> Result<Vec<InterfaceAddress>> {
    let mut held = list_addresses(netlink)?;
    filter_out_host_ips_in_tenants(netlink, &mut held).map(|()| held)
}

/// The addresses and the main table's routes of one family.
pub fn list_addresses_and_routes(
    netlink: &mut NetlinkSocket,
    ipv6: bool,
) -> Result<(Vec<InterfaceAddress>, Vec<Route>)> {
    Ok((
        addr::list_by_family(netlink, ipv6)
            .or_fail_with(|| "cannot read the host's addresses".into())?,
        route::list_by_family(netlink, ipv6)
            .or_fail_with(|| "cannot read the host's routes".into())?,
    ))
}

/// Whether a link has netpipe's mark, of any store.
pub fn has_owner_mark(link: &Link) -> bool {
    let alias = link.alias.as_deref();
    alias.is_some_and(|alias| alias.starts_with(OWNER_MARK_PREFIX))
}

/// Looks up a host link that must exist.
pub fn require_link(netlink: &mut NetlinkSocket, name: &IfName) -> Result<Link> {
    find(netlink, name)?.ok_or_else(|| {
        Error::not_found(format!("there is no link `{name}` on this host"))
            .with_hint("see `ip link`")
    })
}

impl Context {
    /// The name under which a host link is recorded: the kernel's, even if an alternative name is
    /// given. An alternative name is kept if an earlier release recorded attachments under it. An
    /// unknown name is returned unchanged.
    pub fn canonical_link_name(&self, name: &IfName) -> Result<IfName> {
        if self.records.link_names.is_primary_name(name) {
            return Ok(name.clone());
        }
        let Some(link) = find(&mut self.open_host_netlink()?, name)? else {
            return Ok(name.clone());
        };
        self.records.link_names.insert_link(&link);
        match link.name.parse() {
            Ok(own) if own != *name && !self.registry()?.link_is_used(name)? => Ok(own),
            _ => Ok(name.clone()),
        }
    }

    /// Whether the host has a link of that name. A later [`Self::canonical_link_name`] reuses the answer.
    pub fn has_host_link(&self, name: &IfName) -> Result<bool> {
        self.canonical_link_name(name)?;
        let known = &self.records.link_names;
        let is_known = known.is_primary_name(name) || known.is_altname(name);
        // A link is not remembered if netpipe refuses its main name.
        Ok(is_known || find(&mut self.open_host_netlink()?, name)?.is_some())
    }

    /// Whether attachments use a link under any of its names.
    pub fn is_link_used(&self, name: &IfName) -> Result<bool> {
        self.canonical_link_name(name)?;
        for name in self.records.link_names.name_and_altnames(name) {
            if self.registry()?.link_is_used(&name)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
