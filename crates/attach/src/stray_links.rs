//! Links in live namespaces that have the mark of this host and store, and no record.

use std::collections::{BTreeMap, HashSet};
use std::os::fd::AsFd;
use std::path::PathBuf;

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
    IfName, LinkKind, NetworkName, NetworkSpec, PortVlanMode, Target, TenantName, VlanId,
    escape_and_truncate,
};
use netpipe_sys::firewall::PortIngressTable;
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::Netns;
use netpipe_sys::netns::other_netns;
use netpipe_sys::{addr, bridge_vlan, ovsdb};
use netpipe_tenants::{ConvergeScope, lookup};

#[derive(Debug, Clone)]
pub struct StrayLink {
    pub mark: String,
    /// None if the mark is too long to name it.
    pub owner: Option<AttachmentId>,
    /// The link that has the mark.
    pub link: Link,
    /// The cookie of that link's namespace; none for the host's end of a pair.
    pub cookie: Option<u64>,
}

/// Whether a link of the host leads into a container. The kernel removes it with that namespace.
pub fn is_cross_netns_veth(link: &Link) -> bool {
    link.peer_elsewhere && link.kind.as_deref() == Some("veth")
}

/// Reads something in each of these namespaces. One that is gone by now, or cannot be entered, is left out.
fn read_in_each_netns<T: Send>(
    all: &[PathBuf],
    read: impl Fn(&mut NetlinkSocket) -> Option<T> + Sync,
) -> Vec<T> {
    let visit = || read(&mut NetlinkSocket::open().ok()?);
    let enter = |path: &PathBuf| Netns::open(path).ok()?.run_inside(visit).ok()?;
    other_netns::run_on_helper_thread(|| all.iter().filter_map(enter).collect())
}

/// Whether the host or one of its containers has an address of a network. Other tenants, and namespaces
/// without a link to the host, may have the same one.
pub fn is_address_in_use(
    ctx: &Context,
    network: &NetworkName,
    ip: std::net::IpAddr,
) -> Result<bool> {
    let spec = ctx.registry()?.network(network)?.unwrap_or_default();
    let side = match spec.tenant.as_ref().filter(|_| spec.bridge.is_none()) {
        Some(tenant) => open_tenant_router(ctx, tenant)?.map(|router| router.netns),
        None => Some(Netns::current()?),
    };
    let Some(side) = side else {
        return Ok(false);
    };
    let inside = read_in_each_netns(&other_netns::list_netns_paths_except_current(), |netlink| {
        let all = addr::list(netlink).ok()?.into_iter();
        all.filter(|one| one.ip.ip() == ip).find(|one| {
            let link = link::get_by_index(netlink, one.link).ok().flatten();
            link.is_some_and(|link| {
                let is_nic = link.kind.is_none() && !link.is_loopback();
                is_nic || other_netns::is_peer_or_parent_in_netns(netlink, &link, side.as_fd())
            })
        })
    });
    let own = links::list_non_tenant_addresses(&mut ctx.open_host_netlink()?)?;
    Ok(!inside.is_empty() || own.iter().any(|one| one.ip.ip() == ip))
}

/// Refuses an address that an engine has reserved for a container which has it at this moment.
pub fn reject_ip_in_use_by_engine(
    ctx: &Context,
    network: &NetworkName,
    ip: std::net::IpAddr,
) -> Result<()> {
    let registry = ctx.registry()?;
    let is_own =
        |held: &AddressRecord| held.is_engine_reservation() && held.owner_host() == Some(&ctx.host);
    match registry.address_record(network, ip)?.filter(is_own) {
        Some(held) if is_address_in_use(ctx, network, ip)? => {
            Err(registry.build_address_conflict(held, network, ip).into())
        }
        _ => Ok(()),
    }
}

fn find_links_with_our_owner_mark(ctx: &Context, paths: &[PathBuf]) -> Result<Vec<StrayLink>> {
    let own = format_owner_mark(Some(ctx.store_id()?), &format!("{}/", ctx.host));
    let inside = read_in_each_netns(paths, |it| {
        Some((Some(it.netns_cookie()), link::list(it).ok()?))
    });
    let mut ends = links::list(&mut ctx.open_host_netlink()?)?;
    ends.retain(is_cross_netns_veth);
    let mut all = BTreeMap::new();
    for (cookie, links) in inside.into_iter().chain([(None, ends)]) {
        for link in links {
            let Some(mark) = link.alias.clone().filter(|it| !tunnel::is_tunnel_mark(it)) else {
                continue;
            };
            let Some(rest) = mark.strip_prefix(&own) else {
                continue;
            };
            let rest = rest
                .rsplit_once(OLD_NAME_SEPARATOR)
                .map_or(rest, |(owner, _)| owner);
            let parts = rest
                .rsplit_once('/')
                .filter(|_| !mark_may_be_truncated(&mark));
            let owner = parts.and_then(|(target, ifname)| {
                let target = match cookie.is_none()
                    && netpipe_plan::router::names::is_host_member_ifname(&link.name)
                {
                    true if link.name == ifname => Target::Host,
                    _ => target.parse().ok()?,
                };
                Some(ctx.attachment_id(&target, &ifname.parse().ok()?))
            });
            let stray = StrayLink {
                mark: mark.clone(),
                owner,
                link,
                cookie,
            };
            all.insert(mark, stray);
        }
    }
    Ok(all.into_values().collect())
}

/// Those of the links that no record describes.
fn keep_links_without_record(ctx: &Context, mut all: Vec<StrayLink>) -> Result<Vec<StrayLink>> {
    let found = ctx.registry()?.attachments()?;
    let unreadable: HashSet<_> = found.broken.into_iter().filter_map(|it| it.owner).collect();
    let mut marks = HashSet::new();
    let mut names = HashSet::new();
    let mut macs = HashSet::new();
    for record in found.records {
        let others = [record.peer_view(), record.replaces.as_deref().cloned()];
        for one in others.into_iter().flatten().chain([record]) {
            marks.insert(one.owner_mark());
            // The link of a container that was renamed keeps its mark.
            let cookie = Some(one.netns_cookie);
            names.insert((cookie, one.owner.ifname.to_string()));
            macs.insert((cookie, Some(one.mac)));
            names.extend(one.host_ifname.map(|name| (None, name.to_string())));
        }
    }
    all.retain(|one| {
        !marks.contains(&one.mark)
            && !names.contains(&(one.cookie, one.link.name.clone()))
            && !macs.contains(&(one.cookie, one.link.mac))
            && !one.owner.as_ref().is_some_and(|it| unreadable.contains(it))
    });
    Ok(all)
}

/// The links without a record.
pub fn find_all(ctx: &Context) -> Result<Vec<StrayLink>> {
    find_in_namespaces(ctx, &other_netns::list_netns_paths_except_current())
}

/// Those of the host, and of the namespace with this cookie.
pub fn find_in_host_and_netns(ctx: &Context, cookie: Option<u64>) -> Result<Vec<StrayLink>> {
    find_in_namespaces(
        ctx,
        cookie.and_then(|it| ctx.find_netns_path(it)).as_slice(),
    )
}

fn find_in_namespaces(ctx: &Context, paths: &[PathBuf]) -> Result<Vec<StrayLink>> {
    let mut found = find_links_with_our_owner_mark(ctx, paths)?;
    if !found.is_empty() {
        found = keep_links_without_record(ctx, found)?;
    }
    if !found.is_empty() {
        // A detach may have ended between the look at the links and that at the records.
        let still: HashSet<_> = find_links_with_our_owner_mark(ctx, paths)?
            .into_iter()
            .map(|one| one.mark)
            .collect();
        found.retain(|one| still.contains(&one.mark));
    }
    Ok(found)
}

/// Removes the host's link of this name if Docker has handed it back from a container, which may be after its record
/// was pruned. Returns whether it was such a link.
pub fn delete_link_returned_by_docker(ctx: &Context, name: IfName) -> Result<bool> {
    let mut host = ctx.open_host_netlink()?;
    let id = name.as_str().strip_prefix("npi").unwrap_or_default();
    let is_endpoint = id.len() == 12 && id.bytes().all(|it| it.is_ascii_hexdigit());
    let Some(link) = links::find(&mut host, &name)?.filter(|_| is_endpoint) else {
        return Ok(false);
    };
    let side = NetnsSide::Host;
    let mac = link.mac;
    let mark = link.alias;
    let step = Step::DelLink {
        side,
        name,
        mac,
        mark,
    };
    run_steps_or_roll_back(ctx, &mut host, &[step]).map(|()| true)
}

/// Refuses to remove routed networks in which such a link is, for it would be cut off.
pub fn refuse_network_removal_if_strays(
    ctx: &Context,
    is_meant: impl Fn(&NetworkName, &NetworkSpec) -> bool,
) -> Result<()> {
    for (name, spec) in lookup::read_managed_networks(ctx)?.networks {
        let Some(tenant) = spec.tenant.as_ref().filter(|_| is_meant(&name, &spec)) else {
            continue;
        };
        let Some(mut router) = open_tenant_router(ctx, tenant)? else {
            continue;
        };
        let there = router.read_snapshot()?;
        let routes = there.routes.iter();
        let inside =
            routes.filter(|route| spec.subnets.iter().any(|it| it.contains(route.to.ip())));
        let ports = inside.filter_map(|route| there.links.get(&route.link?));
        let ports: HashSet<_> = ports.map(|port| port.name.as_str()).collect();
        if ports.is_empty() {
            continue;
        }
        let is_in = |one: &StrayLink| {
            one.router_port_name()
                .is_some_and(|port| ports.contains(port.as_str()))
        };
        if let Some(found) = find_all(ctx)?.into_iter().find(is_in) {
            return Err(Error::conflict(format!(
                "{} is in network `{name}`, and has no record",
                found.display_name()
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

impl StrayLink {
    /// The name of its other end, if that is in a router.
    fn router_port_name(&self) -> Option<IfName> {
        let cookie = self.cookie.filter(|_| is_cross_netns_veth(&self.link))?;
        names::derive_host_ifname(self.owner.as_ref()?, cookie).ok()
    }

    /// Its name in reports.
    pub fn display_name(&self) -> String {
        match &self.owner {
            Some(owner) => format!("{} {}", owner.target, owner.ifname),
            None => format!("link {}", escape_and_truncate(&self.link.name)),
        }
    }

    /// Writes its record: the one that the host remembers, or else one of what the kernel has. The link
    /// is not touched. Returns the record.
    pub fn adopt_into_registry(&self, ctx: &Context) -> Result<AttachmentRecord> {
        let boot = ctx.boot_id()?;
        let remembered = ctx.records.journal_records().into_iter();
        let remembered = remembered.filter(|(key, _)| keys::parse_attachment_id(key).is_some());
        let mut remembered = remembered
            .filter_map(|(key, value)| attachment_list::decode_attachment(&key, &value).ok());
        let record =
            match remembered.find(|one| one.owner_mark() == self.mark && one.boot_id == boot) {
                Some(record) => record,
                None => self.build_record_from_kernel(ctx)?,
            };
        let _locks = ctx.lock_target_and_peer(&record)?;
        let now = find_in_host_and_netns(ctx, self.cookie)?;
        if now.iter().any(|one| one.mark == self.mark) {
            ctx.registry()?.adopt_attachment(&record)?;
            // A repair withdraws the ports that have no record.
            netpipe_tenants::converge(ctx, ConvergeScope::Attachments(&[&record]))?;
        }
        Ok(record)
    }

    fn cannot_adopt_error(&self, why: &str) -> Error {
        let name = escape_and_truncate(&self.link.name);
        let remedy = match self.cookie {
            None => "`netpipe gc --force`".into(),
            Some(_) => format!("`ip link del {name}` in its namespace"),
        };
        Error::failed(format!(
            "its record cannot be made, because {why}: remove it with {remedy}, and attach it again"
        ))
    }

    fn build_record_from_kernel(&self, ctx: &Context) -> Result<AttachmentRecord> {
        let owner = self.owner.as_ref();
        let owner =
            owner.ok_or_else(|| self.cannot_adopt_error("its mark does not name its owner"))?;
        let place = ctx.resolve_target(&owner.target, None);
        let place = place.map_err(|error| self.cannot_adopt_error(&error.to_string()))?;
        let (inside, _) = NetnsSnapshot::read(&place.netns, |_| Vec::new())?;
        let is_it = |link: &&Link| match self.cookie {
            None => Some(link.index) == self.link.peer && link.peer == Some(self.link.index),
            Some(cookie) => cookie == inside.cookie && link.index == self.link.index,
        };
        let link = inside.link(&owner.ifname).filter(is_it);
        let link = link.ok_or_else(|| self.cannot_adopt_error("it is not where its mark says"))?;
        let own = inside
            .addresses_on_link(link.index)
            .filter(|one| !one.temporary);
        let addresses: Vec<IpNetwork> = own.map(|one| one.ip).collect();
        let routes = inside.routes.iter().filter(|it| it.link == link.index);
        let is_static = |ip: &std::net::IpAddr| addresses.iter().any(|own| own.contains(*ip));
        let gateways = routes
            .filter(|it| it.is_default())
            .filter_map(|it| it.gateway);
        let gateways: Vec<_> = gateways.filter(is_static).collect();
        let (plug, network) = match self.detect_routed_network(ctx, &addresses)? {
            Some(both) => both,
            None => {
                let plug = self.detect_attach_point(ctx, owner)?;
                let network = infer_network(ctx, owner, &plug, &addresses)?;
                (plug, network)
            }
        };
        let end = self.cookie.is_none().then_some(&self.link);
        let mut record = AttachmentRecord {
            boot_id: ctx.boot_id()?.to_owned(),
            netns_cookie: inside.cookie,
            host_cookie: ctx.host_cookie,
            store: Some(ctx.store_id()?),
            container: place.container,
            engine: place.engine,
            sandbox: place.sandbox,
            vlan: plug.vlan.map(PortVlanMode::Access),
            nic: plug.nic,
            host_ifname: end.map(|end| end.name.parse()).transpose()?,
            host_mac: end.and_then(|end| end.mac),
            firewall: plug.kind == LinkKind::Bridge,
            network: Some(network.clone()),
            addresses,
            gateways,
            ..AttachmentRecord::from_existing_link(owner, plug.kind, &plug.link, link)?
        };
        let table = record.host_ifname.as_ref().map(PortIngressTable);
        record.port_security = table.is_some_and(|it| it.is_present()).then_some(true);
        let spec = ctx.registry()?.network(&network)?;
        if let Some(spec) = spec
            .filter(|it| it.tenant.is_some() && managed_network::is_on_gateway_link(&record, it))
        {
            managed_network::fill_tenant_and_router_port(&mut record, Some(&spec))?;
            managed_network::fill_routes_and_check_ports(&mut record, Some(&spec), false)?;
        }
        Ok(record)
    }

    /// The router and the network of a link whose other end is in a tenant's router.
    fn detect_routed_network(
        &self,
        ctx: &Context,
        all: &[IpNetwork],
    ) -> Result<Option<(DetectedAttachPoint, NetworkName)>> {
        let Some(port) = self.router_port_name() else {
            return Ok(None);
        };
        for tenant in lookup::list_tenants_with_router(ctx)? {
            let found = open_tenant_router(ctx, &tenant)?
                .map(|mut router| links::find(&mut router.netlink, &port));
            if found.transpose()?.flatten().is_none() {
                continue;
            }
            let has = |subnet: &IpNetwork| all.iter().any(|own| subnet.contains(own.ip()));
            let served = lookup::read_managed_networks(ctx)?;
            let mut networks = served.networks_of_tenant(&tenant);
            let Some((name, _)) =
                networks.find(|(_, it)| it.is_routed() && it.subnets.iter().any(has))
            else {
                let why = format!(
                    "no network of tenant `{tenant}` has its address, unless you add that again"
                );
                return Err(self.cannot_adopt_error(&why));
            };
            let plug = DetectedAttachPoint {
                kind: LinkKind::Routed,
                link: lookup::require_router_attach_point(ctx, Some(name))?.0,
                vlan: None,
                nic: None,
            };
            return Ok(Some((plug, name.clone())));
        }
        Ok(None)
    }

    fn detect_attach_point(
        &self,
        ctx: &Context,
        owner: &AttachmentId,
    ) -> Result<DetectedAttachPoint> {
        let mut netlink = ctx.open_host_netlink()?;
        let links = links::list(&mut netlink)?;
        let at = |index: Option<u32>| links.iter().find(|link| Some(link.index) == index);
        let plug = |kind, name: &str, vlan, nic| -> Result<DetectedAttachPoint> {
            let link = name.parse()?;
            Ok(DetectedAttachPoint {
                kind,
                link,
                vlan,
                nic,
            })
        };
        if self.cookie.is_none() {
            if let Some(bridge) = at(self.link.master).filter(|link| link.is_bridge()) {
                let vlans =
                    bridge_vlan::get_port_vlans(&mut netlink, self.link.index).unwrap_or_default();
                if !vlans.tagged.is_empty() {
                    return Err(self.cannot_adopt_error("it is a trunk"));
                }
                let vlan = vlans.pvid.filter(|id| Some(*id) != bridge.default_pvid);
                return plug(LinkKind::Bridge, &bridge.name, vlan, None);
            }
            let switches = ctx
                .has_ovs()
                .then(|| ovsdb::list_bridges(&mut ctx.connect_ovsdb()?));
            for bridge in switches.transpose()?.unwrap_or_default() {
                if let Some(port) = bridge.ports.iter().find(|it| it.name == self.link.name) {
                    return plug(
                        LinkKind::Ovs,
                        &bridge.name,
                        port.tag.and_then(VlanId::new),
                        None,
                    );
                }
            }
            return Err(self.cannot_adopt_error("it is in no bridge"));
        }
        if self.link.kind.as_deref() == Some("dummy") {
            return plug(LinkKind::Dummy, owner.ifname.as_str(), None, None);
        }
        let (Some(mode), Some(parent)) = (self.link.nic_mode, at(self.link.peer)) else {
            return Err(
                self.cannot_adopt_error("the kernel does not tell enough of a link of its kind")
            );
        };
        let nic = MacvlanOrIpvlanRecord {
            mode,
            sources: self.link.sources.clone(),
            svlan: None,
            parent: parent.name.parse()?,
            host_shim: false,
        };
        let kind = mode.link_kind();
        let is_made = parent.alias == Some(auto_vlan_owner_mark(Some(ctx.store_id()?)));
        match (parent.vlan, at(parent.peer).filter(|_| is_made)) {
            (Some((id, _)), Some(below)) => plug(kind, &below.name, Some(id), Some(nic)),
            _ => plug(kind, &parent.name, None, Some(nic)),
        }
    }
}

/// What a link is plugged into.
struct DetectedAttachPoint {
    kind: LinkKind,
    link: IfName,
    vlan: Option<VlanId>,
    nic: Option<MacvlanOrIpvlanRecord>,
}

/// The network that still lists the owner, or else one of the segment that has its subnet.
fn infer_network(
    ctx: &Context,
    owner: &AttachmentId,
    plug: &DetectedAttachPoint,
    all: &[IpNetwork],
) -> Result<NetworkName> {
    let registry = ctx.registry()?;
    let mut found = NetworkName::default_for_link(&plug.link, plug.vlan);
    let Some(ip) = all.first().map(IpNetwork::ip) else {
        return Ok(found);
    };
    for space in registry.link_address_spaces(&plug.link, plug.vlan)? {
        let held = registry.address_record(&space, ip)?;
        if let Some(held) = held.filter(|held| held.owner.as_ref() == Some(owner)) {
            return Ok(held.of.unwrap_or(space));
        }
        let spec = registry.network(&space)?;
        if spec.is_some_and(|spec| spec.subnets.iter().any(|subnet| subnet.contains(ip))) {
            found = space;
        }
    }
    Ok(found)
}
