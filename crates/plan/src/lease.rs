//! From what an attachment asks servers and routers for, and what they gave, to steps.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use md5::{Digest, Md5};

use crate::addressing::{self, DefaultRoute, Wanted};
use crate::dhcp_step::{Client, DhcpStep, Following, Question, TimedAddress};
use crate::{DevRoute, Side, Step, default_routes, leased_routes};
use netpipe_base::Result;
use netpipe_registry::lease::{Lease, LeaseKind};
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::Inside;
use netpipe_spec::{DhcpClientId, DhcpHostname, LinkKind, RouteSpec, Target};
use netpipe_sys::route::Route;

/// The DHCP client of an attachment. Its identity depends on the owner alone, so servers recognise
/// it after any restart.
pub fn client(record: &AttachmentRecord) -> Client {
    let owner = &record.owner;
    let digest = |what: &str| Md5::digest(format!("{what} {owner}").as_bytes());
    let told = &record.leasing.told;
    let id = told.client_id.clone();
    let [a, b, c, d, ..] = <[u8; 16]>::from(digest("iaid"));
    let name = match &owner.target {
        Target::Container(name) | Target::Netns(name) => DhcpHostname::near(name),
        Target::Cgroup(name) => name.rsplit('/').next().and_then(DhcpHostname::near),
        Target::Path(path) => path
            .file_name()
            .and_then(|name| DhcpHostname::near(&name.to_string_lossy())),
        Target::Pid(_) | Target::Host => None,
    };
    Client {
        dev: owner.ifname.clone(),
        mac: record.mac,
        id: id.unwrap_or_else(|| DhcpClientId::opaque(&digest("client"))),
        duid: digest("duid").into(),
        iaid: u32::from_be_bytes([a, b, c, d]),
        hostname: told.hostname.clone().or(name),
        by_nic: (record.kind == LinkKind::Ipvlan).then(|| record.uplink().clone()),
    }
}

/// Whether an attachment takes the default routes it is given, of IPv4 and of IPv6: it was
/// asked to, or there is none of that family in its target. A gateway that was named comes
/// before any that is given.
pub fn takes_defaults(record: &AttachmentRecord, inside: &Inside) -> (bool, bool) {
    let own = inside.link(&record.owner.ifname).map(|link| link.index);
    let takes = |v4: bool| {
        let named = record.gateways.iter().any(|ip| ip.is_ipv4() == v4);
        let other = inside.routes.iter().any(|route| {
            route.is_default() && route.destination.is_ipv4() == v4 && Some(route.link) != own
        });
        let mut leases = record.leasing.leases.iter();
        let had = leases.any(|lease| lease.kind.is_v4() == v4 && lease.default_via.is_some());
        !named && (record.default_route || record.metric.is_some() || !other || had)
    };
    (takes(true), takes(false))
}

pub fn questions(record: &AttachmentRecord, kinds: &[LeaseKind], inside: &Inside) -> Vec<Step> {
    let mut steps = Vec::new();
    if kinds.iter().any(|kind| !kind.is_v4()) {
        steps.push(Step::Dhcp(DhcpStep::Follow(following(
            record,
            takes_defaults(record, inside).1,
        ))));
    }
    steps.extend(kinds.iter().map(|kind| {
        let before = record.leasing.of(*kind).next().cloned();
        Step::Dhcp(DhcpStep::Ask(Box::new(question(record, *kind, before))))
    }));
    steps
}

/// A question for a lease, the one of `before` first.
pub fn question(record: &AttachmentRecord, kind: LeaseKind, before: Option<Lease>) -> Question {
    let timeout = record.leasing.told.timeout;
    let port = record.host_ifname.clone();
    Question {
        kind,
        client: client(record),
        before,
        keeps: false,
        optional: false,
        seconds: timeout.unwrap_or_default().0,
        limited: timeout.is_some(),
        port: port.filter(|_| record.kind == LinkKind::Bridge),
    }
}

/// Whether the link has the address of a lease.
pub fn is_on(record: &AttachmentRecord, lease: &Lease, inside: &Inside) -> bool {
    inside.link(&record.owner.ifname).is_some_and(|link| {
        let mut held = inside.addresses_of(link.index);
        held.any(|address| address.ip == lease.address)
    })
}

/// How the attachment's link follows routers.
pub fn following(record: &AttachmentRecord, default_route: bool) -> Following {
    Following {
        dev: record.owner.ifname.clone(),
        autoconf: record.leasing.asks.contains(&LeaseKind::Slaac),
        default_route,
        metric: record.metric,
    }
}

/// The steps from the current leases of a kind to the new ones. The kernel itself handles addresses
/// from routers.
pub fn change(
    record: &AttachmentRecord,
    (old, new): (&[Lease], &[Lease]),
    inside: &Inside,
    at: u64,
) -> Result<Vec<Step>> {
    let mut steps: Vec<_> = mtu(record, (old, new), inside).into_iter().collect();
    steps.extend(addresses(record, (old, new), inside, at)?);
    let there = |route: &Route| inside.has_route(&record.owner.ifname, route);
    let wanted = wanted_routes(record, (old, new), inside)?;
    let stale = stale_routes(record, (old, new), inside)?;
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
            !there(&route.route) || steps.iter().any(deleted)
        }
        Step::DelRoute(rival) => rival.dev != record.owner.ifname,
        _ => false,
    }));
    steps.extend(more);
    Ok(steps)
}

/// The steps from the addresses that the link has to those that it is to have.
fn addresses(
    record: &AttachmentRecord,
    (old, new): (&[Lease], &[Lease]),
    inside: &Inside,
    at: u64,
) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    let held = |all: &[Lease], ip: IpNetwork| all.iter().any(|lease| lease.address == ip);
    let ours = |lease: &&Lease| lease.kind != LeaseKind::Slaac;
    // Remove the old lease first: the deletion of an address also deletes others of its subnet that
    // are secondary to it (`__inet_del_ifa` in net/ipv4/devinet.c).
    let gone = old.iter().filter(ours);
    for lease in gone.filter(|lease| !held(new, lease.address)) {
        steps.extend(leave(record, lease, inside)?);
    }
    for lease in new.iter().filter(ours) {
        let had = held(old, lease.address);
        steps.push(Step::Dhcp(address(record, lease, had, at)));
    }
    Ok(steps)
}

fn routes(leases: &[Lease]) -> Vec<RouteSpec> {
    let each = leases.iter().flat_map(|lease| lease.routes.iter().copied());
    each.collect()
}

fn defaults(leases: &[Lease]) -> Vec<DefaultRoute> {
    let each = leases.iter().filter_map(|lease| lease.default_via);
    each.filter(IpAddr::is_ipv4)
        .map(DefaultRoute::Via)
        .collect()
}

/// The steps to the routes that the link is to have, whether they are there or not.
fn wanted_routes(
    record: &AttachmentRecord,
    (old, new): (&[Lease], &[Lease]),
    inside: &Inside,
) -> Result<Vec<Step>> {
    let mut wanted = routing(record, &routes(new), &[], inside)?;
    let (own_routes, mut own_defaults) = leased_routes::to_add(record, (old, new), inside);
    own_defaults.extend(defaults(new));
    wanted.extend(routing(record, &own_routes, &own_defaults, inside)?);
    Ok(wanted)
}

/// The steps that delete what leases gave before, whether it is given again or not.
fn stale_routes(
    record: &AttachmentRecord,
    (old, new): (&[Lease], &[Lease]),
    inside: &Inside,
) -> Result<Vec<Step>> {
    let there = |route: &Route| inside.has_route(&record.owner.ifname, route);
    let given = routing(record, &routes(old), &defaults(old), inside)?.into_iter();
    let stale = given.filter_map(|step| match step {
        Step::AddRoute(route) if there(&route.route) => Some(Step::DelRoute(route)),
        _ => None,
    });
    Ok(stale.chain(former(record, (old, new), inside)).collect())
}

/// The steps that delete default routes by routers that are none any more, whatever their metric:
/// earlier releases gave them another.
fn former(
    record: &AttachmentRecord,
    (old, new): (&[Lease], &[Lease]),
    inside: &Inside,
) -> Vec<Step> {
    let dev = &record.owner.ifname;
    let own = inside.link(dev).map(|link| link.index);
    let via = |all: &[Lease], gateway| all.iter().any(|lease| lease.default_via == gateway);
    let is_gone = |route: &&Route| {
        let by = route.gateway;
        Some(route.link) == own
            && route.is_default()
            && by.is_some_and(|by| by.is_ipv4())
            && via(old, by)
            && !via(new, by)
    };
    let gone = inside.routes.iter().filter(is_gone);
    gone.map(|route| {
        Step::DelRoute(DevRoute {
            dev: dev.clone(),
            route: route.clone(),
        })
    })
    .collect()
}

/// The steps that are known before there is a lease: the user's own routes.
pub fn foreseen(record: &AttachmentRecord, inside: &Inside) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    for v4 in [true, false] {
        let (routes, defaults) = leased_routes::own(record, v4);
        steps.extend(routing(record, &routes, &defaults, inside)?);
    }
    Ok(steps)
}

/// The step that gives the link a lease's address, or that keeps it for longer.
fn address(record: &AttachmentRecord, lease: &Lease, had: bool, at: u64) -> DhcpStep {
    let valid = lease.left(at);
    let preferred = lease.preferred.map(|length| lease.left_of(length, at));
    DhcpStep::SetAddress(TimedAddress {
        dev: record.owner.ifname.clone(),
        ip: lease.address,
        valid,
        preferred: preferred.map_or(valid, |preferred| preferred.min(valid)),
        kept: had,
    })
}

/// The steps that add and replace routes, of those that configure a link.
fn routing(
    record: &AttachmentRecord,
    routes: &[RouteSpec],
    defaults: &[DefaultRoute],
    inside: &Inside,
) -> Result<Vec<Step>> {
    let wanted = Wanted {
        dev: &record.owner.ifname,
        mac: record.mac,
        mtu: record.mtu,
        addresses: &[],
        families: addressing::Families::default(),
        defaults,
        metric: default_routes::metric(record),
        beside: record.metric.is_some(),
        routes,
        sysctls: &[],
        announce: false,
    };
    let mut steps = addressing::steps(&wanted, inside)?;
    steps.retain(|step| matches!(step, Step::AddRoute(_) | Step::DelRoute(_)));
    Ok(steps)
}

/// The step to the MTU that was given, or back to the link's own.
fn mtu(
    record: &AttachmentRecord,
    (old, new): (&[Lease], &[Lease]),
    inside: &Inside,
) -> Option<Step> {
    let given = |all: &[Lease]| all.iter().find_map(|lease| lease.mtu);
    let wanted = given(new).or(given(old).map(|_| record.mtu))?;
    let dev = &record.owner.ifname;
    let now = inside.link(dev).map_or(record.mtu, |link| link.mtu);
    (now != wanted).then(|| Step::SetMtu {
        side: Side::Target,
        name: dev.clone(),
        mtu: wanted,
        before: now,
    })
}

/// The steps that take a lease off the link: routes first, for some would go with the address.
fn leave(record: &AttachmentRecord, lease: &Lease, inside: &Inside) -> Result<Vec<Step>> {
    let dev = &record.owner.ifname;
    let default = lease.default_via.filter(IpAddr::is_ipv4);
    let v4 = lease.kind.is_v4();
    let mut others = record.leasing.leases.iter().filter(|one| *one != lease);
    let (own_routes, own_defaults) =
        match others.any(|other| other.kind.is_v4() == v4 && is_on(record, other, inside)) {
            // That one leads there as well.
            true => Default::default(),
            false => leased_routes::own(record, v4),
        };
    let defaults = default.map(DefaultRoute::Via).into_iter();
    let defaults = defaults.chain(own_defaults);
    let defaults = defaults.map(|default| default.route(default_routes::metric(record)));
    let mut routes: Vec<Route> = defaults.collect::<Result<_>>()?;
    let specs = own_routes.iter().chain(&lease.routes).rev();
    routes.extend(specs.map(|spec| Route::from(*spec)));
    let there = routes
        .into_iter()
        .filter(|route| inside.has_route(dev, route));
    let gone = |route| {
        Step::DelRoute(DevRoute {
            dev: dev.clone(),
            route,
        })
    };
    let mut steps: Vec<Step> = there.map(gone).collect();
    let mut held = inside
        .link(dev)
        .into_iter()
        .flat_map(|link| inside.addresses_of(link.index));
    if held.any(|held| held.ip == lease.address) {
        steps.push(Step::del_address(Side::Target, dev, lease.address));
    }
    Ok(steps)
}

/// The steps that give leases back, each before its address goes: the routes to its server may
/// go along. `kinds` says which.
pub fn give_back(record: &AttachmentRecord, kinds: &[LeaseKind]) -> Vec<Step> {
    let leases = record.leasing.leases.iter();
    let given =
        leases.filter(|lease| kinds.contains(&lease.kind) && lease.kind != LeaseKind::Slaac);
    given
        .flat_map(|lease| {
            let address = Step::del_address(Side::Target, &record.owner.ifname, lease.address);
            let held = Box::new((client(record), lease.clone()));
            [Step::Dhcp(DhcpStep::Release(held)), address]
        })
        .collect()
}

/// The steps that take back what a crash left of asking for more.
pub fn take_back(record: &AttachmentRecord) -> Vec<Step> {
    let adding = &record.leasing.adding;
    let mut steps = give_back(record, adding);
    let stays_v6 = |kind: &LeaseKind| !kind.is_v4() && !adding.contains(kind);
    if adding.iter().any(|kind| !kind.is_v4()) && !record.leasing.asks.iter().any(stays_v6) {
        steps.push(Step::Dhcp(DhcpStep::Ignore(following(record, false))));
    }
    steps
}
