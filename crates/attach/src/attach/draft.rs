//! Builds the record and the plan of a new attachment, before anything is reserved.

use std::rc::Rc;

pub use super::segment::{Common, Segment};

use super::addresses::{check_parts, outside, wanted_addresses};
use super::compare::Difference;
use super::{gateway, member, omitted, served};
use crate::access::labels;
use crate::link::{displaced, names, nic, phys, steps, veth};
use crate::multihomed;
use crate::services::{health, offer};
use netpipe_base::{Error, Result};
use netpipe_context::targets::site::{Far, Site};
use netpipe_context::{Context, Origin, links};
use netpipe_host::bridge::{filtering, host_bridge};
use netpipe_host::manager;
use netpipe_plan::{Step, default_routes, kind, policy_step};
use netpipe_registry::ends::{Home, PeerEnd};
use netpipe_registry::inherited::Inheritance;
use netpipe_registry::lease::{LeaseKind, Leasing};
use netpipe_registry::on_nic::OnNic;
use netpipe_registry::query::Having;
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_registry::segment::Networks;
use netpipe_resolve::host::{AttachPoint, Bridge};
use netpipe_resolve::{Inside, Place};
use netpipe_spec::{
    Attachment, BridgeFlag, IfName, LEAST_MTU_OF_IPV6, LinkKind, Mac, NetworkSpec, NicMode,
};
use netpipe_sys::firewall::BridgeRule;
use netpipe_tenants::ipam::network;
use netpipe_tenants::{access, services};

/// A new attachment's interface name: the requested one, or the first free one.
pub fn ifname(
    request: &Attachment,
    place: &Place,
    inside: &Inside,
    records: &[AttachmentRecord],
    veths: &[(IfName, Owner)],
) -> IfName {
    let own = records.iter().map(|record| &record.owner.ifname);
    let taken: Vec<IfName> = own
        .chain(veths.iter().map(|(name, _)| name))
        .cloned()
        .collect();
    let chosen = || inside.free_ifname(place, &taken);
    request.ifname.clone().unwrap_or_else(chosen)
}

/// A new attachment before its addresses are chosen.
pub struct Draft {
    pub record: AttachmentRecord,
    pub attach_point: AttachPoint,
    rules: Vec<BridgeRule>,
    network: Option<NetworkSpec>,
    networks: Rc<Networks>,
    /// Whether the network's default routes get a higher metric than those of another interface.
    yields: bool,
    /// The other attachments of a backend's target.
    others: Vec<AttachmentRecord>,
}

/// The owner of the new attachment, if its interface name is free.
fn owner(
    ctx: &Context,
    site: &Site<'_>,
    request: &Attachment,
    records: &[AttachmentRecord],
) -> Result<Owner> {
    let ifname = ifname(request, site.place, &site.inside, records, &site.veths);
    let owner = ctx.owner(&site.place.target, &ifname);
    refuse_far_end(site, &owner)?;
    refuse_taken(site, &ifname)?;
    Ok(owner)
}

/// A bridge falls to the MTU of its narrowest port, and below 1280 the kernel deletes its IPv6 addresses
/// (`addrconf_notify` in net/ipv6/addrconf.c).
fn find_least_port_mtu(
    site: &mut Site<'_>,
    attach_point: &AttachPoint,
    mtu: u32,
) -> Result<Option<u32>> {
    if mtu < LEAST_MTU_OF_IPV6
        && let AttachPoint::Bridge(Bridge::Existing(bridge)) = attach_point
    {
        let addresses =
            host_bridge::own_addresses(&links::addresses(&mut site.host)?, bridge.index);
        return Ok(addresses
            .iter()
            .any(|it| it.ip.is_ipv6())
            .then_some(LEAST_MTU_OF_IPV6));
    }
    Ok(None)
}

/// On a bridge that [`find_least_port_mtu`] holds at 1280, a new IPv4 attachment inherits the MTU of the narrowest
/// container, which would drop its larger frames.
fn inherit_narrow_mtu(
    ctx: &Context,
    request: &Attachment,
    record: &mut AttachmentRecord,
) -> Result<()> {
    if request.mtu.is_none()
        && record.mtu == LEAST_MTU_OF_IPV6
        && request.static_addresses().all(|it| it.ip.is_ipv4())
    {
        let neighbours = ctx.registry()?.users_of(&record.link)?;
        let narrow = neighbours
            .iter()
            .filter(|it| it.owner != record.owner && it.least_port_mtu.is_some());
        record.mtu = narrow.map(|it| it.mtu).fold(record.mtu, u32::min);
    }
    Ok(())
}

impl Draft {
    /// Drafts the record for a request in a target that has `records`. Chooses names, and reserves
    /// nothing.
    pub fn new(
        ctx: &Context,
        site: &mut Site<'_>,
        request: &Attachment,
        records: &[AttachmentRecord],
        segment: Segment,
        common: &Common,
    ) -> Result<Self> {
        let (mut attach_point, rules) = (segment.attach_point, segment.rules);
        let owner = owner(ctx, site, request, records)?;
        let on_nic = check_link(request, &attach_point)?;
        refuse_isolation(ctx, request)?;
        let home = home(ctx, site, request, &attach_point, &owner)?;
        let peer = request
            .peer
            .as_ref()
            .map(|_| veth::end(ctx, site, &owner, request));
        let (cookie, peer) = (site.inside.cookie, peer.transpose()?);
        let mut record = record(
            request,
            owner,
            cookie,
            &attach_point,
            on_nic,
            peer,
            &common.networks,
        )?;
        inherit_narrow_mtu(ctx, request, &mut record)?;
        let mut record = AttachmentRecord {
            boot_id: ctx.boot_id()?.to_owned(),
            container: site.place.container.clone(),
            engine: site.place.engine.clone(),
            sandbox: site.place.sandbox.clone(),
            engine_network: ctx.origin.network().cloned(),
            described_in: site.place.described_in.clone(),
            service: site.place.service.clone(),
            compose: site.place.compose.clone(),
            host_cookie: ctx.host_cookie,
            store: Some(ctx.store_id()?),
            host_ifname: free_host_ifname(site, request, &record)?,
            least_port_mtu: find_least_port_mtu(site, &attach_point, record.mtu)?,
            filters: filtering::is_for_attachments(ctx, request, &attach_point)?,
            home: home.map(Box::new),
            rules: rules.clone(),
            topology: ctx.origin.topology().cloned(),
            pipework_for: (request.is_from_pipework)
                .then(|| site.place.container.clone().unwrap_or_default()),
            ..record
        };
        // pipework always sends the container's name, by which the LAN's DNS then knows the container.
        if !record.leasing.asks.is_empty() && !request.is_from_pipework {
            let given = site.place.hostname.as_deref().filter(|it| *it != ctx.host);
            record.leasing.hostname = given.and_then(|it| {
                it.parse()
                    .ok()
                    .or_else(|| netpipe_spec::DhcpHostname::near(it))
            });
        }
        if request.mac.is_none() && !record.shares_mac() {
            record.mac = default_mac(ctx, record.home.as_deref(), &record.owner)?;
        }
        nic::prepare(ctx, &mut site.host, &mut attach_point, &record)?;
        health::begin(ctx, site.place, &mut record);
        let draft = Self::join_network(ctx, site, request, record, records, attach_point, common)?;
        Ok(Self { rules, ..draft })
    }

    /// Drafts the record, with its addresses, of an attachment that keeps its link and gets the request's settings.
    pub(super) fn revise(
        ctx: &Context,
        site: &mut Site<'_>,
        request: &Attachment,
        before: &AttachmentRecord,
        others: &[AttachmentRecord],
        attach_point: AttachPoint,
        common: &Common,
    ) -> Result<Self> {
        check_link(request, &attach_point)?;
        let mut record = replace_settings(request, before);
        if !matches!(ctx.origin, Origin::Typed(_)) {
            record.topology = ctx.origin.topology().cloned();
        }
        if request.mtu.is_none() {
            record.mtu = omitted::find_default_mtu(ctx, before)?;
        }
        if record.mtu != before.mtu {
            record.asked_mtu = None;
            if let AttachPoint::OnNic(nic) = &attach_point {
                nic::check_nic(nic, record.mtu)?;
            }
        }
        if before.backend.is_none() {
            health::begin(ctx, site.place, &mut record);
        }

        record.replaces = Some(Box::new(before.clone()));
        let mut draft =
            Self::join_network(ctx, site, request, record, others, attach_point, common)?;
        // The link keeps its port, and its rank among the target's default routes.
        draft.record.router_port.clone_from(&before.router_port);
        draft.yields &= before.metric.is_some() || before.gateways.is_empty();
        draft.choose_addresses(ctx, site, request)?;
        draft.record.replaces = None;
        check_parts(&draft.record)?;
        if before.is_host() && draft.record.addresses != before.addresses {
            member::admit_subnets(ctx, &draft.record)?;
        }
        Ok(draft)
    }

    pub(super) fn list_revision_warnings(&self, before: &AttachmentRecord) -> Vec<String> {
        let mut added = self.record.addresses.clone();
        added.retain(|address| !before.addresses.contains(address));
        let mut warnings = outside(
            self.record.network.as_ref().zip(self.network.as_ref()),
            &added,
        );
        if self.record.mtu != before.mtu && self.record.own_mtu == Some(true) {
            warnings.extend(self.warnings());
        }
        warnings
    }

    /// Adds what the network gives to its members, and checks that it admits this one.
    fn join_network(
        ctx: &Context,
        site: &Site<'_>,
        request: &Attachment,
        mut record: AttachmentRecord,
        records: &[AttachmentRecord],
        attach_point: AttachPoint,
        common: &Common,
    ) -> Result<Self> {
        let network = common.network(record.network.as_ref())?;
        let all = common.networks.iter().map(|(_, spec)| spec);
        if served::is_secured(ctx, &record, network.as_ref(), all) {
            record.port_security.get_or_insert(true);
        }
        if record.has_port_security() {
            record.config().check_port_security(Some(record.kind))?;
        }
        served::join(&mut record, network.as_ref())?;
        record.inherited = network
            .as_ref()
            .map(|it| Inheritance::new(request, it).into());
        let lists = labels::complete(ctx, site.place, record.lists())?.on(network.as_ref());
        (record.inbound, record.outbound) = (lists.inbound, lists.outbound);
        let named = record.network.as_ref().zip(network.as_ref());
        if record.is_host() {
            named.map_or(Ok(()), |(name, spec)| member::check_network(name, spec))?;
            member::refuse_second(&record, records)?;
        }
        access::admit::admit(ctx, &record.lists(), named)?;
        services::admit::admit(ctx, &record.service_names(), named)?;
        Ok(Self {
            yields: yields(ctx, request, records, network.as_ref()),
            others: Vec::from_iter(records.iter().filter(|_| record.backend.is_some()).cloned()),
            network,
            networks: Rc::clone(&common.networks),
            record,
            attach_point,
            rules: Vec::new(),
        })
    }

    /// Chooses the addresses and plans the steps, which is all that can precede the reservation.
    pub fn finish(
        mut self,
        ctx: &Context,
        site: &mut Site<'_>,
        request: &Attachment,
    ) -> Result<Planned> {
        let mut warnings = self.warnings();
        self.choose_addresses(ctx, site, request)?;
        if self.record.is_host() {
            warnings.extend(member::admit_subnets(ctx, &self.record)?);
        }
        let network = self.record.network.as_ref().zip(self.network.as_ref());
        warnings.extend(outside(network, &self.record.addresses));
        let steps = self.plan(site)?;
        warnings.extend(same_metric(&self.record, &steps));
        Ok(Planned {
            record: self.record,
            steps,
            warnings,
        })
    }

    /// The names and kinds of the links that the host gets with the first container on a bridge or
    /// a NIC. Later ones do not look for network managers, which takes time.
    fn new_links(&self) -> Vec<(&str, &str)> {
        match &self.attach_point {
            AttachPoint::Bridge(Bridge::Missing(name)) => {
                vec![(name.as_str(), "bridge"), manager::VETHS]
            }
            AttachPoint::OnNic(nic) => {
                let vlans = nic.vlans.iter().filter(|vlan| vlan.found.is_none());
                let shim = nic.shim.iter().filter(|shim| shim.found.is_none());
                let vlans = vlans.map(|vlan| (vlan.name.as_str(), "vlan"));
                vlans.chain(shim.map(|_| manager::SHIMS)).collect()
            }
            _ if self.record.is_host() => vec![manager::VETHS],
            _ => Vec::new(),
        }
    }

    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let AttachPoint::OnNic(nic) = &self.attach_point {
            warnings.extend(nic::warning(nic));
        }
        warnings.extend(manager::catch_all(&self.new_links()).map(|advice| advice.to_string()));
        if let AttachPoint::Bridge(Bridge::Existing(bridge)) = &self.attach_point
            && bridge.mtu != self.record.mtu
        {
            warnings.push(format!(
                "the MTU of `{}` is {}, but that of its bridge `{}` is {}: large frames may be lost",
                self.record.owner.ifname, self.record.mtu, bridge.name, bridge.mtu
            ));
        }
        warnings
    }

    /// Fills in the addresses. `auto` ones are chosen but not yet reserved.
    fn choose_addresses(
        &mut self,
        ctx: &Context,
        site: &mut Site<'_>,
        request: &Attachment,
    ) -> Result<()> {
        let (record, on, networks) = (&self.record, &self.attach_point, &self.networks);
        let given = request.static_addresses().map(|address| address.ip);
        let all = Difference {
            addresses: given.collect(),
            auto: request.wants_auto(),
            ..Difference::default()
        };
        self.record.addresses = wanted_addresses(ctx, site, request, &all, record, on, networks)?;
        served::route(&mut self.record, self.network.as_ref(), request.own_routes)?;
        if let Some(network) = self
            .network
            .as_ref()
            .filter(|_| self.record.backend.is_some())
        {
            let addresses = offer::addresses(ctx, network, &request.services)?;
            multihomed::add_service_routes(&mut self.record, network, &addresses, &self.others);
        }
        let found = gateway::find(&mut site.host, &self.record, &self.attach_point)?;
        self.record.gateways.extend(found);
        if self.yields && !self.record.gateways.is_empty() {
            self.record.metric.get_or_insert(multihomed::BEHIND);
        }
        Ok(())
    }

    /// Plans the steps, and saves what they displace in the record.
    fn plan(&mut self, site: &Site<'_>) -> Result<Vec<Step>> {
        check_parts(&self.record)?;
        policy_step::refuse_clash(&self.record, &site.inside)?;
        let defaults = default_routes::recorded(&self.record);
        let far = site.far.as_ref().map(Far::end);
        let steps = steps::steps(
            &self.record,
            &defaults,
            &self.attach_point,
            &self.rules,
            &site.inside,
            far,
        )?;
        self.record.saved = displaced::by_steps(&self.record, &steps);
        if let Some(peer) = &mut self.record.peer {
            peer.saved = displaced::at_far_end(peer, &steps);
        }
        Ok(steps)
    }
}

/// A record with the request's values for all settings that can change in place, and without addresses.
fn replace_settings(request: &Attachment, before: &AttachmentRecord) -> AttachmentRecord {
    // A tunnel on the bridge may have lowered the requested MTU.
    let mtu = request
        .mtu
        .map(|mtu| mtu.0)
        .filter(|mtu| before.asked_mtu != Some(*mtu));
    let mtu = mtu.unwrap_or(before.mtu);
    let new = AttachmentRecord::new(request, before.owner.clone(), before.kind, before.mac, mtu);

    let mut record = AttachmentRecord {
        mtu,
        own_mtu: new.own_mtu,
        bridge_flags: new.bridge_flags,
        port_security: new.port_security,
        publish: new.publish,
        aliases: new.aliases,
        inbound: new.inbound,
        outbound: new.outbound,
        addresses: new.addresses,
        reserved: new.reserved,
        auto: new.auto,
        same_subnet: new.same_subnet,
        gateways: new.gateways,
        default_route: new.default_route,
        metric: new.metric,
        routes: new.routes,
        shape: new.shape,
        announce: new.announce,
        ..before.clone()
    };
    record.set_services(&request.services);
    record.leasing.told = request.dhcp();
    record.leasing.unprobed = request.no_probe;
    record
}

/// Whether the network's default route must have a higher metric than one that another attachment needs.
fn yields(
    ctx: &Context,
    request: &Attachment,
    records: &[AttachmentRecord],
    network: Option<&NetworkSpec>,
) -> bool {
    network.is_some_and(NetworkSpec::gives_default_route)
        && !ctx.origin.leaves_link_on_host()
        && multihomed::yields(request, records)
}

/// A warning if a default route with an explicit metric replaces another instead of joining it.
fn same_metric(record: &AttachmentRecord, steps: &[Step]) -> Option<String> {
    let metric = record.metric?;
    steps.iter().find_map(|step| match step {
        Step::DelRoute(rival) => Some(format!(
            "its default route replaces `{} dev {}`, which has the metric {metric} too: pass \
             another --metric to have both",
            rival.route, rival.dev
        )),
        _ => None,
    })
}

/// A planned attachment, ready to be reserved and created.
pub struct Planned {
    pub record: AttachmentRecord,
    pub steps: Vec<Step>,
    pub warnings: Vec<String>,
}

/// The part of a record that needs no further look at the host, the target or the store.
pub(super) fn record(
    request: &Attachment,
    owner: Owner,
    netns_cookie: u64,
    attach_point: &AttachPoint,
    on_nic: Option<OnNic>,
    peer: Option<PeerEnd>,
    networks: &Networks,
) -> Result<AttachmentRecord> {
    let kind = attach_point.kind();
    let link = match &peer {
        Some(peer) => veth::name(&owner, peer)?,
        None => request.link.name.clone(),
    };
    let network = match &request.network {
        _ if request.no_register => None,
        Some(name) => Some(name.clone()),
        None => Some(network::of_request(networks, request, &link)?),
    };
    let mac = nic::mac(request, attach_point, on_nic.as_ref())?;
    let mac = mac.unwrap_or_else(|| names::mac(&owner));
    let mtu = kind::mtu(attach_point, request.mtu.map(|mtu| mtu.0));
    let mut record = AttachmentRecord {
        netns_cookie,
        link,
        ovs_db: attach_point.ovs_db().cloned(),
        nic: on_nic,
        peer,
        network,
        leasing: leasing(request, kind)?,
        ..AttachmentRecord::new(request, owner, kind, mac, mtu)
    };
    if kind.has_host_end() {
        let derived = names::host_ifname(&record.owner, netns_cookie)?;
        record.host_ifname = request.host_ifname.clone().or(Some(derived));
        record.host_mac = Some(names::host_mac(&record.owner, netns_cookie));
    } else if request.host_ifname.is_some() {
        let why = format!("--host-ifname is for a bridge: a {kind} has no end on the host");
        return Err(Error::usage(why));
    }
    Ok(record)
}

/// Checks the options against the kind of link, and returns those of a link on a NIC. This is the
/// first check of a draft, so that a usage error takes precedence over a conflict.
pub(super) fn check_link(
    request: &Attachment,
    attach_point: &AttachPoint,
) -> Result<Option<OnNic>> {
    let on_nic = nic::on_nic(request, attach_point)?;
    check_options(request, attach_point.kind())?;
    Ok(on_nic)
}

/// Refuses options that are for another kind of link.
fn check_options(request: &Attachment, kind: LinkKind) -> Result<()> {
    const IPOIB: &str = "a child of an InfiniBand interface";
    let is_for = |option: &str, what: &str| {
        let link = request.plug();
        Err(Error::usage(format!(
            "{option} is for {what}, and `{link}` is a {kind}"
        )))
    };
    if let Some(flag) = request.bridge_flags.first()
        && kind != LinkKind::Bridge
    {
        return is_for(&format!("the flag `{flag}`"), "a Linux bridge");
    }
    let has_vlan = request.port_vlan().is_some();
    match kind {
        LinkKind::Ipoib if request.mac.is_some() => {
            Err(Error::usage("--mac is not for an InfiniBand interface")
                .hint("its address has 20 bytes and cannot be chosen"))
        }
        LinkKind::Phys if has_vlan => Err(Error::usage(
            "--vlan is not for a network interface that moves into the target",
        )
        .hint("move a VLAN of it: `ip link add link eth1 name eth1.10 type vlan id 10`, then `phys:eth1.10`")),
        LinkKind::Ipoib if has_vlan => Err(Error::usage(
            "--vlan and --trunk are not for an InfiniBand interface",
        )
        .hint("InfiniBand has partitions instead: pass --pkey")),
        LinkKind::Ipoib => Ok(()),
        _ if request.pkey.is_some() => is_for("--pkey", IPOIB),
        _ if request.ipoib().mode.is_some() => is_for("--mode", IPOIB),
        LinkKind::Phys => Ok(()),
        _ if request.take_default_route => is_for("--take-default-route", "a network interface that moves"),
        _ => Ok(()),
    }
}

/// The leases that the request needs, if this kind of link can get them.
fn leasing(request: &Attachment, kind: LinkKind) -> Result<Leasing> {
    let asks: Vec<LeaseKind> = request.addresses.iter().filter_map(LeaseKind::of).collect();
    match asks.first() {
        Some(first) if kind == LinkKind::Ipoib => {
            Err(Error::usage(format!("`{first}` is for Ethernet links"))
                .hint("specify a fixed address"))
        }
        Some(first) if request.nic_mode().is_some_and(NicMode::is_routed) => {
            let why = format!(
                "`{first}` needs broadcasts, which do not reach an ipvlan in mode l3 or l3s"
            );
            Err(Error::usage(why).hint("give it a fixed address, or --mode l2"))
        }
        _ => Ok(Leasing {
            told: request.dhcp(),
            unprobed: request.no_probe,
            // At a container's start no foreground process could renew the leases.
            held: request.at_start.is_some() && !asks.is_empty(),
            asks,
            ..Leasing::default()
        }),
    }
}

/// The ports of a mesh are isolated too, and a bridge forwards nothing between two such ports.
fn refuse_isolation(ctx: &Context, request: &Attachment) -> Result<()> {
    if !request.bridge_flags.contains(&BridgeFlag::Isolated) {
        return Ok(());
    }
    for tunnel in ctx.registry()?.tunnels()? {
        if tunnel.is_mesh() && tunnel.bridge.as_ref() == Some(&request.link.name) {
            let why = format!("an isolated port cannot use the mesh `{}`", tunnel.name);
            return Err(Error::conflict(why).hint("leave `portIsolation` out"));
        }
    }
    Ok(())
}

fn refuse_taken(site: &Site<'_>, ifname: &IfName) -> Result<()> {
    if site.inside.link(ifname).is_none() {
        return Ok(());
    }
    Err(Error::conflict(format!(
        "the target already has `{ifname}`, which is not netpipe's"
    ))
    .hint("specify another name with --ifname"))
}

/// The name of the host's end, if there is one. A requested name must be free. pipework's name is
/// used only if it fits and is free, and stays when the container's process id changes.
fn free_host_ifname(
    site: &mut Site<'_>,
    request: &Attachment,
    record: &AttachmentRecord,
) -> Result<Option<IfName>> {
    let mut is_free = |name: &IfName| links::find(&mut site.host, name).map(|link| link.is_none());
    if let Some(name) = &request.host_ifname {
        if !is_free(name)? {
            return Err(Error::conflict(format!("`{name}` is on the host already"))
                .hint("specify another name with --host-ifname, or leave it out"));
        }
    } else if record.kind.has_host_end()
        && let Some(pid) = site.place.pid().filter(|_| request.pid_names)
        && let Ok(name) = format!("v{}pl{pid}", record.owner.ifname).parse()
        && is_free(&name).unwrap_or(false)
    {
        return Ok(Some(name));
    }
    Ok(record.host_ifname.clone())
}

fn home(
    ctx: &Context,
    site: &mut Site<'_>,
    request: &Attachment,
    attach_point: &AttachPoint,
    owner: &Owner,
) -> Result<Option<Home>> {
    let AttachPoint::Nic(LinkKind::Phys, link) = attach_point else {
        return Ok(None);
    };
    phys::home(ctx, &mut site.host, link, owner, request.take_default_route).map(Some)
}

/// The MAC if none is requested: a moved NIC's own, or else one derived from the owner.
fn default_mac(ctx: &Context, home: Option<&Home>, owner: &Owner) -> Result<Mac> {
    if let Some(home) = home {
        return Ok(home.mac);
    }
    let mac = names::mac(owner);
    let Some(called) = ctx.origin.call().filter(|called| called.sandbox.is_some()) else {
        return Ok(mac);
    };
    // A container that was renamed may still be running with this MAC.
    let having = ctx.registry()?.select(&[Having::Mac(mac)])?;
    let is_taken = having.iter().any(|one| one.owner != *owner);
    Ok(match is_taken {
        true => names::mac_in_network(&called.network, &owner.ifname),
        false => mac,
    })
}

/// Refuses the name of a veth pair's recorded far end, even if that link is missing.
fn refuse_far_end(site: &Site<'_>, owner: &Owner) -> Result<()> {
    let mut veths = site.veths.iter();
    let Some((ifname, near)) = veths.find(|(name, _)| *name == owner.ifname) else {
        return Ok(());
    };
    Err(Error::conflict(format!(
        "`{ifname}` of `{}` is the other end of the veth pair of `{}` of `{}`",
        owner.target, near.ifname, near.target
    ))
    .hint(format!(
        "specify another name with --ifname, or detach that: netpipe detach {} {}",
        near.target, near.ifname
    )))
}
