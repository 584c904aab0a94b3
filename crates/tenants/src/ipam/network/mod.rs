//! The operations behind `netpipe network`: registering, deleting and finding networks. Repeating a
//! command is safe, and finishes the work of one that was killed.
//!
//! Each network records its addresses in an *address space* of the same name. Networks may share a
//! segment, so a check for a free address covers all address spaces of the segment.

mod addresses;
mod attach_link;

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::nat_gateways::{self, InboundRouting};
use super::network_records::{self, NetworkWriteOutcome};
use super::{own_router, vlan_gateway};
use crate::{ConvergeScope, access, exit, firewall_check};
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::{Context, links};
use netpipe_host::address::AddressRequesterKind;
use netpipe_host::bridge::ovs_bridge;
use netpipe_host::setup;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::{IfName, NetworkName, NetworkRequest, NetworkSpec};

pub(super) use addresses::write_address_reservation;
pub use addresses::{
    cache_link_altnames, ip_with_prefix_len_of_its_subnet, list_allocated_addresses,
    reclaim_and_require_ips_free, release_reserved_address, reserve_address,
};
pub use attach_link::{
    ResolvedAttachLinkArg, choose_network_name_by_link_and_vlan, resolve_attach_link_arg,
};

/// Registers a network, creates its gateway if it is a managed network, and returns whether the
/// network is new.
///
/// Repeating the same definition succeeds, even if the repeat omits the network's access lists and
/// its exit.
pub fn add(ctx: &Context, name: &NetworkName, request: impl Into<NetworkRequest>) -> Result<bool> {
    let engine_users = [];
    register_network_for_container_engine(ctx, name, request, &engine_users)
}

/// Registers a network as [`add`] does, but for a container engine. `users` identifies the engine's
/// networks that need it, and is empty if a person asked for the network.
pub fn register_network_for_container_engine(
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
        NetworkWriteOutcome::AlreadyExists { existing, requested } => {
            let spec = require_same_definition(ctx, name, *existing, *requested)?;
            // Docker may have created the network. Now that the user has asked for it too, it must
            // outlive Docker's networks.
            if is_added_by_user {
                network_records::mark_network_permanent(ctx, name)?;
            }
            set_up_gateway_of_existing_network(ctx, name, &spec)?;
            Ok(false)
        }
    }
}

/// Returns a new network's record, except for the spec, the tenant's and the segment's numbers, and
/// the tenant's limits. Those are filled in when the record is stored.
fn build_record_template(ctx: &Context, users: &[&str]) -> NetworkRecord {
    NetworkRecord {
        spec: NetworkSpec::default(),
        original: None,
        router: None,
        segment: None,
        bridge_reports: Default::default(),
        max_connections: None,
        rate: None,
        users: users.iter().map(ToString::to_string).collect(),
        engine_exclusions: Vec::new(),
        guard_setters: Default::default(),
        topology: ctx.origin.topology_name().cloned(),
        sharing: Default::default(),
    }
}

/// Sets up the gateway of an existing managed network, to finish an `add` that was killed.
fn set_up_gateway_of_existing_network(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
) -> Result<()> {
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
    if existing.tenant.is_some() && existing.tenant != requested.tenant {
        return Err(owned_by_other_tenant_error(name, &existing));
    }

    requested.exit = requested.exit.or_else(|| existing.exit.clone());
    let lists = requested.default_access_lists().with_defaults(existing.default_access_lists());
    let requested = requested.with_access_lists(lists);
    let existing = resolve_bridge_altname(ctx, existing)?;
    if existing == requested {
        return Ok(requested);
    }

    let message = if existing.tenant.is_none() && requested.tenant.is_some() {
        format!("network `{name}` already exists without a tenant")
    } else {
        let differences = existing.describe_differences(&requested).join("; ");
        format!("network `{name}` already exists with other settings: {differences}")
    };
    let hint = format!("to change it: {} --exact", requested.format_add_command(name));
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
    validate_new_network_and_reclaim_ips(ctx, name, spec)?;
    let no_earlier_spec = None;
    nat_gateways::reject_conflicting_new_nat_gateways(
        ctx,
        no_earlier_spec,
        spec,
        InboundRouting::Closed,
    )
}

fn validate_new_network_and_reclaim_ips(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
) -> Result<()> {
    ctx.records.reject_outdated_agents()?;
    access::validate::validate_default_lists(ctx, name, spec)?;
    exit::validate::validate_network_exit(ctx, spec)?;
    own_router::reject_exit_beside_own_router(ctx, name, spec)?;
    if spec.tenant.is_some() {
        require_network_has_no_attachments(ctx, name, "another gateway")?;
    }
    if spec.port_security {
        require_network_has_no_attachments(ctx, name, "port security")?;
    }
    // `None` exempts no attachments from the check, because a new network has none of its own.
    require_port_security_on_segment(ctx, spec, None)?;
    reclaim_and_check_gateway_ips(ctx, name, spec, &spec.gateways)
}

fn sync_cdi_and_warn_of_network_problems(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
    by_user: bool,
) {
    setup::sync_cdi_and_podman_networks_or_warn(ctx);
    if by_user && !spec.is_managed() {
        setup::cdi_devices::warn_if_network_name_invalid_for_cdi(ctx, name);
    }
    if by_user
        && spec.has_link()
        && let Some(podman) = setup::cdi_devices::find_podman_network_dirs(ctx)
    {
        podman.warn_if_network_unavailable_in_podman(ctx, name);
    }

    firewall_check::warn_if_network_blocked(ctx, name, spec);
    // Hosts that share a store without being in a fabric have no tunnels between their gateways.
    let is_in_fabric = spec.tenant.is_some() && ctx.local_fabric_overlay_config().is_some();
    if spec.is_managed() && !is_in_fabric && ctx.records.is_store_assumed_to_have_all_hosts() {
        ctx.warn(format!(
            "each host of the store has its own gateway of `{name}`, which does not lead to the \
             containers of the others"
        ));
    }
}

/// Fails if an attachment has an address in the network, because existing attachments would not get
/// the network's new `feature`.
fn require_network_has_no_attachments(
    ctx: &Context,
    name: &NetworkName,
    feature: &str,
) -> Result<()> {
    let used_addresses = ctx.registry()?.used_addresses(Some(name))?;
    let Some((_, ip, _)) =
        used_addresses.iter().find(|(.., address_record)| address_record.owner.is_some())
    else {
        return Ok(());
    };
    Err(Error::conflict(format!("{ip} is in use in network `{name}`, which would get {feature}"))
        .with_hint(format!(
            "see `{}`; detach the containers first",
            command!("netpipe ip list", name)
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

    let mut unsecured = ctx.registry()?.attachments_on_link(&ctx.canonical_link_name(bridge)?)?;
    unsecured.retain(|record| {
        record.port_security.is_none()
            && ctx.records.link_names.is_on_port_security_network(record, spec)
    });
    // Without the `is_none` test, attachments that have no network would match a `changing` of
    // `None`.
    unsecured.retain(|record| changing.is_none() || record.network.as_ref() != changing);
    if unsecured.is_empty() {
        return Ok(());
    }

    let names = Vec::from_iter(unsecured.iter().map(|record| format!("`{}`", record.owner.target)))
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
    let requester = AddressRequesterKind::Gateway;
    if spec.tenant.is_none() || spec.vlan.is_none() {
        return reclaim_and_require_ips_free(ctx, name, Some(spec), requester, ips);
    }

    for &ip in ips {
        reclaim_and_require_ips_free(ctx, name, Some(spec), requester, &[ip]).map_err(|error| {
            match error.kind() {
                ErrorKind::Conflict => vlan_gateway::add_own_router_hint(error, ip),
                _ => error,
            }
        })?;
    }
    vlan_gateway::reject_router_ips_used_in_vlan(ctx, name, spec, ips)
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
    Err(Error::conflict(format!("`{bridge}` is a {kind}, not a bridge")).with_hint(format!(
        "omit --bridge, and specify both when you attach: {}",
        command!("netpipe attach TARGET", bridge, "auto --network", name)
    )))
}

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

/// Returns the networks that attachments are in, but that nobody has registered. An attachment that
/// specifies no network is in one that is named after its link, such as `br0`.
pub fn list_unregistered(ctx: &Context) -> Result<BTreeSet<NetworkName>> {
    let registry = ctx.registry()?;
    let attachments = registry.read_all_hosts_records()?.attachments.records;
    let mut names: BTreeSet<_> =
        attachments.into_iter().filter_map(|record| record.network).collect();
    for (name, _) in registry.list_decodable_networks()? {
        names.remove(&name);
    }
    Ok(names)
}
