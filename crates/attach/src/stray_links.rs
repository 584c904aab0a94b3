//! Finds interfaces that netpipe once created but no longer has a record of, and writes their
//! records again.
//!
//! Suppose the store has lost its records while `web` keeps running with `10.0.0.5` on `br0`.
//! netpipe would now think that address free. But each link that it creates carries an *owner
//! mark*, a text in the link's alias that names the store, the host, the target and the interface.
//! A link with this host's and store's mark and no record is a *stray* link, and
//! `netpipe check --repair` *adopts* it: it writes a record, and leaves the link as it is.
//!
//! The best source for that record is the host's journal of store changes. Failing that, the record
//! is pieced together from the kernel: the link's addresses and gateways, and what it is plugged
//! into. That may be a bridge, a NIC, or the *router* of a *tenant*, which is the namespace that
//! connects an isolated group of networks. Namespaces are identified by their *cookie*, a number
//! that the kernel gives them for one boot.
//!
//! Start at `find_all` and `StrayLink::adopt_into_registry`. The end of the file has related checks
//! for addresses and links that a container engine left behind.

use std::collections::{BTreeMap, HashSet};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use ipnetwork::IpNetwork;

use crate::attach::managed_network;
use crate::link::names;
use netpipe_base::{Error, Result};
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_context::{Context, links};
use netpipe_lookup::NetnsSnapshot;
use netpipe_lookup::router::RouterNetnsHandle;
use netpipe_plan::{NetnsSide, Step};
use netpipe_registry::link_ends::OLD_NAME_SEPARATOR;
use netpipe_registry::nic_link::{MacvlanOrIpvlanRecord, auto_vlan_owner_mark};
use netpipe_registry::record::{
    AddressRecord, AttachmentId, AttachmentRecord, format_owner_mark, mark_may_be_truncated,
};
use netpipe_registry::{attachment_list, keys, tunnel};
use netpipe_spec::{
    IfName, LinkKind, Mac, NetworkName, NetworkSpec, PortVlanMode, Target, TenantName, VlanId,
    escape_and_truncate,
};
use netpipe_sys::firewall::PortIngressTable;
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::Netns;
use netpipe_sys::netns::other_netns;
use netpipe_sys::{addr, bridge_vlan, ovsdb};
use netpipe_tenants::{ConvergeScope, lookup};

/// A link that has this host's and store's owner mark, but no record.
#[derive(Debug, Clone)]
pub struct StrayLink {
    /// The link's owner mark.
    pub mark: String,
    /// The attachment that the mark names, or `None` if the mark may have been truncated or cannot
    /// be parsed.
    pub owner: Option<AttachmentId>,
    /// The link that carries the owner mark.
    pub link: Link,
    /// The cookie of the link's network namespace, or `None` for the host end of a veth pair.
    pub cookie: Option<u64>,
}

/// Returns the links that netpipe created but has no record of, on the host and in the network
/// namespaces that have a name or a process.
pub fn find_all(ctx: &Context) -> Result<Vec<StrayLink>> {
    find_in_namespaces(ctx, &other_netns::list_netns_paths_except_current())
}

/// Returns the stray links on the host and in the network namespace with the given cookie.
pub fn find_in_host_and_netns(ctx: &Context, cookie: Option<u64>) -> Result<Vec<StrayLink>> {
    find_in_namespaces(
        ctx,
        cookie
            .and_then(|cookie| ctx.find_netns_path(cookie))
            .as_slice(),
    )
}

/// Returns the stray links on the host and in the namespaces at `paths`.
fn find_in_namespaces(ctx: &Context, paths: &[PathBuf]) -> Result<Vec<StrayLink>> {
    // Start with all marked links, and read the records only if there are any.
    let mut strays = find_links_with_our_owner_mark(ctx, paths)?;
    if !strays.is_empty() {
        strays = keep_links_without_record(ctx, strays)?;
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
    namespaces.push(NetnsLinks {
        cookie: None,
        links: host_ends,
    });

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

/// Links that were found in one network namespace.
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
    if tunnel::is_tunnel_mark(&mark) {
        return None;
    }
    let owner_path = mark.strip_prefix(mark_prefix)?;

    let owner = if mark_may_be_truncated(&mark) {
        None
    } else {
        parse_owner(ctx, owner_path, &link, cookie)
    };
    Some(StrayLink {
        mark,
        owner,
        link,
        cookie,
    })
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
    let owner_path = owner_path
        .rsplit_once(OLD_NAME_SEPARATOR)
        .map_or(owner_path, |(owner, _)| owner);
    let (target, ifname) = owner_path.rsplit_once('/')?;

    // A *host member* is the host's own link into a tenant's network.
    let is_host_member = cookie.is_none()
        && netpipe_plan::router::names::is_host_member_ifname(&link.name)
        && link.name == ifname;
    let target = if is_host_member {
        Target::Host
    } else {
        target.parse().ok()?
    };
    Some(ctx.attachment_id(&target, &ifname.parse().ok()?))
}

/// Returns the links that no record describes.
fn keep_links_without_record(ctx: &Context, mut links: Vec<StrayLink>) -> Result<Vec<StrayLink>> {
    let list = ctx.registry()?.attachments()?;
    let mut recorded = RecordedLinks::default();
    recorded.unreadable_owners.extend(
        list.unreadable
            .into_iter()
            .filter_map(|broken| broken.owner),
    );
    // A record also accounts for the other end of its veth pair, and for the link that it is
    // replacing.
    for record in &list.records {
        recorded.add(record);
        if let Some(peer) = record.peer_view() {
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
        self.cookies_and_names
            .insert((cookie, record.owner.ifname.to_string()));
        self.cookies_and_macs.insert((cookie, record.mac));
        if let Some(name) = &record.host_ifname {
            self.host_end_names.insert(name.to_string());
        }
    }

    /// Returns whether some record accounts for the link, so that it is not stray.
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
        self.cookies_and_names
            .contains(&(cookie, link.name.clone()))
            || link
                .mac
                .is_some_and(|mac| self.cookies_and_macs.contains(&(cookie, mac)))
    }
}

impl StrayLink {
    /// Returns whether this is the host's end of a veth pair, rather than a link in a container.
    fn is_host_end(&self) -> bool {
        self.cookie.is_none()
    }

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

    /// Writes a record for this link, and returns the record. The link itself is not changed.
    ///
    /// Uses the record from the host's journal of store changes if there is one, and otherwise
    /// builds a record from the kernel's state. Writes nothing if the link is no longer stray.
    pub fn adopt_into_registry(&self, ctx: &Context) -> Result<AttachmentRecord> {
        let boot_id = ctx.boot_id()?;
        let journal_record = ctx
            .records
            .journal_records()
            .into_iter()
            .filter(|(key, _)| keys::parse_attachment_id(key).is_some())
            .filter_map(|(key, value)| attachment_list::decode_attachment(&key, &value).ok())
            .find(|record| record.owner_mark() == self.mark && record.boot_id == boot_id);
        let record = match journal_record {
            Some(record) => record,
            None => self.build_record_from_kernel(ctx)?,
        };

        let _locks = ctx.lock_target_and_peer(&record)?;
        // The link was found before the locks were taken, and another command may have recorded or
        // removed it since.
        let current_strays = find_in_host_and_netns(ctx, self.cookie)?;
        if current_strays.iter().any(|stray| stray.mark == self.mark) {
            ctx.registry()?.adopt_attachment(&record)?;
            // Publish the record's ports again: a repair withdraws ports that have no record.
            netpipe_tenants::converge(ctx, ConvergeScope::Attachments(&[&record]))?;
        }
        Ok(record)
    }

    fn cannot_adopt_error(&self, reason: &str) -> Error {
        let name = escape_and_truncate(&self.link.name);
        let remedy = match self.cookie {
            None => "`netpipe gc --force`".into(),
            Some(_) => format!("`ip link del {name}` in its namespace"),
        };
        Error::failed(format!(
            "its record cannot be recreated, because {reason}: remove it with {remedy}, and \
             attach it again"
        ))
    }

    /// Reconstructs the link's record from its owner mark, its addresses and routes, and what it is
    /// plugged into.
    fn build_record_from_kernel(&self, ctx: &Context) -> Result<AttachmentRecord> {
        // Find the link in the target that its mark names.
        let owner = self.owner.as_ref();
        let owner =
            owner.ok_or_else(|| self.cannot_adopt_error("its alias does not name its owner"))?;
        let resolved_target = ctx.resolve_target(&owner.target, None);
        let resolved_target =
            resolved_target.map_err(|error| self.cannot_adopt_error(&error.to_string()))?;
        let (netns_state, _) = NetnsSnapshot::read(&resolved_target.netns, |_| Vec::new())?;

        let link_in_target = self.require_link_in_target(&netns_state, owner)?;

        let addresses = list_permanent_addresses(&netns_state, link_in_target);
        let gateways = list_default_gateways(&netns_state, link_in_target, &addresses);

        // Work out what the link is plugged into. A tenant's router is tried first, and then the
        // host's links.
        let (attach_point, network) = match self.detect_routed_network(ctx, &addresses)? {
            Some(detected) => detected,
            None => {
                let attach_point = self.detect_attach_point(ctx, owner)?;
                let network = infer_network(ctx, owner, &attach_point, &addresses)?;
                (attach_point, network)
            }
        };

        // Build the record.
        let host_end = self.is_host_end().then_some(&self.link);
        let mut record = AttachmentRecord {
            boot_id: ctx.boot_id()?.to_owned(),
            netns_cookie: netns_state.cookie,
            host_cookie: ctx.host_cookie,
            store: Some(ctx.store_id()?),
            container: resolved_target.container,
            engine: resolved_target.engine,
            sandbox: resolved_target.sandbox,
            vlan: attach_point.vlan.map(PortVlanMode::Access),
            nic: attach_point.nic,
            host_ifname: host_end.map(|host_end| host_end.name.parse()).transpose()?,
            host_mac: host_end.and_then(|host_end| host_end.mac),
            firewall: attach_point.kind == LinkKind::Bridge,
            network: Some(network.clone()),
            addresses,
            gateways,
            ..AttachmentRecord::from_existing_link(
                owner,
                attach_point.kind,
                &attach_point.link,
                link_in_target,
            )?
        };

        // The link has port security if its host end has an nftables ingress table.
        let table = record.host_ifname.as_ref().map(PortIngressTable);
        record.port_security = table
            .is_some_and(|table| table.is_present())
            .then_some(true);
        add_tenant_settings(ctx, &mut record, &network)?;
        Ok(record)
    }

    /// Returns the target's link that corresponds to this stray link: the stray link itself, or its
    /// veth peer if the stray link is on the host.
    fn require_link_in_target<'s>(
        &self,
        netns_state: &'s NetnsSnapshot,
        owner: &AttachmentId,
    ) -> Result<&'s Link> {
        let stray = &self.link;
        let belongs_to_stray = |target_link: &Link| {
            // A host end and its link in the target name each other as peers. Any other stray link
            // must be the target's link itself.
            if self.is_host_end() {
                stray.peer == Some(target_link.index) && target_link.peer == Some(stray.index)
            } else {
                self.cookie == Some(netns_state.cookie) && target_link.index == stray.index
            }
        };
        match netns_state.link(&owner.ifname) {
            Some(target_link) if belongs_to_stray(target_link) => Ok(target_link),
            _ => Err(self.cannot_adopt_error("it is not in the namespace that its alias names")),
        }
    }

    /// Returns the attach point and the network of this link if its peer is in a tenant's router.
    fn detect_routed_network(
        &self,
        ctx: &Context,
        addresses: &[IpNetwork],
    ) -> Result<Option<(DetectedAttachPoint, NetworkName)>> {
        let Some(port) = self.router_port_name() else {
            return Ok(None);
        };

        // Find the router that has a port of that name, and then the tenant's routed network that
        // contains the link's address.
        for tenant in lookup::list_tenants_with_router(ctx)? {
            let Some(mut router) = open_tenant_router(ctx, &tenant)? else {
                continue;
            };
            if links::find(&mut router.netlink, &port)?.is_none() {
                continue;
            }

            let has_address = |subnet: &IpNetwork| {
                addresses
                    .iter()
                    .any(|address| subnet.contains(address.ip()))
            };
            let managed_networks = lookup::read_managed_networks(ctx)?;
            let mut networks = managed_networks.networks_of_tenant(&tenant);
            let Some((name, _)) =
                networks.find(|(_, spec)| spec.is_routed() && spec.subnets.iter().any(has_address))
            else {
                let reason = format!(
                    "no network of tenant `{tenant}` has its address, unless you add that again"
                );
                return Err(self.cannot_adopt_error(&reason));
            };

            let (link, _) = lookup::require_router_attach_point(ctx, Some(name))?;
            let attach_point = DetectedAttachPoint {
                kind: LinkKind::Routed,
                link,
                vlan: None,
                nic: None,
            };
            return Ok(Some((attach_point, name.clone())));
        }
        Ok(None)
    }

    /// Returns what a link outside a tenant's router is plugged into: a bridge, a parent NIC, or
    /// nothing for a dummy.
    fn detect_attach_point(
        &self,
        ctx: &Context,
        owner: &AttachmentId,
    ) -> Result<DetectedAttachPoint> {
        let mut netlink = ctx.open_host_netlink()?;
        let links = links::list(&mut netlink)?;
        if self.is_host_end() {
            return self.detect_bridge_of_port(ctx, &mut netlink, &links);
        }
        if self.link.kind.as_deref() == Some("dummy") {
            return DetectedAttachPoint::new(LinkKind::Dummy, owner.ifname.as_str(), None);
        }
        self.detect_parent_nic(ctx, &links)
    }

    /// Returns the Linux or Open vSwitch bridge that this host end of a veth pair is a port of.
    fn detect_bridge_of_port(
        &self,
        ctx: &Context,
        netlink: &mut NetlinkSocket,
        host_links: &[Link],
    ) -> Result<DetectedAttachPoint> {
        if let Some(bridge) = find_link_by_index(host_links, self.link.master)
            && bridge.is_bridge()
        {
            let vlans = bridge_vlan::get_port_vlans(netlink, self.link.index).unwrap_or_default();
            if !vlans.tagged.is_empty() {
                return Err(self.cannot_adopt_error("it is a trunk"));
            }
            // Every port is in the bridge's default VLAN unless told otherwise, so that VLAN is
            // recorded as no VLAN at all.
            let vlan = vlans.pvid.filter(|id| Some(*id) != bridge.default_pvid);
            return DetectedAttachPoint::new(LinkKind::Bridge, &bridge.name, vlan);
        }

        // The link is in no Linux bridge, so try Open vSwitch.
        if ctx.has_ovs() {
            let bridges = ovsdb::list_bridges(&mut ctx.connect_ovsdb()?)?;
            for bridge in bridges {
                if let Some(port) = bridge.ports.iter().find(|port| port.name == self.link.name) {
                    let vlan = port.tag.and_then(VlanId::new);
                    return DetectedAttachPoint::new(LinkKind::Ovs, &bridge.name, vlan);
                }
            }
        }
        Err(self.cannot_adopt_error("it is not a port of a bridge"))
    }

    /// Returns the NIC, and the VLAN on it, that this macvlan or ipvlan is stacked on.
    fn detect_parent_nic(&self, ctx: &Context, host_links: &[Link]) -> Result<DetectedAttachPoint> {
        let (Some(mode), Some(parent)) = (
            self.link.nic_mode,
            // For a macvlan or ipvlan, `peer` is the index of its parent.
            find_link_by_index(host_links, self.link.peer),
        ) else {
            return Err(self
                .cannot_adopt_error("the kernel does not report enough about this kind of link"));
        };

        let nic = MacvlanOrIpvlanRecord {
            mode,
            sources: self.link.sources.clone(),
            svlan: None,
            parent: parent.name.parse()?,
            host_shim: false,
        };

        // If netpipe created the parent for `--vlan`, record the NIC below it and the VLAN id.
        let is_auto_vlan = parent.alias == Some(auto_vlan_owner_mark(Some(ctx.store_id()?)));
        let (name, vlan) = match (parent.vlan, find_link_by_index(host_links, parent.peer)) {
            (Some((id, _)), Some(lower_link)) if is_auto_vlan => (&lower_link.name, Some(id)),
            _ => (&parent.name, None),
        };
        Ok(DetectedAttachPoint {
            nic: Some(nic),
            ..DetectedAttachPoint::new(mode.link_kind(), name, vlan)?
        })
    }
}

/// Returns the link's addresses, except the temporary ones.
fn list_permanent_addresses(netns_state: &NetnsSnapshot, link: &Link) -> Vec<IpNetwork> {
    netns_state
        .addresses_on_link(link.index)
        .filter(|address| !address.temporary)
        .map(|address| address.ip)
        .collect()
}

/// Returns the gateways of the link's default routes that are in the subnets of `addresses`.
fn list_default_gateways(
    netns_state: &NetnsSnapshot,
    link: &Link,
    addresses: &[IpNetwork],
) -> Vec<std::net::IpAddr> {
    netns_state
        .routes
        .iter()
        .filter(|route| route.link == link.index && route.is_default())
        .filter_map(|route| route.gateway)
        .filter(|gateway| addresses.iter().any(|address| address.contains(*gateway)))
        .collect()
}

fn find_link_by_index(links: &[Link], index: Option<u32>) -> Option<&Link> {
    links.iter().find(|link| Some(link.index) == index)
}

/// Fills in the tenant, the router port and the routes if the record is in a tenant's network.
fn add_tenant_settings(
    ctx: &Context,
    record: &mut AttachmentRecord,
    network: &NetworkName,
) -> Result<()> {
    let Some(spec) = ctx.registry()?.network(network)? else {
        return Ok(());
    };
    if spec.tenant.is_none() || !managed_network::is_on_gateway_link(record, &spec) {
        return Ok(());
    }

    managed_network::fill_tenant_and_router_port(record, Some(&spec))?;
    let default_route = managed_network::NetworkDefaultRouteMode::Add;
    managed_network::fill_routes_and_check_ports(record, Some(&spec), default_route)
}

/// The attach point of a stray link, as detected from the kernel.
struct DetectedAttachPoint {
    kind: LinkKind,
    link: IfName,
    vlan: Option<VlanId>,
    nic: Option<MacvlanOrIpvlanRecord>,
}

impl DetectedAttachPoint {
    fn new(kind: LinkKind, link_name: &str, vlan: Option<VlanId>) -> Result<Self> {
        Ok(Self {
            kind,
            link: link_name.parse()?,
            vlan,
            nic: None,
        })
    }
}

/// Guesses which network a stray link was in, from its first address.
///
/// The best evidence is a network in which that address is still recorded for `owner`. Next comes a
/// network on the same link and VLAN whose subnet contains the address, and last the link's default
/// network.
fn infer_network(
    ctx: &Context,
    owner: &AttachmentId,
    attach_point: &DetectedAttachPoint,
    addresses: &[IpNetwork],
) -> Result<NetworkName> {
    let registry = ctx.registry()?;
    let default_network = NetworkName::default_for_link(&attach_point.link, attach_point.vlan);
    let Some(ip) = addresses.first().map(IpNetwork::ip) else {
        return Ok(default_network);
    };

    let mut network_with_subnet = None;
    for space in registry.link_address_spaces(&attach_point.link, attach_point.vlan)? {
        if let Some(address_record) = registry.address_record(&space, ip)?
            && address_record.owner.as_ref() == Some(owner)
        {
            return Ok(address_record.actual_network.unwrap_or(space));
        }
        if let Some(spec) = registry.network(&space)?
            && spec.subnets.iter().any(|subnet| subnet.contains(ip))
        {
            network_with_subnet = Some(space);
        }
    }
    Ok(network_with_subnet.unwrap_or(default_network))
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
        paths
            .iter()
            .filter_map(|path| read_in_netns(path, &read))
            .collect()
    })
}

/// Runs `read` with a socket in the namespace at `path`. Returns `None` on any failure.
fn read_in_netns<T: Send>(
    path: &Path,
    read: &(impl Fn(&mut NetlinkSocket) -> Option<T> + Sync),
) -> Option<T> {
    let netns = Netns::open(path).ok()?;
    let open_socket_and_read = || read(&mut NetlinkSocket::open().ok()?);
    netns.run_inside(open_socket_and_read).ok()?
}

/// Returns whether the host or one of its containers has `ip` on this network.
///
/// Unrelated networks may use the same address. So in a container, the address counts only if it is
/// on a real NIC, or on a link that leads to the namespace of the network's gateway.
pub fn is_address_in_use(
    ctx: &Context,
    network: &NetworkName,
    ip: std::net::IpAddr,
) -> Result<bool> {
    let spec = ctx.registry()?.network(network)?.unwrap_or_default();
    // A tenant's network without a bridge has its gateway in the tenant's router. The links of any
    // other network lead to the host.
    let gateway_netns = match &spec.tenant {
        Some(tenant) if spec.bridge.is_none() => {
            open_tenant_router(ctx, tenant)?.map(|router| router.netns)
        }
        _ => Some(Netns::current()?),
    };
    let Some(gateway_netns) = gateway_netns else {
        return Ok(false);
    };

    let paths = other_netns::list_netns_paths_except_current();
    let container_addresses = read_in_each_netns(&paths, |netlink| {
        let mut addresses = addr::list(netlink).ok()?.into_iter();
        addresses.find(|address| {
            address.ip.ip() == ip && may_reach_gateway(netlink, address.link, &gateway_netns)
        })
    });
    let host_addresses = links::list_non_tenant_addresses(&mut ctx.open_host_netlink()?)?;
    Ok(!container_addresses.is_empty()
        || host_addresses.iter().any(|address| address.ip.ip() == ip))
}

/// Returns whether the link with this index is a real NIC, or has its peer or parent in
/// `gateway_netns`.
fn may_reach_gateway(netlink: &mut NetlinkSocket, index: u32, gateway_netns: &Netns) -> bool {
    let Ok(Some(link)) = link::get_by_index(netlink, index) else {
        return false;
    };
    // A link without a kind is a hardware device, unless it is the loopback.
    let is_nic = link.kind.is_none() && !link.is_loopback();
    is_nic || other_netns::is_peer_or_parent_in_netns(netlink, &link, gateway_netns.as_fd())
}

/// Rejects an address that an engine has reserved on this host, if a container or the host is using
/// it right now.
pub fn reject_ip_in_use_by_engine(
    ctx: &Context,
    network: &NetworkName,
    ip: std::net::IpAddr,
) -> Result<()> {
    let registry = ctx.registry()?;
    let is_local_reservation = |reservation: &AddressRecord| {
        reservation.is_engine_reservation() && reservation.owner_host() == Some(&ctx.host)
    };
    match registry
        .address_record(network, ip)?
        .filter(is_local_reservation)
    {
        Some(reservation) if is_address_in_use(ctx, network, ip)? => Err(registry
            .build_address_conflict(reservation, network, ip)
            .into()),
        _ => Ok(()),
    }
}

/// Deletes the host link `name` if it is named like a Docker endpoint's link: `npi` and 12 hex
/// digits. Docker moves such a link back from a container, which can happen after the endpoint's
/// record was pruned. Returns whether the link was deleted.
pub fn delete_link_returned_by_docker(ctx: &Context, name: IfName) -> Result<bool> {
    let mut netlink = ctx.open_host_netlink()?;
    let endpoint_id = name.as_str().strip_prefix("npi").unwrap_or_default();
    let has_endpoint_name =
        endpoint_id.len() == 12 && endpoint_id.bytes().all(|byte| byte.is_ascii_hexdigit());
    let link = match links::find(&mut netlink, &name)? {
        Some(link) if has_endpoint_name => link,
        _ => return Ok(false),
    };

    let step = Step::DelLink {
        side: NetnsSide::Host,
        name,
        mac: link.mac,
        mark: link.alias,
    };
    run_steps_or_roll_back(ctx, &mut netlink, &[step])?;
    Ok(true)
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
            .filter(|route| {
                spec.subnets
                    .iter()
                    .any(|subnet| subnet.contains(route.to.ip()))
            })
            .filter_map(|route| router_state.links.get(&route.link?))
            .map(|port| port.name.as_str())
            .collect();
        if ports.is_empty() {
            continue;
        }

        let is_in_network = |stray: &StrayLink| {
            stray
                .router_port_name()
                .is_some_and(|port| ports.contains(port.as_str()))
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
