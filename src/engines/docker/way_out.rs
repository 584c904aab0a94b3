//! The link of a served network by which a container of Docker's reaches the outside: it has the default
//! routes and the published ports. Docker chooses it among the container's networks.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use super::links as networks;
use crate::error::{Error, Kind, Result};
use crate::ops::Context;
use crate::ops::attachment::publish;
use crate::ops::context::undo::done;
use crate::ops::targets::site::Site;
use crate::plan::{DevRoute, Step, default_routes};
use crate::registry::record::AttachmentRecord;
use crate::resolve::Place;
use crate::spec::{NetworkSpec, Protocol, Publish};

/// The number of attempts when a chosen port turns out to be taken.
const TRIES: usize = 16;

/// One port of a container, to be published.
#[derive(Debug)]
pub struct Port {
    pub address: Option<IpAddr>,
    /// The ports of the host, of which it gets one; none for any.
    pub host: Option<RangeInclusive<u16>>,
    pub port: u16,
    pub protocol: Protocol,
}

impl Port {
    fn at(&self, host: u16) -> Publish {
        Publish {
            address: self.address,
            host,
            port: self.port,
            count: 1,
            protocol: self.protocol,
        }
    }

    fn fixed(&self) -> Option<Publish> {
        let only = self.host.as_ref().filter(|all| all.start() == all.end())?;
        Some(self.at(*only.start()))
    }
}

/// The gateways of a served network for these addresses.
pub fn gateways(spec: &NetworkSpec, record: &AttachmentRecord) -> Vec<IpAddr> {
    let all = record.addresses.iter();
    all.filter_map(|own| spec.gateway_for(*own)).collect()
}

/// Makes an endpoint its container's way out, with all of these ports or none.
pub fn open(ctx: &Context, endpoint: &str, spec: &NetworkSpec, ports: &[Port]) -> Result<()> {
    locked(ctx, endpoint, |record| {
        let after = with_ports(ctx, record, ports)?;
        with_gateways(ctx, &after, gateways(spec, record))
    })
}

/// Takes the ports and default routes from an endpoint's record.
pub fn close(ctx: &Context, endpoint: &str) -> Result<()> {
    locked(ctx, endpoint, |record| {
        with_gateways(ctx, &with_ports(ctx, record, &[])?, Vec::new())
    })
}

/// Works on an endpoint's record, which the agent may be renaming.
fn locked(
    ctx: &Context,
    endpoint: &str,
    work: impl FnOnce(&AttachmentRecord) -> Result<()>,
) -> Result<()> {
    while let Some(seen) = networks::attachment(ctx, endpoint)? {
        let _lock = ctx.lock_target(&seen.owner.target)?;
        let now = ctx.registry()?.attachment(&seen.owner)?;
        if let Some(record) = now.filter(|now| now.engine_network == seen.engine_network) {
            return work(&record);
        }
    }
    Ok(())
}

/// Records the default routes that Docker sets, for the day when the link has to be made again.
fn with_gateways(ctx: &Context, record: &AttachmentRecord, gateways: Vec<IpAddr>) -> Result<()> {
    let after = AttachmentRecord {
        default_route: !gateways.is_empty(),
        gateways,
        ..record.clone()
    };
    match after == *record {
        true => Ok(()),
        false => ctx.registry()?.update(record, &after),
    }
}

fn with_ports(
    ctx: &Context,
    record: &AttachmentRecord,
    ports: &[Port],
) -> Result<AttachmentRecord> {
    if ports.is_empty() && record.publish.is_empty() {
        return Ok(record.clone());
    }
    let mut fixed = joined(ports.iter().filter_map(Port::fixed).collect());
    publish::keep_families(ctx, &mut fixed, &record.addresses);
    let mut left = TRIES;
    loop {
        let mut all = fixed.clone();
        for port in ports.iter().filter(|port| port.fixed().is_none()) {
            all.push(choose(ctx, record, port, &all)?);
        }
        left -= 1;
        let has_chosen = all.len() > fixed.len();
        match publish::set(ctx, record, all) {
            // A container that starts at the same time may have chosen the same.
            Err(error) if error.kind() == Kind::Conflict && has_chosen && left > 0 => {}
            done => return done,
        }
    }
}

/// A free port of the host, other than those that the container gets already.
fn choose(
    ctx: &Context,
    record: &AttachmentRecord,
    port: &Port,
    own: &[Publish],
) -> Result<Publish> {
    let is_new = |one: &Publish| own.iter().all(|other| other.clash(one).is_none());
    let mut last = Error::conflict(format!("the host has no port left for port {}", port.port));
    let Some(range) = port.host.clone() else {
        for _ in 0..TRIES {
            let one = port.at(publish::free_port(ctx, port.protocol, port.address)?);
            if is_new(&one) {
                return Ok(one);
            }
        }
        return Err(last);
    };
    let none = format!("no port from {} to {} is free", range.start(), range.end());
    for one in range.map(|host| port.at(host)).filter(is_new) {
        match publish::refuse_taken(ctx, &record.owner, &[one], &[]) {
            Err(error) if error.kind() == Kind::Conflict => last = error,
            done => return done.map(|()| one),
        }
    }
    Err(last.while_doing(&none))
}

/// Joins consecutive ports again: Docker's client splits a range.
fn joined(mut all: Vec<Publish>) -> Vec<Publish> {
    all.sort_by_key(|one| (one.protocol == Protocol::Udp, one.address, one.host));
    all.dedup();
    all.dedup_by(|next, range| {
        let goes_on = (next.protocol, next.address) == (range.protocol, range.address)
            && range.host.checked_add(range.count) == Some(next.host)
            && range.port.checked_add(range.count) == Some(next.port);
        range.count += u16::from(goes_on);
        goes_on
    });
    all
}

/// Gives the link of an internal network its default routes, if Docker has moved it to this place. They
/// stand behind any others by their metric, which Docker cannot set.
pub fn route_inside(ctx: &Context, record: &AttachmentRecord, place: &Place) -> Result<()> {
    let mut site = Site::open(ctx, place, |_| Vec::new())?;
    let mut links = site.inside.links.iter();
    let Some(link) = links.find(|link| link.mac == Some(record.mac)) else {
        return Ok(());
    };
    let mut steps = Vec::new();
    for default in default_routes::recorded(record) {
        let route = default.route(default_routes::metric(record))?;
        let mut there = site.inside.routes.iter();
        if !there.any(|one| (one.destination, one.metric) == (route.destination, route.metric)) {
            let dev = link.name.parse()?;
            steps.push(Step::AddRoute(DevRoute { dev, route }));
        }
    }
    done(site.executor(ctx).run_all(&steps))
}
