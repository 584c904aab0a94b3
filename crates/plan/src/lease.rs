//! From what an attachment asks servers and routers for, and what they gave, to steps.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use md5::{Digest, Md5};

use crate::addressing::{self, DefaultRouteNextHop, DesiredIpConfig};
use crate::step::dhcp_step::{
    AcceptRaConfig, AddressWithLifetimes, DhcpClientIdentity, DhcpOrSlaacRequest, DhcpStep,
};
use crate::{NetnsSide, RouteWithIfName, Step, default_routes, lease_dependent_routes};
use netpipe_base::Result;
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::lease::{AddressLease, LeaseKind};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{DhcpClientId, DhcpHostname, IfName, LinkKind, RouteSpec, Target};
use netpipe_sys::route::Route;

/// The DHCP client of an attachment. Its identity depends on the owner alone, so servers recognise
/// it after any restart.
pub fn dhcp_client_identity(record: &AttachmentRecord) -> DhcpClientIdentity {
    let owner = &record.owner;
    let digest = |what: &str| Md5::digest(format!("{what} {owner}").as_bytes());
    let told = &record.leasing.told;
    let id = told.client_id.clone();
    let [a, b, c, d, ..] = <[u8; 16]>::from(digest("iaid"));
    let name = match &owner.target {
        Target::Container(name) | Target::Netns(name) => DhcpHostname::from_text_lossy(name),
        Target::Cgroup(name) => name
            .rsplit('/')
            .next()
            .and_then(DhcpHostname::from_text_lossy),
        Target::Path(path) => path
            .file_name()
            .and_then(|name| DhcpHostname::from_text_lossy(&name.to_string_lossy())),
        Target::Pid(_) | Target::Host => None,
    };
    DhcpClientIdentity {
        dev: owner.ifname.clone(),
        mac: record.mac,
        id: id.unwrap_or_else(|| DhcpClientId::from_opaque_bytes(&digest("client"))),
        duid: digest("duid").into(),
        iaid: u32::from_be_bytes([a, b, c, d]),
        hostname: told
            .hostname
            .clone()
            .or_else(|| record.leasing.hostname.clone())
            .or(name),
        by_nic: (record.kind == LinkKind::Ipvlan).then(|| record.parent_link().clone()),
    }
}

/// Whether an attachment accepts the default routes that servers offer, for IPv4 and for IPv6. It does if the user asked
/// for that, or if the target has no other default route of that family. An explicit gateway takes precedence.
pub fn accepts_offered_default_routes(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> (bool, bool) {
    let own = netns_state
        .link(&record.owner.ifname)
        .map(|link| link.index);
    let takes = |v4: bool| {
        let named = record.gateways.iter().any(|ip| ip.is_ipv4() == v4);
        let other = netns_state.routes.iter().any(|route| {
            route.is_default() && route.destination.is_ipv4() == v4 && Some(route.link) != own
        });
        let mut leases = record.leasing.leases.iter();
        let had = leases.any(|lease| lease.kind.is_v4() == v4 && lease.default_via.is_some());
        !named && (record.default_route || record.metric.is_some() || !other || had)
    };
    (takes(true), takes(false))
}

pub fn dhcp_or_slaac_request_steps(
    record: &AttachmentRecord,
    kinds: &[LeaseKind],
    netns_state: &NetnsSnapshot,
) -> Vec<Step> {
    let mut steps = Vec::new();
    if kinds.iter().any(|kind| !kind.is_v4()) {
        steps.push(Step::Dhcp(DhcpStep::Follow(build_accept_ra_config(
            record,
            accepts_offered_default_routes(record, netns_state).1,
        ))));
    }
    steps.extend(kinds.iter().map(|kind| {
        let before = record.leasing.leases_of_kind(*kind).next().cloned();
        Step::Dhcp(DhcpStep::Ask(Box::new(build_dhcp_or_slaac_request(
            record, *kind, before,
        ))))
    }));
    steps
}

/// A question for a lease, the one of `before` first.
pub fn build_dhcp_or_slaac_request(
    record: &AttachmentRecord,
    kind: LeaseKind,
    before: Option<AddressLease>,
) -> DhcpOrSlaacRequest {
    let timeout = record.leasing.told.timeout;
    let port = record.host_ifname.clone();
    DhcpOrSlaacRequest {
        kind,
        client: dhcp_client_identity(record),
        before,
        keeps: false,
        optional: false,
        seconds: timeout.unwrap_or_default().0,
        limited: timeout.is_some(),
        port: port.filter(|_| record.kind == LinkKind::Bridge),
    }
}

/// Whether the link has the address of a lease.
pub fn is_leased_address_on_link(
    record: &AttachmentRecord,
    lease: &AddressLease,
    netns_state: &NetnsSnapshot,
) -> bool {
    netns_state.link(&record.owner.ifname).is_some_and(|link| {
        let mut held = netns_state.addresses_on_link(link.index);
        held.any(|address| address.ip == lease.address)
    })
}

/// How the attachment's link follows routers.
pub fn build_accept_ra_config(record: &AttachmentRecord, default_route: bool) -> AcceptRaConfig {
    AcceptRaConfig {
        dev: record.owner.ifname.clone(),
        autoconf: record.leasing.asks.contains(&LeaseKind::Slaac),
        default_route,
        metric: record.metric,
    }
}

/// The replacement of an attachment's leases of one kind.
pub struct OldAndNewLeases<'a> {
    pub record: &'a AttachmentRecord,
    pub old: &'a [AddressLease],
    pub new: &'a [AddressLease],
    pub inside: &'a NetnsSnapshot,
}

impl OldAndNewLeases<'_> {
    /// The steps from the old leases to the new ones. The kernel itself handles addresses from routers.
    pub fn plan_steps(&self, at: u64) -> Result<Vec<Step>> {
        let dev = &self.record.owner.ifname;
        let mut steps: Vec<_> = self.mtu_step().into_iter().collect();
        steps.extend(self.address_steps(at)?);
        let wanted = self.add_new_route_steps()?;
        let stale = self.delete_old_route_steps()?;
        let kept = |step: &Step| match step {
            Step::DelRoute(route) => wanted.contains(&Step::AddRoute(route.clone())),
            _ => false,
        };
        let already = |step: &Step| steps.contains(step);
        let mut more: Vec<_> = stale
            .into_iter()
            .filter(|step| !kept(step) && !already(step))
            .collect();
        more.extend(wanted.into_iter().filter(|step| match step {
            Step::AddRoute(route) => {
                let deleted = |one: &Step| matches!(one, Step::DelRoute(gone) if gone == route);
                !self.link_has_route(&route.route) || steps.iter().any(deleted)
            }
            Step::DelRoute(rival) => rival.dev != *dev,
            _ => false,
        }));
        steps.extend(more);
        Ok(steps)
    }

    /// The steps that extend the lifetimes of the new leases' addresses, on whichever link has them by now.
    pub fn extend_lifetime_steps(&self, at: u64) -> Vec<Step> {
        let extend = |lease: &AddressLease| {
            let mut addresses = self.inside.addresses.iter();
            let held = addresses.find(|held| held.ip == lease.address)?;
            let dev = self.inside.link_name(held.link)?.parse().ok()?;
            Some(Step::Dhcp(set_address_step(&dev, lease, true, at)))
        };
        let leased = self.new.iter().filter(|it| it.kind != LeaseKind::Slaac);
        leased.filter_map(extend).collect()
    }

    fn link_has_route(&self, route: &Route) -> bool {
        self.inside.has_route(&self.record.owner.ifname, route)
    }

    /// The step to the MTU of the new lease, or back to the recorded MTU.
    fn mtu_step(&self) -> Option<Step> {
        let dev = &self.record.owner.ifname;
        let recorded = self.record.mtu;
        let given = |all: &[AddressLease]| all.iter().find_map(|lease| lease.mtu);
        let wanted = given(self.new).or(given(self.old).map(|_| recorded))?;
        let now = self.inside.link(dev).map_or(recorded, |link| link.mtu);
        (now != wanted).then(|| Step::new_set_mtu(NetnsSide::Target, dev, wanted, now))
    }

    fn address_steps(&self, at: u64) -> Result<Vec<Step>> {
        let mut steps = Vec::new();
        let held =
            |all: &[AddressLease], ip: IpNetwork| all.iter().any(|lease| lease.address == ip);
        let ours = |lease: &&AddressLease| lease.kind != LeaseKind::Slaac;
        // Remove the old lease first: the deletion of an address also deletes others of its subnet that
        // are secondary to it (`__inet_del_ifa` in net/ipv4/devinet.c).
        let gone = self.old.iter().filter(ours);
        for lease in gone.filter(|lease| !held(self.new, lease.address)) {
            steps.extend(remove_lease_from_link_steps(
                self.record,
                lease,
                self.inside,
            )?);
        }
        for lease in self.new.iter().filter(ours) {
            let had = held(self.old, lease.address);
            steps.push(Step::Dhcp(set_address_step(
                &self.record.owner.ifname,
                lease,
                had,
                at,
            )));
        }
        Ok(steps)
    }

    /// The steps that add the routes of the new leases, including routes that already exist.
    fn add_new_route_steps(&self) -> Result<Vec<Step>> {
        let record = self.record;
        let inside = self.inside;
        let mut wanted = add_or_replace_route_steps(
            record,
            &classless_routes_from_leases(self.new),
            &[],
            inside,
        )?;
        let (own_routes, mut own_defaults) =
            lease_dependent_routes::user_routes_enabled_by_new_leases(
                record, self.old, self.new, inside,
            );
        own_defaults.extend(ipv4_default_routes_from_leases(self.new));
        wanted.extend(add_or_replace_route_steps(
            record,
            &own_routes,
            &own_defaults,
            inside,
        )?);
        Ok(wanted)
    }

    /// The steps that delete the routes of the old leases, including routes that the new leases have too.
    fn delete_old_route_steps(&self) -> Result<Vec<Step>> {
        let routes = classless_routes_from_leases(self.old);
        let defaults = ipv4_default_routes_from_leases(self.old);
        let given = add_or_replace_route_steps(self.record, &routes, &defaults, self.inside)?;
        let stale = given.into_iter().filter_map(|step| match step {
            Step::AddRoute(route) if self.link_has_route(&route.route) => {
                Some(Step::DelRoute(route))
            }
            _ => None,
        });
        Ok(stale.chain(self.delete_old_default_route_steps()).collect())
    }

    /// The steps that delete the default routes through routers that only the old leases name. Any metric matches,
    /// because earlier releases used another metric.
    fn delete_old_default_route_steps(&self) -> Vec<Step> {
        let dev = &self.record.owner.ifname;
        let own = self.inside.link(dev).map(|link| link.index);
        let via =
            |all: &[AddressLease], gateway| all.iter().any(|lease| lease.default_via == gateway);
        let is_gone = |route: &&Route| {
            let by = route.gateway;
            Some(route.link) == own
                && route.is_default()
                && by.is_some_and(|by| by.is_ipv4())
                && via(self.old, by)
                && !via(self.new, by)
        };
        let gone = self.inside.routes.iter().filter(is_gone);
        gone.map(|route| delete_route_step(dev, route.clone()))
            .collect()
    }
}

fn delete_route_step(dev: &IfName, route: Route) -> Step {
    let dev = dev.clone();
    Step::DelRoute(RouteWithIfName { dev, route })
}

fn classless_routes_from_leases(leases: &[AddressLease]) -> Vec<RouteSpec> {
    let each = leases.iter().flat_map(|lease| lease.routes.iter().copied());
    each.collect()
}

fn ipv4_default_routes_from_leases(leases: &[AddressLease]) -> Vec<DefaultRouteNextHop> {
    let each = leases.iter().filter_map(|lease| lease.default_via);
    each.filter(IpAddr::is_ipv4)
        .map(DefaultRouteNextHop::Via)
        .collect()
}

/// The steps that are known before there is a lease: the user's own routes.
pub fn dry_run_user_route_steps(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    for v4 in [true, false] {
        let (routes, defaults) = lease_dependent_routes::list_for_family(record, v4);
        steps.extend(add_or_replace_route_steps(
            record,
            &routes,
            &defaults,
            netns_state,
        )?);
    }
    Ok(steps)
}

/// The step that gives the link a lease's address, or that keeps it for longer.
fn set_address_step(dev: &IfName, lease: &AddressLease, had: bool, at: u64) -> DhcpStep {
    let valid = lease.remaining_secs(at);
    let preferred = lease
        .preferred
        .map(|length| lease.remaining_secs_of(length, at));
    DhcpStep::SetAddress(AddressWithLifetimes {
        dev: dev.clone(),
        ip: lease.address,
        valid,
        preferred: preferred.map_or(valid, |preferred| preferred.min(valid)),
        kept: had,
    })
}

/// The steps that add and replace routes, of those that configure a link.
fn add_or_replace_route_steps(
    record: &AttachmentRecord,
    routes: &[RouteSpec],
    defaults: &[DefaultRouteNextHop],
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let wanted = DesiredIpConfig {
        dev: &record.owner.ifname,
        mac: record.mac,
        mtu: record.mtu,
        addresses: &[],
        families: addressing::IpFamilySet::default(),
        defaults,
        metric: default_routes::metrics_for_attachment(record),
        beside: record.metric.is_some(),
        routes,
        sysctls: &[],
        announce: false,
        follows_routers: false,
    };
    let mut steps = addressing::ip_config_steps(&wanted, netns_state)?;
    steps.retain(|step| matches!(step, Step::AddRoute(_) | Step::DelRoute(_)));
    Ok(steps)
}

/// The steps that remove a lease from the link. Routes come first, because the kernel deletes some with the address.
fn remove_lease_from_link_steps(
    record: &AttachmentRecord,
    lease: &AddressLease,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let dev = &record.owner.ifname;
    let default = lease.default_via.filter(IpAddr::is_ipv4);
    let v4 = lease.kind.is_v4();
    let mut others = record.leasing.leases.iter().filter(|one| *one != lease);
    let (own_routes, own_defaults) = if others.any(|other| {
        other.kind.is_v4() == v4 && is_leased_address_on_link(record, other, netns_state)
    }) {
        // The other lease still reaches the gateways of the user's routes.
        Default::default()
    } else {
        lease_dependent_routes::list_for_family(record, v4)
    };
    let defaults = default.map(DefaultRouteNextHop::Via).into_iter();
    let defaults = defaults.chain(own_defaults);
    let defaults =
        defaults.map(|default| default.to_route(default_routes::metrics_for_attachment(record)));
    let mut routes: Vec<Route> = defaults.collect::<Result<_>>()?;
    let specs = own_routes.iter().chain(&lease.routes).rev();
    routes.extend(specs.map(|spec| Route::from(*spec)));
    let there = routes
        .into_iter()
        .filter(|route| netns_state.has_route(dev, route));
    let mut steps: Vec<Step> = there.map(|route| delete_route_step(dev, route)).collect();
    if is_leased_address_on_link(record, lease, netns_state) {
        steps.push(Step::new_delete_address(
            NetnsSide::Target,
            dev,
            lease.address,
        ));
    }
    Ok(steps)
}

/// The steps that release the leases of these kinds. Each release precedes the deletion of its address, which may also
/// delete the route to the server.
pub fn release_and_delete_address_steps(
    record: &AttachmentRecord,
    kinds: &[LeaseKind],
) -> Vec<Step> {
    let leases = record.leasing.leases.iter();
    let given =
        leases.filter(|lease| kinds.contains(&lease.kind) && lease.kind != LeaseKind::Slaac);
    given
        .flat_map(|lease| {
            let address =
                Step::new_delete_address(NetnsSide::Target, &record.owner.ifname, lease.address);
            let held = Box::new((dhcp_client_identity(record), lease.clone()));
            [Step::Dhcp(DhcpStep::Release(held)), address]
        })
        .collect()
}

/// The steps that roll back a request for further leases that a crash interrupted.
pub fn undo_interrupted_request_steps(record: &AttachmentRecord) -> Vec<Step> {
    let adding = &record.leasing.adding;
    let mut steps = release_and_delete_address_steps(record, adding);
    let stays_v6 = |kind: &LeaseKind| !kind.is_v4() && !adding.contains(kind);
    if adding.iter().any(|kind| !kind.is_v4()) && !record.leasing.asks.iter().any(stays_v6) {
        steps.push(Step::Dhcp(DhcpStep::Ignore(build_accept_ra_config(
            record, false,
        ))));
    }
    steps
}
