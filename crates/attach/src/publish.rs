//! Who may publish a port of the host. The records of this host's attachments say who has which, and are
//! written under the lock of NAT. The backends of a service share their ports.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;

use crate::fabric_port::{self, may_share_host_port};
use crate::record_update;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_host::firewall_check;
use netpipe_plan::Step;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::service::{FabricPortClaims, ServiceId};
use netpipe_spec::{
    BridgeOrPortFlag, IfName, LinkKind, NetworkSpec, PortMapping, PortProtocol, Target, TenantName,
    escape_and_truncate,
};
use netpipe_sys::listeners;
use netpipe_sys::lock::FileLock;
use netpipe_sys::route::route_get;
use netpipe_tenants::mesh::port_claims;
use netpipe_tenants::{ConvergeScope, host_member};

/// The ports that are chosen for whoever names none. They are above those that the kernel gives to clients by
/// default, and above the agent's.
pub const AUTO_PORT_RANGE: std::ops::RangeInclusive<u16> = 61100..=65000;

/// Checks that an attachment's network and addresses allow its ports.
pub fn check_network_can_publish_ports(
    ports: &[PortMapping],
    addresses: &[IpNetwork],
    network: Option<&NetworkSpec>,
) -> Result<()> {
    if ports.is_empty() {
        return Ok(());
    }
    PortMapping::validate_list(ports)?;
    match network {
        Some(spec) if spec.has_outbound_nat() => {}
        Some(spec) if spec.internal => {
            return Err(
                Error::usage("ports cannot be published: the network is internal").with_hint(
                    "publish them on a network of the tenant that has outbound access (NAT)",
                ),
            );
        }
        _ => {
            return Err(Error::usage(
                "ports cannot be published: netpipe is not the gateway of this link",
            )
            .with_hint(
                "attach to a network with --tenant or --nat: see `netpipe network add --help`",
            ));
        }
    }
    let is_lost = |port: &&PortMapping| {
        !addresses
            .iter()
            .any(|own| port.covers_ip_family(own.is_ipv6()))
    };
    if let Some(port) = ports.iter().find(is_lost) {
        return Err(Error::usage(format!(
            "port {port} cannot be published: the interface has no fixed address of that family"
        )));
    }
    Ok(())
}

/// Leaves out an engine's ports at host addresses of a family that the network lacks. One list of ports is
/// for all of a container's networks.
fn drop_ports_of_missing_family(ctx: &Context, ports: &mut Vec<PortMapping>, own: &[IpNetwork]) {
    let is_lost =
        |port: &mut PortMapping| !own.iter().any(|own| port.covers_ip_family(own.is_ipv6()));
    for port in ports.extract_if(.., is_lost) {
        ctx.warn(format!(
            "port {port} is not published: the network has no subnet of that family"
        ));
    }
}

/// Those of a container's ports that a further network publishes. Engines tell each network of all, and the
/// first that can gets them.
pub fn select_ports_for_network(
    ctx: &Context,
    target: &Target,
    ifname: &IfName,
    network: &NetworkSpec,
    mut ports: Vec<PortMapping>,
) -> Result<Vec<PortMapping>> {
    if ports.is_empty() {
        return Ok(ports);
    }
    let container = ctx
        .origin
        .engine_network()
        .map(|network| &network.container);
    for record in ctx.registry()?.attachments_of_target(target)? {
        let own = record.engine_network.as_ref().map(|own| &own.container);
        if own == container && record.owner.ifname != *ifname {
            ports.retain(|port| find_port_owner(&[*port], [&record]).is_none());
        }
    }
    drop_ports_of_missing_family(ctx, &mut ports, &network.subnets);
    Ok(ports)
}

/// Checks an attachment's ports, and lets it reach them itself.
pub fn check_ports_and_set_hairpin_flag(
    record: &mut AttachmentRecord,
    network: Option<&NetworkSpec>,
) -> Result<()> {
    if record.publish.is_empty() {
        return Ok(());
    }
    check_network_can_publish_ports(&record.publish, &record.addresses, network)?;
    // br_netfilter sends a container's packet for its own port back through the port that it came by.
    let is_bridged = record.kind == LinkKind::Bridge && record.tenant.is_none();
    if is_bridged && !record.bridge_flags.contains(&BridgeOrPortFlag::Hairpin) {
        record.bridge_flags.push(BridgeOrPortFlag::Hairpin);
    }
    Ok(())
}

/// The first of `all` that has one of these ports, with that port. An attachment has its ports only in the
/// families of its addresses.
fn find_port_owner<'r>(
    ports: &[PortMapping],
    all: impl IntoIterator<Item = &'r AttachmentRecord>,
) -> Option<(&'r AttachmentRecord, u16, PortProtocol)> {
    find_attachment_with_clashing_port(ports, None, all)
}

/// The same for a backend, which shares ports with the other backends of its service.
pub(super) fn find_attachment_with_clashing_port<'r>(
    ports: &[PortMapping],
    service: Option<&ServiceId>,
    all: impl IntoIterator<Item = &'r AttachmentRecord>,
) -> Option<(&'r AttachmentRecord, u16, PortProtocol)> {
    all.into_iter().find_map(|record| {
        let its = record.published_ports_service_id();
        let may_clash = |one: &&PortMapping| {
            one.address.is_none()
                || record
                    .addresses
                    .iter()
                    .any(|own| one.covers_ip_family(own.is_ipv6()))
        };
        let mut pairs = ports
            .iter()
            .filter(may_clash)
            .flat_map(|one| record.publish.iter().map(move |other| (one, other)))
            .filter(|&(one, other)| !may_share_host_port(one, service, other, its.as_ref()));
        pairs.find_map(|(one, other)| {
            Some((record, one.conflicting_host_port(other)?, one.protocol))
        })
    })
}

fn port_in_use_error(port: u16, protocol: PortProtocol, holder: &str) -> Error {
    Error::conflict(format!("port {port}/{protocol} is taken by {holder}"))
        .with_hint("publish another port of the host")
}

/// Refuses ports that another attachment, a socket of the host or a service on every host has.
pub fn check_ports_free(ctx: &Context, owner: &AttachmentId, ports: &[PortMapping]) -> Result<()> {
    check_new_ports_free(ctx, owner, None, ports, &[])
}

/// The same for an attachment that may be a backend. The attachment may keep the ports that it `had`.
fn check_new_ports_free(
    ctx: &Context,
    owner: &AttachmentId,
    service: Option<&ServiceId>,
    ports: &[PortMapping],
    had: &[PortMapping],
) -> Result<()> {
    let new: Vec<_> = ports
        .iter()
        .filter(|one| !had.contains(one))
        .copied()
        .collect();
    if new.is_empty() {
        return Ok(());
    }
    let all = ctx.registry()?.attachments_publishing_ports()?;
    let others = all
        .iter()
        .filter(|one| one.owner != *owner && !one.detaching);
    reject_ports_of_other_attachments(ctx, &new, service, others)?;
    check_host_ip_and_port_available(
        ctx,
        &fabric_port::check_ports_against_other_hosts(ctx, &new, service)?,
    )
}

/// Refuses ports that one of these attachments has, unless that shares them with the service.
pub fn reject_ports_of_other_attachments<'r>(
    ctx: &Context,
    ports: &[PortMapping],
    service: Option<&ServiceId>,
    others: impl IntoIterator<Item = &'r AttachmentRecord>,
) -> Result<()> {
    let Some((record, port, protocol)) = find_attachment_with_clashing_port(ports, service, others)
    else {
        return Ok(());
    };
    let names_host = record.has_fabric_ports() || ports.iter().any(|one| one.fabric);
    let mut error = if names_host && ctx.fabric_overlay().is_some() {
        port_claims::published_port_taken_error(protocol, port, record)
    } else {
        port_in_use_error(port, protocol, &port_claims::describe_attachment(record))
    };
    if service.is_some() && record.published_ports_service_id().as_ref() == service {
        error = error.with_hint(
            "or publish it as that backend does: the same address, or both with `fabric:`",
        );
    }
    let AttachmentId { target, ifname, .. } = &record.owner;
    Err(match record.engine_network {
        Some(_) => error,
        None => error.with_hint(format!("or free it: netpipe detach {target} {ifname}")),
    })
}

/// Whether programs may listen at an address that the host does not have yet, as on a standby host.
fn allows_nonlocal_bind(ip: std::net::IpAddr) -> bool {
    let family = if ip.is_ipv4() { "ipv4" } else { "ipv6" };
    netpipe_sys::sysctl::get(&format!("net/{family}/ip_nonlocal_bind")).is_some_and(|it| it != "0")
}

/// Refuses ports that a socket of the host has, and addresses that the host lacks.
pub fn check_host_ip_and_port_available(ctx: &Context, ports: &[PortMapping]) -> Result<()> {
    let is_bound = ctx
        .origin
        .driver_call()
        .is_some_and(|call| call.binds_ports);
    let mut host = ctx.open_host_netlink()?;
    for one in ports {
        let named = one
            .address
            .filter(|ip| !ip.is_unspecified() && !ip.is_loopback());
        if let Some(ip) = named
            && !route_get::lookup_route_to_ip(&mut host, ip, None).is_ok_and(|way| way.is_own)
            && !allows_nonlocal_bind(ip)
        {
            return Err(Error::usage(format!(
                "port {one} cannot be published: {ip} is not an address of this host"
            ))
            .with_hint("see `ip address`, or leave the address out")
            .with_hint("for a floating address, set the sysctl `ip_nonlocal_bind`"));
        }
        if let Some(ip) = named
            && host_member::compare::list_host_attachments(ctx)?
                .iter()
                .any(|it| it.has_address(it.network.as_ref(), ip))
        {
            return Err(Error::usage(format!(
                "port {one} cannot be published: {ip} is the host's address inside a tenant"
            ))
            .with_hint("specify another address of the host, or none"));
        }
        let transport = netpipe_tenants::ports::desired::to_l4_protocol(one.protocol);
        if (one.fabric || !is_bound)
            && let Some((port, holder)) = listeners::find_first_used_port_and_process(
                transport,
                one.address,
                one.host_ports(),
            )
        {
            let host = one
                .fabric
                .then(|| format!(" on host `{}`", escape_and_truncate(&ctx.host)));
            return Err(port_in_use_error(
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
pub(super) fn lock_and_check_ports(
    ctx: &Context,
    record: &AttachmentRecord,
    known: Option<&AttachmentRecord>,
) -> Result<Option<FileLock>> {
    if record.publish.is_empty() {
        return Ok(None);
    }
    let service = record.published_ports_service_id();
    fabric_port::validate_fabric_ports(&record.publish, service.as_ref())?;
    let lock = ctx.lock_routes()?;
    // With another service, it shares its ports with other attachments.
    let known = known.filter(|one| one.published_ports_service_id() == service);
    let had = known.map_or(&[][..], |one| &one.publish);
    check_new_ports_free(ctx, &record.owner, service.as_ref(), &record.publish, had)?;
    if let Some(name) = &record.network {
        firewall_check::warn_of_blocking_rules(ctx, |survey| {
            netpipe_tenants::firewall_check::check_published_ports(
                survey,
                &netpipe_tenants::firewall_check::read_managed_network(ctx, name)?,
                record,
            )
        });
    }
    Ok(Some(lock))
}

/// Refuses in a dry run the ports that `lock_and_check_ports` would refuse. Those of the target itself, and of targets
/// that are gone, will be free by then.
pub fn dry_run_port_checks(ctx: &Context, request: &netpipe_spec::AttachRequest) -> Result<()> {
    let mut ports = request.publish.clone();
    if ports.is_empty() {
        return Ok(());
    }
    let target = ctx.recorded_target_name(&request.target)?;
    let registry = ctx.registry()?;
    let network = request.network.as_ref().map(|name| registry.network(name));
    let tenant = network.transpose()?.flatten().and_then(|spec| spec.tenant);
    let own = registry.attachments_of_target(&target)?;
    let own = own.iter().find(|one| one.network == request.network);
    let service = choose_service_owning_ports(request, tenant, own);
    fabric_port::validate_fabric_ports(&ports, service.as_ref())?;
    for record in registry.attachments_publishing_ports()? {
        let is_its = |port: &PortMapping| find_port_owner(&[*port], [&record]).is_some();
        if ports.iter().any(is_its)
            && (record.owner.target == target
                || netpipe_host::address::is_owner_gone(ctx, &record.owner)?)
        {
            ports.retain(|port| !is_its(port));
        }
    }
    // The interface may have no name yet, and no attachment has this one.
    let nobody = ctx.attachment_id(&target, &netpipe_plan::router::names::lo_ifname());
    check_new_ports_free(ctx, &nobody, service.as_ref(), &ports, &[])
}

/// The service that a request's ports will belong to. A request that names none keeps that of its record.
pub fn choose_service_owning_ports(
    request: &netpipe_spec::AttachRequest,
    tenant: Option<TenantName>,
    record: Option<&AttachmentRecord>,
) -> Option<ServiceId> {
    let kept = record.filter(|_| !request.no_service);
    let kept = kept.and_then(AttachmentRecord::published_ports_service);
    tenant.zip(request.services.first().or(kept).cloned())
}

/// Chooses ports that nothing on the host has. Successive choices are consecutive where they can be.
pub struct HostPortAllocator {
    published: Vec<AttachmentRecord>,
    everywhere: FabricPortClaims,
    sockets: BTreeMap<PortProtocol, BTreeSet<u16>>,
    /// The position in [`AUTO_PORT_RANGE`] of the next port to try.
    next: usize,
}

impl HostPortAllocator {
    pub fn load(ctx: &Context) -> Result<Self> {
        // A random start keeps callers apart that have not written their choices yet.
        let random = netpipe_spec::link_creation_group_for_owner_mark(
            &netpipe_spec::StoreId::random().to_string(),
        );
        Ok(Self {
            published: ctx.registry()?.attachments_publishing_ports()?,
            everywhere: port_claims::read_fabric_port_claims(ctx)?,
            sockets: BTreeMap::new(),
            next: random as usize % AUTO_PORT_RANGE.len(),
        })
    }

    /// Gives `wanted` a port of the host, other than those of `own`.
    pub fn choose_free_port(
        &mut self,
        wanted: PortMapping,
        own: &[PortMapping],
    ) -> Result<PortMapping> {
        let transport = netpipe_tenants::ports::desired::to_l4_protocol(wanted.protocol);
        let sockets = self.sockets.entry(wanted.protocol);
        let sockets = sockets.or_insert_with(|| listeners::list_bound_ports(transport));
        for host in AUTO_PORT_RANGE
            .cycle()
            .skip(self.next)
            .take(AUTO_PORT_RANGE.len())
        {
            self.next = (self.next + 1) % AUTO_PORT_RANGE.len();
            let mapping = PortMapping { host, ..wanted };
            if own
                .iter()
                .all(|other| other.conflicting_host_port(&mapping).is_none())
                && find_port_owner(&[mapping], &self.published).is_none()
                && !self.everywhere.overlaps(&mapping)
                && !sockets.contains(&host)
            {
                return Ok(mapping);
            }
        }
        let first = AUTO_PORT_RANGE.start();
        let last = AUTO_PORT_RANGE.end();
        Err(Error::conflict(format!(
            "the host has no port left for port {}: netpipe chooses at most the ports {first} to {last}",
            wanted.port
        ))
        .with_hint("specify the host's ports, as in -p 8000-8009:8000-8009"))
    }
}

/// Replaces the ports of an attachment, all or none. An engine may tell them after the link is made.
pub fn replace_published_ports(
    ctx: &Context,
    record: &AttachmentRecord,
    ports: Vec<PortMapping>,
) -> Result<AttachmentRecord> {
    let change = |before: &AttachmentRecord, after: &mut AttachmentRecord| {
        if before.publish == ports {
            return Ok(None);
        }
        after.publish = ports;
        let registry = ctx.registry()?;
        let network = before.network.as_ref().map(|name| registry.network(name));
        check_ports_and_set_hairpin_flag(after, network.transpose()?.flatten().as_ref())?;
        lock_and_check_ports(ctx, after, Some(before))
    };
    let follow = |ctx: &Context, before: &AttachmentRecord, after: &AttachmentRecord| {
        fabric_port::update_port_claims(ctx, before, after)?;
        netpipe_tenants::converge(ctx, ConvergeScope::Attachments(&[before, after]))?;
        let gets_flag = after.bridge_flags.len() > before.bridge_flags.len();
        let port = after.host_ifname.iter().filter(|_| gets_flag);
        let steps = Vec::from_iter(
            port.map(|port| Step::new_enable_bridge_flag(port, BridgeOrPortFlag::Hairpin)),
        );
        run_steps_or_roll_back(ctx, &mut ctx.open_host_netlink()?, &steps)
    };
    record_update::update_attachment_and_host(ctx, &record.owner, "its ports", change, follow)
}

/// Withdraws the ports, lists and names of attachments whose records were removed or put back. A signal does not stop it.
pub(super) fn withdraw_ports_and_access_lists(
    ctx: &Context,
    records: &[&AttachmentRecord],
) -> Result<()> {
    if records
        .iter()
        .copied()
        .any(netpipe_tenants::ports::desired::has_tenant_or_published_ports)
    {
        netpipe_tenants::converge(
            &ctx.to_uninterruptible(),
            ConvergeScope::Attachments(records),
        )?;
    }
    Ok(())
}

/// [`withdraw_ports_and_access_lists`] after a failure, which stays the error.
pub(super) fn roll_back_published_ports(
    ctx: &Context,
    records: &[&AttachmentRecord],
    error: Error,
) -> Error {
    let released = fabric_port::roll_back_port_claims(&ctx.to_uninterruptible(), records);
    match withdraw_ports_and_access_lists(ctx, records).and(released) {
        Ok(()) => error,
        Err(why) => error.with_hint(format!(
            "ports may still be published ({why}): netpipe check --repair"
        )),
    }
}
