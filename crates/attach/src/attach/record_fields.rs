//! Fills an attachment's record from the request, the target and the host: names, MACs, MTUs and
//! the state of DHCP.

use super::guards::map_requested_guards_to_requester;
use super::link_checks::{check_ifname_free, reject_ifname_taken_by_veth_peer};
use crate::link::physical_nic::DefaultRouteNicMovePolicy;
use crate::link::{names, nic, physical_nic, veth};
use netpipe_base::{Error, Result};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::{Context, links};
use netpipe_host::bridge::{mtu_limits, vlan_filtering};
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::mtu::{DEFAULT_MTU, MtuLimits, set_new_link_mtus_in_record};
use netpipe_registry::lease::{AttachmentDhcpRecord, LeaseKind};
use netpipe_registry::link_ends::{OriginalNicState, VethPeerRecord};
use netpipe_registry::nic_link::NicSubinterfaceRecord;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::segment::NamedNetworkSpecs;
use netpipe_spec::{
    AttachRequest, DhcpHostname, IfName, LinkKind, Mac, NetworkName, NicSubinterfaceMode,
};
use netpipe_tenants::ipam::network;

/// Returns a new attachment's interface name: the requested name, or else the first free name.
/// `veths` are the ends in this target of veth pairs that other attachments own.
pub fn choose_ifname(
    request: &AttachRequest,
    resolved_target: &ResolvedTarget,
    netns_state: &NetnsSnapshot,
    records: &[AttachmentRecord],
    veths: &[(IfName, AttachmentId)],
) -> IfName {
    let taken_names: Vec<IfName> = records
        .iter()
        .map(|record| &record.owner.ifname)
        .chain(veths.iter().map(|(name, _)| name))
        .cloned()
        .collect();
    request
        .ifname
        .clone()
        .unwrap_or_else(|| netns_state.first_free_ifname(resolved_target, &taken_names))
}

pub(super) fn choose_ifname_and_build_attachment_id(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    request: &AttachRequest,
    records: &[AttachmentRecord],
) -> Result<AttachmentId> {
    let ifname = choose_ifname(
        request,
        open_target.resolved_target,
        &open_target.netns_state,
        records,
        &open_target.peer_veth_ends,
    );
    let owner = ctx.attachment_id(&open_target.resolved_target.target, &ifname);
    reject_ifname_taken_by_veth_peer(open_target, &owner)?;
    check_ifname_free(open_target, &ifname)?;
    Ok(owner)
}

pub(super) fn fill_mtus(
    limits: &MtuLimits,
    request: &AttachRequest,
    record: &mut AttachmentRecord,
) -> Result<()> {
    mtu_limits::reject_port_raising_foreign_bridge_mtu(
        limits,
        &record.link,
        request.mtu.map(|mtu| mtu.0),
    )?;
    set_new_link_mtus_in_record(limits, record);
    Ok(())
}

pub(super) fn fill_target_and_origin(
    ctx: &Context,
    target: &ResolvedTarget,
    request: &AttachRequest,
    record: &mut AttachmentRecord,
) {
    record.container.clone_from(&target.container);
    record.engine.clone_from(&target.engine);
    record.sandbox.clone_from(&target.sandbox);
    record.described_in.clone_from(&target.described_in);
    record.service.clone_from(&target.service);
    record.compose.clone_from(&target.compose);
    if target.stateful.is_some() {
        record.stateful.clone_from(&target.stateful);
    }

    record.engine_network = ctx.origin.engine_network().cloned();
    record.topology = ctx.origin.topology_name().cloned();
    if request.guard_setters.is_none() {
        record.guard_setters =
            map_requested_guards_to_requester(request, &ctx.origin.guard_setter());
    }
    record.pipework_for =
        request.is_from_pipework.then(|| target.container.clone().unwrap_or_default());
}

pub(super) fn fill_host_ids_and_host_ifname(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    attach_point: &AttachPoint,
    record: &mut AttachmentRecord,
) -> Result<()> {
    record.boot_id = ctx.boot_id()?.to_owned();
    record.host_cookie = ctx.host_cookie;
    record.store = Some(ctx.store_id()?);

    record.host_ifname = choose_host_ifname(open_target, request, record)?;
    record.enabled_vlan_filtering =
        vlan_filtering::is_enabled_only_for_attachments(ctx, request, attach_point)?;
    Ok(())
}

/// Replaces the initial DHCP hostname and MAC with defaults that depend on the target.
pub(super) fn fill_default_dhcp_hostname_and_mac(
    ctx: &Context,
    target: &ResolvedTarget,
    request: &AttachRequest,
    record: &mut AttachmentRecord,
) -> Result<()> {
    // In pipework mode, keep the container's name as the DHCP hostname: pipework always sends that
    // name, and the LAN's DNS uses it.
    if !record.leasing.requested_kinds.is_empty() && !request.is_from_pipework {
        record.leasing.hostname = derive_dhcp_hostname(ctx, target);
    }
    if request.mac.is_none() && !record.shares_parent_mac() {
        record.mac = choose_default_mac(ctx, record.original_nic_state.as_deref(), &record.owner)?;
    }
    Ok(())
}

/// Returns the target's hostname for DHCP requests. Returns `None` if the target has no hostname,
/// or shares the host's.
fn derive_dhcp_hostname(ctx: &Context, resolved_target: &ResolvedTarget) -> Option<DhcpHostname> {
    let name = resolved_target.hostname.as_deref()?;
    if name == ctx.host {
        return None;
    }
    name.parse().ok().or_else(|| DhcpHostname::from_text_lossy(name))
}

/// Copies the record with the request's values for all settings that can change in place. The copy
/// has no addresses yet.
pub(super) fn copy_record_with_new_settings(
    request: &AttachRequest,
    previous: &AttachmentRecord,
) -> AttachmentRecord {
    // If the request repeats the originally requested MTU, keep the current MTU: a tunnel on the
    // bridge may have lowered it.
    let mtu = request.mtu.map(|mtu| mtu.0).filter(|mtu| previous.asked_mtu != Some(*mtu));
    let mtu = mtu.unwrap_or(previous.mtu);
    let requested =
        AttachmentRecord::new(request, previous.owner.clone(), previous.kind, previous.mac, mtu);

    let mut record = AttachmentRecord {
        mtu,
        own_mtu: requested.own_mtu,
        bridge_flags: requested.bridge_flags,
        port_security: requested.port_security,
        publish: requested.publish,
        aliases: requested.aliases,
        inbound: requested.inbound,
        outbound: requested.outbound,
        addresses: requested.addresses,
        reserved: requested.reserved,
        auto: requested.auto,
        same_subnet: requested.same_subnet,
        gateways: requested.gateways,
        default_route: requested.default_route,
        metric: requested.metric,
        routes: requested.routes,
        shape: requested.shape,
        announce: requested.announce,
        guard_setters: requested.guard_setters,
        ..previous.clone()
    };
    record.set_services(&request.services);
    record.leasing.options = request.dhcp_options();
    record.leasing.no_probe = request.no_probe;
    record
}

/// Builds the part of a record that needs no further lookup on the host, in the target or in the
/// store.
pub(super) fn build_initial_attachment_record(
    request: &AttachRequest,
    owner: AttachmentId,
    netns_cookie: u64,
    attach_point: &AttachPoint,
    subinterface: Option<NicSubinterfaceRecord>,
    peer: Option<VethPeerRecord>,
    networks: &NamedNetworkSpecs,
) -> Result<AttachmentRecord> {
    let kind = attach_point.kind();
    let link = match &peer {
        Some(peer) => veth::derive_network_name_for_pair(&owner, peer)?,
        None => request.link.name.clone(),
    };
    let network = choose_ipam_network_name(request, &link, networks)?;
    let mac = nic::choose_requested_or_parent_mac(request, attach_point, subinterface.as_ref())?;
    let mac = mac.unwrap_or_else(|| names::derive_container_side_mac(&owner));
    let mtu = request.mtu.map_or(DEFAULT_MTU, |mtu| mtu.0);

    let mut record = AttachmentRecord {
        netns_cookie,
        link,
        ovs_db: attach_point.ovs_db().cloned(),
        nic: subinterface,
        peer,
        network,
        leasing: build_initial_lease_state(request, kind)?,
        ..AttachmentRecord::new(request, owner, kind, mac, mtu)
    };

    if kind.is_kind_with_veth_end_on_host() {
        let derived = names::derive_host_ifname(&record.owner, netns_cookie)?;
        record.host_ifname = request.host_ifname.clone().or(Some(derived));
        record.host_mac = Some(names::derive_host_end_mac(&record.owner, netns_cookie));
    } else if request.host_ifname.is_some() {
        let message =
            format!("--host-ifname requires a bridge: a {kind} has no host-side interface");
        return Err(Error::usage(message));
    }
    Ok(record)
}

pub(super) fn choose_ipam_network_name(
    request: &AttachRequest,
    link: &IfName,
    networks: &NamedNetworkSpecs,
) -> Result<Option<NetworkName>> {
    match &request.network {
        _ if request.no_register => Ok(None),
        Some(name) => Ok(Some(name.clone())),
        None => network::choose_network_name_by_link_and_vlan(networks, request, link).map(Some),
    }
}

fn build_initial_lease_state(
    request: &AttachRequest,
    kind: LinkKind,
) -> Result<AttachmentDhcpRecord> {
    let lease_kinds: Vec<LeaseKind> =
        request.addresses.iter().filter_map(LeaseKind::from_address_spec).collect();

    match lease_kinds.first() {
        Some(lease_kind) if kind == LinkKind::Ipoib => {
            Err(Error::usage(format!("`{lease_kind}` requires an Ethernet link"))
                .with_hint("specify a fixed address"))
        }
        Some(lease_kind) if request.nic_mode().is_some_and(NicSubinterfaceMode::is_routed) => {
            let message = format!(
                "`{lease_kind}` needs broadcasts, which do not reach an ipvlan in mode l3 or l3s"
            );
            Err(Error::usage(message).with_hint("give it a fixed address, or --mode l2"))
        }
        _ => Ok(AttachmentDhcpRecord {
            options: request.dhcp_options(),
            no_probe: request.no_probe,
            // At container start there is no foreground process, so a background renewer must renew
            // the leases.
            keep_renewed: request.at_start.is_some() && !lease_kinds.is_empty(),
            requested_kinds: lease_kinds,
            ..AttachmentDhcpRecord::default()
        }),
    }
}

/// Returns the name of the link's host end, or `None` if this kind of link has none.
///
/// A requested name must be free. The pipework-style name, such as `veth1pl4242`, contains the PID.
/// It is used only if it is short enough and free, and is kept when the container's PID changes.
fn choose_host_ifname(
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Result<Option<IfName>> {
    let mut is_free =
        |name: &IfName| links::find(&mut open_target.host_netlink, name).map(|link| link.is_none());

    if let Some(name) = &request.host_ifname {
        if !is_free(name)? {
            return Err(Error::conflict(format!("`{name}` already exists on the host"))
                .with_hint("specify another name with --host-ifname, or omit it"));
        }
        // `build_initial_attachment_record` has already put the requested name into the record.
        return Ok(record.host_ifname.clone());
    }

    let wants_pid_name = record.kind.is_kind_with_veth_end_on_host() && request.pid_names;
    if wants_pid_name
        && let Some(pid) = open_target.resolved_target.pid()
        && let Ok(name) = format!("v{}pl{pid}", record.owner.ifname).parse()
        && is_free(&name).unwrap_or(false)
    {
        return Ok(Some(name));
    }
    Ok(record.host_ifname.clone())
}

/// If the attachment moves a physical NIC into the target, checks the NIC and returns its current
/// state, which a detach restores.
pub(super) fn snapshot_nic_if_moved_to_target(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    attach_point: &AttachPoint,
    owner: &AttachmentId,
) -> Result<Option<OriginalNicState>> {
    let AttachPoint::Nic(LinkKind::Phys, link) = attach_point else {
        return Ok(None);
    };

    let default_route = if request.take_default_route {
        DefaultRouteNicMovePolicy::AllowLoss
    } else {
        DefaultRouteNicMovePolicy::Protect
    };
    physical_nic::validate_and_snapshot_nic(
        ctx,
        &mut open_target.host_netlink,
        link,
        owner,
        default_route,
    )
    .map(Some)
}

/// Returns the MAC to use if none is requested.
///
/// A NIC that is moved into the target keeps its MAC, and other links derive one from the
/// attachment's id. In a container engine's plugin call, if another attachment has that MAC, one is
/// derived from the container's id instead.
fn choose_default_mac(
    ctx: &Context,
    original_nic: Option<&OriginalNicState>,
    owner: &AttachmentId,
) -> Result<Mac> {
    if let Some(original_nic) = original_nic {
        return Ok(original_nic.mac);
    }

    let mac = names::derive_container_side_mac(owner);
    // Outside a plugin call that passes the container's namespace, the derived MAC is used without
    // a check.
    let Some(driver_call) =
        ctx.origin.as_network_driver_call().filter(|driver_call| driver_call.sandbox.is_some())
    else {
        return Ok(mac);
    };

    // The MAC is derived from the container's name. An earlier container that had this name and was
    // renamed may still be running with the same MAC.
    let records_with_mac = ctx.registry()?.find_attachments(&[AttachmentFilter::Mac(mac)])?;
    let is_taken = records_with_mac.iter().any(|record| record.owner != *owner);
    Ok(if is_taken {
        names::derive_mac_from_container_id(&driver_call.network, &owner.ifname)
    } else {
        mac
    })
}
