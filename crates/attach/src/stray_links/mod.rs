//! Finds interfaces that netpipe once created but no longer has a record of, and writes their
//! records again.
//!
//! Such a *stray* link has this host's and store's owner mark. `netpipe check --repair` *adopts*
//! it: it writes a record, and leaves the link as it is.

mod adopt;
mod engine_leftovers;

pub use engine_leftovers::{
    delete_link_returned_by_docker, is_address_in_use, reject_ip_in_use_by_engine,
};

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};

use crate::link::names;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_lookup::router::RouterNetnsHandle;
use netpipe_registry::link_ends::OLD_NAME_SEPARATOR;
use netpipe_registry::record::{
    AttachmentId, AttachmentRecord, format_owner_mark, mark_may_be_truncated,
};
use netpipe_registry::tunnel;
use netpipe_spec::{
    IfName, Mac, NetworkName, NetworkSpec, Target, TenantName, escape_and_truncate,
};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::Netns;
use netpipe_sys::netns::other_netns;
use netpipe_tenants::lookup;

#[derive(Debug, Clone)]
pub struct StrayLink {
    pub mark: String,
    /// The attachment that the mark names, or `None` if the mark may have been truncated or cannot
    /// be parsed.
    pub owner: Option<AttachmentId>,
    pub link: Link,
    /// The cookie of the link's network namespace, or `None` for the host end of a veth pair.
    pub cookie: Option<u64>,
}

/// Returns the links that netpipe created but has no record of, on the host and in the network
/// namespaces that have a name or a process.
pub fn find_all(ctx: &Context) -> Result<Vec<StrayLink>> {
    find_in_namespaces(ctx, &other_netns::list_netns_paths_except_current())
}

pub fn find_stray_links_on_host_and_one_netns(
    ctx: &Context,
    cookie: Option<u64>,
) -> Result<Vec<StrayLink>> {
    find_in_namespaces(
        ctx,
        cookie.and_then(|cookie| ctx.find_netns_path_by_cookie(cookie)).as_slice(),
    )
}

fn find_in_namespaces(ctx: &Context, paths: &[PathBuf]) -> Result<Vec<StrayLink>> {
    // Start with all marked links, and read the records only if there are any.
    let mut strays = find_links_with_our_owner_mark(ctx, paths)?;
    if !strays.is_empty() {
        strays = filter_links_without_record(ctx, strays)?;
    }

    if !strays.is_empty() {
        // List the links again: a detach may have finished between reading the links and reading
        // the records.
        let remaining_marks: HashSet<_> = find_links_with_our_owner_mark(ctx, paths)?
            .into_iter()
            .map(|stray| stray.mark)
            .collect();
        strays.retain(|stray| remaining_marks.contains(&stray.mark));
    }
    Ok(strays)
}

/// Returns the links that carry this host's and store's owner mark, with or without a record: those
/// in the namespaces of `paths`, and the host's veth ends. Skips tunnels. If two links have one
/// mark, the host's end is returned.
fn find_links_with_our_owner_mark(ctx: &Context, paths: &[PathBuf]) -> Result<Vec<StrayLink>> {
    let mark_prefix = format_owner_mark(Some(ctx.store_id()?), &format!("{}/", ctx.host));
    let mut namespaces = read_in_each_netns(paths, |netlink| {
        let cookie = Some(netlink.netns_cookie());
        let links = link::list(netlink).ok()?;
        Some(NetnsLinks { cookie, links })
    });
    let mut host_ends = links::list(&mut ctx.open_host_netlink()?)?;
    host_ends.retain(is_cross_netns_veth);
    // Both ends of a veth pair may have the same owner mark. The host comes last, so that its end
    // is the one that stays in the map.
    namespaces.push(NetnsLinks { cookie: None, links: host_ends });

    let mut links_by_mark = BTreeMap::new();
    for NetnsLinks { cookie, links } in namespaces {
        for link in links {
            if let Some(marked) = parse_marked_link(ctx, &mark_prefix, link, cookie) {
                links_by_mark.insert(marked.mark.clone(), marked);
            }
        }
    }
    Ok(links_by_mark.into_values().collect())
}

struct NetnsLinks {
    /// `None` for the host's namespace.
    cookie: Option<u64>,
    links: Vec<Link>,
}

/// Returns the link together with the attachment that its alias names. Returns `None` if the alias
/// does not start with `mark_prefix`, or is a tunnel's.
fn parse_marked_link(
    ctx: &Context,
    mark_prefix: &str,
    link: Link,
    cookie: Option<u64>,
) -> Option<StrayLink> {
    let mark = link.alias.clone()?;
    if tunnel::is_tunnel_owner_mark(&mark) {
        return None;
    }
    let owner_path = mark.strip_prefix(mark_prefix)?;

    let owner = if mark_may_be_truncated(&mark) {
        None
    } else {
        parse_owner(ctx, owner_path, &link, cookie)
    };
    Some(StrayLink { mark, owner, link, cookie })
}

/// Parses the `TARGET/IFNAME` part of a link's owner mark. `cookie` is `None` for a link on the
/// host.
fn parse_owner(
    ctx: &Context,
    owner_path: &str,
    link: &Link,
    cookie: Option<u64>,
) -> Option<AttachmentId> {
    // The mark of a moved NIC ends with the NIC's original name. Drop that part.
    let owner_path =
        owner_path.rsplit_once(OLD_NAME_SEPARATOR).map_or(owner_path, |(owner, _)| owner);
    let (target, ifname) = owner_path.rsplit_once('/')?;

    let is_host_member = cookie.is_none()
        && netpipe_plan::router::names::is_host_member_ifname(&link.name)
        && link.name == ifname;
    let target = if is_host_member { Target::Host } else { target.parse().ok()? };
    Some(ctx.attachment_id(&target, &ifname.parse().ok()?))
}

fn filter_links_without_record(ctx: &Context, mut links: Vec<StrayLink>) -> Result<Vec<StrayLink>> {
    let list = ctx.registry()?.attachments()?;
    let mut recorded = RecordedLinks::default();
    recorded
        .unreadable_owners
        .extend(list.unreadable.into_iter().filter_map(|broken| broken.owner));
    // A record also accounts for the other end of its veth pair, and for the link that it is
    // replacing.
    for record in &list.records {
        recorded.add(record);
        if let Some(peer) = record.attachment_seen_from_veth_peer() {
            recorded.add(&peer);
        }
        if let Some(replaced) = &record.replaces {
            recorded.add(replaced);
        }
    }

    links.retain(|link| !recorded.describes(link));
    Ok(links)
}

/// What identifies the links that have a record. Names and MACs count too, because the link of a
/// renamed container may still have its old mark.
#[derive(Default)]
struct RecordedLinks {
    marks: HashSet<String>,
    host_end_names: HashSet<String>,
    cookies_and_names: HashSet<(u64, String)>,
    cookies_and_macs: HashSet<(u64, Mac)>,
    /// The attachments whose records exist but cannot be decoded.
    unreadable_owners: HashSet<AttachmentId>,
}

impl RecordedLinks {
    fn add(&mut self, record: &AttachmentRecord) {
        let cookie = record.netns_cookie;
        self.marks.insert(record.owner_mark());
        self.cookies_and_names.insert((cookie, record.owner.ifname.to_string()));
        self.cookies_and_macs.insert((cookie, record.mac));
        if let Some(name) = &record.host_ifname {
            self.host_end_names.insert(name.to_string());
        }
    }

    fn describes(&self, candidate: &StrayLink) -> bool {
        if self.marks.contains(&candidate.mark) {
            return true;
        }
        // A record that cannot be decoded is still a record, and adopting the link would write a
        // second one in its place.
        if let Some(owner) = &candidate.owner
            && self.unreadable_owners.contains(owner)
        {
            return true;
        }

        // The mark matches no record, as after the container was renamed. A link on the host is
        // then recognised by its name, and a link in a container by its name or MAC.
        let link = &candidate.link;
        let Some(cookie) = candidate.cookie else {
            return self.host_end_names.contains(&link.name);
        };
        self.cookies_and_names.contains(&(cookie, link.name.clone()))
            || link.mac.is_some_and(|mac| self.cookies_and_macs.contains(&(cookie, mac)))
    }
}

impl StrayLink {
    /// Returns the name that this link's veth peer would have in a tenant's router.
    ///
    /// `None` means that the link cannot be a container's link to a router: it is not a veth into
    /// another namespace, it is on the host, or its owner is unknown.
    fn router_port_name(&self) -> Option<IfName> {
        if !is_cross_netns_veth(&self.link) {
            return None;
        }
        let cookie = self.cookie?;
        names::derive_host_ifname(self.owner.as_ref()?, cookie).ok()
    }

    /// Returns the name that identifies this link in reports.
    pub fn display_name(&self) -> String {
        match &self.owner {
            Some(owner) => format!("{} {}", owner.target, owner.ifname),
            None => format!("link {}", escape_and_truncate(&self.link.name)),
        }
    }
}

/// Returns whether a link is a veth whose peer is in another namespace. The kernel deletes such a
/// link together with that namespace.
pub fn is_cross_netns_veth(link: &Link) -> bool {
    link.peer_in_other_netns && link.kind.as_deref() == Some("veth")
}

/// Runs `read` in each network namespace of `paths`. Skips namespaces that no longer exist or
/// cannot be entered.
fn read_in_each_netns<T: Send>(
    paths: &[PathBuf],
    read: impl Fn(&mut NetlinkSocket) -> Option<T> + Sync,
) -> Vec<T> {
    other_netns::run_on_helper_thread(|| {
        paths.iter().filter_map(|path| read_in_netns(path, &read)).collect()
    })
}

fn read_in_netns<T: Send>(
    path: &Path,
    read: &(impl Fn(&mut NetlinkSocket) -> Option<T> + Sync),
) -> Option<T> {
    let netns = Netns::open(path).ok()?;
    let open_socket_and_read = || read(&mut NetlinkSocket::open().ok()?);
    netns.run_inside(open_socket_and_read).ok()?
}

/// Refuses to remove a routed network that still has a container's link without a record, because
/// that link would be cut off. `is_being_removed` selects the networks to check.
pub fn refuse_network_removal_if_strays(
    ctx: &Context,
    is_being_removed: impl Fn(&NetworkName, &NetworkSpec) -> bool,
) -> Result<()> {
    for (name, spec) in lookup::read_managed_networks(ctx)?.networks {
        let Some(tenant) = &spec.tenant else {
            continue;
        };
        if !is_being_removed(&name, &spec) {
            continue;
        }
        let Some(mut router) = open_tenant_router(ctx, tenant)? else {
            continue;
        };

        // Find the router's ports that lead into this network.
        let router_state = router.read_snapshot()?;
        let ports: HashSet<_> = router_state
            .routes
            .iter()
            .filter(|route| spec.subnets.iter().any(|subnet| subnet.contains(route.to.ip())))
            .filter_map(|route| router_state.links.get(&route.link?))
            .map(|port| port.name.as_str())
            .collect();
        if ports.is_empty() {
            continue;
        }

        let is_in_network = |stray: &StrayLink| {
            stray.router_port_name().is_some_and(|port| ports.contains(port.as_str()))
        };
        if let Some(stray) = find_all(ctx)?.into_iter().find(is_in_network) {
            return Err(Error::conflict(format!(
                "{} is in network `{name}`, and has no record",
                stray.display_name()
            ))
            .with_hint("`netpipe check --repair` records it"));
        }
    }
    Ok(())
}

fn open_tenant_router(ctx: &Context, tenant: &TenantName) -> Result<Option<RouterNetnsHandle>> {
    RouterNetnsHandle::open(&netpipe_plan::router::names::router_netns_name(
        tenant,
        ctx.store_id()?,
    ))
}
