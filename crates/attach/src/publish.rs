//! Who may publish a port of the host. The records of this host's attachments say who has which, and are
//! written under the lock of NAT. The backends of a service share their ports.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;

use crate::amend;
use crate::fabric_port::{self, may_share};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::undo::run_or_undo;
use netpipe_host::firewall;
use netpipe_plan::Step;
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_registry::service::{Claims, ServiceId};
use netpipe_spec::{
    BridgeFlag, IfName, LinkKind, NetworkSpec, Protocol, Publish, Target, TenantName, shown,
};
use netpipe_sys::lock::Lock;
use netpipe_sys::{listeners, way};
use netpipe_tenants::mesh::port_claims;
use netpipe_tenants::{Scope, host_member};

/// The ports that are chosen for whoever names none. They are above those that the kernel gives to clients by
/// default, and above the agent's.
pub const CHOSEN: std::ops::RangeInclusive<u16> = 61100..=65000;

/// Checks that an attachment's network and addresses allow its ports.
pub fn check(
    ports: &[Publish],
    addresses: &[IpNetwork],
    network: Option<&NetworkSpec>,
) -> Result<()> {
    if ports.is_empty() {
        return Ok(());
    }
    Publish::check_all(ports)?;
    match network {
        Some(spec) if spec.has_way_out() => {}
        Some(spec) if spec.internal => {
            return Err(
                Error::usage("ports cannot be published: the network is internal")
                    .hint("publish them on a network of the tenant that has outbound access (NAT)"),
            );
        }
        _ => {
            return Err(Error::usage(
                "ports cannot be published: netpipe is not the gateway of this link",
            )
            .hint("attach to a network with --tenant or --nat: see `netpipe network add --help`"));
        }
    }
    let is_lost = |port: &&Publish| !addresses.iter().any(|own| port.serves(own.is_ipv6()));
    if let Some(port) = ports.iter().find(is_lost) {
        return Err(Error::usage(format!(
            "port {port} cannot be published: the interface has no fixed address of that family"
        )));
    }
    Ok(())
}

/// Leaves out an engine's ports at host addresses of a family that the network lacks. One list of ports is
/// for all of a container's networks.
fn keep_families(ctx: &Context, ports: &mut Vec<Publish>, own: &[IpNetwork]) {
    let is_lost = |port: &mut Publish| !own.iter().any(|own| port.serves(own.is_ipv6()));
    for port in ports.extract_if(.., is_lost) {
        ctx.warn(format!(
            "port {port} is not published: the network has no subnet of that family"
        ));
    }
}

/// Those of a container's ports that a further network publishes. Engines tell each network of all, and the
/// first that can gets them.
pub fn left_for(
    ctx: &Context,
    target: &Target,
    ifname: &IfName,
    network: &NetworkSpec,
    mut ports: Vec<Publish>,
) -> Result<Vec<Publish>> {
    if ports.is_empty() {
        return Ok(ports);
    }
    let container = ctx.origin.network().map(|network| &network.container);
    for record in ctx.registry()?.of_target(target)? {
        let own = record.engine_network.as_ref().map(|own| &own.container);
        if own == container && record.owner.ifname != *ifname {
            ports.retain(|port| holder(&[*port], [&record]).is_none());
        }
    }
    keep_families(ctx, &mut ports, &network.subnets);
    Ok(ports)
}

/// Checks an attachment's ports, and lets it reach them itself.
pub fn fit(record: &mut AttachmentRecord, network: Option<&NetworkSpec>) -> Result<()> {
    if record.publish.is_empty() {
        return Ok(());
    }
    check(&record.publish, &record.addresses, network)?;
    // br_netfilter sends a container's packet for its own port back through the port that it came by.
    let is_bridged = record.kind == LinkKind::Bridge && record.tenant.is_none();
    if is_bridged && !record.bridge_flags.contains(&BridgeFlag::Hairpin) {
        record.bridge_flags.push(BridgeFlag::Hairpin);
    }
    Ok(())
}

/// The first of `all` that has one of these ports, with that port. An attachment has its ports only in the
/// families of its addresses.
fn holder<'r>(
    ports: &[Publish],
    all: impl IntoIterator<Item = &'r AttachmentRecord>,
) -> Option<(&'r AttachmentRecord, u16, Protocol)> {
    rival(ports, None, all)
}

/// The same for a backend, which shares ports with the other backends of its service.
pub(super) fn rival<'r>(
    ports: &[Publish],
    service: Option<&ServiceId>,
    all: impl IntoIterator<Item = &'r AttachmentRecord>,
) -> Option<(&'r AttachmentRecord, u16, Protocol)> {
    all.into_iter().find_map(|record| {
        let its = record.sharer();
        let may_clash = |one: &&Publish| {
            one.address.is_none() || record.addresses.iter().any(|own| one.serves(own.is_ipv6()))
        };
        let mut pairs = ports
            .iter()
            .filter(may_clash)
            .flat_map(|one| record.publish.iter().map(move |other| (one, other)))
            .filter(|&(one, other)| !may_share(one, service, other, its.as_ref()));
        pairs.find_map(|(one, other)| Some((record, one.clash(other)?, one.protocol)))
    })
}

fn taken(port: u16, protocol: Protocol, holder: &str) -> Error {
    Error::conflict(format!("port {port}/{protocol} is taken by {holder}"))
        .hint("publish another port of the host")
}

/// Refuses ports that another attachment, a socket of the host or a service on every host has.
pub fn refuse_taken(ctx: &Context, owner: &Owner, ports: &[Publish]) -> Result<()> {
    refuse_new(ctx, owner, None, ports, &[])
}

/// The same for an attachment that may be a backend. The attachment may keep the ports that it `had`.
fn refuse_new(
    ctx: &Context,
    owner: &Owner,
    service: Option<&ServiceId>,
    ports: &[Publish],
    had: &[Publish],
) -> Result<()> {
    let new: Vec<_> = ports
        .iter()
        .filter(|one| !had.contains(one))
        .copied()
        .collect();
    if new.is_empty() {
        return Ok(());
    }
    let all = ctx.registry()?.published()?;
    let others = all
        .iter()
        .filter(|one| one.owner != *owner && !one.detaching);
    refuse_held(ctx, &new, service, others)?;
    refuse_hosts(ctx, &fabric_port::refuse_elsewhere(ctx, &new, service)?)
}

/// Refuses ports that one of these attachments has, unless that shares them with the service.
pub fn refuse_held<'r>(
    ctx: &Context,
    ports: &[Publish],
    service: Option<&ServiceId>,
    others: impl IntoIterator<Item = &'r AttachmentRecord>,
) -> Result<()> {
    let Some((record, port, protocol)) = rival(ports, service, others) else {
        return Ok(());
    };
    let names_host = record.has_fabric_ports() || ports.iter().any(|one| one.fabric);
    let mut error = match names_host && ctx.overlay().is_some() {
        true => port_claims::taken(protocol, port, record),
        false => taken(port, protocol, &port_claims::describe(record)),
    };
    if service.is_some() && record.sharer().as_ref() == service {
        error = error
            .hint("or publish it as that backend does: the same address, or both with `fabric:`");
    }
    let Owner { target, ifname, .. } = &record.owner;
    Err(match record.engine_network {
        Some(_) => error,
        None => error.hint(format!("or free it: netpipe detach {target} {ifname}")),
    })
}

/// Whether programs may listen at an address that the host does not have yet, as on a standby host.
fn may_bind_foreign(ip: std::net::IpAddr) -> bool {
    let family = if ip.is_ipv4() { "ipv4" } else { "ipv6" };
    netpipe_sys::sysctl::get(&format!("net/{family}/ip_nonlocal_bind")).is_some_and(|it| it != "0")
}

/// Refuses ports that a socket of the host has, and addresses that the host lacks.
pub fn refuse_hosts(ctx: &Context, ports: &[Publish]) -> Result<()> {
    let is_bound = ctx.origin.call().is_some_and(|call| call.binds_ports);
    let mut host = ctx.host_netlink()?;
    for one in ports {
        let named = one
            .address
            .filter(|ip| !ip.is_unspecified() && !ip.is_loopback());
        if let Some(ip) = named
            && !way::get(&mut host, ip, None).is_ok_and(|way| way.is_own)
            && !may_bind_foreign(ip)
        {
            return Err(Error::usage(format!(
                "port {one} cannot be published: {ip} is not an address of this host"
            ))
            .hint("see `ip address`, or leave the address out")
            .hint("for a floating address, set the sysctl `ip_nonlocal_bind`"));
        }
        if let Some(ip) = named
            && host_member::compare::records(ctx)?
                .iter()
                .any(|it| it.holds(it.network.as_ref(), ip))
        {
            return Err(Error::usage(format!(
                "port {one} cannot be published: {ip} is the host's address inside a tenant"
            ))
            .hint("specify another address of the host, or none"));
        }
        let transport = netpipe_tenants::ports::wanted::transport(one.protocol);
        if (one.fabric || !is_bound)
            && let Some((port, holder)) =
                listeners::holder(transport, one.address, one.host_ports())
        {
            let host = one
                .fabric
                .then(|| format!(" on host `{}`", shown(&ctx.host)));
            return Err(taken(
                port,
                one.protocol,
                &(holder + &host.unwrap_or_default()),
            ));
        }
    }
    Ok(())
}

/// Admits the ports of a record that is about to be written in the place of `known`. Nobody else gets them while
/// the lock is held.
pub(super) fn admit(
    ctx: &Context,
    record: &AttachmentRecord,
    known: Option<&AttachmentRecord>,
) -> Result<Option<Lock>> {
    if record.publish.is_empty() {
        return Ok(None);
    }
    let service = record.sharer();
    fabric_port::check(&record.publish, service.as_ref())?;
    let lock = ctx.lock_routes()?;
    // With another service, it shares its ports with other attachments.
    let known = known.filter(|one| one.sharer() == service);
    let had = known.map_or(&[][..], |one| &one.publish);
    refuse_new(ctx, &record.owner, service.as_ref(), &record.publish, had)?;
    if let Some(name) = &record.network {
        firewall::warn(ctx, |survey| {
            netpipe_tenants::firewall::ports(
                survey,
                &netpipe_tenants::firewall::served(ctx, name)?,
                record,
            )
        });
    }
    Ok(Some(lock))
}

/// Refuses in a dry run the ports that `admit` would refuse. Those of the target itself, and of targets that are
/// gone, will be free by then.
pub fn foresee(ctx: &Context, request: &netpipe_spec::Attachment) -> Result<()> {
    let mut ports = request.publish.clone();
    if ports.is_empty() {
        return Ok(());
    }
    let (target, registry) = (ctx.recorded(&request.target)?, ctx.registry()?);
    let network = request.network.as_ref().map(|name| registry.network(name));
    let tenant = network.transpose()?.flatten().and_then(|spec| spec.tenant);
    let own = registry.of_target(&target)?;
    let own = own.iter().find(|one| one.network == request.network);
    let service = service_of(request, tenant, own);
    fabric_port::check(&ports, service.as_ref())?;
    for record in registry.published()? {
        let is_its = |port: &Publish| holder(&[*port], [&record]).is_some();
        if ports.iter().any(is_its)
            && (record.owner.target == target
                || netpipe_host::address::is_gone(ctx, &record.owner)?)
        {
            ports.retain(|port| !is_its(port));
        }
    }
    // The interface may have no name yet, and no attachment has this one.
    let nobody = ctx.owner(&target, &netpipe_plan::router::names::loopback());
    refuse_new(ctx, &nobody, service.as_ref(), &ports, &[])
}

/// The service that a request's ports will belong to. A request that names none keeps that of its record.
pub fn service_of(
    request: &netpipe_spec::Attachment,
    tenant: Option<TenantName>,
    record: Option<&AttachmentRecord>,
) -> Option<ServiceId> {
    let kept = record.filter(|_| !request.no_service);
    let kept = kept.and_then(AttachmentRecord::service_of_ports);
    tenant.zip(request.services.first().or(kept).cloned())
}

/// Chooses ports that nothing on the host has. Successive choices are consecutive where they can be.
pub struct FreePorts {
    published: Vec<AttachmentRecord>,
    everywhere: Claims,
    sockets: BTreeMap<Protocol, BTreeSet<u16>>,
    /// The position in [`CHOSEN`] of the next port to try.
    next: usize,
}

impl FreePorts {
    pub fn of_host(ctx: &Context) -> Result<Self> {
        // A random start keeps callers apart that have not written their choices yet.
        let random = netpipe_spec::birth_group(&netpipe_spec::StoreId::random().to_string());
        Ok(Self {
            published: ctx.registry()?.published()?,
            everywhere: port_claims::read(ctx)?,
            sockets: BTreeMap::new(),
            next: random as usize % CHOSEN.len(),
        })
    }

    /// Gives `wanted` a port of the host, other than those of `own`.
    pub fn choose(&mut self, wanted: Publish, own: &[Publish]) -> Result<Publish> {
        let transport = netpipe_tenants::ports::wanted::transport(wanted.protocol);
        let sockets = self.sockets.entry(wanted.protocol);
        let sockets = sockets.or_insert_with(|| listeners::get_ports(transport));
        for host in CHOSEN.cycle().skip(self.next).take(CHOSEN.len()) {
            self.next = (self.next + 1) % CHOSEN.len();
            let mapping = Publish { host, ..wanted };
            if own.iter().all(|other| other.clash(&mapping).is_none())
                && holder(&[mapping], &self.published).is_none()
                && !self.everywhere.meets(&mapping)
                && !sockets.contains(&host)
            {
                return Ok(mapping);
            }
        }
        let (first, last) = (CHOSEN.start(), CHOSEN.end());
        Err(Error::conflict(format!(
            "the host has no port left for port {}: netpipe chooses at most the ports {first} to {last}",
            wanted.port
        ))
        .hint("specify the host's ports, as in -p 8000-8009:8000-8009"))
    }
}

/// Replaces the ports of an attachment, all or none. An engine may tell them after the link is made.
pub fn set(
    ctx: &Context,
    record: &AttachmentRecord,
    ports: Vec<Publish>,
) -> Result<AttachmentRecord> {
    let change = |before: &AttachmentRecord, after: &mut AttachmentRecord| {
        if before.publish == ports {
            return Ok(None);
        }
        after.publish = ports;
        let registry = ctx.registry()?;
        let network = before.network.as_ref().map(|name| registry.network(name));
        fit(after, network.transpose()?.flatten().as_ref())?;
        admit(ctx, after, Some(before))
    };
    let follow = |ctx: &Context, before: &AttachmentRecord, after: &AttachmentRecord| {
        fabric_port::follow(ctx, before, after)?;
        netpipe_tenants::converge(ctx, Scope::Attachments(&[before, after]))?;
        let gets_flag = after.bridge_flags.len() > before.bridge_flags.len();
        let port = after.host_ifname.iter().filter(|_| gets_flag);
        let steps = Vec::from_iter(port.map(|port| Step::flag(port, BridgeFlag::Hairpin)));
        run_or_undo(ctx, &mut ctx.host_netlink()?, &steps)
    };
    amend::run(ctx, &record.owner, "its ports", change, follow)
}

/// Withdraws the ports, lists and names of attachments whose records were removed or put back. A signal does not stop it.
pub(super) fn withdraw(ctx: &Context, records: &[&AttachmentRecord]) -> Result<()> {
    if records
        .iter()
        .copied()
        .any(netpipe_tenants::ports::wanted::is_in_tables)
    {
        netpipe_tenants::converge(&ctx.uninterruptible(), Scope::Attachments(records))?;
    }
    Ok(())
}

/// [`withdraw`] after a failure, which stays the error.
pub(super) fn undo(ctx: &Context, records: &[&AttachmentRecord], error: Error) -> Error {
    let released = fabric_port::take_back(&ctx.uninterruptible(), records);
    match withdraw(ctx, records).and(released) {
        Ok(()) => error,
        Err(why) => error.hint(format!(
            "ports may still be published ({why}): netpipe check --repair"
        )),
    }
}
