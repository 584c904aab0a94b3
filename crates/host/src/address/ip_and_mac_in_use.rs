//! Keeps a container from getting an IP address of the host or its router, or a MAC that is in use.
//!
//! The store does not show the host's own addresses and routers, so the kernel is asked. A MAC from
//! `--mac` is looked for among the other attachments, on the bridge or NIC itself, and in the
//! bridge's forwarding database, unless the user passes `--no-probe`.

use std::net::IpAddr;

use super::neighbour_probe::is_host_in_vlan;
use super::{AddressConflictQuery, AddressRequesterKind, conflicts};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::{Context, links};
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{AttachRequest, IfName, LinkKind, Mac};
use netpipe_sys::fdb::{self, BridgeFdbEntry};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route;
use netpipe_sys::route::route_get;

/// Fails if a requested address belongs to the host, or to the host's default router on the
/// segment's link.
pub(super) fn reject_host_or_gateway_ip(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    query: &AddressConflictQuery<'_>,
) -> Result<()> {
    // The caller turns this check off by leaving `segment_link` empty.
    let Some(segment_link) = query.segment_link else {
        return Ok(());
    };

    // When the user asks for `auto`, netpipe has already listed the host's addresses and gateways
    // to choose a free address. An address outside that list needs no route lookup.
    let cached_ips = ctx.probes.host_ips.get();
    for ip in query.ips {
        // If this command has not listed the host's addresses, every address needs the lookup.
        let may_be_in_use = cached_ips.is_none_or(|host_ips| host_ips.contains(ip));
        if may_be_in_use
            && let Some(owner_description) =
                describe_host_or_router_owner(netlink, segment_link, *ip)?
        {
            let error = Error::conflict(format!("{ip} is an address {owner_description}"));
            return Err(add_host_ip_hints(ctx, query, *ip, error)?);
        }
    }
    Ok(())
}

/// Returns the words that name the owner of `ip`, if that is the host or its default router on
/// `segment_link`.
fn describe_host_or_router_owner(
    netlink: &mut NetlinkSocket,
    segment_link: &Link,
    ip: IpAddr,
) -> Result<Option<String>> {
    // An unroutable address is neither the host's nor its router's.
    let via_link = None;
    let Ok(route) = route_get::lookup_route_to_ip(netlink, ip, via_link) else {
        return Ok(None);
    };
    if route.is_local {
        return Ok(Some("of this host itself".to_owned()));
    }

    // `is_default_gateway` dumps all routes, so first check that the address is on this link.
    if route.link == segment_link.index && is_default_gateway(netlink, segment_link, ip)? {
        return Ok(Some(format!("of this host's router on `{}`", segment_link.name)));
    }
    Ok(None)
}

fn add_host_ip_hints(
    ctx: &Context,
    query: &AddressConflictQuery<'_>,
    ip: IpAddr,
    error: Error,
) -> Result<Error> {
    // Suggest `auto` and `--no-probe` only to a user who is attaching a container.
    if !matches!(query.requester, AddressRequesterKind::Attachment(_)) {
        return Ok(error.with_hint("specify another address"));
    }

    // For an attachment, name the host link that has recorded the address, if there is one.
    let error = error.with_hint("specify another address, or `auto`");
    for conflict in conflicts::find_owners_and_prune_stale(ctx, query)? {
        if conflict.ip == ip
            && let Some(host_link) = conflict.existing.host_link
        {
            return Ok(error.with_hint(format!("it belongs to {host_link}")));
        }
    }
    Ok(error.with_hint("to use it anyway, pass --no-probe"))
}

fn is_default_gateway(
    netlink: &mut NetlinkSocket,
    segment_link: &Link,
    ip: IpAddr,
) -> Result<bool> {
    let routes =
        route::list_main_table(netlink).or_fail_with(|| "cannot read the host's routes".into())?;
    let mut default_routes = routes.iter().filter(|route| route.is_default());
    Ok(default_routes.any(|route| route.link == segment_link.index && route.gateway == Some(ip)))
}

/// Returns the host's own link on an attachment's segment, if the host has one. `attach_point` is
/// the bridge, NIC or other object to which the container is attached.
pub fn find_host_link_on_segment<'l>(
    request: &AttachRequest,
    attach_point: &'l AttachPoint,
) -> Option<&'l Link> {
    match attach_point.kind() {
        // The host has no link on these segments. A NIC that moves into a container, for example,
        // leaves the host together with its addresses.
        LinkKind::Phys | LinkKind::Dummy | LinkKind::Veth | LinkKind::Routed => None,
        // On a bridge, the host is on the container's segment only if both are in the same VLAN.
        LinkKind::Bridge => attach_point
            .host_link()
            .filter(|link| is_host_in_vlan(request.port_vlan().as_ref(), link)),
        _ => attach_point.host_link(),
    }
}

/// Lists the addresses that `auto` allocation skips: the host's gateways, and all of the host's own
/// addresses, because Linux answers for each of them on every link. The list is read once per
/// command.
pub fn list_host_and_gateway_ips<'c>(
    ctx: &'c Context,
    netlink: &mut NetlinkSocket,
) -> Result<&'c [IpAddr]> {
    if let Some(cached_ips) = ctx.probes.host_ips.get() {
        return Ok(cached_ips);
    }

    let addresses = links::list_addresses(netlink)?.into_iter();
    let routes =
        route::list_main_table(netlink).or_fail_with(|| "cannot read the host's routes".into())?;
    let gateways = routes.into_iter().filter_map(|route| route.gateway);
    let ips = addresses.map(|address| address.ip.ip()).chain(gateways).collect();
    Ok(ctx.probes.host_ips.get_or_init(|| ips))
}

/// Fails if a new attachment has an explicit MAC that is already in use on its segment, unless the
/// request has `--no-probe`. MACs that netpipe derives from the owner's name are not checked.
pub fn reject_duplicate_macs(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    new_attachments: &[(&AttachRequest, &AttachmentRecord)],
) -> Result<()> {
    let has_explicit_mac = |request: &AttachRequest| !request.no_probe && request.mac.is_some();
    let records_with_explicit_mac: Vec<_> = new_attachments
        .iter()
        .filter(|(request, _)| has_explicit_mac(request))
        .map(|(_, record)| *record)
        .collect();
    if records_with_explicit_mac.is_empty() {
        return Ok(());
    }

    let mac_filters = Vec::from_iter(
        records_with_explicit_mac.iter().map(|record| AttachmentFilter::Mac(record.mac)),
    );
    let stored_records = ctx.registry()?.find_attachments(&mac_filters)?;
    let new_records: Vec<_> = new_attachments.iter().map(|(_request, record)| *record).collect();
    for record in records_with_explicit_mac {
        if let Some(other) =
            find_attachment_with_same_mac(ctx, record, &new_records, &stored_records)
        {
            let AttachmentId { target, ifname, .. } = &other.owner;
            return Err(mac_in_use_error(record.mac, &format!("`{ifname}` of `{target}`")));
        }

        reject_mac_used_on_link(ctx, netlink, record)?;
    }
    Ok(())
}

/// Finds another attachment on the segment of `record` that has the same MAC. New attachments are
/// searched first.
fn find_attachment_with_same_mac<'a>(
    ctx: &Context,
    record: &AttachmentRecord,
    new_records: &[&'a AttachmentRecord],
    stored_records: &'a [AttachmentRecord],
) -> Option<&'a AttachmentRecord> {
    let has_same_mac = |other: &AttachmentRecord| {
        other.owner != record.owner && other.mac == record.mac && is_same_segment(other, record)
    };
    if let Some(other) = new_records.iter().copied().find(|other| has_same_mac(other)) {
        return Some(other);
    }

    // A container that has been deleted no longer uses its MAC. Its record is merely waiting for
    // `netpipe gc`, and is no conflict.
    let is_target_gone = |other: &AttachmentRecord| {
        matches!(target_state::query_for_record(ctx, other), Ok(TargetState::Gone(_)))
    };
    stored_records.iter().find(|other| has_same_mac(other) && !is_target_gone(other))
}

fn mac_in_use_error(mac: Mac, owner: &str) -> Error {
    Error::conflict(format!("the MAC {mac} is already in use on this segment: {owner} has it"))
        .with_hint("pass another --mac, or omit it")
        .with_hint("to use it anyway, pass --no-probe")
}

/// Returns whether two attachments share a segment. Each veth, dummy or routed attachment is a
/// separate segment.
fn is_same_segment(record: &AttachmentRecord, other: &AttachmentRecord) -> bool {
    let is_shared_segment =
        !matches!(record.kind, LinkKind::Veth | LinkKind::Dummy | LinkKind::Routed);
    is_shared_segment && record.link == other.link && record.access_vlan() == other.access_vlan()
}

/// The maximum age in seconds of a forwarding entry that counts as in use. A bridge remembers a MAC
/// for minutes after it has moved away.
const MAX_FDB_ENTRY_AGE_SECS: u32 = 5;

/// Fails if a new bridge or macvlan attachment's MAC belongs to the parent link itself, or was
/// recently seen on a bridge port that is not an attachment's.
fn reject_mac_used_on_link(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<()> {
    let parent_name: &IfName = record.parent_link();
    let parent = match record.kind {
        LinkKind::Bridge | LinkKind::Macvlan => links::find(netlink, parent_name)?,
        _ => None,
    };
    let Some(parent) = parent else {
        return Ok(());
    };

    if parent.mac == Some(record.mac) {
        return Err(mac_in_use_error(record.mac, &format!("`{parent_name}` itself")));
    }

    if parent.is_bridge() && record.kind == LinkKind::Bridge {
        reject_mac_in_fdb(ctx, netlink, &parent, record)?;
    }
    Ok(())
}

/// Fails if the bridge's forwarding database has a static or recent entry for the attachment's MAC,
/// on a port that is not an attachment's. A static entry has no age.
fn reject_mac_in_fdb(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    bridge: &Link,
    record: &AttachmentRecord,
) -> Result<()> {
    let error_message = || format!("cannot read the forwarding table of `{}`", bridge.name);
    // A port that is given no VLAN lands in the bridge's default VLAN. An entry without a VLAN is
    // taken to match any.
    let vlan = record.access_vlan().or(bridge.default_pvid);
    let is_recent_match = |entry: &BridgeFdbEntry| {
        entry.mac == record.mac
            && (entry.vlan.is_none() || entry.vlan == vlan)
            && entry.age_secs.is_none_or(|seconds| seconds < MAX_FDB_ENTRY_AGE_SECS)
    };

    for entry in fdb::list_bridge_entries(netlink, bridge.index).or_fail_with(error_message)? {
        if !is_recent_match(&entry) {
            continue;
        }
        // Skip an entry whose port has disappeared since the entries were listed.
        let Some(port) = link::get_by_index(netlink, entry.port).or_fail_with(error_message)?
        else {
            continue;
        };
        // The MACs of netpipe's own attachments have already been compared, using their records.
        let is_attachment_port =
            ctx.registry()?.has_matching_attachment(AttachmentFilter::HostEnd(&port.name))?;
        if is_attachment_port {
            continue;
        }

        let mut error = mac_in_use_error(record.mac, &format!("a host behind `{}`", port.name));
        // A learnt entry soon becomes too old to count, unlike a static one, so waiting may help.
        let is_learnt = entry.age_secs.is_some();
        if is_learnt {
            error = error.with_hint(format!(
                "if it has just moved here, try again in {MAX_FDB_ENTRY_AGE_SECS} seconds"
            ));
        }
        return Err(error);
    }
    Ok(())
}
