//! Looks up the links and addresses of a network namespace, with error messages fit for the user.

use std::collections::BTreeSet;
use std::rc::Rc;

use crate::Context;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_plan::router::names;
use netpipe_spec::{IfName, OWNER_MARK_PREFIX};
use netpipe_sys::addr::{self, InterfaceAddress};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::{self, Route};

pub fn find(netlink: &mut NetlinkSocket, name: &IfName) -> Result<Option<Link>> {
    link::find(netlink, name.as_str()).or_fail_with(|| format!("cannot look up the link `{name}`"))
}

pub fn list(netlink: &mut NetlinkSocket) -> Result<Vec<Link>> {
    list_shared(netlink).map(Rc::unwrap_or_clone)
}

/// Works like [`list`], but does not copy a snapshot's links.
pub fn list_shared(netlink: &mut NetlinkSocket) -> Result<Rc<Vec<Link>>> {
    link::list_shared(netlink).or_fail_with(|| "cannot list links".into())
}

pub fn list_addresses(netlink: &mut NetlinkSocket) -> Result<Vec<InterfaceAddress>> {
    addr::list(netlink).or_fail_with(|| "cannot read the host's addresses".into())
}

/// Lists the addresses and the main table's routes of one address family.
pub fn list_addresses_and_routes(
    netlink: &mut NetlinkSocket,
    ipv6: bool,
) -> Result<(Vec<InterfaceAddress>, Vec<Route>)> {
    let family = IpFamily::from_is_ipv6(ipv6);
    Ok((
        addr::list_by_family(netlink, family)
            .or_fail_with(|| "cannot read the host's addresses".into())?,
        route::list_by_family(netlink, family)
            .or_fail_with(|| "cannot read the host's routes".into())?,
    ))
}

/// Returns whether netpipe created the link, with whichever state directory.
pub fn has_owner_mark(link: &Link) -> bool {
    let alias = link.alias.as_deref();
    alias.is_some_and(|alias| alias.starts_with(OWNER_MARK_PREFIX))
}

/// Returns the names whose present link passes its test, for a deletion by name: another program may
/// have a link of that name by now. A link that cannot be looked up is left out.
pub fn filter_link_names_still_owned(
    netlink: &mut NetlinkSocket,
    candidates: impl IntoIterator<Item = (IfName, impl Fn(&Link) -> bool)>,
) -> Vec<IfName> {
    let mut names = Vec::new();
    for (name, is_own) in candidates {
        if let Ok(Some(link)) = find(netlink, &name)
            && is_own(&link)
        {
            names.push(name);
        }
    }
    names
}

pub fn require_link(netlink: &mut NetlinkSocket, name: &IfName) -> Result<Link> {
    find(netlink, name)?.ok_or_else(|| {
        Error::not_found(format!("no such link on this host: {name}")).with_hint("see `ip link`")
    })
}

/// Returns the indices of the links through which the host is a member of a tenant's network, among
/// the links that have one of `addresses`.
pub fn find_host_ifindexes_in_tenants(
    netlink: &mut NetlinkSocket,
    addresses: &[InterfaceAddress],
) -> Result<BTreeSet<u32>> {
    // Skip link-scope and loopback addresses, and those on the veth pairs to tenants' routers
    // (uplinks). Every container's link and every uplink has such an address, and each link lookup
    // costs a request.
    let may_be_in_tenant = |address: &&InterfaceAddress| {
        let ip = address.ip.ip();
        let is_uplink_address = names::uplink_supernet(IpFamily::from_ip(ip)).contains(ip);
        !address.link_scope && !ip.is_loopback() && !is_uplink_address
    };
    let candidates = addresses.iter().filter(may_be_in_tenant);

    let mut member_indices = BTreeSet::new();
    for index in BTreeSet::from_iter(candidates.map(|address| address.link)) {
        let link = link::get_by_index(netlink, index)
            .or_fail_with(|| "cannot look up the host's links".into())?;
        if link.is_some_and(|link| names::is_host_member_ifname(&link.name)) {
            member_indices.insert(index);
        }
    }
    Ok(member_indices)
}

/// Removes the addresses that the host has inside tenants' networks. They mean nothing elsewhere,
/// and other tenants may use the same addresses.
pub fn filter_out_host_ips_in_tenants(
    netlink: &mut NetlinkSocket,
    addresses: &mut Vec<InterfaceAddress>,
) -> Result<()> {
    let member_indices = find_host_ifindexes_in_tenants(netlink, addresses)?;
    addresses.retain(|address| !member_indices.contains(&address.link));
    Ok(())
}

pub fn list_non_tenant_addresses(netlink: &mut NetlinkSocket) -> Result<Vec<InterfaceAddress>> {
    let mut addresses = list_addresses(netlink)?;
    filter_out_host_ips_in_tenants(netlink, &mut addresses)?;
    Ok(addresses)
}

impl Context {
    /// Returns the name under which a host link is recorded: its primary name, even if `name` is an
    /// alternative name. An alternative name is kept if attachments are recorded under it, as
    /// after the link was renamed. An unknown name is returned unchanged.
    pub fn canonical_link_name(&self, name: &IfName) -> Result<IfName> {
        let replacement = self.resolve_altname_to_primary_name(name)?;
        Ok(replacement.unwrap_or_else(|| name.clone()))
    }

    /// Returns the link's primary name, if that should be recorded instead of `name`. `None` means
    /// that `name` stays. Also caches the names of the link.
    fn resolve_altname_to_primary_name(&self, name: &IfName) -> Result<Option<IfName>> {
        if self.records.link_names.is_primary_name(name) {
            return Ok(None);
        }
        let Some(link) = find(&mut self.open_host_netlink()?, name)? else {
            return Ok(None);
        };
        self.records.link_names.insert_link_altnames_into_cache(&link);

        if let Ok(primary_name) = link.name.parse::<IfName>()
            && primary_name != *name
            && !self.registry()?.is_link_used_by_attachment(name)?
        {
            return Ok(Some(primary_name));
        }
        Ok(None)
    }

    fn cache_link_name_and_altnames(&self, name: &IfName) -> Result<()> {
        self.resolve_altname_to_primary_name(name).map(drop)
    }

    /// Returns whether the host has a link with this name. A later [`Self::canonical_link_name`]
    /// reuses the lookup.
    pub fn has_host_link(&self, name: &IfName) -> Result<bool> {
        self.cache_link_name_and_altnames(name)?;
        let name_cache = &self.records.link_names;
        let is_cached = name_cache.is_primary_name(name) || name_cache.is_altname(name);
        // A link is not cached if its primary name is not a valid netpipe interface name, so also
        // query the kernel.
        Ok(is_cached || find(&mut self.open_host_netlink()?, name)?.is_some())
    }

    /// Returns whether any attachment uses a link, under any of the link's names. The registry's
    /// `is_link_used_by_attachment` checks only one name.
    pub fn is_link_used_by_any_attachment(&self, name: &IfName) -> Result<bool> {
        self.cache_link_name_and_altnames(name)?;
        for name in self.records.link_names.name_and_altnames(name) {
            if self.registry()?.is_link_used_by_attachment(&name)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
