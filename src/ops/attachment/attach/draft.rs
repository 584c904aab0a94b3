//! Builds the record and the plan of a new attachment, before anything is reserved.

use std::net::IpAddr;
use std::rc::Rc;

pub use super::segment::{Common, Segment};

use super::addresses::{Source, check_parts, outside, wanted_addresses};
use super::compare::Difference;
use super::kinds::{leasing, no_host_end, refuse_others_options};
use super::{gateway, served};
use crate::error::{Error, Result};
use crate::ops::Context;
use crate::ops::attachment::link::{displaced, names, nic, phys, steps, veth};
use crate::ops::attachment::multihomed;
use crate::ops::context::engine_call;
use crate::ops::context::links;
use crate::ops::host::bridge::filtering;
use crate::ops::host::manager;
use crate::ops::ipam::network;
use crate::ops::targets::site::{Far, Site};
use crate::plan::{Step, default_routes, kind, policy_step};
use crate::registry::ends::{Home, PeerEnd};
use crate::registry::record::{AttachmentRecord, Owner, Saved, State, VERSION};
use crate::registry::segment::Networks;
use crate::resolve::host::{AttachPoint, Bridge};
use crate::resolve::{Inside, Place};
use crate::spec::{Attachment, IfName, LinkKind, Mac, NetworkName, NetworkSpec};
use crate::sys::firewall::BridgeRule;

/// A new attachment's interface name: the requested one, or the first free one.
pub fn ifname(
    request: &Attachment,
    (place, inside): (&Place, &Inside),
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
    /// Whether its network's default routes stand behind those of another interface.
    yields: bool,
}

/// The owner of the new attachment, if its interface name is free.
fn owner(
    ctx: &Context,
    site: &Site<'_>,
    request: &Attachment,
    records: &[AttachmentRecord],
) -> Result<Owner> {
    let ifname = ifname(request, (site.place, &site.inside), records, &site.veths);
    let owner = ctx.owner(&site.place.target, &ifname);
    refuse_far_end(site, &owner)?;
    refuse_taken(site, &ifname)?;
    Ok(owner)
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
        let kind = attach_point.kind();
        let on_nic = nic::on_nic(request, &attach_point)?;
        refuse_others_options(request, kind)?;
        let home = home(ctx, site, request, (&attach_point, &owner))?;
        let (link, peer) = link(ctx, site, request, &owner)?;
        let (host_ifname, host_mac) = host_end(site, request, (&owner, kind))?.unzip();
        let network = network_of(common, request, &link)?;
        let mut record = AttachmentRecord {
            version: VERSION,
            named: Some(request.ifname.is_some()),
            state: State::Pending,
            boot_id: ctx.boot_id()?.to_owned(),
            container: site.place.container.clone(),
            engine: site.place.engine.clone(),
            sandbox: site.place.sandbox.clone(),
            engine_network: ctx.called.as_ref().map(|called| called.network.clone()),
            described_in: site.place.described_in.clone(),
            resolv_conf: None,
            netns_cookie: site.inside.cookie,
            host_cookie: ctx.host_cookie,
            store: Some(ctx.store_id()?),
            kind,
            link,
            ovs_db: attach_point.ovs_db().cloned(),
            filters: filtering::is_for_attachments(ctx, request, &attach_point)?,
            vlan: request.vlan.clone(),
            bridge_flags: request.bridge_flags.clone(),
            ipoib: request.ipoib,
            peer,
            host_ifname,
            host_mac,
            mac: nic::mac(request, &attach_point, on_nic.as_ref())?
                .map_or_else(|| mac_of(ctx, request, home.as_ref(), &owner), Ok)?,
            nic: on_nic,
            home: home.map(Box::new),
            mtu: kind::mtu(&attach_point, request.mtu.map(|mtu| mtu.0)),
            asked_mtu: None,
            owner,
            network,
            tenant: None,
            router_port: None,
            publish: request.publish.clone(),
            aliases: request.aliases.clone(),
            service: site.place.service.clone(),
            addresses: Vec::new(),
            reserved: request.may_be_reserved(),
            adding: Vec::new(),
            leasing: leasing(request, kind)?,
            auto: request.wants_auto(),
            same_subnet: request.same_subnet,
            gateways: gateways(request),
            default_route: request.default_route,
            metric: request.metric,
            routes: request.routes.clone(),
            sysctls: request.sysctls.clone(),
            shape: request.shape,
            firewall: request.firewall,
            rules: rules.clone(),
            // netpipe can only send Ethernet frames.
            announce: request.announce && kind != LinkKind::Ipoib,
            restoring: false,
            detaching: false,
            replaces: None,
            saved: Saved::default(),
            topology: ctx.topology().cloned(),
            at_start: request.at_start.clone(),
        };
        nic::prepare(ctx, &mut site.host, &mut attach_point, &record)?;
        let network = common.network(record.network.as_ref())?;
        served::join(&mut record, network.as_ref())?;
        Ok(Self {
            yields: yields(ctx, request, records, network.as_ref()),
            network,
            networks: Rc::clone(&common.networks),
            record,
            attach_point,
            rules,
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
        let source = Source {
            record: &self.record,
            on: &self.attach_point,
            networks: &self.networks,
        };
        let given = request.static_addresses().map(|address| address.ip);
        let all = Difference {
            addresses: given.collect(),
            auto: request.wants_auto(),
            ..Difference::default()
        };
        self.record.addresses = wanted_addresses(ctx, site, request, &all, &source)?;
        if let Some(spec) = self.network.as_ref().filter(|_| request.default_route) {
            for ip in &self.record.addresses {
                let mut known = self.record.gateways.iter();
                let known = known.any(|gateway| gateway.is_ipv4() == ip.is_ipv4());
                if let Some(gateway) = spec.gateway_for(*ip).filter(|_| !known) {
                    self.record.gateways.push(gateway);
                }
            }
        }
        served::route(&mut self.record, self.network.as_ref(), request.own_routes)?;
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
        let attach_point = (&self.attach_point, self.rules.as_slice());
        let far = site.far.as_ref().map(Far::end);
        let steps = steps::steps(&self.record, &defaults, attach_point, &site.inside, far)?;
        self.record.saved = displaced::by_steps(&self.record, &steps);
        if let Some(peer) = &mut self.record.peer {
            peer.saved = displaced::at_far_end(peer, &steps);
        }
        Ok(steps)
    }
}

/// Whether the default route that a network gives stands behind one that another attachment needs.
fn yields(
    ctx: &Context,
    request: &Attachment,
    records: &[AttachmentRecord],
    network: Option<&NetworkSpec>,
) -> bool {
    network.is_some_and(NetworkSpec::gives_default_route)
        && !engine_call::is_left_outside(ctx)
        && multihomed::yields(request, records)
}

/// A warning if a default route with an explicit metric replaces another instead of joining it.
fn same_metric(record: &AttachmentRecord, steps: &[Step]) -> Option<String> {
    let metric = record.metric?;
    steps.iter().find_map(|step| match step {
        Step::DelRoute(rival) => Some(format!(
            "its default route replaces `{} dev {}`, which has the metric {metric} too: give \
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

/// The network in which the addresses are recorded; none with `--no-register`.
fn network_of(common: &Common, request: &Attachment, link: &IfName) -> Result<Option<NetworkName>> {
    Ok(match &request.network {
        _ if !request.register => None,
        Some(name) => Some(name.clone()),
        None => Some(network::of_request(&common.networks, request, link)?),
    })
}

fn gateways(request: &Attachment) -> Vec<IpAddr> {
    let given = request.static_addresses();
    given
        .filter_map(|address| address.gateway)
        .chain(request.gateways.iter().copied())
        .collect()
}

fn refuse_taken(site: &Site<'_>, ifname: &IfName) -> Result<()> {
    if site.inside.link(ifname).is_none() {
        return Ok(());
    }
    Err(Error::conflict(format!(
        "the target already has `{ifname}`, which is not netpipe's"
    ))
    .hint("give another name with --ifname"))
}

/// The link's name, and the far end if it is a veth pair between two targets.
fn link(
    ctx: &Context,
    site: &Site<'_>,
    request: &Attachment,
    owner: &Owner,
) -> Result<(IfName, Option<PeerEnd>)> {
    let Some(spec) = &request.peer else {
        return Ok((request.link.name.clone(), None));
    };
    let peer = veth::end(ctx, site, owner, spec)?;
    Ok((veth::name(owner, &peer)?, Some(peer)))
}

fn host_end(
    site: &mut Site<'_>,
    request: &Attachment,
    (owner, kind): (&Owner, LinkKind),
) -> Result<Option<(IfName, Mac)>> {
    if !kind.has_host_end() {
        return no_host_end(request, kind);
    }
    let cookie = site.inside.cookie;
    let name = match &request.host_ifname {
        Some(name) => free_host_ifname(site, name)?,
        None => match pid_name(site, request, owner) {
            Some(name) => name,
            None => names::host_ifname(owner, cookie)?,
        },
    };
    Ok(Some((name, names::host_mac(owner, cookie))))
}

/// pipework's name for the host end, if it is requested, fits and is free. It is best effort: the
/// record keeps the name when the container's process id changes.
fn pid_name(site: &mut Site<'_>, request: &Attachment, owner: &Owner) -> Option<IfName> {
    let pid = site.place.pid().filter(|_| request.pid_names)?;
    let name: IfName = format!("v{}pl{pid}", owner.ifname).parse().ok()?;
    free_host_ifname(site, &name).ok()
}

fn home(
    ctx: &Context,
    site: &mut Site<'_>,
    request: &Attachment,
    (attach_point, owner): (&AttachPoint, &Owner),
) -> Result<Option<Home>> {
    let AttachPoint::Nic(LinkKind::Phys, link) = attach_point else {
        return Ok(None);
    };
    let asked = phys::Request {
        take_default_route: request.take_default_route,
        own: Some(owner),
    };
    phys::home(ctx, &mut site.host, link, &asked).map(Some)
}

/// The MAC in the target: the requested one, else a moved NIC's own, else one derived from the
/// owner.
fn mac_of(ctx: &Context, request: &Attachment, home: Option<&Home>, owner: &Owner) -> Result<Mac> {
    let given = request.mac.as_ref().map(|mac| mac.0);
    if let Some(mac) = given.or(home.map(|home| home.mac)) {
        return Ok(mac);
    }
    let mac = names::mac(owner);
    let Some(called) = ctx
        .called
        .as_ref()
        .filter(|called| called.sandbox.is_some())
    else {
        return Ok(mac);
    };
    // A container that was renamed may still be running with this MAC.
    let having = ctx.registry()?.attachments_naming(&[&mac.to_string()])?;
    let is_taken = having
        .iter()
        .any(|one| one.mac == mac && one.owner != *owner);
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
        "give another name with --ifname, or detach that: netpipe detach {} {}",
        near.target, near.ifname
    )))
}

/// Refuses a host end name that is taken.
fn free_host_ifname(site: &mut Site<'_>, name: &IfName) -> Result<IfName> {
    let taken = links::find(&mut site.host, name)?;
    match taken {
        None => Ok(name.clone()),
        Some(_) => Err(Error::conflict(format!("`{name}` is on the host already"))
            .hint("give another name with --host-ifname, or leave it out")),
    }
}
