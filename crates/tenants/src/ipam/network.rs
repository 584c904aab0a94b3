//! The operations behind `netpipe network` and `netpipe ip`: registering, deleting and finding
//! networks, and reserving addresses in them.
//!
//! A network can be a mere record. Suppose that `netpipe network add` has registered `lan` with
//! `--bridge br0` and a subnet. A container can then be attached to `net:lan`, which
//! `resolve_attach_link_arg` turns into the bridge `br0`. With `--tenant` or `--nat`, the network
//! is *managed*: netpipe also provides its gateway, so `add` and `delete` change the host too.
//! Repeating a command is safe, and finishes the work of one that was killed. Container engines
//! learn of the networks through generated files, such as those of the Container Device Interface
//! (CDI), which are updated after a change.
//!
//! Each network records its addresses in an *address space* of the same name. But if `lan` and
//! `lab` are both on `br0`, they share one layer 2 *segment*, on which `10.0.0.5` can have just one
//! owner. So a check for a free address covers all address spaces of the segment. It also
//! *reclaims* an address whose recorded owner no longer exists.
//!
//! The file has three parts, in this order: adding and deleting networks, finding the link or
//! network that an attach request means, and reserving and listing addresses.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::network_records::{self, NetworkWriteOutcome};
use crate::{ConvergeScope, access, exit, firewall_check, lookup};
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_host::address::{self, AddressConflictQuery, AddressRequesterKind};
use netpipe_host::bridge::ovs_bridge;
use netpipe_host::setup;
use netpipe_lookup::attach_point;
use netpipe_registry::record::{AddressRecord, NetworkRecord};
use netpipe_registry::segment::Segment;
use netpipe_registry::{AddressConflict, Registry};
use netpipe_spec::{
    AddressSpec, AttachRequest, IfName, LinkArg, LinkKind, LinkSpec, NetworkName, NetworkRequest,
    NetworkSpec, VethPeerSpec, VlanId, join_with_commas,
};

/// Registers a network, creates its gateway if it is a managed network, and returns whether the
/// network is new.
///
/// Repeating the same definition succeeds, even if the repeat omits the network's access lists and
/// its exit (the link or address for outbound traffic).
pub fn add(ctx: &Context, name: &NetworkName, request: impl Into<NetworkRequest>) -> Result<bool> {
    let engine_users = [];
    add_on_behalf_of_engine(ctx, name, request, &engine_users)
}

/// Registers a network as [`add`] does, but for a container engine. `users` identifies the engine's
/// networks that need it, and is empty if a person asked for the network.
pub fn add_on_behalf_of_engine(
    ctx: &Context,
    name: &NetworkName,
    request: impl Into<NetworkRequest>,
    users: &[&str],
) -> Result<bool> {
    let request = request.into().validated()?;
    if let Some(bridge) = &request.spec.bridge {
        reject_non_bridge_link(ctx, name, &ctx.canonical_link_name(bridge)?)?;
    }

    // The checks are a closure because they need the complete spec, whose subnet or VLAN may be
    // chosen only while the network is being stored.
    let validate = |spec: &NetworkSpec| {
        if let Some(tenant) = &spec.tenant
            && let Some(exit) = &spec.exit
        {
            exit::validate::reject_conflicting_exit(ctx, tenant, Some(exit))?;
        }
        validate_new_network_and_reclaim_ips(ctx, name, spec)
    };
    let no_earlier_record = None;
    let no_members_to_update = |_: &Context| Ok(());
    let outcome = network_records::store_network_and_converge_host(
        ctx,
        name,
        &request,
        no_earlier_record,
        &build_record_template(ctx, users),
        validate,
        &no_members_to_update,
    )?;

    let is_added_by_user = users.is_empty();
    match outcome {
        NetworkWriteOutcome::Written(spec) => {
            sync_cdi_and_warn_of_network_problems(ctx, name, &spec, is_added_by_user);
            Ok(true)
        }
        NetworkWriteOutcome::AlreadyExists {
            existing,
            requested,
        } => {
            let spec = require_same_definition(ctx, name, *existing, *requested)?;
            // Docker may have created the network. Now that the user has asked for it too, it must
            // outlive Docker's networks.
            if is_added_by_user {
                network_records::mark_network_permanent(ctx, name)?;
            }
            converge_existing_network(ctx, name, &spec)?;
            Ok(false)
        }
    }
}

/// Returns a new network's record, except for the spec, the tenant's and the segment's numbers, and
/// the connection limit. Those are filled in when the record is stored.
fn build_record_template(ctx: &Context, users: &[&str]) -> NetworkRecord {
    NetworkRecord {
        spec: NetworkSpec::default(),
        original: None,
        router: None,
        segment: None,
        max_connections: None,
        users: users.iter().map(ToString::to_string).collect(),
        engine_exclusions: Vec::new(),
        compose: false,
        topology: ctx.origin.topology_name().cloned(),
        sharing: Default::default(),
    }
}

/// Sets up the gateway of an existing managed network, to finish an `add` that was killed.
fn converge_existing_network(ctx: &Context, name: &NetworkName, spec: &NetworkSpec) -> Result<()> {
    if !spec.is_managed() {
        return Ok(());
    }

    let before = [];
    let after = [(name.clone(), spec.clone())];
    crate::converge(ctx, ConvergeScope::Networks(&before, &after))?;
    firewall_check::warn_if_network_blocked(ctx, name, spec);
    Ok(())
}

/// Fails unless `requested` repeats the definition of the `existing` network. Returns `requested`,
/// completed with the access lists and the exit that it omits.
fn require_same_definition(
    ctx: &Context,
    name: &NetworkName,
    existing: NetworkSpec,
    mut requested: NetworkSpec,
) -> Result<NetworkSpec> {
    // `netpipe network add shop` creates a tenant `shop`, but the same command with `--subnet` asks
    // for a network without a tenant. That is easy to miss, so it gets its own hint.
    let is_named_after_tenant = existing
        .tenant
        .as_ref()
        .is_some_and(|tenant| tenant.as_str() == name.as_str());
    if requested.tenant.is_none() && is_named_after_tenant {
        let hint = format!(
            "to change that network, add --tenant {name} --exact; otherwise choose another name"
        );
        return Err(owned_by_other_tenant_error(name, &existing).replace_hints(hint));
    }
    if existing.tenant.is_some() && existing.tenant != requested.tenant {
        return Err(owned_by_other_tenant_error(name, &existing));
    }

    // A repeat may omit the exit and the access lists, so fill them in before comparing.
    requested.exit = requested.exit.or_else(|| existing.exit.clone());
    let lists = requested
        .default_access_lists()
        .with_defaults(existing.default_access_lists());
    let requested = requested.with_access_lists(lists);
    let existing = resolve_bridge_altname(ctx, existing)?;
    if existing == requested {
        return Ok(requested);
    }

    let differences = existing.describe_differences(&requested).join("; ");
    let message = format!("network `{name}` already exists with other settings: {differences}");
    let hint = format!(
        "to change it: {} --exact",
        requested.format_add_command(name)
    );
    Err(Error::conflict(message).with_hint(hint))
}

/// Returns the error for a network name that is in use outside the caller's tenant. The hint must
/// not suggest removing the existing network.
pub fn owned_by_other_tenant_error(name: &NetworkName, existing: &NetworkSpec) -> Error {
    let owner = match &existing.tenant {
        Some(tenant) => format!("tenant `{tenant}`"),
        None => "no tenant".into(),
    };
    Error::conflict(format!("network `{name}` exists and belongs to {owner}"))
        .with_hint("network names are shared by all tenants, so choose another name")
}

/// Runs the checks that [`add`] makes after [`super::resolve_request::complete_network_spec`],
/// without registering the network.
pub fn validate_new_network(ctx: &Context, name: &NetworkName, spec: &NetworkSpec) -> Result<()> {
    if let Some(bridge) = &spec.bridge {
        reject_non_bridge_link(ctx, name, bridge)?;
    }
    validate_new_network_and_reclaim_ips(ctx, name, spec)
}

/// Checks a new network's access lists, exit, port security and gateway addresses, without checking
/// its bridge.
fn validate_new_network_and_reclaim_ips(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
) -> Result<()> {
    // `None` says that the network has no previous spec.
    access::validate::validate_network_default_lists(ctx, name, None, spec)?;
    exit::validate::validate_network_exit(ctx, name, spec)?;
    if spec.tenant.is_some() {
        require_no_members(ctx, name, "another gateway")?;
    }
    if spec.port_security {
        require_no_members(ctx, name, "port security")?;
    }
    // `None` exempts no attachments from the check, because a new network has none of its own.
    require_port_security_on_segment(ctx, spec, None)?;
    reclaim_and_check_gateway_ips(ctx, name, spec, &spec.gateways)
}

/// Updates the container engines' generated files, and warns of anything that will keep the new
/// network from working.
fn sync_cdi_and_warn_of_network_problems(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
    by_user: bool,
) {
    setup::sync_cdi_and_podman_networks_or_warn(ctx);
    if by_user && !spec.is_managed() {
        setup::cdi_devices::warn_if_network_name_invalid_for_cdi(ctx, name);
    } else if by_user && let Some(podman) = setup::cdi_devices::find_podman_network_dirs(ctx) {
        podman.warn_if_not_mirrored(ctx, name);
    }

    firewall_check::warn_if_network_blocked(ctx, name, spec);
    // Hosts that share a store without being in a fabric have no tunnels between their gateways.
    let is_in_fabric = spec.tenant.is_some() && ctx.fabric_overlay().is_some();
    if spec.is_managed() && !is_in_fabric && ctx.records.has_other_hosts_records() {
        ctx.warn(format!(
            "each host of the store has its own gateway of `{name}`, which does not lead to the \
             containers of the others"
        ));
    }
}

/// Fails if an attachment has an address in the network, because existing attachments would not get
/// the network's new `feature`.
fn require_no_members(ctx: &Context, name: &NetworkName, feature: &str) -> Result<()> {
    let used_addresses = ctx.registry()?.used_addresses(Some(name))?;
    let Some((_, ip, _)) = used_addresses
        .iter()
        .find(|(.., address_record)| address_record.owner.is_some())
    else {
        return Ok(());
    };
    Err(Error::conflict(format!(
        "{ip} is in use in network `{name}`, which would get {feature}"
    ))
    .with_hint(format!(
        "see `netpipe ip list {name}`; detach the containers first"
    )))
}

/// Rejects a network with port security if this host has attachments without port security on the
/// network's bridge and VLAN.
///
/// Attachments in the `changing` network are exempt, because they will get port security.
pub(super) fn require_port_security_on_segment(
    ctx: &Context,
    spec: &NetworkSpec,
    changing: Option<&NetworkName>,
) -> Result<()> {
    if !spec.port_security {
        return Ok(());
    }
    let Some(bridge) = &spec.bridge else {
        return Ok(());
    };

    let mut unsecured = ctx
        .registry()?
        .attachments_on_link(&ctx.canonical_link_name(bridge)?)?;
    unsecured.retain(|record| {
        record.port_security.is_none()
            && ctx
                .records
                .link_names
                .is_on_port_security_network(record, spec)
    });
    // Without the `is_none` test, attachments that have no network would match a `changing` of
    // `None`.
    unsecured.retain(|record| changing.is_none() || record.network.as_ref() != changing);
    if unsecured.is_empty() {
        return Ok(());
    }

    let names = Vec::from_iter(
        unsecured
            .iter()
            .map(|record| format!("`{}`", record.owner.target)),
    )
    .join(", ");
    let message = format!("{names} would stay on `{bridge}` without port security");
    Err(Error::conflict(message)
        .with_hint("detach each, or attach it with --port-security --exact"))
}

/// Rejects `ips` as a network's gateways if they are in use on the network's bridge and VLAN. First
/// frees those whose recorded owner no longer exists.
pub fn reclaim_and_check_gateway_ips(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
    ips: &[IpAddr],
) -> Result<()> {
    if ips.is_empty() {
        return Ok(());
    }
    reclaim_and_require_ips_free(ctx, name, Some(spec), AddressRequesterKind::Gateway, ips)
}

/// Checks that `ips` are free in a network according to the records, after freeing those whose
/// recorded owner no longer exists. Does not probe the link.
pub fn reclaim_and_require_ips_free(
    ctx: &Context,
    name: &NetworkName,
    spec: Option<&NetworkSpec>,
    requester: AddressRequesterKind<'_>,
    ips: &[IpAddr],
) -> Result<()> {
    cache_link_altnames(ctx, name, spec)?;
    let segment = Segment::from_network(name, spec);
    // A network without a layer 2 segment is routed, and shares its addresses with no other
    // network.
    let networks = match segment {
        Some(_) => ctx.registry()?.readable_networks()?,
        None => Vec::new(),
    };

    let spaces =
        address::list_segment_address_spaces(ctx, &networks, segment.as_ref(), Some(name))?;
    let query = AddressConflictQuery::new(requester, ips, &spaces);
    address::reclaim_check_and_queue_probes(ctx, &mut ctx.open_host_netlink()?, &query)
}

/// Fails if `bridge` exists but is not a bridge, because no container could be attached to the
/// network.
pub(super) fn reject_non_bridge_link(
    ctx: &Context,
    name: &NetworkName,
    bridge: &IfName,
) -> Result<()> {
    let Some(link) = links::find(&mut ctx.open_host_netlink()?, bridge)? else {
        return Ok(());
    };
    if link.is_bridge() || ovs_bridge::name_refers_to_ovs(ctx, bridge)? {
        return Ok(());
    }

    let kind = link.kind.unwrap_or_else(|| "network interface".into());
    Err(
        Error::conflict(format!("`{bridge}` is a {kind}, not a bridge")).with_hint(format!(
            "omit --bridge, and specify both when you attach: netpipe attach TARGET {bridge} \
             auto --network {name}"
        )),
    )
}

/// Replaces an alternative name of the network's bridge with the bridge's canonical name.
pub fn resolve_bridge_altname(ctx: &Context, mut spec: NetworkSpec) -> Result<NetworkSpec> {
    if let Some(bridge) = &mut spec.bridge {
        *bridge = ctx.canonical_link_name(bridge)?;
    }
    Ok(spec)
}

/// Unregisters a network, and returns whether it existed.
pub fn delete(ctx: &Context, name: &NetworkName) -> Result<bool> {
    let registry = ctx.registry()?;
    // Without a record, still finish the work of a killed deletion.
    let Some(record) = registry.network_record(name)? else {
        registry.delete_networks(&[name])?;
        return crate::converge(ctx, ConvergeScope::Leftovers).map(|_| false);
    };

    network_records::delete_networks(ctx, &[(name.clone(), record)])?;
    setup::sync_cdi_and_podman_networks_or_warn(ctx);
    Ok(true)
}

pub fn list(ctx: &Context) -> Result<Vec<(NetworkName, NetworkSpec)>> {
    ctx.registry()?.networks()
}

pub fn find(ctx: &Context, name: &NetworkName) -> Result<Option<NetworkSpec>> {
    ctx.registry()?.network(name)
}

/// A `LINK` command-line argument, resolved to a link and its network on this host.
#[derive(Debug)]
pub struct ResolvedAttachLinkArg {
    pub link: LinkSpec,
    pub network: Option<NetworkName>,
    pub vlan: Option<VlanId>,
    pub peer: Option<VethPeerSpec>,
    /// Whether the network gives its containers a default route.
    pub gives_default_route: bool,
}

/// Resolves a `LINK` command-line argument on this host.
pub fn resolve_attach_link_arg(ctx: &Context, arg: LinkArg) -> Result<ResolvedAttachLinkArg> {
    let without_network = |link| ResolvedAttachLinkArg {
        link,
        peer: None,
        network: None,
        vlan: None,
        gives_default_route: false,
    };

    match arg {
        LinkArg::Link(mut link) => {
            // For a dummy or a veth, the name does not refer to an existing link of the host.
            if !matches!(link.kind, Some(LinkKind::Dummy | LinkKind::Veth)) {
                link.name = ctx.canonical_link_name(&link.name)?;
            }
            Ok(without_network(link))
        }
        LinkArg::Nic(kind, mac) => {
            let name = attach_point::find_nic_by_mac(&mut ctx.open_host_netlink()?, mac)?;
            Ok(without_network(LinkSpec { kind, name }))
        }
        LinkArg::Veth(target) => {
            let link = LinkSpec {
                kind: Some(LinkKind::Veth),
                // A placeholder: the real name depends on both ends of the veth pair, which are not
                // known yet.
                name: "wire".parse()?,
            };
            Ok(ResolvedAttachLinkArg {
                peer: Some(VethPeerSpec::new(target)),
                ..without_network(link)
            })
        }
        LinkArg::Network(name) => resolve_network_to_link(ctx, name),
    }
}

/// Resolves a network's name to its bridge and VLAN, or to its router if the network is routed.
fn resolve_network_to_link(ctx: &Context, name: NetworkName) -> Result<ResolvedAttachLinkArg> {
    let spec = find(ctx, &name)?.ok_or_else(|| {
        Error::not_found(format!("no such network: {name}")).with_hint("see `netpipe network list`")
    })?;

    let (kind, link) = match &spec.bridge {
        Some(bridge) => {
            let bridge = ctx.canonical_link_name(bridge)?;
            if ovs_bridge::name_refers_to_ovs(ctx, &bridge)? {
                (LinkKind::Ovs, bridge)
            } else {
                (LinkKind::Bridge, bridge)
            }
        }
        None if spec.is_routed() => {
            let (uplink, _) = lookup::require_router_attach_point(ctx, Some(&name))?;
            (LinkKind::Routed, uplink)
        }
        None => {
            return Err(Error::usage(format!("network `{name}` has no bridge"))
                .with_hint("specify the link itself, with --network for the addresses")
                .with_hint(
                    "for an isolated network with its own gateway, add the network with \
                     --tenant NAME",
                ));
        }
    };

    Ok(ResolvedAttachLinkArg {
        link: LinkSpec {
            kind: Some(kind),
            name: link,
        },
        network: Some(name),
        vlan: spec.vlan,
        peer: None,
        gives_default_route: spec.gives_default_route(),
    })
}

/// Chooses the network for an attach request that names none, such as
/// `netpipe attach web br0 auto`.
///
/// The first of these that applies is chosen:
///
/// - With two VLAN tags, the name `<LINK>.<SVLAN>.<VLAN>`.
/// - A registered network that is named after the link and VLAN.
/// - The one network that is registered for the link and VLAN.
/// - Among several such networks, the one that contains the request's static address. Without a
///   static address, `auto` is an error here.
/// - The name derived from the link, although no such network is registered.
pub fn choose_network_name_by_link_and_vlan(
    networks: &[(NetworkName, NetworkSpec)],
    request: &AttachRequest,
    link: &IfName,
) -> Result<NetworkName> {
    let vlan = request.vlan;
    if let (Some(svlan), Some(vlan)) = (request.svlan, vlan) {
        return format!("{link}.{svlan}.{vlan}").parse();
    }

    let default_name = NetworkName::default_for_link(link, vlan);
    if networks.iter().any(|(name, _)| *name == default_name) {
        return Ok(default_name);
    }

    let on_link: Vec<_> = networks
        .iter()
        .filter(|(_, spec)| spec.bridge.as_ref() == Some(link) && spec.vlan == vlan)
        .collect();
    match on_link.as_slice() {
        [] => return Ok(default_name),
        [(only, _)] => return Ok(only.clone()),
        _ => {}
    }

    // With several candidates, a static address selects its network. Only `auto` is ambiguous.
    let static_ip = request.addresses.iter().find_map(|address| match address {
        AddressSpec::Static(address) => Some(address.ip.ip()),
        _ => None,
    });
    if let Some(ip) = static_ip {
        let containing = on_link
            .iter()
            .find(|(_, spec)| spec.subnets.iter().any(|subnet| subnet.contains(ip)));
        return Ok(containing.map_or(default_name, |(name, _)| name.clone()));
    }
    if !request.wants_auto_address() {
        return Ok(default_name);
    }

    let names = join_with_commas(on_link.iter().map(|(name, _)| name));
    Err(Error::usage(format!(
        "several networks are registered for the bridge `{link}`: {names}"
    ))
    .with_hint("specify one with --network, or as the link: `net:NAME`"))
}

/// Loads the alternative names of a network's link into the context's cache, because the network's
/// addresses may be recorded under any of those names.
pub fn cache_link_altnames(
    ctx: &Context,
    name: &NetworkName,
    spec: Option<&NetworkSpec>,
) -> Result<()> {
    // A network without a recorded bridge may be named after its link.
    let link = match spec.and_then(|spec| spec.bridge.clone()) {
        Some(bridge) => Some(bridge),
        None => name.as_str().parse().ok(),
    };
    if let Some(link) = link {
        // Looking up the canonical name fills the cache.
        ctx.canonical_link_name(&link)?;
    }
    Ok(())
}

/// Returns `ip` with the prefix length of the network's subnet that contains it.
pub fn address_with_subnet_prefix(
    spec: &NetworkSpec,
    name: &NetworkName,
    ip: IpAddr,
) -> Result<IpNetwork> {
    spec.subnets
        .iter()
        .find(|subnet| subnet.contains(ip))
        .and_then(|subnet| IpNetwork::new(ip, subnet.prefix()).ok())
        .ok_or_else(|| {
            Error::usage(format!("{ip} is outside the subnets of network `{name}`"))
                .with_hint(format!("see `netpipe network show {name}`"))
        })
}

/// Reserves an address, so that no attachment gets it automatically.
pub fn reserve_address(
    ctx: &Context,
    name: &NetworkName,
    ip: IpAddr,
    note: Option<&str>,
) -> Result<()> {
    let spec = find(ctx, name)?;
    // For a registered network, this call just checks that `ip` is in one of its subnets.
    if let Some(spec) = &spec {
        address_with_subnet_prefix(spec, name, ip)?;
    }

    reclaim_and_require_ips_free(
        ctx,
        name,
        spec.as_ref(),
        AddressRequesterKind::Reservation,
        &[ip],
    )?;
    write_address_reservation(ctx, name, ip, note)
}

/// Writes the reservation of an address that has passed validation. Fails with a conflict if
/// another process has taken the address since.
pub(super) fn write_address_reservation(
    ctx: &Context,
    name: &NetworkName,
    ip: IpAddr,
    note: Option<&str>,
) -> Result<()> {
    let registry = ctx.registry()?;
    if registry.add_reservation(name, ip, note)? {
        return Ok(());
    }

    // If the address is free again by now, its former owner is unknown, so report it as a
    // reservation.
    let assume_reservation = || (name.clone(), AddressRecord::new_reservation(None));
    let (network, existing) = registry
        .find_owner_on_segment(name, ip)?
        .unwrap_or_else(assume_reservation);
    Err(AddressConflict {
        network,
        ip,
        existing,
        host: ctx.host.clone(),
    }
    .into())
}

/// Ends an address's reservation, and returns whether it was reserved.
///
/// A reserved address that an attachment uses is only freed with that attachment. Fails if the
/// address is not a reservation, but belongs to an attachment, a service or a link of the host.
pub fn release_reserved_address(ctx: &Context, name: &NetworkName, ip: IpAddr) -> Result<bool> {
    let registry = ctx.registry()?;
    // The inner error says that the address belongs to an attachment or a service.
    let outcome = registry.free_reservation(name, ip)?;
    let was_reserved = outcome.map_err(Error::from)?;
    if was_reserved {
        return Ok(true);
    }
    // No reservation was ended. That is an error if a link of the host has the address.
    match registry.find_owner_on_segment(name, ip)? {
        Some((space, address_record)) if address_record.host_link.is_some() => Err(registry
            .build_address_conflict(address_record, &space, ip)
            .into()),
        _ => Ok(false),
    }
}

/// Lists the allocated addresses of one network, or of all networks.
///
/// The host's own address on a link is listed under the network on that link whose subnet contains
/// the address. If there is no such network, it is listed under the link's name.
pub fn list_allocated_addresses(
    ctx: &Context,
    name: Option<&NetworkName>,
) -> Result<Vec<(NetworkName, IpAddr, AddressRecord)>> {
    let registry = ctx.registry()?;
    let networks = registry.readable_networks()?;
    let mut used = registry.used_addresses(name)?;
    // The host's own addresses are recorded in a separate address space, so read that too.
    if let Some(name) = name
        && let Some(space) = find_host_address_space(&registry, &networks, name)
    {
        used.extend(registry.used_addresses(Some(&space))?);
    }

    let mut allocated = Vec::with_capacity(used.len());
    for (space, ip, address_record) in used {
        // An address that was allocated to several owners is listed once for each.
        for owner_record in address_record.into_owners() {
            // An address of the host is listed under the network whose subnet contains it, which
            // may not be `name`.
            if let Some(host_link) = &owner_record.host_link {
                let network =
                    choose_network_for_host_ip(&registry, &networks, &host_link.segment(), ip);
                if name.is_none_or(|name| *name == network) {
                    allocated.push((network, ip, owner_record));
                }
            } else if owner_record.actual_network.is_none() {
                // Skip a record with an `actual_network`. It is only an extra copy of the address's
                // record in that network.
                allocated.push((space.clone(), ip, owner_record));
            }
        }
    }

    allocated.sort_by(|(a_name, a_ip, _), (b_name, b_ip, _)| (a_name, a_ip).cmp(&(b_name, b_ip)));
    Ok(allocated)
}

/// Returns the name under which the registry records the host's own addresses on the link of
/// network `name`. Returns `None` if the network has no link, or is in a VLAN.
fn find_host_address_space(
    registry: &Registry<'_>,
    networks: &[(NetworkName, NetworkSpec)],
    name: &NetworkName,
) -> Option<NetworkName> {
    let registered = networks.iter().find(|(other, _)| other == name);
    let segment = Segment::from_network(name, registered.map(|(_, spec)| spec))?;
    let Segment { link, vlan } = registry.canonical_segment(&segment);
    vlan.is_none()
        .then(|| NetworkName::for_host_addresses(&link))
}

/// Returns the network under which the host's own address `ip` on `segment` is listed.
fn choose_network_for_host_ip(
    registry: &Registry<'_>,
    networks: &[(NetworkName, NetworkSpec)],
    segment: &Segment,
    ip: IpAddr,
) -> NetworkName {
    let spaces = registry.segment_address_spaces(segment, networks);
    for (name, spec) in networks {
        if spaces.contains(name) && spec.subnets.iter().any(|subnet| subnet.contains(ip)) {
            return name.clone();
        }
    }
    segment.default_address_space()
}
