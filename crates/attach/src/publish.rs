//! Decides whether a container may publish a port of the host, as in `-p 8080:80`, and picks a port
//! if the user names none.
//!
//! A published port is a firewall rule, not a listening socket, so the kernel notices no conflict.
//! New ports are checked against the records and written under `Context::lock_routes`, so that two
//! commands cannot both find a port free. The host's sockets are checked too, so that a rule does
//! not take the traffic of a local program. The backends of a service may all publish the same
//! port. Start at `lock_and_check_ports`.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::port_clashes::{
    exclude_ports_published_by_attachment, port_in_use_error, reject_ports_of_other_attachments,
};
use crate::{fabric_port, record_update};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_host::firewall_check;
use netpipe_plan::Step;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::service::{FabricPortClaims, ServiceId};
use netpipe_spec::{
    BridgeOrPortFlag, IfName, LinkKind, NetworkSpec, PortIndex, PortMapping, PortProtocol, Target,
    TenantName, escape_and_truncate,
};
use netpipe_sys::listeners;
use netpipe_sys::lock::FileLock;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::route_get;
use netpipe_tenants::mesh::port_claims;
use netpipe_tenants::{ConvergeScope, host_member};

/// The host ports that netpipe chooses from when the user specifies none. The range is above the
/// kernel's default ephemeral ports and above the agent's ports.
pub const AUTO_PORT_RANGE: std::ops::RangeInclusive<u16> = 61100..=65000;

/// Checks the ports of a record that is about to replace `existing` in the store, and warns if a
/// firewall blocks them.
///
/// Returns the lock that keeps other processes from taking these ports, or `None` if the record has
/// no ports.
pub(super) fn lock_and_check_ports(
    ctx: &Context,
    record: &AttachmentRecord,
    existing: Option<&AttachmentRecord>,
) -> Result<Option<FileLock>> {
    if record.publish.is_empty() {
        return Ok(None);
    }

    let service = record.id_of_service_owning_published_ports();
    fabric_port::validate_fabric_ports(&record.publish, service.as_ref())?;
    let lock = ctx.lock_routes()?;
    // If the service changes, check all ports again, because they are now shared with different
    // attachments.
    let existing_ports = match existing {
        Some(existing) if existing.id_of_service_owning_published_ports() == service => {
            existing.publish.as_slice()
        }
        _ => &[],
    };
    check_new_ports_free(ctx, &record.owner, service.as_ref(), &record.publish, existing_ports)?;

    if let Some(name) = &record.network {
        firewall_check::warn_of_blocking_rules(ctx, |collector| {
            netpipe_tenants::firewall_check::check_published_ports(
                collector,
                &netpipe_tenants::firewall_check::read_managed_network(ctx, name)?,
                record,
            )
        });
    }
    Ok(Some(lock))
}

pub fn check_network_can_publish_ports(
    ports: &[PortMapping],
    addresses: &[IpNetwork],
    network: Option<&NetworkSpec>,
) -> Result<()> {
    if ports.is_empty() {
        return Ok(());
    }

    PortMapping::validate_list(ports)?;
    if let Some(spec) = network.filter(|spec| spec.is_tenant_layer2_network())
        && let Some(port) = ports.iter().find(|mapping| mapping.fabric)
    {
        let message = format!(
            "port {port} cannot be published: a port on every host needs a service, which a VLAN \
             or layer 2 network cannot have"
        );
        return Err(Error::usage(message)
            .with_hint("omit `fabric:` to publish it on this host")
            .with_hint(spec.hint_to_use_routed_network("services")));
    }
    match network {
        Some(spec) if spec.has_outbound_nat() => {}
        Some(spec) if spec.internal => {
            return Err(Error::usage("ports cannot be published: the network is internal")
                .with_hint(
                    "publish them on a network of the tenant that has outbound access (NAT)",
                ));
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

    // A port on an IPv6 address of the host can only be forwarded to an IPv6 address in the
    // container, and likewise for IPv4.
    let lacks_family = |port: &&PortMapping| {
        !addresses.iter().any(|address| port.covers_ip_family(address.is_ipv6()))
    };
    if let Some(port) = ports.iter().find(lacks_family) {
        return Err(Error::usage(format!(
            "port {port} cannot be published: the interface has no fixed address of that family"
        )));
    }
    Ok(())
}

/// Drops, with a warning, the ports bound to a host address of a family that the network lacks. An
/// engine passes the same port list for all networks of a container.
fn drop_ports_of_missing_ip_family(
    ctx: &Context,
    ports: &mut Vec<PortMapping>,
    subnets: &[IpNetwork],
) {
    let lacks_family = |port: &mut PortMapping| {
        !subnets.iter().any(|subnet| port.covers_ip_family(subnet.is_ipv6()))
    };
    for port in ports.extract_if(.., lacks_family) {
        ctx.warn(format!("port {port} is not published: the network has no subnet of that family"));
    }
}

/// Returns the container's ports that this network should publish. Engines pass all ports to each
/// network, and the first network that can publish a port gets it.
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

    // `container` is the engine's id of the container, or `None` if no engine is calling.
    let container = ctx.origin.engine_network().map(|network| &network.container);
    for record in ctx.registry()?.attachments_of_target(target)? {
        let record_container =
            record.engine_network.as_ref().map(|membership| &membership.container);
        // Another interface of the same container may have got the port already. The engine's
        // container ids are compared, because an earlier container may have had the same name.
        if record_container == container && record.owner.ifname != *ifname {
            exclude_ports_published_by_attachment(&mut ports, &record);
        }
    }

    drop_ports_of_missing_ip_family(ctx, &mut ports, &network.subnets);
    Ok(ports)
}

/// Checks an attachment's published ports. On a bridge outside a tenant, also adds the hairpin flag
/// to the record, so that the container can reach its own published ports.
pub fn check_ports_and_set_hairpin_flag(
    record: &mut AttachmentRecord,
    network: Option<&NetworkSpec>,
) -> Result<()> {
    if record.publish.is_empty() {
        return Ok(());
    }
    check_network_can_publish_ports(&record.publish, &record.addresses, network)?;

    // br_netfilter sends a container's packet for its own published port back out of the bridge
    // port that it came in on, which needs hairpin mode.
    let is_bridged = record.kind == LinkKind::Bridge && record.tenant.is_none();
    if is_bridged && !record.bridge_flags.contains(&BridgeOrPortFlag::Hairpin) {
        record.bridge_flags.push(BridgeOrPortFlag::Hairpin);
    }
    Ok(())
}

/// Rejects ports that are in use by another attachment, by a socket on the host, or as a service's
/// fabric port.
pub fn check_ports_free(ctx: &Context, owner: &AttachmentId, ports: &[PortMapping]) -> Result<()> {
    let no_service = None;
    let no_existing_ports = &[];
    check_new_ports_free(ctx, owner, no_service, ports, no_existing_ports)
}

/// Rejects ports that are in use, like `check_ports_free`, for an attachment that may be a backend
/// of `service`. Ports in `existing_ports` are not checked again.
fn check_new_ports_free(
    ctx: &Context,
    owner: &AttachmentId,
    service: Option<&ServiceId>,
    ports: &[PortMapping],
    existing_ports: &[PortMapping],
) -> Result<()> {
    let existing_ports: HashSet<&PortMapping> = existing_ports.iter().collect();
    let new_ports: Vec<_> =
        ports.iter().filter(|mapping| !existing_ports.contains(mapping)).copied().collect();
    if new_ports.is_empty() {
        return Ok(());
    }

    let publishers = ctx.registry()?.attachments_publishing_ports()?;
    // An attachment does not conflict with its own earlier record, nor with one that is in the
    // middle of being detached.
    let other_publishers =
        publishers.iter().filter(|record| record.owner != *owner && !record.detaching);
    reject_ports_of_other_attachments(ctx, &new_ports, service, other_publishers)?;

    // A fabric-wide port that the store already assigns to this service needs no check on this
    // host.
    let unclaimed_ports = fabric_port::check_ports_against_other_hosts(ctx, &new_ports, service)?;
    check_host_ip_and_port_available(ctx, &unclaimed_ports)
}

/// Returns whether programs may bind an address that the host does not have yet, as on a standby
/// host.
fn allows_nonlocal_bind(ip: IpAddr) -> bool {
    let family = if ip.is_ipv4() { "ipv4" } else { "ipv6" };
    netpipe_sys::sysctl::get(&format!("net/{family}/ip_nonlocal_bind"))
        .is_some_and(|value| value != "0")
}

/// Rejects ports that a socket on the host already uses, and host addresses that the host does not
/// have. If the calling engine binds the ports itself, sockets are checked only for fabric ports.
pub fn check_host_ip_and_port_available(ctx: &Context, ports: &[PortMapping]) -> Result<()> {
    let engine_binds_ports =
        ctx.origin.as_network_driver_call().is_some_and(|call| call.binds_ports);
    let mut host = ctx.open_host_netlink()?;
    let mut checked_ips = HashSet::new();
    let mut bound_ports = BTreeMap::new();

    for mapping in ports {
        // The wildcard and loopback addresses exist on every host, so there is nothing to check for
        // them.
        if let Some(ip) = mapping.address
            && !ip.is_unspecified()
            && !ip.is_loopback()
            && checked_ips.insert(ip)
        {
            check_can_publish_on_ip(ctx, &mut host, mapping, ip)?;
        }
        // An engine that binds the ports itself has a socket on them, which would look like a
        // conflict. Fabric ports are checked even then.
        if mapping.fabric || !engine_binds_ports {
            let bound = bound_ports
                .entry(mapping.protocol)
                .or_insert_with(|| list_bound_ports_among(ports, mapping));
            if bound.range(mapping.host_ports()).next().is_some() {
                reject_port_bound_by_socket(ctx, mapping)?;
            }
        }
    }
    Ok(())
}

/// Returns the host ports of `ports` that a socket of the protocol of `sample` has bound, at any
/// address. The kernel walks its whole table for each list, so one list serves all ports.
fn list_bound_ports_among(ports: &[PortMapping], sample: &PortMapping) -> BTreeSet<u16> {
    let requested: PortIndex = ports.iter().collect();
    let transport = netpipe_tenants::ports::desired::to_l4_protocol(sample.protocol);
    listeners::list_bound_ports_matching(transport, &|host_port| {
        requested.conflicts_with(&PortMapping { address: None, host_port, count: 1, ..*sample })
    })
}

/// Rejects `ip` as the mapping's host address if the host does not have it and `ip_nonlocal_bind`
/// is off, or if the host has it in a tenant.
fn check_can_publish_on_ip(
    ctx: &Context,
    host: &mut NetlinkSocket,
    mapping: &PortMapping,
    ip: IpAddr,
) -> Result<()> {
    let is_local = route_get::lookup_route_to_ip(host, ip, None).is_ok_and(|route| route.is_local);
    if !is_local && !allows_nonlocal_bind(ip) {
        return Err(Error::usage(format!(
            "port {mapping} cannot be published: {ip} is not an address of this host"
        ))
        .with_hint("see `ip address`, or omit the address")
        .with_hint("for a floating address, set the sysctl `ip_nonlocal_bind`"));
    }

    let host_attachments = host_member::compare::list_attachments_of_host_itself(ctx)?;
    if host_attachments.iter().any(|record| record.has_address(record.network.as_ref(), ip)) {
        return Err(Error::usage(format!(
            "port {mapping} cannot be published: {ip} is the host's address in a tenant's network"
        ))
        .with_hint("specify another address of the host, or none"));
    }
    Ok(())
}

fn reject_port_bound_by_socket(ctx: &Context, mapping: &PortMapping) -> Result<()> {
    let transport = netpipe_tenants::ports::desired::to_l4_protocol(mapping.protocol);
    let Some((port, mut user)) = listeners::find_first_used_port_and_process(
        transport,
        mapping.address,
        mapping.host_ports(),
    ) else {
        return Ok(());
    };

    if mapping.fabric {
        user += &format!(" on host `{}`", escape_and_truncate(&ctx.host));
    }
    Err(port_in_use_error(port, mapping.protocol, &user))
}

/// Runs the checks of `lock_and_check_ports` for a dry run. Ports of the target itself, and of
/// targets that no longer exist, count as free, because a real run would release them.
pub fn dry_run_port_checks(ctx: &Context, request: &netpipe_spec::AttachRequest) -> Result<()> {
    let mut ports = request.publish.clone();
    if ports.is_empty() {
        return Ok(());
    }

    let target = ctx.recorded_target_name(&request.target)?;
    let registry = ctx.registry()?;
    let tenant = match &request.network {
        Some(name) => registry.network(name)?.and_then(|spec| spec.tenant),
        None => None,
    };
    // A real run would update the target's attachment in this network, if it has one, and may keep
    // its service.
    let target_records = registry.attachments_of_target(&target)?;
    let existing = target_records.iter().find(|record| record.network == request.network);
    let service = choose_service_owning_ports(request, tenant, existing);
    fabric_port::validate_fabric_ports(&ports, service.as_ref())?;

    let requested: PortIndex = ports.iter().collect();
    for record in registry.attachments_publishing_ports()? {
        // Test for an overlap first, so that the target is looked up just for a record that matters.
        let overlaps = record.publish.iter().any(|port| requested.conflicts_with(port));
        if overlaps
            && (record.owner.target == target
                || netpipe_host::address::is_owning_attachment_gone(ctx, &record.owner)?)
        {
            exclude_ports_published_by_attachment(&mut ports, &record);
        }
    }

    // The new interface may have no name yet, so use `lo` as a placeholder: no attachment has that
    // name.
    let placeholder_id = ctx.attachment_id(&target, &netpipe_plan::router::names::lo_ifname());
    let no_existing_ports = &[];
    check_new_ports_free(ctx, &placeholder_id, service.as_ref(), &ports, no_existing_ports)
}

/// Returns the service that a request's ports will belong to: its first service.
///
/// A request that names no service keeps the service of its existing record, unless it has
/// `--no-service`. `None` means that there is no service or no tenant, so the ports belong to the
/// attachment alone.
pub fn choose_service_owning_ports(
    request: &netpipe_spec::AttachRequest,
    tenant: Option<TenantName>,
    record: Option<&AttachmentRecord>,
) -> Option<ServiceId> {
    let existing_service = if request.no_service {
        None
    } else {
        record.and_then(AttachmentRecord::service_owning_published_ports)
    };
    tenant.zip(request.services.first().or(existing_service).cloned())
}

/// Chooses host ports that are not in use. Successive choices are consecutive where possible.
pub struct HostPortAllocator {
    /// The ports of this host's attachments.
    published: PortIndex,
    fabric_claims: FabricPortClaims,
    /// The ports that sockets on the host have bound, read on first use for each protocol.
    sockets: BTreeMap<PortProtocol, BTreeSet<u16>>,
    /// The position in [`AUTO_PORT_RANGE`] of the next port to try.
    next: usize,
}

impl HostPortAllocator {
    pub fn load(ctx: &Context) -> Result<Self> {
        // Start at a random port, so that concurrent callers that have not yet stored their choices
        // are likely to pick different ports.
        let start = choose_random_port_search_start();
        let publishers = ctx.registry()?.attachments_publishing_ports()?;
        Ok(Self {
            published: publishers.iter().flat_map(|record| &record.publish).collect(),
            fabric_claims: port_claims::read_fabric_port_claims(ctx)?,
            sockets: BTreeMap::new(),
            next: start,
        })
    }

    /// Returns `requested` with a free host port that also avoids `already_chosen`.
    pub fn choose_free_port(
        &mut self,
        requested: PortMapping,
        already_chosen: &PortIndex,
    ) -> Result<PortMapping> {
        let transport = netpipe_tenants::ports::desired::to_l4_protocol(requested.protocol);
        self.sockets
            .entry(requested.protocol)
            .or_insert_with(|| listeners::list_bound_ports(transport));

        // Try each port once, starting after the previous choice and wrapping around.
        let candidates = AUTO_PORT_RANGE.cycle().skip(self.next).take(AUTO_PORT_RANGE.len());
        for host_port in candidates {
            self.next = (self.next + 1) % AUTO_PORT_RANGE.len();
            let mapping = PortMapping { host_port, ..requested };
            if !already_chosen.conflicts_with(&mapping) && !self.is_in_use(&mapping) {
                return Ok(mapping);
            }
        }

        let first = AUTO_PORT_RANGE.start();
        let last = AUTO_PORT_RANGE.end();
        Err(Error::conflict(format!(
            "the host has no port left for port {}: netpipe chooses at most the ports {first} \
             to {last}",
            requested.container_port
        ))
        .with_hint("specify the host's ports, as in -p 8000-8009:8000-8009"))
    }

    fn is_in_use(&self, mapping: &PortMapping) -> bool {
        let bound_ports = self.sockets.get(&mapping.protocol);
        self.published.conflicts_with(mapping)
            || self.fabric_claims.overlaps(mapping)
            || bound_ports.is_some_and(|ports| ports.contains(&mapping.host_port))
    }
}

fn choose_random_port_search_start() -> usize {
    // The store id serves only as random text, and `link_creation_group_for_owner_mark` only as a
    // hash function.
    let random_text = netpipe_spec::StoreId::random().to_string();
    let hash = netpipe_spec::link_creation_group_for_owner_mark(&random_text);
    hash as usize % AUTO_PORT_RANGE.len()
}

/// Replaces all published ports of an attachment, or none on failure. An engine may report the
/// ports after the link has been created.
pub fn replace_published_ports(
    ctx: &Context,
    record: &AttachmentRecord,
    ports: Vec<PortMapping>,
) -> Result<AttachmentRecord> {
    let edit_and_check = |before: &AttachmentRecord, after: &mut AttachmentRecord| {
        // `None` means that no lock is needed, because the ports stay the same.
        if before.publish == ports {
            return Ok(None);
        }
        after.publish = ports;
        lock_and_check_edited_ports(ctx, before, after)
    };
    record_update::update_attachment_and_host(
        ctx,
        &record.owner,
        "its ports",
        edit_and_check,
        apply_port_change_to_host,
    )
}

fn lock_and_check_edited_ports(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &mut AttachmentRecord,
) -> Result<Option<FileLock>> {
    let registry = ctx.registry()?;
    let network = match &before.network {
        Some(name) => registry.network(name)?,
        None => None,
    };
    check_ports_and_set_hairpin_flag(after, network.as_ref())?;
    lock_and_check_ports(ctx, after, Some(before))
}

/// Updates the store's list of fabric-wide ports, the firewall rules and the bridge port's hairpin
/// flag. Also runs for a rollback.
fn apply_port_change_to_host(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<()> {
    fabric_port::update_port_claims(ctx, before, after)?;
    netpipe_tenants::converge(ctx, ConvergeScope::Attachments(&[before, after]))?;

    // Hairpin is the only flag that a change of ports can add.
    let gains_hairpin = after.bridge_flags.len() > before.bridge_flags.len();
    let mut steps = Vec::new();
    if gains_hairpin && let Some(port) = &after.host_ifname {
        steps.push(Step::build_enable_bridge_flag_step(port, BridgeOrPortFlag::Hairpin));
    }
    run_steps_or_roll_back(ctx, &mut ctx.open_host_netlink()?, &steps)
}

/// Removes the published ports, access lists and DNS names of attachments whose records were
/// deleted or rolled back. Signals do not interrupt this.
pub(super) fn withdraw_ports_and_access_lists(
    ctx: &Context,
    records: &[&AttachmentRecord],
) -> Result<()> {
    if records.iter().copied().any(netpipe_tenants::ports::desired::has_tenant_or_published_ports) {
        netpipe_tenants::converge(&ctx.to_uninterruptible(), ConvergeScope::Attachments(records))?;
    }
    Ok(())
}

/// Rolls back the store's list of fabric-wide ports and calls [`withdraw_ports_and_access_lists`]
/// after a failure. Returns the original `error`, with a hint if the rollback fails too.
pub(super) fn roll_back_published_ports(
    ctx: &Context,
    records: &[&AttachmentRecord],
    error: Error,
) -> Error {
    let released = fabric_port::roll_back_port_claims(&ctx.to_uninterruptible(), records);
    // Both steps run even if the other fails, and `and` picks the error to report.
    match withdraw_ports_and_access_lists(ctx, records).and(released) {
        Ok(()) => error,
        Err(rollback_error) => error.with_hint(format!(
            "ports may still be published ({rollback_error}): netpipe check --repair"
        )),
    }
}
